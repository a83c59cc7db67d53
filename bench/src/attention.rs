//! Measures one layer's attention over a single sequence, forward and backward.

use std::time::Instant;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use tina_model::kernels::{
    attention::{self, AttentionRows, Heads, NO_WINDOW, Segment},
    matmul::matrix_unit,
};

use crate::peak_mib;

/// The heads of the paper's model, DeepSeek-R1-Distill-Qwen-1.5B.
const HEADS: Heads = Heads {
    queries: 12,
    keys: 2,
    width: 128,
};

/// The forward pass has two matmuls and the backward pass five, one of which recomputes the scores.
const MATMULS: usize = 7;

const ROUNDS: usize = 5;

/// Returns the median time of both passes, and the rate of the multiply-adds that the causal mask
/// leaves.
pub(crate) fn measure(tokens: usize) -> Value {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut values = |width: usize| -> Vec<f32> {
        let count = tokens * width;
        (0..count).map(|_| random.random_range(-1.0..1.0)).collect()
    };
    let [q, d_out, mut out, mut d_q] = [HEADS.query_row(); 4].map(&mut values);
    let [k, v, mut d_k, mut d_v] = [HEADS.key_row(); 4].map(&mut values);
    let mut stats = values(HEADS.stats_row());
    let rows = AttentionRows {
        heads: HEADS,
        q: &q,
        k: &k,
        v: &v,
        segments: &[Segment {
            start: 0,
            len: tokens,
            prefix: Vec::new(),
        }],
        window: NO_WINDOW,
    };

    let mut seconds = [0.0; ROUNDS];
    for seconds in &mut seconds {
        let began = Instant::now();
        attention::forward(rows, &mut out, Some(&mut stats));
        let gradients = [&mut d_q[..], &mut d_k, &mut d_v];
        attention::backward(matrix_unit(), rows, &out, &stats, &d_out, gradients);
        *seconds = began.elapsed().as_secs_f64();
    }
    seconds.sort_by(f64::total_cmp);

    let median = seconds[ROUNDS / 2];
    let work = MATMULS * tokens * (tokens + 1) / 2 * HEADS.query_row();
    json!({
        "milliseconds": 1e3 * median,
        "milliseconds_multiply_adds": work as f64 / median,
        "peak_mib": peak_mib("self"),
        // With AMX the two passes use different instructions, so no single peak applies.
        "numerics": if matrix_unit().is_some() { "mixed" } else { "f32" },
    })
}
