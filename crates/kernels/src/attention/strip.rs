//! The gradients of attention for one strip of keys and one KV head.

use std::ops::Range;

use super::{
    PAGE,
    backward::{BackwardContext, QueryGradients},
    lanes::{LANES, Lanes, dispatch_simd},
    pages::transpose,
    panels::{
        Output, Panels, Row, SIDE, TOKENS_AHEAD, Weights, blocks, load, prefetch_floats, vectors,
    },
    pass::{SeenBy, Strip},
    with_scratch,
};
use crate::SimdLevel;

/// The number of query rows that are processed together, rounded up to whole tokens. Each token
/// contributes a row for every query head that shares the KV head. A strip's keys, values and their
/// gradients don't fit into the L2 cache, so fewer rows would mean fetching them more often.
const ROWS: usize = 192;

/// What the backward pass needs to know about one query row and head.
struct RowState {
    /// The largest score, and the reciprocal of the softmax denominator.
    max: f32,
    inverse: f32,
    /// The dot product of the attention output and its gradient.
    dot: f32,
    /// The keys of the strip that the row attends to.
    visible: Range<usize>,
}

struct StripBackward<'a> {
    level: SimdLevel,
    call: &'a BackwardContext<'a>,
    strip: &'a Strip,
    key_head: usize,
    /// The strip's keys and values, transposed.
    k_transposed: Panels<'a>,
    v_transposed: Panels<'a>,
    /// These have a row for each key of the strip.
    k: Panels<'a>,
    d_k: Panels<'a>,
    d_v: Panels<'a>,
    /// The remaining fields have a row for each of the current query rows. `q` is scaled.
    rows: Vec<RowState>,
    q: Panels<'a>,
    d_out: Panels<'a>,
    d_q: Panels<'a>,
    /// The attention weights for one block of keys, and the gradients of their scores.
    weights: Panels<'a>,
    d_scores: Panels<'a>,
}

/// Writes the gradients of the strip's keys and values, and adds its share to those of the queries.
pub(super) fn compute(
    level: SimdLevel,
    call: &BackwardContext<'_>,
    strip: &Strip,
    key_head: usize,
    queries: &QueryGradients<'_>,
) {
    let (keys, width) = (strip.keys.len(), call.heads.width);
    let rows = tokens_at_once(call) * call.heads.group_size();
    let room = 2 * Panels::floats(width, keys)
        + 3 * Panels::floats(keys, width)
        + 3 * Panels::floats(rows, width)
        + 2 * Panels::floats(rows, SIDE);
    with_scratch(room, |mut scratch| {
        let mut backward = StripBackward {
            level,
            call,
            strip,
            key_head,
            k_transposed: Panels::take(&mut scratch, width, keys),
            v_transposed: Panels::take(&mut scratch, width, keys),
            k: Panels::take(&mut scratch, keys, width),
            d_k: Panels::take(&mut scratch, keys, width),
            d_v: Panels::take(&mut scratch, keys, width),
            rows: Vec::with_capacity(rows),
            q: Panels::take(&mut scratch, rows, width),
            d_out: Panels::take(&mut scratch, rows, width),
            d_q: Panels::take(&mut scratch, rows, width),
            weights: Panels::take(&mut scratch, rows, SIDE),
            d_scores: Panels::take(&mut scratch, rows, SIDE),
        };
        run(level, &mut backward, queries);
    });
}

fn tokens_at_once(call: &BackwardContext<'_>) -> usize {
    ROWS.div_ceil(call.heads.group_size())
}

dispatch_simd! {
    fn run(backward: &mut StripBackward<'_>, queries: &QueryGradients<'_>) = run_body
}

#[inline(always)]
fn run_body<V: Lanes, const M: usize, const P: usize, const C: usize>(
    backward: &mut StripBackward<'_>,
    queries: &QueryGradients<'_>,
) {
    let (call, strip) = (backward.call, backward.strip);
    backward.load_keys();

    for run in &strip.seen_by {
        for tokens in call.active_rows(run).chunks(tokens_at_once(call)) {
            backward.load_rows::<V>(run, tokens);
            let start = backward.rows[0].visible.start / SIDE * SIDE;
            let end = backward.rows[backward.rows.len() - 1].visible.end;
            for keys in blocks(start..end) {
                backward.add_block::<V>(keys);
            }
            backward.write_query_gradients(tokens, queries);
        }
    }

    backward.write_key_gradients();
}

impl StripBackward<'_> {
    /// The offset of this KV head in the keys or values, for key number `key` of the strip.
    #[inline(always)]
    fn key_offset(&self, key: usize) -> usize {
        let heads = self.call.heads;
        (self.strip.keys.start + key) * heads.key_row() + self.key_head * heads.width
    }

    #[inline(always)]
    fn load_keys(&mut self) {
        let (input, count) = (self.call.rows, self.strip.keys.len());
        let width = input.heads.width;
        self.d_k.clear(count);
        self.d_v.clear(count);
        for key in 0..count {
            let at = self.key_offset(key);
            self.k.set_row(key, &input.k[at..][..width], 1.0);
        }

        let mut page = vec![[0.0; PAGE]; width];
        for first in (0..count).step_by(PAGE) {
            let offsets: [_; PAGE] = std::array::from_fn(|lane| {
                (first + lane < count).then(|| self.key_offset(first + lane))
            });
            for (matrix, transposed) in [
                (input.k, &mut self.k_transposed),
                (input.v, &mut self.v_transposed),
            ] {
                let rows = offsets.map(|at| at.map(|at| &matrix[at..][..width]));
                transpose(self.level, &rows, width, page.as_flattened_mut());
                for (to, line) in transposed.panel_mut(first / SIDE).iter_mut().zip(&page) {
                    vectors(to, SIDE)[first % SIDE / PAGE] = *line;
                }
            }
        }
    }

    /// Makes the query rows of `tokens`, which belong to `run`, the current ones.
    #[inline(always)]
    fn load_rows<V: Lanes>(&mut self, run: &SeenBy, tokens: &[usize]) {
        let (call, heads) = (self.call, self.call.heads);
        let first_head = self.key_head * heads.group_size();
        self.rows.clear();
        self.d_q.clear(tokens.len() * heads.group_size());
        for &token in tokens {
            let end = (run.first + token - run.rows.start).min(run.most);
            let start = run.hidden(token, call.rows.window);
            for head in first_head..first_head + heads.group_size() {
                let index = token * heads.queries + head;
                let place = index * heads.width..(index + 1) * heads.width;
                let ahead = place.start + TOKENS_AHEAD * heads.query_row();
                for matrix in [call.rows.q, call.d_out, call.out] {
                    prefetch_floats::<V>(matrix, ahead, heads.width);
                }

                let d_out = &call.d_out[place.clone()];
                let r = self.rows.len();
                (self.q).set_row(r, &call.rows.q[place.clone()], heads.scale());
                self.d_out.set_row(r, d_out, 1.0);
                self.rows.push(RowState {
                    max: call.stats[2 * index],
                    inverse: call.stats[2 * index + 1],
                    dot: dot::<V>(d_out, &call.out[place]),
                    visible: start..end,
                });
            }
        }
    }

    /// Adds the terms of the current rows and one block of keys to all three gradients.
    #[inline(always)]
    fn add_block<V: Lanes>(&mut self, keys: Range<usize>) {
        let (level, panel, count) = (self.level, keys.start / SIDE, keys.len());
        let first_row = (self.rows).partition_point(|row| row.visible.end <= keys.start);
        let rows = first_row..self.rows.len();

        let weights = &mut self.weights.panel_mut(0)[rows.clone()];
        let d_scores = &mut self.d_scores.panel_mut(0)[rows.clone()];
        let k = self.k_transposed.panel(panel);
        let v = self.v_transposed.panel(panel);
        self.q.dot_products(level, rows.clone(), k, count, weights);
        (self.d_out).dot_products(level, rows.clone(), v, count, d_scores);
        for (r, state) in self.rows[rows.clone()].iter().enumerate() {
            softmax_backward::<V>(state, &keys, &mut weights[r], &mut d_scores[r]);
        }

        let add = Output::Accumulate;
        let by_row = Weights::Rows(d_scores);
        (self.d_q).weighted_sums(level, rows.clone(), by_row, &self.k, keys.clone(), add);
        let by_key = Weights::Columns(d_scores);
        (self.d_k).weighted_sums(level, keys.clone(), by_key, &self.q, rows.clone(), add);
        let by_key = Weights::Columns(weights);
        (self.d_v).weighted_sums(level, keys, by_key, &self.d_out, rows, add);
    }

    /// Adds the gradients of the current rows to those from earlier strips.
    #[inline(always)]
    fn write_query_gradients(&self, tokens: &[usize], queries: &QueryGradients<'_>) {
        let heads = self.call.heads;
        let (group_size, scale) = (heads.group_size(), heads.scale());
        let is_first = self.call.is_first(self.strip);
        for (index, &token) in tokens.iter().enumerate() {
            // SAFETY: concurrent tasks write different rows, different heads or different buffers.
            let to = unsafe { queries.to.part(queries.at(token), group_size * heads.width) };
            for (head, to) in to.chunks_exact_mut(heads.width).enumerate() {
                let r = index * group_size + head;
                if is_first {
                    self.d_q.read_row(r, to, |to, d| *to = d * scale);
                } else {
                    self.d_q.read_row(r, to, |to, d| *to += d * scale);
                }
            }
        }
    }

    #[inline(always)]
    fn write_key_gradients(&self) {
        let call = self.call;
        for key in 0..self.strip.keys.len() {
            for (all, own) in [(&call.d_k, &self.d_k), (&call.d_v, &self.d_v)] {
                // SAFETY: no two tasks have the same strip and KV head, so the slices don't overlap.
                let to = unsafe { all.part(self.key_offset(key), call.heads.width) };
                own.read_row(key, to, |to, d| *to = d);
            }
        }
    }
}

/// Replaces one row's scores with its attention weights p, and the gradients of p with those of the
/// scores. Both are zero for masked keys.
#[inline(always)]
fn softmax_backward<V: Lanes>(row: &RowState, keys: &Range<usize>, scores: &mut Row, d: &mut Row) {
    let (max, inverse) = (V::splat(row.max), V::splat(row.inverse));
    let dot = V::splat(row.dot);
    let start = row.visible.start.saturating_sub(keys.start);
    let end = row.visible.end - keys.start;
    let pairs = vectors(scores, keys.len()).iter_mut().zip(vectors(d, SIDE));
    for (index, (scores, d)) in pairs.enumerate() {
        let mut weights = load::<V>(scores).sub(max).exp().mul(inverse);
        // The gradient of a softmax is ds_j = p_j (dp_j − Σ_i p_i dp_i), and the sum is d_out · out.
        let mut d_scores = weights.mul(load::<V>(d).sub(dot));
        if end < SIDE {
            let lanes = end.saturating_sub(index * LANES);
            weights = weights.first(lanes, 0.0);
            d_scores = d_scores.first(lanes, 0.0);
        }
        *scores = weights.array();
        *d = d_scores.array();
    }

    if start > 0 {
        scores[..start.min(SIDE)].fill(0.0);
        d[..start.min(SIDE)].fill(0.0);
    }
}

/// Computes a dot product in 16 lanes, as if both vectors were padded with zeros.
#[inline(always)]
fn dot<V: Lanes>(a: &[f32], b: &[f32]) -> f32 {
    let (a, a_rest) = a.as_chunks::<LANES>();
    let (b, b_rest) = b.as_chunks::<LANES>();
    let mut sum = V::splat(0.0);
    for (a, b) in a.iter().zip(b) {
        sum = load::<V>(a).fma(load(b), sum);
    }

    if !a_rest.is_empty() {
        let [mut a, mut b] = [[0.0; LANES]; 2];
        a[..a_rest.len()].copy_from_slice(a_rest);
        b[..b_rest.len()].copy_from_slice(b_rest);
        sum = load::<V>(&a).fma(load(&b), sum);
    }
    sum.sum()
}
