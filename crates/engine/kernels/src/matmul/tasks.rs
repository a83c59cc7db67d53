//! Divides the register tiles of one or more matmuls with the same x among the threads.
//!
//! A column is a few panels of one matrix, as wide as one or more tiles. A cell is a block of rows by one column.
//! Tiles are numbered by block, then by column, and then by row, and a task takes consecutive
//! numbers. Tasks are therefore equal, and few threads read the same weights.

use std::ops::Range;

use super::tile::{self, BLOCK_ROWS, Job, MAX_PANELS, Rectangle};
use crate::{loop_trace, math::LANES, thread_pool};

/// A few microseconds of work, in multiplications. Fewer than eight rows count as eight, because
/// their time is dominated by reading the weights.
const TASK_MULTIPLICATIONS: usize = 1 << 19;
/// The tiles of a task take at least this many steps along K, which is about a microsecond.
const MIN_TASK_STEPS: usize = 512;
/// With this many cells for each thread, the threads finish together without splitting a cell.
const CELLS_PER_THREAD: usize = 6;
/// With fewer cells, each thread gets up to this many tasks.
const TASKS_PER_THREAD: usize = 16;
/// From this K on, a column's weights don't fit into the L2 cache, and each task reads them again.
const LONG_INNER: usize = 8192;
const LONG_TASKS_PER_THREAD: usize = 2;

/// Returns the number of tasks to aim for on a matrix unit. With enough work each thread gets eight,
/// so that all threads finish at about the same time.
pub(super) fn task_count(rows: usize, inner: usize, columns: usize) -> usize {
    let threads = thread_pool::threads();
    match rows.max(8) * inner * columns / TASK_MULTIPLICATIONS {
        0 | 1 => 1,
        tasks => tasks.next_multiple_of(threads).min(8 * threads),
    }
}

/// The tiles of the output, in rows of tiles by columns.
#[derive(Clone, Copy, Debug)]
struct Grid {
    tile_rows: usize,
    /// The rows of tiles in a block. The last block may have fewer.
    block_height: usize,
    columns: usize,
}

/// Consecutive tiles within one cell.
struct CellPart {
    /// The rows of tiles in the whole cell, and in this part.
    block: Range<usize>,
    tile_rows: Range<usize>,
    column: usize,
}

impl Grid {
    fn tiles(self) -> usize {
        self.tile_rows * self.columns
    }

    fn cells(self) -> usize {
        self.tile_rows.div_ceil(self.block_height) * self.columns
    }

    fn block(self, index: usize) -> Range<usize> {
        let start = self.tile_rows.min(index * self.block_height);
        start..self.tile_rows.min(start + self.block_height)
    }

    /// The number of a cell's first tile, or that of all tiles if there is no such cell.
    fn first_tile(self, cell: usize) -> usize {
        let block = self.block(cell / self.columns);
        block.start * self.columns + cell % self.columns * block.len()
    }

    /// Returns the first of `tiles`, and as many of the following ones as lie in the same cell.
    fn first_part(self, tiles: &Range<usize>) -> CellPart {
        let block = self.block(tiles.start / (self.block_height * self.columns));
        let offset = tiles.start - block.start * self.columns;
        let first = block.start + offset % block.len();
        CellPart {
            tile_rows: first..block.end.min(first + tiles.len()),
            column: offset / block.len(),
            block,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum TaskSize {
    Cells(usize),
    Tiles(usize),
}

impl TaskSize {
    fn new(grid: Grid, inner: usize, cell_multiplications: usize, threads: usize) -> Self {
        let most_cells = grid.cells() / (CELLS_PER_THREAD * threads);
        if most_cells > 0 {
            return Self::Cells((TASK_MULTIPLICATIONS / cell_multiplications).clamp(1, most_cells));
        }
        if threads == 1 {
            return Self::Cells(grid.cells());
        }

        let tasks_per_thread = if inner < LONG_INNER {
            TASKS_PER_THREAD
        } else {
            LONG_TASKS_PER_THREAD
        };
        let tiles = grid.tiles().div_ceil(tasks_per_thread * threads);
        Self::Tiles(tiles.max(MIN_TASK_STEPS.div_ceil(inner)))
    }

    fn tasks(self, grid: Grid) -> usize {
        match self {
            Self::Cells(cells) => grid.cells().div_ceil(cells),
            Self::Tiles(tiles) => grid.tiles().div_ceil(tiles),
        }
    }

    fn tiles_of(self, grid: Grid, task: usize) -> Range<usize> {
        let start = |task: usize| match self {
            Self::Cells(cells) => grid.first_tile(task * cells),
            Self::Tiles(tiles) => grid.tiles().min(task * tiles),
        };
        start(task)..start(task + 1)
    }
}

fn count_columns(jobs: &[Job<'_>], width: usize) -> usize {
    jobs.iter().map(|job| job.panels().div_ceil(width)).sum()
}

/// Returns the panels per column with which the threads finish first. Wide tiles load less per
/// multiplication, but there may be too few of them.
fn column_width(jobs: &[Job<'_>], tile_rows: usize, threads: usize) -> usize {
    let time = |width: &usize| {
        let rounds = (tile_rows * count_columns(jobs, *width)).div_ceil(threads);
        // Loading x costs a tile about as much as half a panel more would.
        rounds * (2 * width + 1)
    };
    let widths = tile::WIDTHS.map(|limit| tile::width(&jobs[0], limit));
    widths.into_iter().min_by_key(time).unwrap_or(1)
}

/// Returns how many columns of `width` panels to join. If a block of x is too large for the L2 cache, each
/// column reads it from memory again, so fewer columns save time as long as all threads have enough cells.
fn columns_to_join(jobs: &[Job<'_>], width: usize, block_rows: usize, threads: usize) -> usize {
    let Job {
        kind, rows, inner, ..
    } = jobs[0];
    if block_rows * inner <= BLOCK_ROWS * kind.slice() {
        return 1;
    }
    let cells = rows.div_ceil(block_rows) * count_columns(jobs, width);
    (cells / (CELLS_PER_THREAD * threads)).clamp(1, MAX_PANELS / width)
}

/// Returns the job that has this column, and the column's panels in it.
fn find_column<'a, 'b>(
    jobs: &'a [Job<'b>],
    width: usize,
    column: usize,
) -> (&'a Job<'b>, Range<usize>) {
    let mut first = column * width;
    for job in jobs {
        if first < job.panels() {
            return (job, first..job.panels().min(first + width));
        }
        first -= job.panels().next_multiple_of(width);
    }
    unreachable!("the matmuls have no column {column}")
}

/// Runs matmuls in one parallel loop. The result doesn't depend on which thread computes a tile.
///
/// # Safety
/// The jobs differ only in their weights, outputs and epilogues, and have at least one row. Their
/// pointers are valid for the shapes, and nothing else uses their outputs.
pub(super) unsafe fn run(jobs: &[Job<'_>]) {
    let Some(&Job {
        rows,
        height,
        inner,
        ..
    }) = jobs.first()
    else {
        return;
    };
    let threads = thread_pool::threads();
    let tile_rows = rows.div_ceil(height);
    let block_rows = rows.div_ceil(rows.div_ceil(BLOCK_ROWS));
    let tile_width = column_width(jobs, tile_rows, threads);
    let width = tile_width * columns_to_join(jobs, tile_width, block_rows, threads);
    let grid = Grid {
        tile_rows,
        block_height: block_rows.div_ceil(height),
        columns: count_columns(jobs, width),
    };
    let cell_multiplications = block_rows.max(8) * inner * width * LANES;
    let size = TaskSize::new(grid, inner, cell_multiplications, threads);

    loop_trace::next_loop_streams(|| jobs.iter().map(Job::weight_bytes).sum());
    thread_pool::for_each_in_ranges(size.tasks(grid), |task| {
        let rows_of = |tiles: &Range<usize>| tiles.start * height..rows.min(tiles.end * height);
        let mut tiles = size.tiles_of(grid, task);
        while !tiles.is_empty() {
            let part = grid.first_part(&tiles);
            let (job, panels) = find_column(jobs, width, part.column);
            let rectangle = Rectangle {
                block: rows_of(&part.block),
                rows: rows_of(&part.tile_rows),
                panels,
            };
            // SAFETY: each tile lies inside its job, and belongs to one task.
            unsafe { rectangle.compute(job) };
            tiles.start += part.tile_rows.len();
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each task's number of tiles, and checks that each tile belongs to exactly one.
    fn tiles_by_task(grid: Grid, size: TaskSize) -> Vec<usize> {
        let mut visits = vec![0; grid.tiles()];
        let mut counts = Vec::new();
        for task in 0..size.tasks(grid) {
            let mut tiles = size.tiles_of(grid, task);
            counts.push(tiles.len());
            while !tiles.is_empty() {
                let part = grid.first_part(&tiles);
                assert!(part.column < grid.columns && part.block.len() <= grid.block_height);
                for row in part.tile_rows.clone() {
                    assert!(part.block.contains(&row));
                    visits[row * grid.columns + part.column] += 1;
                }
                tiles.start += part.tile_rows.len();
            }
        }
        assert!(visits.iter().all(|n| *n == 1), "{grid:?}, {size:?}");
        counts
    }

    #[test]
    fn every_tile_belongs_to_one_task() {
        for (tile_rows, block_height) in [(1, 1), (5, 5), (13, 7), (100, 12), (25, 12)] {
            for columns in [1, 4, 20, 107] {
                let grid = Grid {
                    tile_rows,
                    block_height,
                    columns,
                };
                for threads in [1, 2, 3, 16, 64] {
                    for inner in [8, 960, 49_152] {
                        tiles_by_task(grid, TaskSize::new(grid, inner, 128 * inner, threads));
                    }
                }
            }
        }
    }

    #[test]
    fn a_matmul_with_few_cells_keeps_many_threads_busy() {
        let grid = Grid {
            tile_rows: 8,
            block_height: 8,
            columns: 12,
        };
        let tasks = |threads| tiles_by_task(grid, TaskSize::new(grid, 576, 1 << 20, threads));
        assert_eq!(tasks(2), [8; 12]);
        assert_eq!(tasks(16), [1; 96]);
    }
}
