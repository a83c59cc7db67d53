//! Causal grouped-query attention over a paged KV cache, for decoding, chunked prefill and
//! training.
//!
//! All three use the same sequence of operations, so a row's result is bit-identical in each. For a
//! query row and head at position n - 1:
//!
//! - The score of position j is (q · scale) · k_j, one chain of fused multiply-adds over the width, in order.
//! - Positions are cut into chunks of [`CHUNK`]. With m the largest score in a chunk, p_j is exp(score_j - m). The p_j
//!   are summed in 16 lanes (lane = position % 16), and then over the lanes as a tree. The weighted values are one
//!   chain over the positions for each float.
//! - Chunks are combined in order and rescaled to the larger maximum (the online softmax of flash
//!   attention, arXiv 2205.14135), and the result is divided by the sum.
//!
//! Positions outside of a row's sliding window are excluded.
//!
//! So a result doesn't depend on which thread computes a chunk, on the other rows of a pass, or on whether pages were
//! filled one token at a time.
//!
//! - `pages`: the layout of a page, and memory for pages; `dtype`: the type of its values
//! - [`attend()`]: attention over cached pages; [`forward()`]: the forward pass for training
//! - `chunk`: the forward pass for a few rows and one chunk of keys
//! - `prefill`: the forward pass for many rows of a sequence; `panels`: its matmuls
//! - [`backward()`]: the backward pass; `strip`: its arithmetic, with the same matmuls; `strip_amx`: the same on AMX;
//!   `query_row`: what both need for one query row
//! - `pass`: pages for the segments of a pass, and strips of their keys
//! - `tile`, `lanes`: the innermost loops, written once for all SIMD levels

mod backward;
mod chunk;
mod dtype;
mod forward;
pub(super) mod lanes;
mod pages;
mod panels;
mod pass;
mod prefill;
mod query_row;
mod strip;
mod strip_amx;
mod tile;

use std::{cell::RefCell, ops::Range};

use self::pages::Aligned;
pub use self::{
    backward::{backward, backward_at},
    dtype::KvDtype,
    forward::{Span, attend, attend_at},
    pages::{PAGE, PageWrites, Pages},
    pass::{forward, forward_at},
};

/// The number of key positions in one chunk of the online softmax. Changing the chunk size changes
/// the rounding of results.
pub const CHUNK: usize = 512;

/// The window size that disables sliding-window attention, so that each row attends to all earlier
/// tokens.
pub const NO_WINDOW: usize = usize::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heads {
    pub queries: usize,
    /// The number of key and value heads. Each serves `queries / keys` consecutive query heads.
    pub keys: usize,
    /// The number of floats in one head.
    pub width: usize,
}

impl Heads {
    /// The number of floats in one row of keys.
    pub fn key_row(&self) -> usize {
        self.keys * self.width
    }

    pub fn query_row(&self) -> usize {
        self.queries * self.width
    }

    /// The number of floats that [`forward()`] writes to `stats` for one row.
    pub fn stats_row(&self) -> usize {
        2 * self.queries
    }

    /// The number of query heads per KV head, which is the group size of grouped-query attention.
    pub fn group_size(&self) -> usize {
        self.queries / self.keys
    }

    fn scale(&self) -> f32 {
        1.0 / (self.width as f32).sqrt()
    }
}

/// Consecutive rows of a packed batch that form one sequence, or the continuation of a shared
/// prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The index of the segment's first row in the packed batch, not counting its shared prefix.
    pub start: usize,
    /// The number of rows in the segment, not counting its shared prefix.
    pub len: usize,
    /// The rows of the prefix that this segment continues, as (start, length) ranges in order of
    /// position. Each range starts where an earlier segment starts. A segment without a prefix
    /// starts a new sequence.
    pub prefix: Vec<(usize, usize)>,
}

impl Segment {
    /// The segment's rows in the packed batch, not including its shared prefix.
    pub fn rows(&self) -> Range<usize> {
        self.start..self.start + self.len
    }

    /// The position in the sequence of the segment's first token, which equals the length of its
    /// shared prefix.
    pub fn first(&self) -> usize {
        self.prefix.iter().map(|(_, len)| len).sum()
    }

    /// The rows of the shared prompt that this segment continues, as (start, length). The prefix
    /// must be a single range of rows, which is all that recurrent layers and the GPU backend
    /// support.
    pub fn prompt(&self) -> Option<(usize, usize)> {
        debug_assert!(
            self.prefix.len() <= 1,
            "a segment's shared prefix must be a single range of rows"
        );
        self.prefix.first().copied()
    }
}

/// Splits a packed batch into prefix trees. A tree is a segment without a prefix, followed by the
/// segments that continue it.
pub(crate) fn trees(segments: &[Segment]) -> Vec<&[Segment]> {
    let trees = segments.chunk_by(|_, next| !next.prefix.is_empty());
    trees.collect()
}

/// The attention inputs for all tokens of a packed batch, with one row per token.
#[derive(Clone, Copy, Debug)]
pub struct AttentionRows<'a> {
    pub heads: Heads,
    /// The queries, with shape `[rows, queries * width]`.
    pub q: &'a [f32],
    /// The keys, with shape `[rows, keys * width]`.
    pub k: &'a [f32],
    /// The values, with the same shape as `k`.
    pub v: &'a [f32],
    pub segments: &'a [Segment],
    /// The sliding window, as in [`Span::window`].
    pub window: usize,
}

thread_local! {
    static SCRATCH: RefCell<Option<Aligned>> = const { RefCell::new(None) };
}

/// Calls `f` with `len` floats of this thread's scratch memory. The initial contents are
/// unspecified.
pub(crate) fn with_scratch<R>(len: usize, f: impl FnOnce(&mut [f32]) -> R) -> R {
    let mut kept = SCRATCH.take().filter(|s| s.len() >= len);
    let scratch = kept.get_or_insert_with(|| Aligned::zeroed(len));
    let result = f(&mut scratch.as_mut_slice()[..len]);
    SCRATCH.set(kept);
    result
}
