//! The backward pass of Gated DeltaNet.
//!
//! The gradients need the state after every token. As in activation checkpointing, only some states
//! are stored, and those in between are recomputed a few tokens at a time.

use std::ops::Range;

use super::{DeltaHeads, DeltaRows, HeadRows};
use crate::{
    attention::{Segment, trees, with_scratch},
    dispatch,
    math::{self, dot},
    thread_pool::{self, Shared},
};

/// The number of tokens between two checkpoints of the recurrent state.
pub(super) const INTERVAL: usize = 16;

/// The scratch memory, in floats, that one backward task needs if it checkpoints `kept` recurrent
/// states.
pub(super) fn scratch(heads: DeltaHeads, kept: usize) -> usize {
    // Besides the checkpointed states, a task needs the `INTERVAL` recomputed states between two
    // checkpoints, the final states of a prompt and of a completion, two state gradients, and two
    // value vectors.
    (kept + INTERVAL + 5) * heads.head_state() + 2 * heads.value_width
}

/// The output buffers for the gradients. Each is as long as the corresponding input.
struct Gradients<'a> {
    q: Shared<'a, f32>,
    k: Shared<'a, f32>,
    v: Shared<'a, f32>,
    gates: Shared<'a, f32>,
}

/// The gradient buffers for one token and one value head. The gradients of `q` and `k` are
/// accumulated instead of overwritten, because several value heads may share one query and key
/// head.
struct RowGradients<'a> {
    q: &'a mut [f32],
    k: &'a mut [f32],
    v: &'a mut [f32],
    decay: &'a mut f32,
    rate: &'a mut f32,
}

/// Everything that the backward pass needs for one token and head: the inputs, the recurrent
/// states, and the output gradient.
#[derive(Clone, Copy)]
struct Token<'a> {
    q: &'a [f32],
    k: &'a [f32],
    v: &'a [f32],
    decay: f32,
    rate: f32,
    /// The states before and after the token.
    before: &'a [f32],
    after: &'a [f32],
    d_out: &'a [f32],
}

/// Computes the gradients of [`forward`](super::forward()) with respect to all of its inputs. `d_out` is the gradient
/// of its result. Every float of the gradients is written.
///
/// # Panics
/// When the length of a slice doesn't fit the shapes.
pub fn backward(
    input: DeltaRows<'_>,
    segments: &[Segment],
    d_out: &[f32],
    [d_q, d_k, d_v, d_gates]: [&mut [f32]; 4],
) {
    let (heads, trees) = (input.heads, trees(segments));
    d_q.fill(0.0);
    d_k.fill(0.0);
    let gradients = Gradients {
        q: Shared::new(d_q),
        k: Shared::new(d_k),
        v: Shared::new(d_v),
        gates: Shared::new(d_gates),
    };
    let share = heads.values / heads.keys;
    thread_pool::for_each(trees.len() * heads.keys, |task| {
        let tree = trees[task / heads.keys];
        let first = task % heads.keys * share;
        for head in first..first + share {
            let head = input.head(head);
            head.tree_backward(tree, d_out, &gradients);
        }
    });
}

impl HeadRows<'_> {
    /// Computes the gradients of a prompt and its completions.
    fn tree_backward(&self, tree: &[Segment], d_out: &[f32], gradients: &Gradients<'_>) {
        let size = self.rows.heads.head_state();
        let kept = |segment: &Segment| segment.len.div_ceil(INTERVAL) * size;
        let prompt = tree.first().filter(|segment| segment.prefix.is_empty());
        let completions = &tree[usize::from(prompt.is_some())..];
        let (of_prompt, longest) = (prompt.map_or(0, kept), completions.iter().map(kept).max());
        let room = scratch(self.rows.heads, (of_prompt + longest.unwrap_or(0)) / size);
        with_scratch(room, |scratch| {
            let (kept_prompt, scratch) = scratch.split_at_mut(of_prompt);
            let (end, scratch) = scratch.split_at_mut(size);
            let (d_end, scratch) = scratch.split_at_mut(size);
            let (d_state, scratch) = scratch.split_at_mut(size);
            end.fill(0.0);
            d_end.fill(0.0);
            if let Some(prompt) = prompt {
                self.keep_states(prompt.rows(), end, kept_prompt);
            }
            for completion in completions {
                let (kept, scratch) = scratch.split_at_mut(kept(completion));
                let (state, scratch) = scratch.split_at_mut(size);
                state.copy_from_slice(end);
                self.keep_states(completion.rows(), state, kept);
                d_state.fill(0.0);
                self.rows_backward(completion.rows(), kept, d_state, d_out, gradients, scratch);
                math::add(d_state, d_end);
            }
            if let Some(prompt) = prompt {
                self.rows_backward(prompt.rows(), kept_prompt, d_end, d_out, gradients, scratch);
            }
        });
    }

    /// Runs the recurrence over the tokens in `rows`, and saves a checkpoint of the state in `kept`
    /// once every [`INTERVAL`] tokens.
    fn keep_states(&self, rows: Range<usize>, state: &mut [f32], kept: &mut [f32]) {
        let starts = rows.clone().step_by(INTERVAL);
        for (start, kept) in starts.zip(kept.chunks_exact_mut(state.len())) {
            kept.copy_from_slice(state);
            self.run(start..rows.end.min(start + INTERVAL), state, None);
        }
    }

    /// Computes the gradients for the tokens in `rows`, in reverse order. On entry `d_state` is the
    /// gradient of the recurrent state after the last token. On return it is the gradient of the
    /// state before the first token.
    fn rows_backward(
        &self,
        rows: Range<usize>,
        kept: &[f32],
        d_state: &mut [f32],
        d_out: &[f32],
        gradients: &Gradients<'_>,
        scratch: &mut [f32],
    ) {
        let size = d_state.len();
        let (states, scratch) = scratch.split_at_mut((INTERVAL + 1) * size);
        let starts = rows.clone().step_by(INTERVAL).zip(kept.chunks_exact(size));
        for (start, kept) in starts.rev() {
            let rows = start..rows.end.min(start + INTERVAL);
            states[..size].copy_from_slice(kept);
            for (i, row) in rows.clone().enumerate() {
                let (before, after) = states[i * size..].split_at_mut(size);
                after[..size].copy_from_slice(before);
                self.run(row..row + 1, &mut after[..size], None);
            }
            for (i, row) in rows.enumerate().rev() {
                let (decay, rate) = self.gates(row);
                let token = Token {
                    q: self.q(row),
                    k: self.k(row),
                    v: self.v(row),
                    decay,
                    rate,
                    before: &states[i * size..][..size],
                    after: &states[(i + 1) * size..][..size],
                    d_out: &d_out[self.value_range(row)],
                };
                let mut to = self.gradients(row, gradients);
                token_backward(&token, d_state, &mut to, scratch);
            }
        }
    }

    fn gradients<'a>(&self, row: usize, all: &'a Gradients<'_>) -> RowGradients<'a> {
        let (keys, values) = (self.key_range(row), self.value_range(row));
        let heads = self.rows.heads.values;
        let gate = 2 * row * heads + self.head;
        // SAFETY: one task owns a row's key head and all the value heads that it serves, so no
        // other task accesses these slices.
        unsafe {
            RowGradients {
                q: all.q.part(keys.start, keys.len()),
                k: all.k.part(keys.start, keys.len()),
                v: all.v.part(values.start, values.len()),
                decay: &mut all.gates.part(gate, 1)[0],
                rate: &mut all.gates.part(gate + heads, 1)[0],
            }
        }
    }
}

#[inline(always)]
fn add_scaled(to: &mut [f32], x: &[f32], factor: f32) {
    for (to, x) in to.iter_mut().zip(x) {
        *to = x.mul_add(factor, *to);
    }
}

dispatch!(
    /// Backpropagates through one token. Given the gradients of the token's output and of the
    /// updated state, computes the gradients of the token's inputs and of the previous state.
    fn token_backward(
        token: &Token<'_>,
        d_state: &mut [f32],
        to: &mut RowGradients<'_>,
        scratch: &mut [f32],
    ) {
        let Token { decay, rate, .. } = *token;
        let width = token.v.len();
        let (read, rest) = scratch.split_at_mut(width);
        let d_update = &mut rest[..width];
        read.fill(0.0);
        d_update.fill(0.0);
        // The forward is out = Sᵀ q and S = α S' + k uᵀ, where S' is the state before the token and u the update.
        let states = token
            .before
            .chunks_exact(width)
            .zip(token.after.chunks_exact(width));
        let rows = d_state.chunks_exact_mut(width).zip(states);
        for (i, (d_row, (before, after))) in rows.enumerate() {
            to.q[i] += dot(after, token.d_out);
            add_scaled(d_row, token.d_out, token.q[i]);
            add_scaled(read, before, token.k[i]);
            add_scaled(d_update, d_row, token.k[i]);
        }
        // The update is u = β (v − α r), with r = S'ᵀ k.
        let (mut d_decay, mut d_rate) = (0.0, 0.0);
        for (j, (read, d_update)) in read.iter_mut().zip(d_update).enumerate() {
            let error = token.v[j] - decay * *read;
            to.v[j] = rate * *d_update;
            d_rate += *d_update * error;
            d_decay -= to.v[j] * *read;
            *read = rate * error;
        }
        let update = read;
        let rows = d_state
            .chunks_exact_mut(width)
            .zip(token.before.chunks_exact(width));
        for (i, (d_row, before)) in rows.enumerate() {
            to.k[i] += dot(d_row, update) - decay * dot(before, to.v);
            d_decay += dot(d_row, before);
            add_scaled(d_row, to.v, -token.k[i]);
            d_row.iter_mut().for_each(|d| *d *= decay);
        }
        (*to.decay, *to.rate) = (d_decay, d_rate);
    }
);
