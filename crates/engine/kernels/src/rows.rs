//! Row-wise operations and their gradients: RMSNorm, gated MLP activations (SwiGLU, GeGLU) and
//! rotary position embeddings (RoPE).
//!
//! Rows are split across threads, and each row is computed independently. If a bf16 matmul follows,
//! the conversion to bf16 is fused into the same pass.

use std::ops::Range;

use half::bf16;

use super::{
    bf16::round,
    dispatch,
    math::{self, dot},
    task_size::{for_each_range, rows_per_task, values_per_task},
    thread_pool::{self, Shared},
};

/// Calls `f(first row, number of rows)` for all rows, in parallel.
#[track_caller]
fn each_rows(rows: usize, width: usize, f: impl Fn(usize, usize) + Sync) {
    each_chunk(rows, rows_per_task(rows, width), f);
}

/// Calls `f(first element, number of elements)` for `len` elements, in parallel.
#[track_caller]
fn each_elements(len: usize, f: impl Fn(usize, usize) + Sync) {
    each_chunk(len, values_per_task(len), f);
}

#[track_caller]
fn each_chunk(len: usize, chunk: usize, f: impl Fn(usize, usize) + Sync) {
    thread_pool::for_each(len.div_ceil(chunk), |i| {
        let first = i * chunk;
        f(first, chunk.min(len - first));
    });
}

fn rows_of(len: usize, width: usize) -> usize {
    len.checked_div(width).unwrap_or(0)
}

#[inline(always)]
fn inverse_rms(x: &[f32], eps: f32) -> f32 {
    1.0 / (dot(x, x) / x.len() as f32 + eps).sqrt()
}

dispatch!(
    fn rms_norm_rows(x: &[f32], weight: &[f32], eps: f32, out: &mut [f32], rounded: &mut [bf16]) {
        let width = weight.len();
        let mut rounded = rounded.chunks_exact_mut(width);
        for (x, out) in x.chunks_exact(width).zip(out.chunks_exact_mut(width)) {
            let inverse = inverse_rms(x, eps);
            for ((out, x), weight) in out.iter_mut().zip(x).zip(weight) {
                *out = x * inverse * weight;
            }
            if let Some(rounded) = rounded.next() {
                for (rounded, out) in rounded.iter_mut().zip(out) {
                    *rounded = round(*out);
                }
            }
        }
    }
);

/// out = x / sqrt(mean(x²) + eps) * weight, row by row. x and out are `[rows, width]`. If `rounded`
/// is given, it gets the result in bf16.
pub fn rms_norm(
    x: &[f32],
    weight: &[f32],
    eps: f32,
    out: &mut [f32],
    rounded: Option<&mut [bf16]>,
) {
    let width = weight.len();
    let (out, rounded) = (Shared::new(out), Rounded::new(rounded));
    each_rows(rows_of(x.len(), width), width, |first, rows| {
        let (at, len) = (first * width, rows * width);
        // SAFETY: tasks take disjoint rows.
        let (out, rounded) = unsafe { (out.part(at, len), rounded.part(at, len)) };
        rms_norm_rows(&x[at..at + len], weight, eps, out, rounded);
    });
}

/// The result in bf16, if the caller wants it.
struct Rounded<'a>(Option<Shared<'a, bf16>>);

impl<'a> Rounded<'a> {
    fn new(rows: Option<&'a mut [bf16]>) -> Self {
        Self(rows.map(Shared::new))
    }

    /// Returns a range of the optional bf16 output, like [`Shared::part`]. The slice is empty if
    /// the caller didn't request bf16 output.
    #[allow(
        clippy::mut_from_ref,
        reason = "the safety contract makes the slices disjoint"
    )]
    unsafe fn part(&self, from: usize, len: usize) -> &mut [bf16] {
        match &self.0 {
            // SAFETY: this method has the contract of `Shared::part`: no other live slice overlaps
            // this range.
            Some(rows) => unsafe { rows.part(from, len) },
            None => &mut [],
        }
    }
}

dispatch!(
    fn rms_norm_backward_rows(x: &[f32], weight: &[f32], eps: f32, d_out: &[f32], d_x: &mut [f32]) {
        let width = weight.len();
        let rows = x.chunks_exact(width).zip(d_out.chunks_exact(width));
        for ((x, d_out), d_x) in rows.zip(d_x.chunks_exact_mut(width)) {
            let inverse = inverse_rms(x, eps);
            for ((d_x, d_out), weight) in d_x.iter_mut().zip(d_out).zip(weight) {
                *d_x = d_out * weight;
            }
            // With r the reciprocal RMS, `x̂=x·r` and `g=d_out·weight`, the gradient of x is
            // `r·(g−x̂·mean(g·x̂))`.
            let mean = dot(d_x, x) * inverse * inverse / width as f32;
            for (d_x, x) in d_x.iter_mut().zip(x) {
                *d_x = inverse * (*d_x - x * mean);
            }
        }
    }
);

/// The gradient of [`rms_norm`] with respect to x. The weight is frozen.
pub fn rms_norm_backward(x: &[f32], weight: &[f32], eps: f32, d_out: &[f32], d_x: &mut [f32]) {
    let width = weight.len();
    let d_x = Shared::new(d_x);
    each_rows(rows_of(x.len(), width), width, |first, rows| {
        let part = first * width..(first + rows) * width;
        // SAFETY: tasks take disjoint rows.
        let d_x = unsafe { d_x.part(part.start, part.len()) };
        rms_norm_backward_rows(&x[part.clone()], weight, eps, &d_out[part], d_x);
    });
}

#[inline(always)]
fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + math::exp(-x))
}

/// The activation function of a gated MLP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activation {
    /// SiLU, `x·sigmoid(x)`, as used in SwiGLU.
    Silu,
    /// GELU with the tanh approximation, as used in GeGLU.
    Gelu,
}

/// An activation function that can be written as `x·sigmoid(s(x))` for some inner function s.
trait Gate {
    /// Returns the argument of the activation's sigmoid, s(x), and its derivative with respect to
    /// x.
    fn inner(x: f32) -> (f32, f32);
}

struct Silu;

impl Gate for Silu {
    #[inline(always)]
    fn inner(x: f32) -> (f32, f32) {
        (x, 1.0)
    }
}

/// GELU, approximated by tanh: x (1 + tanh(√(2/π) (x + 0.044715 x³))) / 2, where (1 + tanh y) / 2 is σ(2 y).
struct Gelu;

impl Gate for Gelu {
    #[inline(always)]
    fn inner(x: f32) -> (f32, f32) {
        const TWICE_ROOT: f32 = 1.595_769;
        const CUBIC: f32 = 0.044_715;
        let square = x * x;
        (
            TWICE_ROOT * x * (1.0 + CUBIC * square),
            TWICE_ROOT * (1.0 + 3.0 * CUBIC * square),
        )
    }
}

#[inline(always)]
fn gate_mul_body<G: Gate>(gate: &[f32], up: &[f32], out: &mut [f32], rounded: &mut [bf16]) {
    for ((out, gate), up) in out.iter_mut().zip(gate).zip(up) {
        *out = gate * sigmoid(G::inner(*gate).0) * up;
    }
    for (rounded, out) in rounded.iter_mut().zip(out) {
        *rounded = round(*out);
    }
}

dispatch!(
    fn silu_mul_chunk(gate: &[f32], up: &[f32], out: &mut [f32], rounded: &mut [bf16]) {
        gate_mul_body::<Silu>(gate, up, out, rounded)
    }
);

dispatch!(
    fn gelu_mul_chunk(gate: &[f32], up: &[f32], out: &mut [f32], rounded: &mut [bf16]) {
        gate_mul_body::<Gelu>(gate, up, out, rounded)
    }
);

/// The number of elements that are computed in f32 before being converted to bf16. The batch is
/// small enough to still be in the L1 cache for the conversion.
const ROUNDED_AT_ONCE: usize = 2048;

/// out = activation(gate) * up, element by element. If `rounded` is given, it gets the result in bf16.
pub fn gate_mul(
    activation: Activation,
    gate: &[f32],
    up: &[f32],
    out: &mut [f32],
    rounded: Option<&mut [bf16]>,
) {
    let chunk = match activation {
        Activation::Silu => silu_mul_chunk,
        Activation::Gelu => gelu_mul_chunk,
    };
    let len = out.len();
    let (out, rounded) = (Shared::new(out), Rounded::new(rounded));
    each_elements(len, |first, count| {
        for at in (first..first + count).step_by(ROUNDED_AT_ONCE) {
            let part = at..(first + count).min(at + ROUNDED_AT_ONCE);
            // SAFETY: tasks take disjoint elements.
            let (out, rounded) =
                unsafe { (out.part(at, part.len()), rounded.part(at, part.len())) };
            chunk(&gate[part.clone()], &up[part], out, rounded);
        }
    });
}

#[inline(always)]
fn gate_mul_backward_body<G: Gate>(
    gate: &[f32],
    up: &[f32],
    d_out: &[f32],
    d_gate: &mut [f32],
    d_up: &mut [f32],
) {
    let given = gate.iter().zip(up).zip(d_out);
    for (((gate, up), d_out), (d_gate, d_up)) in given.zip(d_gate.iter_mut().zip(d_up)) {
        let (inner, slope) = G::inner(*gate);
        let s = sigmoid(inner);
        let gated = gate * s;
        *d_up = d_out * gated;
        *d_gate = d_out * up * (s + gated * (1.0 - s) * slope);
    }
}

dispatch!(
    fn gelu_mul_backward_chunk(
        gate: &[f32],
        up: &[f32],
        d_out: &[f32],
        d_gate: &mut [f32],
        d_up: &mut [f32],
    ) {
        gate_mul_backward_body::<Gelu>(gate, up, d_out, d_gate, d_up)
    }
);

dispatch!(
    fn silu_mul_backward_chunk(
        gate: &[f32],
        up: &[f32],
        d_out: &[f32],
        d_gate: &mut [f32],
        d_up: &mut [f32],
    ) {
        gate_mul_backward_body::<Silu>(gate, up, d_out, d_gate, d_up)
    }
);

/// The gradients of [`gate_mul`] with respect to gate and up.
pub fn gate_mul_backward(
    activation: Activation,
    gate: &[f32],
    up: &[f32],
    d_out: &[f32],
    d_gate: &mut [f32],
    d_up: &mut [f32],
) {
    let chunk = match activation {
        Activation::Silu => silu_mul_backward_chunk,
        Activation::Gelu => gelu_mul_backward_chunk,
    };
    each_gradient(chunk, gate, up, d_out, d_gate, d_up);
}

fn each_gradient(
    chunk: impl Fn(&[f32], &[f32], &[f32], &mut [f32], &mut [f32]) + Sync,
    gate: &[f32],
    up: &[f32],
    d_out: &[f32],
    d_gate: &mut [f32],
    d_up: &mut [f32],
) {
    let (d_gate, d_up) = (Shared::new(d_gate), Shared::new(d_up));
    each_elements(d_out.len(), |first, count| {
        let part = first..first + count;
        // SAFETY: tasks take disjoint elements.
        let (d_gate, d_up) = unsafe { (d_gate.part(first, count), d_up.part(first, count)) };
        let (gate, up) = (&gate[part.clone()], &up[part.clone()]);
        chunk(gate, up, &d_out[part], d_gate, d_up);
    });
}

dispatch!(
    fn sigmoid_mul_chunk(gate: &[f32], x: &[f32], out: &mut [f32]) {
        for ((out, gate), x) in out.iter_mut().zip(gate).zip(x) {
            *out = sigmoid(*gate) * x;
        }
    }
);

/// out = sigmoid(gate) * x, element by element.
pub fn sigmoid_mul(gate: &[f32], x: &[f32], out: &mut [f32]) {
    for_each_range(out, |part, out| {
        sigmoid_mul_chunk(&gate[part.clone()], &x[part], out);
    });
}

dispatch!(
    fn sigmoid_mul_backward_chunk(
        gate: &[f32],
        x: &[f32],
        d_out: &[f32],
        d_gate: &mut [f32],
        d_x: &mut [f32],
    ) {
        let given = gate.iter().zip(x).zip(d_out);
        for (((gate, x), d_out), (d_gate, d_x)) in given.zip(d_gate.iter_mut().zip(d_x)) {
            let s = sigmoid(*gate);
            *d_x = d_out * s;
            *d_gate = d_out * x * s * (1.0 - s);
        }
    }
);

/// The gradients of [`sigmoid_mul`] with respect to gate and x.
pub fn sigmoid_mul_backward(
    gate: &[f32],
    x: &[f32],
    d_out: &[f32],
    d_gate: &mut [f32],
    d_x: &mut [f32],
) {
    each_gradient(sigmoid_mul_backward_chunk, gate, x, d_out, d_gate, d_x);
}

/// De-interleaves `pairs`, which consists of chunks of `width` floats. For example, the chunks `a0
/// b0 a1 b1` are split into `a0 a1` in `first` and `b0 b1` in `second`.
pub fn split_pairs(pairs: &[f32], width: usize, first: &mut [f32], second: &mut [f32]) {
    let to = first
        .chunks_exact_mut(width)
        .zip(second.chunks_exact_mut(width));
    for (pair, (first, second)) in pairs.chunks_exact(2 * width).zip(to) {
        first.copy_from_slice(&pair[..width]);
        second.copy_from_slice(&pair[width..]);
    }
}

/// Undoes [`split_pairs`].
pub fn join_pairs(first: &[f32], second: &[f32], width: usize, pairs: &mut [f32]) {
    let from = first.chunks_exact(width).zip(second.chunks_exact(width));
    for (pair, (first, second)) in pairs.chunks_exact_mut(2 * width).zip(from) {
        pair[..width].copy_from_slice(first);
        pair[width..].copy_from_slice(second);
    }
}

dispatch!(
    fn rotate_row(row: &mut [f32], width: usize, cos: &[f32], sin: &[f32], sign: f32) {
        let half = cos.len();
        for head in row.chunks_exact_mut(width) {
            let (a, b) = head[..2 * half].split_at_mut(half);
            for ((a, b), (cos, sin)) in a.iter_mut().zip(b).zip(cos.iter().zip(sin)) {
                let s = sign * sin;
                (*a, *b) = (*a * cos - *b * s, *b * cos + *a * s);
            }
        }
    }
);

/// Applies RoPE in place, in its half-split form (Hugging Face's `rotate_half`). The rows of x have
/// `stride` floats, of which `columns` are rotated, in heads of `width` floats. cos and sin are
/// `[rows, half]`, and cover the first `2 * half` values of each head. `sign` is 1 for the forward
/// pass, and −1 for the inverse rotation, which gives the gradient.
pub fn apply_rope_in_place(
    x: &mut [f32],
    stride: usize,
    columns: Range<usize>,
    cos: &[f32],
    sin: &[f32],
    sign: f32,
    width: usize,
) {
    let rows = rows_of(x.len(), stride);
    let half = rows_of(cos.len(), rows);
    if half == 0 || columns.is_empty() {
        return;
    }
    let x = Shared::new(x);
    each_rows(rows, columns.len(), |first, rows| {
        for row in first..first + rows {
            // SAFETY: tasks take disjoint rows.
            let rotated = unsafe { x.part(row * stride + columns.start, columns.len()) };
            let angles = row * half..(row + 1) * half;
            rotate_row(rotated, width, &cos[angles.clone()], &sin[angles], sign);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies [`apply_rope_in_place`] to all columns, and writes the result to out.
    fn rotate(x: &[f32], cos: &[f32], sin: &[f32], sign: f32, width: usize, out: &mut [f32]) {
        out.copy_from_slice(x);
        let stride = rows_of(x.len(), rows_of(cos.len(), width / 2));
        apply_rope_in_place(out, stride, 0..stride, cos, sin, sign, width);
    }

    fn wave(n: usize, step: f32) -> Vec<f32> {
        (0..n).map(|i| (i as f32 * step).sin()).collect()
    }

    /// Estimates by central differences the gradient of the loss `sum(f(x)*probe)` with respect to
    /// x. `probe` is a fixed vector of weights.
    fn numeric(x: &[f32], probe: &[f32], f: &dyn Fn(&[f32]) -> Vec<f32>) -> Vec<f32> {
        let loss = |x: &[f32]| -> f64 {
            f(x).iter()
                .zip(probe)
                .map(|(o, p)| f64::from(*o) * f64::from(*p))
                .sum()
        };
        (0..x.len())
            .map(|i| {
                let h = 1e-2;
                let (mut up, mut down) = (x.to_vec(), x.to_vec());
                up[i] += h;
                down[i] -= h;
                ((loss(&up) - loss(&down)) / (2.0 * f64::from(h))) as f32
            })
            .collect()
    }

    fn assert_close(a: &[f32], b: &[f32], tolerance: f32) {
        for (a, b) in a.iter().zip(b) {
            assert!(
                (a - b).abs() <= tolerance * (1.0 + b.abs()),
                "{a} against {b}"
            );
        }
    }

    #[test]
    fn rms_norm_and_its_gradient() {
        let (x, weight, probe) = (wave(60, 0.7), wave(20, 0.3), wave(60, 1.1));
        let f = |x: &[f32]| {
            let mut out = vec![0.0; x.len()];
            rms_norm(x, &weight, 1e-5, &mut out, None);
            out
        };
        let out = f(&x);
        let mean: f64 = x[..20].iter().map(|v| f64::from(*v).powi(2)).sum::<f64>() / 20.0;
        let want = f64::from(x[3]) / (mean + 1e-5).sqrt() * f64::from(weight[3]);
        assert!((f64::from(out[3]) - want).abs() < 1e-6);
        let mut d_x = vec![0.0; 60];
        rms_norm_backward(&x, &weight, 1e-5, &probe, &mut d_x);
        assert_close(&d_x, &numeric(&x, &probe, &f), 2e-3);
    }

    #[test]
    fn silu_mul_and_its_gradients() {
        let (gate, up, probe) = (wave(33, 0.9), wave(33, 0.4), wave(33, 1.7));
        let f = |gate: &[f32], up: &[f32]| {
            let mut out = vec![0.0; gate.len()];
            gate_mul(Activation::Silu, gate, up, &mut out, None);
            out
        };
        let want = f64::from(gate[5]) / (1.0 + (-f64::from(gate[5])).exp()) * f64::from(up[5]);
        assert!((f64::from(f(&gate, &up)[5]) - want).abs() < 1e-6);
        let (mut d_gate, mut d_up) = (vec![0.0; 33], vec![0.0; 33]);
        gate_mul_backward(Activation::Silu, &gate, &up, &probe, &mut d_gate, &mut d_up);
        assert_close(&d_gate, &numeric(&gate, &probe, &|g| f(g, &up)), 2e-3);
        assert_close(&d_up, &numeric(&up, &probe, &|u| f(&gate, u)), 2e-3);
    }

    #[test]
    fn gelu_mul_and_its_gradients() {
        let (gate, up, probe) = (wave(33, 0.9), wave(33, 0.4), wave(33, 1.7));
        let f = |gate: &[f32], up: &[f32]| {
            let mut out = vec![0.0; gate.len()];
            gate_mul(Activation::Gelu, gate, up, &mut out, None);
            out
        };
        let x = f64::from(gate[5]);
        let inner = (2.0 / std::f64::consts::PI).sqrt() * (x + 0.044715 * x.powi(3));
        let want = 0.5 * x * (1.0 + inner.tanh()) * f64::from(up[5]);
        assert!((f64::from(f(&gate, &up)[5]) - want).abs() < 1e-6);
        let (mut d_gate, mut d_up) = (vec![0.0; 33], vec![0.0; 33]);
        gate_mul_backward(Activation::Gelu, &gate, &up, &probe, &mut d_gate, &mut d_up);
        assert_close(&d_gate, &numeric(&gate, &probe, &|g| f(g, &up)), 2e-3);
        assert_close(&d_up, &numeric(&up, &probe, &|u| f(&gate, u)), 2e-3);
    }

    #[test]
    fn gates_on_heads_and_their_gradients() {
        let (gate, x, probe) = (wave(33, 0.9), wave(33, 0.4), wave(33, 1.7));
        let f = |gate: &[f32], x: &[f32]| {
            let mut out = vec![0.0; gate.len()];
            sigmoid_mul(gate, x, &mut out);
            out
        };
        let want = f64::from(x[5]) / (1.0 + (-f64::from(gate[5])).exp());
        assert!((f64::from(f(&gate, &x)[5]) - want).abs() < 1e-6);
        let (mut d_gate, mut d_x) = (vec![0.0; 33], vec![0.0; 33]);
        sigmoid_mul_backward(&gate, &x, &probe, &mut d_gate, &mut d_x);
        assert_close(&d_gate, &numeric(&gate, &probe, &|g| f(g, &x)), 2e-3);
        assert_close(&d_x, &numeric(&x, &probe, &|x| f(&gate, x)), 2e-3);

        let (mut first, mut second, mut pairs) = (vec![0.0; 4], vec![0.0; 4], vec![0.0; 8]);
        split_pairs(&x[..8], 2, &mut first, &mut second);
        assert_eq!([first[2], second[0]], [x[4], x[2]]);
        join_pairs(&first, &second, 2, &mut pairs);
        assert_eq!(pairs, x[..8]);
    }

    #[test]
    fn inverse_rope_undoes_rope() {
        let (rows, heads, width) = (3, 2, 8);
        let x = wave(rows * heads * width, 0.31);
        let angles = wave(rows * width / 2, 2.3);
        let cos: Vec<f32> = angles.iter().map(|a| a.cos()).collect();
        let sin: Vec<f32> = angles.iter().map(|a| a.sin()).collect();
        let (mut there, mut back) = (vec![0.0; x.len()], vec![0.0; x.len()]);
        rotate(&x, &cos, &sin, 1.0, width, &mut there);
        rotate(&there, &cos, &sin, -1.0, width, &mut back);
        assert_close(&back, &x, 1e-6);
        // Check row 1, head 1, pair 2 against the formula.
        let at = (heads + 1) * width + 2;
        let angle = width / 2 + 2;
        let want = x[at] * cos[angle] - x[at + 4] * sin[angle];
        assert!((there[at] - want).abs() < 1e-6);
    }

    #[test]
    fn rotation_in_place_leaves_other_columns_alone() {
        let (rows, width, stride) = (3, 8, 29);
        let x = wave(rows * stride, 0.31);
        let angles = wave(rows * width / 2, 2.3);
        let cos: Vec<f32> = angles.iter().map(|a| a.cos()).collect();
        let sin: Vec<f32> = angles.iter().map(|a| a.sin()).collect();
        let mut rotated = x.clone();
        apply_rope_in_place(&mut rotated, stride, 5..21, &cos, &sin, 1.0, width);
        for row in 0..rows {
            let at = |column: usize| row * stride + column;
            let angles = row * width / 2..(row + 1) * width / 2;
            let mut want = vec![0.0; 16];
            let (cos, sin) = (&cos[angles.clone()], &sin[angles]);
            rotate(&x[at(5)..at(21)], cos, sin, 1.0, width, &mut want);
            assert_eq!(rotated[at(5)..at(21)], want);
            assert_eq!(rotated[at(0)..at(5)], x[at(0)..at(5)]);
            assert_eq!(rotated[at(21)..at(29)], x[at(21)..at(29)]);
        }
    }

    #[test]
    fn bf16_outputs_equal_the_rounded_f32_outputs() {
        let (rows, width) = (37, 1000);
        let (x, up, weight) = (
            wave(rows * width, 0.7),
            wave(rows * width, 0.2),
            wave(width, 0.3),
        );
        let rounding =
            |rows: &[f32]| -> Vec<bf16> { rows.iter().map(|v| bf16::from_f32(*v)).collect() };
        let (mut out, mut rounded) = (vec![0.0; x.len()], vec![bf16::ZERO; x.len()]);
        rms_norm(&x, &weight, 1e-5, &mut out, Some(&mut rounded));
        assert_eq!(rounded, rounding(&out));
        let mut again = vec![0.0; x.len()];
        gate_mul(Activation::Silu, &x, &up, &mut out, Some(&mut rounded));
        gate_mul(Activation::Silu, &x, &up, &mut again, None);
        assert_eq!(out, again);
        assert_eq!(rounded, rounding(&out));
    }

    #[test]
    fn a_row_alone_has_the_bits_it_has_in_any_batch() {
        let (rows, width) = (70, 577);
        let (x, up, weight) = (
            wave(rows * width, 0.7),
            wave(rows * width, 0.2),
            wave(width, 0.3),
        );
        let (mut normed, mut mixed) = (vec![0.0; x.len()], vec![0.0; x.len()]);
        rms_norm(&x, &weight, 1e-5, &mut normed, None);
        gate_mul(Activation::Silu, &x, &up, &mut mixed, None);
        for row in 0..rows {
            let part = row * width..(row + 1) * width;
            let mut one = vec![0.0; width];
            rms_norm(&x[part.clone()], &weight, 1e-5, &mut one, None);
            assert_eq!(one, normed[part.clone()]);
            gate_mul(
                Activation::Silu,
                &x[part.clone()],
                &up[part.clone()],
                &mut one,
                None,
            );
            assert_eq!(one, mixed[part]);
        }
    }
}
