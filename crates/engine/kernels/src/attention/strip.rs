//! The gradients of attention for one strip of keys and one KV head.

use std::ops::Range;

use super::{
    PAGE,
    backward::{BackwardContext, QueryGradients, Wanted},
    lanes::{LANES, Lanes, dispatch_simd},
    pages::transpose,
    panels::{Output, Panels, SIDE, Weights, blocks, vectors},
    pass::{SeenBy, Strip},
    query_row::QueryRow,
    with_scratch,
};

/// The number of query rows that are processed together, rounded up to whole tokens. Each token
/// contributes a row for every query head that shares the KV head. A strip's keys, values and their
/// gradients don't fit into the L2 cache, so fewer rows would mean fetching them more often.
const ROWS: usize = 192;

struct StripBackward<'a> {
    call: &'a BackwardContext<'a>,
    strip: &'a Strip,
    key_head: usize,
    wanted: Wanted,
    /// The strip's keys and values, transposed.
    k_transposed: Panels<'a>,
    v_transposed: Panels<'a>,
    /// These have a row for each key of the strip.
    k: Panels<'a>,
    d_k: Panels<'a>,
    d_v: Panels<'a>,
    /// The remaining fields have a row for each of the current query rows. `q` is scaled.
    rows: Vec<QueryRow>,
    q: Panels<'a>,
    d_out: Panels<'a>,
    d_q: Panels<'a>,
    /// The attention weights for one block of keys, and the gradients of their scores.
    weights: Panels<'a>,
    d_scores: Panels<'a>,
}

/// Writes the gradients of the strip's keys and values, and adds its share to those of the queries,
/// as far as they are `wanted`.
pub(super) fn compute(
    call: &BackwardContext<'_>,
    strip: &Strip,
    key_head: usize,
    wanted: Wanted,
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
            call,
            strip,
            key_head,
            wanted,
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
        run(call.level, &mut backward, queries);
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
            if backward.wanted.has_queries() {
                backward.write_query_gradients(tokens, queries);
            }
        }
    }

    if backward.wanted.has_keys() {
        backward.write_key_gradients();
    }
}

impl StripBackward<'_> {
    /// The offset of this KV head in the keys or values, for key number `key` of the strip.
    #[inline(always)]
    fn key_offset(&self, key: usize) -> usize {
        self.call.key_offset(self.strip, self.key_head, key)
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
                transpose(self.call.level, &rows, width, page.as_flattened_mut());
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
            for head in first_head..first_head + heads.group_size() {
                let row = QueryRow::new::<V>(call, run, token, head);
                let r = self.rows.len();
                (self.q).set_row(r, &call.rows.q[row.place.clone()], heads.scale());
                self.d_out.set_row(r, &call.d_out[row.place.clone()], 1.0);
                self.rows.push(row);
            }
        }
    }

    /// Adds the terms of the current rows and one block of keys to the wanted gradients.
    #[inline(always)]
    fn add_block<V: Lanes>(&mut self, keys: Range<usize>) {
        let (level, panel, count) = (self.call.level, keys.start / SIDE, keys.len());
        let first_row = (self.rows).partition_point(|row| row.visible.end <= keys.start);
        let rows = first_row..self.rows.len();

        let weights = &mut self.weights.panel_mut(0)[rows.clone()];
        let d_scores = &mut self.d_scores.panel_mut(0)[rows.clone()];
        let k = self.k_transposed.panel(panel);
        let v = self.v_transposed.panel(panel);
        self.q.dot_products(level, rows.clone(), k, count, weights);
        (self.d_out).dot_products(level, rows.clone(), v, count, d_scores);
        for (r, state) in self.rows[rows.clone()].iter().enumerate() {
            let weights = vectors(&mut weights[r], count);
            let d_scores = vectors(&mut d_scores[r], count);
            for (index, (weights, d_scores)) in weights.iter_mut().zip(d_scores).enumerate() {
                state.softmax_backward::<V>(keys.start + index * LANES, weights, d_scores);
            }
        }

        let add = Output::Accumulate;
        if self.wanted.has_queries() {
            let by_row = Weights::Rows(d_scores);
            (self.d_q).weighted_sums(level, rows.clone(), by_row, &self.k, keys.clone(), add);
        }
        if self.wanted.has_keys() {
            let by_key = Weights::Columns(d_scores);
            (self.d_k).weighted_sums(level, keys.clone(), by_key, &self.q, rows.clone(), add);
            let by_key = Weights::Columns(weights);
            (self.d_v).weighted_sums(level, keys, by_key, &self.d_out, rows, add);
        }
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
                // SAFETY: the tasks that write these gradients differ in their keys or their KV head.
                let to = unsafe { all.part(self.key_offset(key), call.heads.width) };
                own.read_row(key, to, |to, d| *to = d);
            }
        }
    }
}
