//! One query row and head in the backward pass, and the gradient of its softmax.

use std::ops::Range;

use super::{
    backward::BackwardContext,
    lanes::{LANES, Lanes},
    panels::{TOKENS_AHEAD, load, prefetch_floats},
    pass::SeenBy,
};

/// What the backward pass needs to know about one query row and head.
pub(super) struct QueryRow {
    /// The row's floats in the queries, in the output and in their gradients.
    pub(super) place: Range<usize>,
    /// The keys of the strip that the row attends to.
    pub(super) visible: Range<usize>,
    /// The largest score, and the reciprocal of the softmax denominator.
    max: f32,
    inverse: f32,
    /// The dot product of the attention output and its gradient.
    dot: f32,
}

impl QueryRow {
    /// Describes a head of `token`, which belongs to `run`, and prefetches that of a later token.
    #[inline(always)]
    pub(super) fn new<V: Lanes>(
        call: &BackwardContext<'_>,
        run: &SeenBy,
        token: usize,
        head: usize,
    ) -> Self {
        let heads = call.heads;
        let index = token * heads.queries + head;
        let place = index * heads.width..(index + 1) * heads.width;
        let ahead = place.start + TOKENS_AHEAD * heads.query_row();
        for matrix in [call.rows.q, call.d_out, call.out] {
            prefetch_floats::<V>(matrix, ahead, heads.width);
        }

        let end = (run.first + token - run.rows.start).min(run.most);
        Self {
            visible: run.hidden(token, call.rows.window)..end,
            max: call.stats[2 * index],
            inverse: call.stats[2 * index + 1],
            dot: dot::<V>(&call.d_out[place.clone()], &call.out[place.clone()]),
            place,
        }
    }

    /// Replaces the scores of 16 keys, from `first_key` on, with their attention weights p. Replaces the
    /// gradients of p with those of the scores. Both are zero for masked keys.
    #[inline(always)]
    pub(super) fn softmax_backward<V: Lanes>(
        &self,
        first_key: usize,
        scores: &mut [f32; LANES],
        gradients: &mut [f32; LANES],
    ) {
        let exponentials = load::<V>(scores).sub(V::splat(self.max)).exp();
        let mut weights = exponentials.mul(V::splat(self.inverse));
        // The gradient of a softmax is ds_j = p_j (dp_j − Σ_i p_i dp_i), and the sum is d_out · out.
        let mut d_scores = weights.mul(load::<V>(gradients).sub(V::splat(self.dot)));
        if self.visible.end < first_key + LANES {
            let lanes = self.visible.end.saturating_sub(first_key);
            weights = weights.first(lanes, 0.0);
            d_scores = d_scores.first(lanes, 0.0);
        }
        *scores = weights.array();
        *gradients = d_scores.array();

        if self.visible.start > first_key {
            let hidden = LANES.min(self.visible.start - first_key);
            scores[..hidden].fill(0.0);
            gradients[..hidden].fill(0.0);
        }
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
