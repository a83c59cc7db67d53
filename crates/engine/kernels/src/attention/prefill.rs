//! Attention for many query rows of one sequence, as in prefill and training.
//!
//! Each block of keys and values is copied out of its pages once, and is then multiplied by all
//! rows of the task. Decoding has too few rows for that, and reads the pages directly. Both perform
//! the operations that [the parent module](super) describes, so they give the same bits.

use std::ops::Range;

use half::f16;

use super::{
    CHUNK, PAGE,
    chunk::combine,
    dtype::{KvDtype, KvElement, elements},
    forward::{ForwardContext, Task, finish},
    lanes::{LANES, Lanes, dispatch_simd},
    panels::{
        Output, Panels, Row, SIDE, TOKENS_AHEAD, Weights, blocks, load, prefetch_floats, vectors,
    },
    with_scratch,
};
use crate::SimdLevel;

/// The online softmax of one query row and head.
struct RowState {
    /// The key positions that the row attends to.
    visible: Range<usize>,
    /// The largest score and the sum of exponentials, over the finished chunks.
    max: f32,
    sum: f32,
    /// The same for each lane of the current chunk.
    chunk_max: [f32; LANES],
    chunk_sum: [f32; LANES],
}

/// The state of one task. Each token contributes a row for every query head that shares the KV head.
struct Prefill<'a> {
    level: SimdLevel,
    call: &'a ForwardContext<'a>,
    task: &'a Task,
    rows: Vec<RowState>,
    /// The scaled queries.
    q: Panels<'a>,
    /// The scores of the current chunk, which become its unnormalized attention weights.
    scores: Panels<'a>,
    /// The weighted sums of values over the current chunk, and over the finished ones.
    chunk_out: Panels<'a>,
    out: Panels<'a>,
    /// The transposed keys of one block, and its values.
    keys: Panels<'a>,
    values: Panels<'a>,
}

/// Computes the attention output of a task's rows.
pub(super) fn compute(level: SimdLevel, call: &ForwardContext<'_>, task: &Task) {
    let (span, width) = (&call.spans[task.span], call.shape.width);
    let group_size = call.heads.group_size();
    let count = task.rows.len() * group_size;
    let row_state = |r: usize| {
        let end = span.first + task.rows.start + r / group_size + 1;
        RowState {
            visible: end.saturating_sub(span.window)..end,
            max: f32::NEG_INFINITY,
            sum: 0.0,
            chunk_max: [f32::NEG_INFINITY; LANES],
            chunk_sum: [0.0; LANES],
        }
    };

    let room = 3 * Panels::floats(count, width)
        + Panels::floats(count, CHUNK)
        + Panels::floats(width, SIDE)
        + Panels::floats(SIDE, width);
    with_scratch(room, |mut scratch| {
        let mut prefill = Prefill {
            level,
            call,
            task,
            rows: (0..count).map(row_state).collect(),
            q: Panels::take(&mut scratch, count, width),
            scores: Panels::take(&mut scratch, count, CHUNK),
            chunk_out: Panels::take(&mut scratch, count, width),
            out: Panels::take(&mut scratch, count, width),
            keys: Panels::take(&mut scratch, width, SIDE),
            values: Panels::take(&mut scratch, SIDE, width),
        };
        run(level, &mut prefill);
    });
}

dispatch_simd! {
    fn run(prefill: &mut Prefill<'_>) = run_body
}

#[inline(always)]
fn run_body<V: Lanes, const M: usize, const P: usize, const C: usize>(prefill: &mut Prefill<'_>) {
    let (call, count) = (prefill.call, prefill.rows.len());
    let width = call.shape.width;
    for r in 0..count {
        let (row, head) = call.row_and_head(prefill.task, r);
        let at = row * call.heads.query_row() + head * width;
        prefetch_floats::<V>(call.q, at + TOKENS_AHEAD * call.heads.query_row(), width);
        prefill
            .q
            .set_row(r, &call.q[at..at + width], call.heads.scale());
    }
    prefill.out.clear(count);

    let start = prefill.rows[0].visible.start / SIDE * SIDE;
    let end = prefill.rows[count - 1].visible.end;
    for chunk in start / CHUNK..end.div_ceil(CHUNK) {
        let keys = start.max(chunk * CHUNK)..end.min((chunk + 1) * CHUNK);
        prefill.compute_scores::<V>(keys.clone());
        prefill.sum_values::<V>(keys.clone());
        prefill.merge_chunk::<V>(keys);
    }

    let mut out = vec![0.0; width];
    for (r, state) in prefill.rows.iter().enumerate() {
        let (row, head) = call.row_and_head(prefill.task, r);
        prefill.out.read_row(r, &mut out, |to, value| *to = value);
        finish(call, row, head, state.max, state.sum, &out);
    }
}

impl<'a> Prefill<'a> {
    /// The rows for which the causal mask allows at least the first of `keys`.
    #[inline(always)]
    fn rows_after(&self, keys: &Range<usize>) -> Range<usize> {
        let rows = &self.rows;
        rows.partition_point(|row| row.visible.end <= keys.start)..rows.len()
    }

    /// Computes the masked scores of one chunk, and the largest of each row.
    #[inline(always)]
    fn compute_scores<V: Lanes>(&mut self, chunk: Range<usize>) {
        for (index, keys) in blocks(chunk).enumerate() {
            match self.call.pages.dtype() {
                KvDtype::F32 => self.load_keys::<V, f32>(&keys),
                KvDtype::F16 => self.load_keys::<V, f16>(&keys),
            }
            let rows = self.rows_after(&keys);
            let scores = &mut self.scores.panel_mut(index)[rows.clone()];
            let transposed = self.keys.panel(0);
            (self.q).dot_products(self.level, rows.clone(), transposed, keys.len(), scores);

            for (state, scores) in self.rows[rows].iter_mut().zip(scores) {
                mask::<V>(scores, &keys, &state.visible);
                let mut max = load::<V>(&state.chunk_max);
                for scores in vectors(scores, keys.len()) {
                    max = max.max(load(scores));
                }
                state.chunk_max = max.array();
            }
        }

        for state in &mut self.rows {
            state.chunk_max = [load::<V>(&state.chunk_max).largest(); LANES];
        }
    }

    /// Turns the scores of one chunk into weights, and sums the weighted values.
    #[inline(always)]
    fn sum_values<V: Lanes>(&mut self, chunk: Range<usize>) {
        for (index, keys) in blocks(chunk).enumerate() {
            let rows = self.rows_after(&keys);
            let scores = &mut self.scores.panel_mut(index)[rows.clone()];
            for (state, scores) in self.rows[rows.clone()].iter_mut().zip(scores) {
                let max = load::<V>(&state.chunk_max);
                let mut sum = load::<V>(&state.chunk_sum);
                for scores in vectors(scores, keys.len()) {
                    let weights = load::<V>(scores).sub(max).exp();
                    *scores = weights.array();
                    sum = sum.add(weights);
                }
                state.chunk_sum = sum.array();
            }

            match self.call.pages.dtype() {
                KvDtype::F32 => self.load_values::<V, f32>(&keys),
                KvDtype::F16 => self.load_values::<V, f16>(&keys),
            }
            let weights = Weights::Rows(&self.scores.panel(index)[rows.clone()]);
            self.chunk_out.weighted_sums(
                self.level,
                rows,
                weights,
                &self.values,
                0..keys.len(),
                Output::after(index),
            );
        }
    }

    /// Merges the chunk into the state of each row that attends to any of its keys.
    #[inline(always)]
    fn merge_chunk<V: Lanes>(&mut self, chunk: Range<usize>) {
        for (r, state) in self.rows.iter_mut().enumerate() {
            if state.visible.start < chunk.end && chunk.start < state.visible.end {
                let (max, sum) = (state.max, state.sum);
                let chunk_sum = load::<V>(&state.chunk_sum).sum();
                for (index, columns) in self.out.ranges() {
                    let to = self.out.panel_mut(index)[r].as_mut_ptr();
                    let from = self.chunk_out.panel(index)[r].as_ptr();
                    let add = (state.chunk_max[0], chunk_sum, from);
                    let padded = columns.len().next_multiple_of(LANES);
                    // SAFETY: a row of a panel has at least `padded` floats.
                    (state.max, state.sum) = unsafe { combine::<V>(max, sum, to, add, padded) };
                }
            }
            state.chunk_max = [f32::NEG_INFINITY; LANES];
            state.chunk_sum = [0.0; LANES];
        }
    }

    /// Returns the keys and then the values of this task's KV head, in the page of `position`.
    #[inline(always)]
    fn page<T: KvElement>(&self, position: usize) -> &'a [T] {
        let call = self.call;
        let page = call.spans[self.task.span].table[position / PAGE];
        let head = call.shape.head();
        &elements(call.pages.page(call.layer, page))[self.task.key_head * head..][..head]
    }

    #[inline(always)]
    fn load_keys<V: Lanes, T: KvElement + 'a>(&mut self, keys: &Range<usize>) {
        for (index, position) in keys.clone().step_by(PAGE).enumerate() {
            let lines = self.page::<T>(position).as_chunks::<PAGE>().0;
            for (to, line) in self.keys.panel_mut(0).iter_mut().zip(lines) {
                // SAFETY: the line has sixteen values.
                vectors(to, SIDE)[index] = unsafe { T::load::<V>(line.as_ptr()) }.array();
            }
        }
    }

    #[inline(always)]
    fn load_values<V: Lanes, T: KvElement + 'a>(&mut self, keys: &Range<usize>) {
        let shape = self.call.shape;
        for first in (0..keys.len()).step_by(PAGE) {
            let values = &self.page::<T>(keys.start + first)[shape.keys()..];
            for (index, columns) in self.values.ranges() {
                let to = &mut self.values.panel_mut(index)[first..first + PAGE];
                for (to, from) in to.iter_mut().zip(values.chunks_exact(shape.padded)) {
                    let from = from[columns.start..].as_chunks::<LANES>().0;
                    for (to, from) in vectors(to, SIDE).iter_mut().zip(from) {
                        // SAFETY: the array has sixteen values.
                        *to = unsafe { T::load::<V>(from.as_ptr()) }.array();
                    }
                }
            }
        }
    }
}

/// Sets the scores of those `keys` that aren't `visible` to minus infinity, and also the lanes after
/// the last key.
#[inline(always)]
fn mask<V: Lanes>(scores: &mut Row, keys: &Range<usize>, visible: &Range<usize>) {
    if visible.start > keys.start {
        scores[..SIDE.min(visible.start - keys.start)].fill(f32::NEG_INFINITY);
    }
    let end = visible.end - keys.start;
    if end < SIDE {
        for (index, scores) in vectors(scores, keys.len()).iter_mut().enumerate() {
            let lanes = end.saturating_sub(index * LANES);
            *scores = load::<V>(scores).first(lanes, f32::NEG_INFINITY).array();
        }
    }
}
