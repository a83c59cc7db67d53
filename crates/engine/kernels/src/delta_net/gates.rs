//! The gates of Gated DeltaNet: the state's decay (α), and the rate at which a token updates it
//! (β).

/// A layer's decay parameters, with one value per value head.
#[derive(Clone, Debug, PartialEq)]
pub struct Decay {
    /// The value exp(`A_log`), which multiplies the softplus in the formula for the decay.
    pub factor: Vec<f32>,
    /// `dt_bias`, which is added before the softplus.
    pub bias: Vec<f32>,
}

/// The logarithm of 1 + exp(x).
fn softplus(x: f64) -> f64 {
    x.max(0.0) + (-x.abs()).exp().ln_1p()
}

fn sigmoid(x: f64) -> f64 {
    1.0 / (1.0 + (-x).exp())
}

/// Computes Gated DeltaNet's gates. Each row of `projected` holds a vector x followed by a vector
/// y, each with one number per value head. The output row holds the decays
/// `exp(−factor·softplus(x+bias))` followed by the update rates `sigmoid(y)`.
pub fn gates(decay: &Decay, projected: &[f32], out: &mut [f32]) {
    let heads = decay.factor.len();
    let rows = projected.chunks_exact(2 * heads);
    for (row, out) in rows.zip(out.chunks_exact_mut(2 * heads)) {
        let ((x, y), (decays, rates)) = (row.split_at(heads), out.split_at_mut(heads));
        let learned = decay.factor.iter().zip(&decay.bias);
        for ((out, x), (factor, bias)) in decays.iter_mut().zip(x).zip(learned) {
            let log = f64::from(*factor) * softplus(f64::from(x + bias));
            *out = (-log).exp() as f32;
        }
        for (out, y) in rates.iter_mut().zip(y) {
            *out = sigmoid(f64::from(*y)) as f32;
        }
    }
}

/// Computes the gradient of [`gates()`] with respect to `projected`. The argument `gates` is the
/// forward output, and `d_gates` has the gradients of the decays' logarithms and of the rates.
pub fn gates_backward(
    decay: &Decay,
    projected: &[f32],
    gates: &[f32],
    d_gates: &[f32],
    d_projected: &mut [f32],
) {
    let heads = decay.factor.len();
    let given = projected
        .chunks_exact(2 * heads)
        .zip(gates.chunks_exact(2 * heads));
    let gradients = d_gates
        .chunks_exact(2 * heads)
        .zip(d_projected.chunks_exact_mut(2 * heads));
    for ((x, gate), (d_gate, d_x)) in given.zip(gradients) {
        for head in 0..heads {
            let slope = decay.factor[head] * sigmoid(f64::from(x[head] + decay.bias[head])) as f32;
            d_x[head] = -d_gate[head] * slope;
            let rate = gate[heads + head];
            d_x[heads + head] = d_gate[heads + head] * rate * (1.0 - rate);
        }
    }
}
