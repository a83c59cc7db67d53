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
mod tile;

use std::ops::Range;

use self::tile::{Sweep, Tile, for_each_tile, scaled};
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

/// The most tokens of a sequence that a recurrent layer can take back.
pub const MAX_SPECULATIVE_TOKENS: usize = 4;

/// The tokens of a sequence that may still be rejected. A recurrent state can't forget a token, so it
/// doesn't take these in. Their inputs are saved beside it, and the next pass adds the accepted ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Speculation {
    /// How many speculative tokens of the previous pass are still part of the sequence.
    pub accepted: usize,
    /// How many tokens at the end of this pass are speculative.
    pub tokens: usize,
}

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

    /// The number of floats in the keys, values and gates of a sequence's speculative tokens.
    pub fn saved_inputs(&self) -> usize {
        MAX_SPECULATIVE_TOKENS * (self.key_row() + self.value_row() + 2 * self.values)
    }

    /// Splits [`DeltaHeads::saved_inputs`] floats into keys, values and gates.
    fn split_saved<'a>(&self, saved: &'a mut [f32]) -> [&'a mut [f32]; 3] {
        let (k, rest) = saved.split_at_mut(MAX_SPECULATIVE_TOKENS * self.key_row());
        let (v, gates) = rest.split_at_mut(MAX_SPECULATIVE_TOKENS * self.value_row());
        [k, v, gates]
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

    /// Copies the keys, values and gates of `rows` to the start of their lists in `saved`.
    fn save(&self, rows: Range<usize>, saved: &mut [f32]) {
        let heads = self.heads;
        let widths = [heads.key_row(), heads.value_row(), 2 * heads.values];
        let inputs = [self.k, self.v, self.gates].into_iter().zip(widths);
        for ((input, width), saved) in inputs.zip(heads.split_saved(saved)) {
            let input = &input[rows.start * width..rows.end * width];
            saved[..input.len()].copy_from_slice(input);
        }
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

    fn len(&self) -> usize {
        self.rows.gates.len() / (2 * self.rows.heads.values)
    }

    /// The processor doesn't prefetch rows by itself, because they are several pages apart.
    #[inline(always)]
    fn prefetch<V: Lanes>(&self, row: usize) {
        prefetch::<V>(self.q(row));
        prefetch::<V>(self.k(row));
        prefetch::<V>(self.v(row));
    }

    /// Runs this head's recurrence over the tokens in `rows`, updating `state`. If `out` is given,
    /// it receives the outputs, and has the shape `[rows, values * value_width]`.
    fn run(&self, rows: Range<usize>, state: &mut [f32], out: Option<&Shared<'_, f32>>) {
        assert_eq!(state.len(), self.rows.heads.head_state());
        if !rows.is_empty() {
            run_rows(simd_level(), self, rows, state, out);
        }
    }
}

#[inline(always)]
fn prefetch<V: Lanes>(floats: &[f32]) {
    for line in floats.chunks(LANES) {
        V::prefetch(line.as_ptr());
    }
}

/// The recurrence for one tile of a head's state.
struct Recurrence<'a, V, const N: usize> {
    head: HeadRows<'a>,
    tile: Tile<'a, N>,
    last_row: usize,
    /// Sᵀk for the next token. Each token's pass over the tile computes it for the one after.
    read: [V; N],
}

impl<'a, V: Lanes, const N: usize> Recurrence<'a, V, N> {
    #[inline(always)]
    fn new(head: HeadRows<'a>, mut tile: Tile<'a, N>, rows: &Range<usize>) -> Self {
        let [read] = tile.update(1.0, [], [head.k(rows.start)]);
        Self {
            head,
            tile,
            last_row: rows.end - 1,
            read,
        }
    }

    /// Takes in the next token. Returns its error v − α Sᵀk, and its output if `HAS_OUTPUT`.
    #[inline(always)]
    fn advance<const HAS_OUTPUT: bool>(&mut self, row: usize) -> ([V; N], [V; N]) {
        let head = self.head;
        head.prefetch::<V>((row + 3).min(self.last_row));
        let (decay, rate) = head.gates(row);
        let mut error: [V; N] = self.tile.load(head.v(row), 1.0);
        for (error, read) in error.iter_mut().zip(scaled(self.read, decay)) {
            *error = error.sub(read);
        }
        let update = [(head.k(row), scaled(error, rate))];
        let next_key = head.k((row + 1).min(self.last_row));
        let mut out = [V::splat(0.0); N];
        if HAS_OUTPUT {
            [self.read, out] = self.tile.update(decay, update, [next_key, head.q(row)]);
        } else {
            [self.read] = self.tile.update(decay, update, [next_key]);
        }
        (error, out)
    }
}

/// The forward pass of one head.
struct Outputs<'a, 'b> {
    head: HeadRows<'a>,
    out: Option<&'a Shared<'b, f32>>,
}

impl Sweep for Outputs<'_, '_> {
    #[inline(always)]
    fn run<V: Lanes, const N: usize>(&mut self, rows: Range<usize>, tile: Tile<'_, N>) {
        let mut recurrence = Recurrence::<V, N>::new(self.head, tile, &rows);
        for row in rows {
            let (_, result) = recurrence.advance::<true>(row);
            let Some(out) = self.out else { continue };
            let values = self.head.value_range(row);
            // SAFETY: concurrent tasks write different heads or different rows.
            let out = unsafe { out.part(values.start, values.len()) };
            recurrence.tile.store(result, out);
        }
    }
}

#[inline(always)]
fn run_rows_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    head: &HeadRows<'_>,
    rows: Range<usize>,
    state: &mut [f32],
    out: Option<&Shared<'_, f32>>,
) {
    let mut sweep = Outputs { head: *head, out };
    for_each_tile::<V, C>(&mut sweep, rows, state, head.rows.heads.value_width);
}

dispatch_simd! {
    fn run_rows(head: &HeadRows<'_>, rows: Range<usize>, state: &mut [f32], out: Option<&Shared<'_, f32>>) = run_rows_body
}

/// One sequence of a batch: the rows that hold its new tokens, and its recurrent state.
#[derive(Debug)]
pub struct DeltaSequence<'a> {
    pub rows: Range<usize>,
    /// The sequence's recurrent state, which is updated in place: [`DeltaHeads::state`] floats, followed by
    /// [`DeltaHeads::saved_inputs`] floats.
    pub state: &'a mut [f32],
    pub speculation: Speculation,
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
    let mut sequences = Vec::with_capacity(runs.len());
    for run in runs.iter_mut() {
        let (states, saved) = run.state.split_at_mut(heads.state());
        let [k, v, gates] = heads.split_saved(saved).map(|floats| &*floats);
        // The accepted tokens have had their outputs, so any query will do.
        let saved = DeltaRows {
            heads,
            q: k,
            k,
            v,
            gates,
        };
        sequences.push((&run.rows, run.speculation, Shared::new(states), saved));
    }
    thread_pool::for_each(sequences.len() * heads.values, |task| {
        let (rows, speculation, states, saved) = &sequences[task / heads.values];
        let (head, size) = (task % heads.values, heads.head_state());
        // SAFETY: each head of each sequence belongs to exactly one task.
        let state = unsafe { states.part(head * size, size) };
        saved.head(head).run(0..speculation.accepted, state, None);
        let (head, certain) = (input.head(head), rows.end - speculation.tokens);
        head.run(rows.start..certain, state, Some(&out));
        if certain < rows.end {
            with_scratch(size, |copy| {
                copy.copy_from_slice(state);
                head.run(certain..rows.end, copy, Some(&out));
            });
        }
    });
    for run in runs {
        let speculative = run.rows.end - run.speculation.tokens..run.rows.end;
        input.save(speculative, &mut run.state[heads.state()..]);
    }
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
        with_scratch(2 * heads.head_state(), |states| {
            each_from_the_start(tree, states, |rows, state| {
                head.run(rows, state, Some(&out));
            });
        });
    });
}

/// Calls `run` for a prompt and each of its completions, with the state before it, which `run` must turn
/// into the state after it. `states` has room for two.
fn each_from_the_start(
    tree: &[Segment],
    states: &mut [f32],
    mut run: impl FnMut(Range<usize>, &mut [f32]),
) {
    let (of_prompt, own) = states.split_at_mut(states.len() / 2);
    of_prompt.fill(0.0);
    for segment in tree {
        if segment.prompt().is_some() {
            own.copy_from_slice(of_prompt);
            run(segment.rows(), own);
        } else {
            run(segment.rows(), of_prompt);
        }
    }
}
