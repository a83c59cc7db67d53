//! Lays out a packed training batch as KV pages for the forward pass, and as strips of keys for the
//! backward pass.

use std::{cell::RefCell, ops::Range};

use super::{
    AttentionRows, CHUNK, Heads, KvDtype, PAGE, Pages, Segment, Span, forward::attend_at,
    pages::KvRows, trees,
};
use crate::{SimdLevel, simd_level};

thread_local! {
    /// The pages of the previous forward pass, whose memory the next call reuses.
    static PASS_PAGES: RefCell<Option<(Heads, usize, Pages)>> = const { RefCell::new(None) };
}

/// The input rows that are copied into one KV page. Each entry is (first row, number of rows,
/// offset in the page).
type Source = Vec<(usize, usize, usize)>;

/// Returns the source rows of every page, and the page table of every segment.
///
/// A segment shares the full pages of its prefix. If the prefix ends inside a page, the segment
/// gets its own copy of that page.
fn lay_out(segments: &[Segment]) -> (Vec<Source>, Vec<Vec<u32>>) {
    let mut sources: Vec<Source> = Vec::new();
    let mut tables: Vec<Vec<u32>> = Vec::with_capacity(segments.len());
    for segment in segments {
        let (before, end) = (segment.first(), segment.first() + segment.len);
        let mut table: Vec<u32> = match segment.prefix.last() {
            // The last range of the prefix belongs to the parent segment.
            Some((start, _)) => {
                let parent = segments.partition_point(|other| other.start < *start);
                tables[parent][..before / PAGE].to_vec()
            }
            None => Vec::new(),
        };
        let own = (segment.start, segment.len);
        let runs = segment.prefix.iter().copied().chain([own]);
        let runs = runs.scan(0, |next, (start, len)| {
            let position = *next;
            *next += len;
            Some((position, start, len))
        });
        for page in table.len()..end.div_ceil(PAGE) {
            let (from, to) = (page * PAGE, end.min((page + 1) * PAGE));
            let source = runs.clone().filter_map(|(position, start, len)| {
                let (first, last) = (position.max(from), to.min(position + len));
                (first < last).then(|| (start + first - position, last - first, first - from))
            });
            table.push(sources.len() as u32);
            sources.push(source.collect());
        }
        tables.push(table);
    }
    (sources, tables)
}

/// Computes attention for all tokens of a packed training batch. `out` has the shape `[rows,
/// queries * width]`. `stats` receives the softmax statistics, as in [`attend`](super::attend).
///
/// # Panics
/// When a segment lies outside of the rows.
pub fn forward(rows: AttentionRows<'_>, out: &mut [f32], stats: Option<&mut [f32]>) {
    forward_at(simd_level(), rows, out, stats);
}

/// Runs [`forward`] at the given SIMD level, or at the one in use if that is lower.
pub fn forward_at(
    level: SimdLevel,
    rows: AttentionRows<'_>,
    out: &mut [f32],
    stats: Option<&mut [f32]>,
) {
    let AttentionRows { heads, k, v, .. } = rows;
    let row = heads.key_row();
    let (sources, tables) = lay_out(rows.segments);
    let kept = PASS_PAGES.take();
    let (_, room, mut pages) = kept
        .filter(|(h, room, _)| *h == heads && *room >= sources.len())
        .unwrap_or_else(|| {
            let room = sources.len().next_power_of_two();
            let mut pages = Pages::new(heads, KvDtype::F32, 1, room);
            pages.grow();
            (heads, room, pages)
        });
    pages.fill_all(sources.len(), |i| {
        let source = sources[i].iter();
        let runs = source.map(|&(start, n, lane)| KvRows {
            k: &k[start * row..(start + n) * row],
            v: &v[start * row..(start + n) * row],
            lane,
        });
        runs.collect()
    });
    let spans: Vec<Span<'_>> = (rows.segments.iter().zip(&tables))
        .map(|(s, table)| Span {
            start: s.start,
            len: s.len,
            first: s.first(),
            table,
            window: rows.window,
        })
        .collect();
    attend_at(level, &pages, 0, &spans, rows.q, out, stats);
    PASS_PAGES.set(Some((heads, room, pages)));
}

/// A range of consecutive keys in one segment of a packed batch. The backward pass processes one
/// such range at a time.
#[derive(Clone)]
pub(super) struct Strip {
    /// The keys' row indices in the packed batch.
    pub(super) keys: Range<usize>,
    /// The position of the first key in its sequence.
    pub(super) first: usize,
    /// The row of the prefix tree's first token.
    pub(super) root: usize,
    /// The query rows that attend to the keys in this range.
    pub(super) seen_by: Vec<SeenBy>,
}

/// Query rows at consecutive positions that attend to one range of keys (a [`Strip`]).
#[derive(Clone)]
pub(super) struct SeenBy {
    pub(super) rows: Range<usize>,
    /// The number of keys in the range that the first query row attends to. Because of the causal
    /// mask, each later row attends to one more key, up to the limit `most`.
    pub(super) first: usize,
    pub(super) most: usize,
    /// The position of the first query row, relative to the first key of the range.
    position: usize,
}

impl SeenBy {
    /// The number of keys in the range that are masked for query `row` because they lie before its
    /// sliding window.
    pub(super) fn hidden(&self, row: usize, window: usize) -> usize {
        (self.position + row - self.rows.start + 1).saturating_sub(window)
    }

    /// Drops the rows whose sliding window contains none of the keys that they could attend to.
    fn within(mut self, window: usize) -> Option<Self> {
        let rows = window
            .saturating_add(self.most - 1)
            .saturating_sub(self.position);
        self.rows.end = self.rows.end.min(self.rows.start.saturating_add(rows));
        (!self.rows.is_empty()).then_some(self)
    }
}

/// Splits the keys of a packed batch into ranges (strips), and returns one list for each prefix
/// tree (see [`trees`]).
pub(super) fn strips(segments: &[Segment], window: usize) -> Vec<Vec<Strip>> {
    let trees = trees(segments).into_iter();
    trees.map(|tree| tree_strips(tree, window)).collect()
}

fn tree_strips(tree: &[Segment], window: usize) -> Vec<Strip> {
    let mut strips = Vec::new();
    for (i, segment) in tree.iter().enumerate() {
        for from in (0..segment.len).step_by(CHUNK) {
            let n = CHUNK.min(segment.len - from);
            let start = segment.start + from;
            let mut seen_by = vec![SeenBy {
                rows: start..segment.start + segment.len,
                first: 1,
                most: n,
                position: 0,
            }];
            let at = segment.first() + from;
            for other in &tree[i + 1..] {
                let run = other.prefix.iter().find(|run| run.0 == segment.start);
                let most = run.map_or(0, |(_, len)| len.saturating_sub(from).min(n));
                if most > 0 {
                    seen_by.push(SeenBy {
                        rows: other.rows(),
                        first: most,
                        most,
                        position: other.first() - at,
                    });
                }
            }
            strips.push(Strip {
                keys: start..start + n,
                first: at,
                root: tree[0].start,
                seen_by: (seen_by.into_iter())
                    .filter_map(|rows| rows.within(window))
                    .collect(),
            });
        }
    }
    strips
}

impl Strip {
    /// Returns the part of this strip in which the query `rows` attend to `keys`, which count from
    /// its first key.
    pub(super) fn part(&self, keys: Range<usize>, rows: Range<usize>, window: usize) -> Self {
        let mut seen_by = Vec::new();
        for run in self.seen_by.iter().filter(|run| run.most > keys.start) {
            let before_keys = (keys.start + 1).saturating_sub(run.first);
            let start = rows.start.max(run.rows.start + before_keys);
            let skipped = start - run.rows.start;
            let part = SeenBy {
                rows: start..rows.end.min(run.rows.end),
                first: run.first + skipped - keys.start,
                most: run.most.min(keys.end) - keys.start,
                position: run.position + skipped - keys.start,
            };
            seen_by.extend(part.within(window));
        }
        Self {
            keys: self.keys.start + keys.start..self.keys.start + keys.end,
            first: self.first + keys.start,
            root: self.root,
            seen_by,
        }
    }

    /// Roughly the number of pairs of a query and a key that it attends to.
    pub(super) fn pairs(&self) -> usize {
        let pairs = |run: &SeenBy| run.rows.len() * (run.first.min(run.most) + run.most) / 2;
        self.seen_by.iter().map(pairs).sum()
    }

    /// The range of batch rows from the strip's first key to the last query that attends to any of
    /// its keys.
    pub(super) fn rows(&self) -> Range<usize> {
        self.keys.start..self.seen_by.last().map_or(self.keys.start, |s| s.rows.end)
    }
}
