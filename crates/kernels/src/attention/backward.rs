//! The backward pass of attention.
//!
//! Keys are split into strips of at most [`CHUNK`](super::CHUNK) keys of one segment. A strip
//! accumulates the gradients of its keys and values from the query rows that attend to it, in
//! order. A query's gradient is the sum over the strips that it attends to, in order of position.
//! The result is therefore the same whether strips run sequentially or in parallel. Attention
//! weights are recomputed from the `stats` of [`forward`](super::forward()), as in flash attention
//! (arXiv 2205.14135).

use super::{
    AttentionRows, Heads, NO_WINDOW,
    pass::{SeenBy, Strip, strips},
    strip, strip_amx,
};
use crate::{
    SimdLevel,
    matmul::MatrixUnit,
    simd_level,
    thread_pool::{self, Shared},
};

/// The memory limit for temporary query gradients. When ranges of keys (strips) are processed in
/// parallel, each needs its own buffer of query gradients, and the total grows quadratically with
/// the sequence length.
const PARTS_BYTES: usize = 256 << 20;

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
    fn compute(&self, strip: &Strip, key_head: usize, queries: &QueryGradients<'_>) {
        match self.unit {
            Some(unit) => strip_amx::compute(unit, self, strip, key_head, queries),
            None => strip::compute(self, strip, key_head, queries),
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
        d_q.fill(0.0);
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
        return strips_at_once(&call, &strips, rows, &d_q);
    }
    thread_pool::for_each(trees.len() * heads.keys, |i| {
        let (tree, key_head) = (&trees[i / heads.keys], i % heads.keys);
        let queries = QueryGradients {
            to: &d_q,
            base: (key_head * heads.group_size() * heads.width) as isize,
            stride: heads.query_row(),
        };
        for s in tree {
            call.compute(s, key_head, &queries);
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
    let mut parts = vec![0f32; total];
    let parts = Shared::new(&mut parts);
    let part = |s: usize, key_head: usize| {
        let start = ends[s * heads.keys + key_head] - strips[s].rows().len() * size;
        QueryGradients {
            to: &parts,
            base: start as isize - (strips[s].keys.start * size) as isize,
            stride: size,
        }
    };
    thread_pool::for_each(ends.len(), |i| {
        let (s, key_head) = (i / heads.keys, i % heads.keys);
        call.compute(strips[s], key_head, &part(s, key_head));
    });
    let block = 64;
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
