//! Gated DeltaNet (arXiv 2412.06464), a form of linear attention that keeps a fixed-size recurrent
//! state instead of a KV cache.
//!
//! Each value head has a state S `[key width, value width]`, zero at first. A token with query q, key k, value v, decay
//! α and rate β changes it and reads from it:
//!
//! ```text
//! u = β (v − α Sᵀ k)
//! S ← α S + k uᵀ
//! out = Sᵀ q
//! ```
//!
//! Tokens are processed sequentially, and each sum is one chain of fused multiply-adds along the
//! key dimension. A row's result is therefore bit-identical however the sequence is split into
//! passes.
//!
//! - [`advance()`]: inference, continuing from stored states
//! - [`forward()`], [`backward()`]: training on a packed batch
//! - [`Convolution`]: the short convolution that is first applied to queries, keys and values
//! - [`gates()`]: decays and rates

mod backward;
mod convolution;
mod gates;
#[cfg(test)]
mod tests;

use std::ops::Range;

pub use self::{
    backward::backward,
    convolution::{Convolution, previous_rows},
    gates::{Decay, gates, gates_backward},
};
use crate::{
    attention::{
        Segment,
        lanes::{LANES, Lanes, dispatch_simd},
        trees, with_scratch,
    },
    simd_level,
    thread_pool::{self, Shared},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeltaHeads {
    /// The number of heads for queries and keys.
    pub keys: usize,
    /// The number of value heads. Each key head is shared by `values / keys` consecutive value
    /// heads.
    pub values: usize,
    /// The number of floats in one query or key.
    pub key_width: usize,
    /// The number of floats in one value. It is a multiple of 16.
    pub value_width: usize,
}

impl DeltaHeads {
    /// The number of floats in one row of queries, or of keys.
    pub fn key_row(&self) -> usize {
        self.keys * self.key_width
    }

    pub fn value_row(&self) -> usize {
        self.values * self.value_width
    }

    /// The number of floats in the states of all heads.
    pub fn state(&self) -> usize {
        self.values * self.head_state()
    }

    /// The maximum scratch memory, in floats, that one thread needs in [`backward()`] for a batch
    /// of `rows` tokens.
    pub fn backward_scratch(&self, rows: usize) -> usize {
        backward::scratch(*self, rows.div_ceil(backward::INTERVAL) + 1)
    }

    fn head_state(&self) -> usize {
        self.key_width * self.value_width
    }
}

/// The inputs of a Gated DeltaNet layer for all heads, with one row per token.
#[derive(Clone, Copy, Debug)]
pub struct DeltaRows<'a> {
    pub heads: DeltaHeads,
    /// The queries, with shape `[rows, keys * key_width]`.
    pub q: &'a [f32],
    /// The keys, with the same shape as `q`.
    pub k: &'a [f32],
    /// The values, with shape `[rows, values * value_width]`.
    pub v: &'a [f32],
    /// The gates, with shape `[rows, 2 * values]`. Each row holds the decay α of every value head,
    /// followed by the update rate β of every value head.
    pub gates: &'a [f32],
}

impl<'a> DeltaRows<'a> {
    fn head(self, head: usize) -> HeadRows<'a> {
        HeadRows { rows: self, head }
    }
}

/// The inputs for one value head.
#[derive(Clone, Copy)]
struct HeadRows<'a> {
    rows: DeltaRows<'a>,
    head: usize,
}

impl<'a> HeadRows<'a> {
    fn key_range(&self, row: usize) -> Range<usize> {
        let heads = self.rows.heads;
        let key_head = self.head * heads.keys / heads.values;
        let at = row * heads.key_row() + key_head * heads.key_width;
        at..at + heads.key_width
    }

    fn value_range(&self, row: usize) -> Range<usize> {
        let heads = self.rows.heads;
        let at = row * heads.value_row() + self.head * heads.value_width;
        at..at + heads.value_width
    }

    fn q(&self, row: usize) -> &'a [f32] {
        &self.rows.q[self.key_range(row)]
    }

    fn k(&self, row: usize) -> &'a [f32] {
        &self.rows.k[self.key_range(row)]
    }

    fn v(&self, row: usize) -> &'a [f32] {
        &self.rows.v[self.value_range(row)]
    }

    /// Returns the decay α and the update rate β of the token in `row`.
    fn gates(&self, row: usize) -> (f32, f32) {
        let values = self.rows.heads.values;
        let at = 2 * row * values + self.head;
        (self.rows.gates[at], self.rows.gates[at + values])
    }

    /// Runs this head's recurrence over the tokens in `rows`, updating `state`. If `out` is given,
    /// it receives the outputs, and has the shape `[rows, values * value_width]`.
    fn run(&self, rows: Range<usize>, state: &mut [f32], out: Option<&Shared<'_, f32>>) {
        assert_eq!(state.len(), self.rows.heads.head_state());
        run_rows(simd_level(), self, rows, state, out);
    }
}

#[inline(always)]
fn run_rows_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    head: &HeadRows<'_>,
    rows: Range<usize>,
    state: &mut [f32],
    out: Option<&Shared<'_, f32>>,
) {
    let width = head.rows.heads.value_width;
    let mut column = 0;
    // The columns of the recurrent state are independent, so they are processed in small groups
    // that fit into registers and the L1 cache.
    while column < width {
        column += LANES
            * match (width - column) / LANES {
                // Only SIMD levels with C > 1 have enough registers for four vectors of columns.
                4.. if C > 1 => run_columns::<V, 4>(head, rows.clone(), column, state, out),
                2.. => run_columns::<V, 2>(head, rows.clone(), column, state, out),
                _ => run_columns::<V, 1>(head, rows.clone(), column, state, out),
            };
    }
}

dispatch_simd! {
    fn run_rows(head: &HeadRows<'_>, rows: Range<usize>, state: &mut [f32], out: Option<&Shared<'_, f32>>) = run_rows_body
}

/// Runs the recurrence over `rows` for `16 * N` columns of a head's state, starting at column
/// `first`. Returns N.
#[inline(always)]
fn run_columns<V: Lanes, const N: usize>(
    head: &HeadRows<'_>,
    rows: Range<usize>,
    first: usize,
    state: &mut [f32],
    out: Option<&Shared<'_, f32>>,
) -> usize {
    let width = head.rows.heads.value_width;
    assert!(first + N * LANES <= width && state.len() == head.rows.heads.key_width * width);
    let columns = |at: usize| -> [usize; N] { std::array::from_fn(|n| at + n * LANES) };
    let state = state.as_mut_ptr().wrapping_add(first);
    for row in rows {
        let (q, k, v) = (head.q(row), head.k(row), &head.v(row)[first..][..N * LANES]);
        let (decay, rate) = head.gates(row);
        let (decay, rate) = (V::splat(decay), V::splat(rate));
        let mut read = [V::splat(0.0); N];
        for (i, k) in k.iter().enumerate() {
            let k = V::splat(*k);
            for (read, at) in read.iter_mut().zip(columns(i * width)) {
                // SAFETY: `i` is below the key's width, and the columns are inside of the state's rows.
                *read = k.fma(unsafe { V::load(state.add(at)) }, *read);
            }
        }
        let mut update = read;
        for (update, at) in update.iter_mut().zip(columns(0)) {
            // SAFETY: `v` was sliced to `N * LANES` floats, and `at` is at most `(N - 1) * LANES`.
            let v = unsafe { V::load(v.as_ptr().add(at)) };
            *update = v.sub(update.mul(decay)).mul(rate);
        }
        let mut result = [V::splat(0.0); N];
        for (i, (q, k)) in q.iter().zip(k).enumerate() {
            let (q, k) = (V::splat(*q), V::splat(*k));
            let both = result.iter_mut().zip(&update);
            for ((result, update), at) in both.zip(columns(i * width)) {
                // SAFETY: `i` is below the key width, and the assertion above keeps the columns
                // inside the state's rows.
                unsafe {
                    let new = k.fma(*update, V::load(state.add(at)).mul(decay));
                    new.store(state.add(at));
                    *result = q.fma(new, *result);
                }
            }
        }
        let Some(out) = out else { continue };
        // SAFETY: concurrent tasks write different heads or different rows.
        let out = unsafe { out.part(head.value_range(row).start + first, N * LANES) };
        for (result, at) in result.iter().zip(columns(0)) {
            // SAFETY: `out` has `N * LANES` floats, and `at` is at most `(N - 1) * LANES`.
            unsafe { result.store(out.as_mut_ptr().add(at)) };
        }
    }
    N
}

/// One sequence of a batch: the rows that hold its new tokens, and its recurrent state.
#[derive(Debug)]
pub struct DeltaSequence<'a> {
    pub rows: Range<usize>,
    /// The sequence's recurrent state, with [`DeltaHeads::state`] floats. The state is updated in
    /// place as the tokens are processed.
    pub state: &'a mut [f32],
}

/// Runs the recurrence over the new tokens of several sequences, and updates each sequence's state.
/// `out` has the shape `[rows, values * value_width]`.
///
/// # Panics
/// When the length of a slice doesn't fit the shapes, or the rows of two sequences overlap.
pub fn advance(input: DeltaRows<'_>, runs: &mut [DeltaSequence<'_>], out: &mut [f32]) {
    let heads = input.heads;
    assert!(
        runs.array_windows()
            .all(|[before, after]| before.rows.end <= after.rows.start)
    );
    let out = Shared::new(out);
    let rows: Vec<Range<usize>> = runs.iter().map(|run| run.rows.clone()).collect();
    let states: Vec<_> = runs.iter_mut().map(|r| Shared::new(r.state)).collect();
    thread_pool::for_each(rows.len() * heads.values, |task| {
        let (run, head) = (task / heads.values, task % heads.values);
        let state = heads.head_state();
        // SAFETY: each head of each sequence belongs to exactly one task.
        let state = unsafe { states[run].part(head * state, state) };
        input.head(head).run(rows[run].clone(), state, Some(&out));
    });
}

/// Runs the forward pass on a packed training batch. `out` is `[rows, values * value_width]`. A
/// segment with a prefix starts from the prefix's final state.
///
/// # Panics
/// When a segment lies outside of the rows.
pub fn forward(input: DeltaRows<'_>, segments: &[Segment], out: &mut [f32]) {
    let (heads, trees) = (input.heads, trees(segments));
    let out = Shared::new(out);
    thread_pool::for_each(trees.len() * heads.values, |task| {
        let tree = trees[task / heads.values];
        let head = input.head(task % heads.values);
        with_scratch(2 * heads.head_state(), |scratch| {
            let (first, state) = scratch.split_at_mut(heads.head_state());
            first.fill(0.0);
            for segment in tree {
                match segment.prompt() {
                    None => head.run(segment.rows(), first, Some(&out)),
                    Some(_) => {
                        state.copy_from_slice(first);
                        head.run(segment.rows(), state, Some(&out));
                    }
                }
            }
        });
    });
}
