//! The backward pass of attention.
//!
//! Keys are split into strips of at most [`CHUNK`](super::CHUNK) keys of one segment. A strip
//! accumulates the gradients of its keys and values from the query rows that attend to it, in
//! order. A query's gradient is the sum over the strips that it attends to, in order of position.
//! The result is therefore the same whether strips run sequentially or in parallel. Attention
//! weights are recomputed from the `stats` of [`forward`](super::forward()), as in flash attention
//! (arXiv 2205.14135).

use std::cmp::Reverse;

use super::{
    AttentionRows, Heads, NO_WINDOW,
    pass::{SeenBy, Strip, strips},
    strip, strip_amx,
};
use crate::{
    SimdLevel,
    matmul::MatrixUnit,
    memory::temporary_zeros,
    simd_level,
    task_size::{for_each_range, rows_per_task},
    thread_pool::{self, Shared},
};

/// The memory limit for temporary query gradients. When ranges of keys (strips) are processed in
/// parallel, each needs its own buffer of query gradients, and the total grows quadratically with
/// the sequence length.
const PARTS_BYTES: usize = 256 << 20;

/// A part of a strip has at least this many keys or query tokens, because each part loads all of the
/// others again.
const MIN_PART_KEYS: usize = 32;
const MIN_PART_TOKENS: usize = 32;

/// The gradients that a task computes. Those of the keys and values are sums over queries, and those
/// of the queries are sums over keys. Splitting a strip would therefore change the order of one of
/// the sums, unless different tasks compute them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    All,
    KeysAndValues,
    Queries,
}

impl Wanted {
    pub(super) fn has_keys(self) -> bool {
        self != Self::Queries
    }

    pub(super) fn has_queries(self) -> bool {
        self != Self::KeysAndValues
    }
}

/// The inputs and outputs that all parallel tasks of one attention backward pass share.
pub(super) struct BackwardContext<'a> {
    pub(super) level: SimdLevel,
    unit: Option<MatrixUnit>,
    pub(super) rows: AttentionRows<'a>,
    pub(super) out: &'a [f32],
    pub(super) stats: &'a [f32],
    pub(super) d_out: &'a [f32],
    /// The rows whose `d_out` isn't all zeros, in ascending order. Other rows add nothing to any
    /// gradient, and gradient filtering produces many of them.
    active: Vec<usize>,
    pub(super) heads: Heads,
    pub(super) d_k: Shared<'a, f32>,
    pub(super) d_v: Shared<'a, f32>,
}

impl BackwardContext<'_> {
    /// Writes the gradients of a strip's keys and values, and adds its share to those of the queries.
    /// A matrix unit always computes all of them.
    fn compute(
        &self,
        strip: &Strip,
        key_head: usize,
        wanted: Wanted,
        queries: &QueryGradients<'_>,
    ) {
        match self.unit {
            Some(unit) => strip_amx::compute(unit, self, strip, key_head, queries),
            None => strip::compute(self, strip, key_head, wanted, queries),
        }
    }

    /// The offset of a KV head in the keys or values, for key number `key` of the strip.
    #[inline(always)]
    pub(super) fn key_offset(&self, strip: &Strip, key_head: usize, key: usize) -> usize {
        (strip.keys.start + key) * self.heads.key_row() + key_head * self.heads.width
    }

    pub(super) fn active_rows(&self, run: &SeenBy) -> &[usize] {
        let place = |row: usize| self.active.partition_point(|active| *active < row);
        &self.active[place(run.rows.start)..place(run.rows.end)]
    }

    /// Whether `strip`, a range of keys, is the first to write its queries' gradients. The first
    /// strip overwrites the gradients, and later strips add to them.
    pub(super) fn is_first(&self, strip: &Strip) -> bool {
        strip.first == 0 && self.rows.window == NO_WINDOW
    }
}

/// The buffer that receives query gradients. Among the query heads that share a KV head, the
/// gradient of head `h` starts at index `base+row*stride+h*width`.
pub(super) struct QueryGradients<'a> {
    pub(super) to: &'a Shared<'a, f32>,
    base: isize,
    stride: usize,
}

impl QueryGradients<'_> {
    pub(super) fn at(&self, row: usize) -> usize {
        (self.base + (row * self.stride) as isize) as usize
    }
}

/// Computes the gradients of [`forward`](super::forward()) with respect to q, k and v. `out` and `stats` are its
/// results, and `d_out` is the gradient of `out`. Every float of the `gradients` is written.
///
/// With a matrix `unit`, the inputs of the matmuls are rounded to bf16, as in flash attention on a GPU.
///
/// # Panics
/// When the length of a slice doesn't fit the shapes.
pub fn backward(
    unit: Option<MatrixUnit>,
    rows: AttentionRows<'_>,
    out: &[f32],
    stats: &[f32],
    d_out: &[f32],
    gradients: [&mut [f32]; 3],
) {
    backward_at(
        simd_level(),
        unit,
        thread_pool::threads(),
        rows,
        out,
        stats,
        d_out,
        gradients,
    );
}

/// Runs [`backward`] at the given SIMD level, or at the one in use if that is lower. The work is
/// split as if there were `threads` threads.
pub fn backward_at(
    level: SimdLevel,
    unit: Option<MatrixUnit>,
    threads: usize,
    input: AttentionRows<'_>,
    out: &[f32],
    stats: &[f32],
    d_out: &[f32],
    [d_q, d_k, d_v]: [&mut [f32]; 3],
) {
    let (heads, segments, window) = (input.heads, input.segments, input.window);
    let rows: usize = segments.iter().map(|s| s.len).sum();
    let (wide, narrow) = (rows * heads.query_row(), rows * heads.key_row());
    assert!(
        [input.q.len(), out.len(), d_out.len(), d_q.len()] == [wide; 4]
            && [input.k.len(), input.v.len(), d_k.len(), d_v.len()] == [narrow; 4]
            && stats.len() == rows * heads.stats_row(),
        "attention backward: a slice has the wrong length"
    );
    let mut end = 0;
    for s in segments {
        assert!(
            s.start == end && s.prefix.iter().all(|(at, len)| at + len <= s.start),
            "attention backward: each segment must start where the previous one ends, and after its shared prefix"
        );
        end += s.len;
    }
    let trees = strips(segments, window);
    let active = nonzero_rows(d_out, heads.query_row());
    if window != NO_WINDOW || active.len() < rows {
        // Normally the first range of keys (strip) initializes all query gradients. With a sliding
        // window or skipped rows it misses some of them, so the gradients are zeroed here.
        for_each_range(d_q, |_, part| part.fill(0.0));
    }
    let call = BackwardContext {
        level,
        unit,
        rows: input,
        out,
        stats,
        d_out,
        active,
        heads,
        d_k: Shared::new(d_k),
        d_v: Shared::new(d_v),
    };
    let d_q = Shared::new(d_q);
    // Count the rows of query gradients that must be buffered if all ranges of keys (strips) are
    // processed in parallel.
    let held: usize = trees.iter().flatten().map(|s| s.rows().len()).sum();
    let fits = held * heads.query_row() * size_of::<f32>() <= PARTS_BYTES;
    // The KV heads of one tree are equal tasks, so they may keep all threads busy even if few.
    let is_balanced = trees.len() == 1 && heads.keys.is_multiple_of(threads);
    if trees.len() * heads.keys < 2 * threads && !is_balanced && fits {
        let strips: Vec<&Strip> = trees.iter().flatten().collect();
        return strips_at_once(&call, &strips, threads, rows, &d_q);
    }
    thread_pool::for_each(trees.len() * heads.keys, |i| {
        let (tree, key_head) = (&trees[i / heads.keys], i % heads.keys);
        let queries = QueryGradients {
            to: &d_q,
            base: (key_head * heads.group_size() * heads.width) as isize,
            stride: heads.query_row(),
        };
        for s in tree {
            call.compute(s, key_head, Wanted::All, &queries);
        }
    });
}

fn nonzero_rows(matrix: &[f32], width: usize) -> Vec<usize> {
    let is_nonzero = |row: &usize| {
        matrix[row * width..][..width]
            .iter()
            .any(|value| *value != 0.0)
    };
    (0..matrix.len() / width).filter(is_nonzero).collect()
}

/// Processes all ranges of keys (strips) in parallel, which keeps many threads busy even with few
/// sequences. Each strip writes query gradients to its own buffer, and the buffers are summed at
/// the end.
fn strips_at_once(
    call: &BackwardContext<'_>,
    strips: &[&Strip],
    threads: usize,
    rows: usize,
    d_q: &Shared<'_, f32>,
) {
    let heads = call.heads;
    let size = heads.group_size() * heads.width;
    let mut ends = Vec::with_capacity(strips.len() * heads.keys);
    let mut total = 0;
    for s in strips {
        for _ in 0..heads.keys {
            total += s.rows().len() * size;
            ends.push(total);
        }
    }
    let mut parts = temporary_zeros::<f32>(total);
    let parts = Shared::new(&mut parts);
    let part = |s: usize, key_head: usize| {
        let start = ends[s * heads.keys + key_head] - strips[s].rows().len() * size;
        QueryGradients {
            to: &parts,
            base: start as isize - (strips[s].keys.start * size) as isize,
            stride: size,
        }
    };
    let pieces = split_strips(call, strips, threads);
    thread_pool::for_each(pieces.len() * heads.keys, |i| {
        let (piece, key_head) = (&pieces[i / heads.keys], i % heads.keys);
        let queries = part(piece.whole, key_head);
        call.compute(&piece.strip, key_head, piece.wanted, &queries);
    });
    let block = rows_per_task(rows, heads.query_row());
    thread_pool::for_each(rows.div_ceil(block), |i| {
        let block = i * block..rows.min((i + 1) * block);
        for (s, strip) in strips.iter().enumerate() {
            for run in &strip.seen_by {
                for row in run.rows.start.max(block.start)..run.rows.end.min(block.end) {
                    for key_head in 0..heads.keys {
                        let from = part(s, key_head).at(row);
                        let to = row * heads.query_row() + key_head * size;
                        // SAFETY: the strip tasks have finished, and each row belongs to exactly
                        // one task, so the slices don't overlap.
                        let (from, to) = unsafe { (parts.part(from, size), d_q.part(to, size)) };
                        add(to, from, call.is_first(strip));
                    }
                }
            }
        }
    });
}

/// A strip or a part of it, which is one task for each KV head.
struct Piece {
    strip: Strip,
    /// The index of the whole strip.
    whole: usize,
    wanted: Wanted,
}

/// Splits the strips that would keep one thread busy long after the others, such as a prompt that all
/// completions attend to. Returns the longest pieces first.
fn split_strips(call: &BackwardContext<'_>, strips: &[&Strip], threads: usize) -> Vec<Piece> {
    let all_pairs: usize = strips.iter().map(|strip| strip.pairs()).sum();
    let pairs_per_thread = (all_pairs * call.heads.keys).div_ceil(threads).max(1);

    let mut pieces = Vec::new();
    for (whole, &strip) in strips.iter().enumerate() {
        let (keys, rows) = (strip.keys.len(), strip.rows());
        let count = strip.pairs().div_ceil(pairs_per_thread);
        // The parts compute the scores twice, so halving a strip would gain nothing.
        if count <= 2 || keys <= MIN_PART_KEYS || call.unit.is_some() {
            pieces.push(Piece {
                strip: strip.clone(),
                whole,
                wanted: Wanted::All,
            });
            continue;
        }

        let mut add = |keys, rows, wanted| {
            let strip = strip.part(keys, rows, call.rows.window);
            pieces.push(Piece {
                strip,
                whole,
                wanted,
            });
        };
        let step = keys.div_ceil(count).next_multiple_of(MIN_PART_KEYS);
        for first in (0..keys).step_by(step) {
            let part = first..keys.min(first + step);
            add(part, rows.clone(), Wanted::KeysAndValues);
        }
        let step = rows.len().div_ceil(count).max(MIN_PART_TOKENS);
        for first in rows.clone().step_by(step) {
            add(0..keys, first..first + step, Wanted::Queries);
        }
    }
    pieces.sort_by_key(|piece| Reverse(piece.strip.pairs()));
    pieces
}

/// Adds the gradients in `from` to `to`. If `first` is set, `to` holds no gradients yet and is
/// overwritten.
#[inline(always)]
fn add(to: &mut [f32], from: &[f32], first: bool) {
    if first {
        to.copy_from_slice(from);
    } else {
        for (to, from) in to.iter_mut().zip(from) {
            *to += from;
        }
    }
}
