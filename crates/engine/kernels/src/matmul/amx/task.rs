//! Divides an AMX matmul into tasks, and computes them in blocks of 32 rows by 32 columns.
//!
//! A long K is cut into slices, so that a task's rows stay in the L2 cache while the weights stream
//! past. The first slice writes the output with the whole epilogue, and each later one adds to it.
//! The slices depend only on K, so they don't affect batch invariance.

use std::ops::Range;

use super::{
    MatrixUnit, TiledRows,
    operands::Weights,
    registers::{Emulated, SIDE, Tile, TileRegisters, ZERO_TILE},
};
use crate::{
    attention::lanes::{Lanes, Portable, dispatch_simd},
    loop_trace,
    matmul::{Addend, packed::Line, tasks::task_count, tile::Finish},
    simd_level,
    thread_pool::{self, Shared},
};

/// The number of tiles along each side of a block. Its four sums and their four operands fill the
/// eight tile registers.
const BLOCK: usize = 2;
/// The maximum number of row tiles in a task, and of tiles in a slice of K. A task's slice of x then
/// has at most 1 MiB, which is half of the L2 cache of a Xeon with AMX.
const TASK_GROUPS: usize = 16;
const SLICE_STEPS: usize = 64;

#[derive(Clone, Copy)]
pub(super) struct Product<'a> {
    pub(super) x: &'a TiledRows,
    pub(super) w: Weights<'a>,
}

/// One matmul: `out = scale · (base + lora) + bias + add`.
pub(super) struct Job<'a> {
    pub(super) base: Product<'a>,
    /// This replaces the LoRA term of `finish`.
    pub(super) lora: Option<Product<'a>>,
    pub(super) columns: usize,
    pub(super) out: Shared<'a, f32>,
    pub(super) finish: Finish<'a>,
}

/// A rectangle of the output, in groups of 16 rows and panels of 16 columns.
struct Rectangle {
    groups: Range<usize>,
    panels: Range<usize>,
}

/// The sums of a block, by group and panel.
type Sums = [[Tile; BLOCK]; BLOCK];

pub(super) fn run(unit: MatrixUnit, job: &Job<'_>) {
    let x = job.base.x;
    let groups = x.rows().div_ceil(SIDE);
    let panels = job.columns.div_ceil(SIDE);
    let tasks = task_count(x.rows(), x.inner(), job.columns);

    // Rows are divided only as far as needed, because each range of rows reads all weights again.
    let row_ranges = tasks.div_ceil(panels.div_ceil(BLOCK));
    let row_ranges = row_ranges.max(groups.div_ceil(TASK_GROUPS));
    let height = groups.div_ceil(row_ranges).next_multiple_of(BLOCK);
    let row_ranges = groups.div_ceil(height);
    let width = panels.div_ceil(tasks.div_ceil(row_ranges));
    let width = width.next_multiple_of(BLOCK);
    let column_ranges = panels.div_ceil(width);

    loop_trace::next_loop_streams(|| x.inner() * job.columns * size_of::<half::bf16>());
    // A task prefetches the first weights of the next one, so the same thread should run that.
    thread_pool::for_each_in_ranges(row_ranges * column_ranges, |index| {
        let group = index / column_ranges * height;
        let panel = index % column_ranges * width;
        let task = Rectangle {
            groups: group..groups.min(group + height),
            panels: panel..panels.min(panel + width),
        };
        match unit {
            #[cfg(all(target_arch = "x86_64", target_os = "linux"))]
            MatrixUnit::Amx(permission) => {
                // SAFETY: only tasks configure the registers, and a task starts no other task.
                let mut registers = unsafe { super::hardware::Amx::configure(permission) };
                compute_task(&mut registers, job, &task);
            }
            _ => compute_task(&mut Emulated::new(), job, &task),
        }
    });
}

/// Cuts a range into pieces of `size`, of which the last may be shorter.
fn pieces(range: Range<usize>, size: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range.step_by(size).map(move |at| at..end.min(at + size))
}

fn compute_task(registers: &mut impl TileRegisters, job: &Job<'_>, task: &Rectangle) {
    let steps = job.base.x.steps();
    let slice_steps = steps.div_ceil(steps.div_ceil(SLICE_STEPS));
    let blocks = task.groups.len().div_ceil(BLOCK);
    let level = simd_level();
    let mut sums = [[ZERO_TILE; BLOCK]; BLOCK];

    for slice in pieces(0..steps, slice_steps) {
        for panels in pieces(task.panels.clone(), BLOCK) {
            for (index, groups) in pieces(task.groups.clone(), BLOCK).enumerate() {
                // Each block prefetches its share of the next panels' weights.
                let prefetched = index * SIDE / blocks..(index + 1) * SIDE / blocks;
                let block = Rectangle {
                    groups,
                    panels: panels.clone(),
                };
                let compute = match (block.groups.len(), block.panels.len()) {
                    (1, 1) => compute_block::<_, 1, 1>,
                    (1, _) => compute_block::<_, 1, 2>,
                    (_, 1) => compute_block::<_, 2, 1>,
                    (_, _) => compute_block::<_, 2, 2>,
                };
                prefetch_output(job, &block);
                compute(registers, job, &block, &slice, prefetched, &mut sums);
                write_block(level, job, &block, slice.start == 0, &sums);
            }
        }
    }
}

/// Computes the sums of a block of `G` groups by `P` panels over one slice of K. The sums of group g
/// and panel p are in register `2g + p`.
fn compute_block<T: TileRegisters, const G: usize, const P: usize>(
    registers: &mut T,
    job: &Job<'_>,
    block: &Rectangle,
    slice: &Range<usize>,
    prefetched: Range<usize>,
    sums: &mut Sums,
) {
    registers.zero::<0>();
    registers.zero::<1>();
    registers.zero::<2>();
    registers.zero::<3>();

    accumulate::<T, G, P>(registers, job.base, block, slice, prefetched);
    if let Some(lora) = job.lora
        && slice.start == 0
    {
        accumulate::<T, G, P>(registers, lora, block, &(0..lora.x.steps()), 0..0);
    }

    registers.store::<0>(&mut sums[0][0]);
    if P == 2 {
        registers.store::<1>(&mut sums[0][1]);
    }
    if G == 2 {
        registers.store::<2>(&mut sums[1][0]);
    }
    if G == 2 && P == 2 {
        registers.store::<3>(&mut sums[1][1]);
    }
}

/// Adds a product over the tiles `steps` of K to the sums. Registers 4 and 5 hold x, and 6 and 7
/// the weights. The lines `prefetched` of each tile of the next block's panels are prefetched.
#[inline(always)]
fn accumulate<T: TileRegisters, const G: usize, const P: usize>(
    registers: &mut T,
    product: Product<'_>,
    block: &Rectangle,
    steps: &Range<usize>,
    prefetched: Range<usize>,
) {
    let Product { x, w } = product;
    let x: [_; G] = std::array::from_fn(|g| x.tiles(block.groups.start + g, steps.clone()));
    for part in 0..w.parts {
        let panel = |p: usize| w.tiles(block.panels.start + p, part, steps.clone());
        let current: [_; P] = std::array::from_fn(panel);
        let next: [_; P] = std::array::from_fn(|p| panel(BLOCK + p));

        for step in 0..steps.len() {
            registers.load::<4>(&x[0][step]);
            registers.load::<6>(&current[0][step]);
            registers.multiply_add::<0, 4, 6>();
            if P == 2 {
                registers.load::<7>(&current[P - 1][step]);
                registers.multiply_add::<1, 4, 7>();
            }
            if G == 2 {
                registers.load::<5>(&x[G - 1][step]);
                registers.multiply_add::<2, 5, 6>();
            }
            if G == 2 && P == 2 {
                registers.multiply_add::<3, 5, 7>();
            }

            for tile in next.iter().filter_map(|tiles| tiles.get(step)) {
                for line in &tile[prefetched.clone()] {
                    Portable::prefetch(line.0.as_ptr().cast());
                }
            }
        }
    }
}

/// The rows of the output that a block covers.
fn rows_of(job: &Job<'_>, block: &Rectangle) -> Range<usize> {
    block.groups.start * SIDE..job.base.x.rows().min(block.groups.end * SIDE)
}

/// Prefetches a block's output and addend, which arrive while the block is multiplied.
fn prefetch_output(job: &Job<'_>, block: &Rectangle) {
    for row in rows_of(job, block) {
        // A row may start in the middle of a cache line, and then reaches into one more.
        for panel in block.panels.start..=block.panels.end {
            let at = row * job.columns + panel * SIDE;
            Portable::prefetch(job.out.as_ptr().wrapping_add(at));
            if let Addend::Rows(rows) = job.finish.epilogue.add {
                Portable::prefetch(rows.as_ptr().wrapping_add(at));
            }
        }
    }
}

dispatch_simd! {
    /// Applies the epilogue to a block's sums, and writes them to the output.
    fn write_block(job: &Job<'_>, block: &Rectangle, is_first_slice: bool, sums: &Sums) = write_block_body
}

#[inline(always)]
fn write_block_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    job: &Job<'_>,
    block: &Rectangle,
    is_first_slice: bool,
    sums: &Sums,
) {
    let Finish { scale, epilogue } = job.finish;
    let (bias, add) = if is_first_slice {
        (epilogue.bias, epilogue.add)
    } else {
        (None, Addend::Out)
    };

    let (rows, columns) = (rows_of(job, block), job.columns);
    for (index, panel) in block.panels.clone().enumerate() {
        let column = panel * SIDE;
        let width = SIDE.min(columns - column);
        for (r, row) in rows.clone().enumerate() {
            let at = row * columns + column;
            // SAFETY: tasks cover disjoint rectangles of the output.
            let out = unsafe { job.out.part(at, width) };
            let line = &sums[r / SIDE][index][r % SIDE];
            let mut values = line.load::<V>().mul(V::splat(scale));
            if let Some(bias) = bias {
                values = values.add(load_padded(&bias[column..][..width]));
            }
            match add {
                Addend::Nothing => {}
                Addend::Out => values = values.add(load_padded(out)),
                Addend::Rows(rows) => values = values.add(load_padded(&rows[at..][..width])),
            }
            match out.first_chunk_mut() {
                Some(whole) => *whole = values.array(),
                None => out.copy_from_slice(&values.array()[..width]),
            }
        }
    }
}

/// Loads up to sixteen floats, and pads them with zeros.
#[inline(always)]
fn load_padded<V: Lanes>(values: &[f32]) -> V {
    if values.len() == SIDE {
        // SAFETY: the slice has sixteen floats.
        return unsafe { V::load(values.as_ptr()) };
    }
    let mut padded = Line::default();
    padded.floats_mut()[..values.len()].copy_from_slice(values);
    padded.load()
}
