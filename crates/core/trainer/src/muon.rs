//! Muon: Nesterov momentum whose update is orthogonalized, separately for each LoRA factor.
//!
//! All singular values of an update are then about equal, so rare directions of the gradient are
//! learned as quickly as frequent ones. The update is that of `torch.optim.Muon` with
//! `adjust_lr_fn="match_rms_adamw"` at three times the learning rate, computed in f32.

use candle_core::{Result, Tensor};
use tina_model::kernels::matmul::{Packed, lora_gradient, matmul_scaled};

use crate::adamw::Moments;

/// The coefficients of the Newton-Schulz iteration `X ← aX + bX(XᵀX) + cX(XᵀX)²`. They move small
/// singular values quickly to between 0.7 and 1.2, and don't converge to exactly 1.
const COEFFICIENTS: [f32; 3] = [3.4445, -4.775, 2.0315];
const ITERATIONS: usize = 5;
/// The root mean square of an update, as a fraction of the learning rate. With this value, the
/// learning rates that suit AdamW also suit Muon.
const UPDATE_RMS: f64 = 0.6;

/// The hyperparameters of Muon.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Muon {
    pub lr: f64,
    pub momentum: f64,
    /// Each update shrinks the parameters by this fraction times the learning rate.
    pub weight_decay: f64,
    /// The threshold for gradient clipping by the global norm. 0 disables clipping.
    pub max_grad_norm: f64,
}

impl Muon {
    /// Applies one update and returns the new parameters. The momentum is kept as the first of the
    /// `moments`, so checkpoints have the same format as with AdamW.
    pub(crate) fn update(
        &self,
        moments: &mut Moments,
        parameters: &[Tensor],
        gradients: &[Tensor],
        gradient_scale: f64,
    ) -> Result<Vec<Tensor>> {
        moments.updates += 1;
        let beta = self.momentum as f32;
        let decay = (1.0 - self.lr * self.weight_decay) as f32;

        let values = |tensor: &Tensor| tensor.flatten_all()?.to_vec1::<f32>();
        let mut updated = Vec::with_capacity(parameters.len());
        for (index, (parameter, gradient)) in parameters.iter().zip(gradients).enumerate() {
            let mut momentum = values(&moments.first[index])?;
            let mut direction = values(gradient)?;
            for (momentum, direction) in momentum.iter_mut().zip(&mut direction) {
                let gradient = *direction * gradient_scale as f32;
                *momentum = beta * *momentum + (1.0 - beta) * gradient;
                *direction = beta * *momentum + (1.0 - beta) * gradient;
            }

            let (rows, columns) = parameter.dims2()?;
            let direction = if rows >= columns {
                orthogonalize(&direction, columns)
            } else {
                transpose(&orthogonalize(&transpose(&direction, columns), rows), rows)
            };

            let step_size = (self.lr * UPDATE_RMS * (rows.max(columns) as f64).sqrt()) as f32;
            let mut new = values(parameter)?;
            for (value, direction) in new.iter_mut().zip(direction) {
                *value = *value * decay - step_size * direction;
            }

            let tensor = |values| Tensor::from_vec(values, parameter.dims(), parameter.device());
            updated.push(tensor(new)?);
            moments.first[index] = tensor(momentum)?;
        }
        Ok(updated)
    }
}

/// Approximates the nearest matrix with orthonormal columns. `matrix` is row-major, and has `rank`
/// columns and at least as many rows.
///
/// Each iteration multiplies the matrix by a polynomial of its Gram matrix. The iterations therefore
/// run on matrices of `rank` × `rank`, and the tall matrix is multiplied only once.
fn orthogonalize(matrix: &[f32], rank: usize) -> Vec<f32> {
    let squares: f64 = matrix.iter().map(|value| f64::from(*value).powi(2)).sum();
    // LoRA's A has no gradient while B is still zero.
    if squares < f64::from(f32::MIN_POSITIVE) {
        return vec![0.0; matrix.len()];
    }
    let scale = squares.sqrt().recip() as f32;
    let normalized: Vec<f32> = matrix.iter().map(|value| value * scale).collect();
    let mut gram = vec![0.0; rank * rank];
    lora_gradient(&normalized, rank, &normalized, 1.0, &mut gram);

    let mut identity = vec![0.0; rank * rank];
    for one in identity.iter_mut().step_by(rank + 1) {
        *one = 1.0;
    }
    let [a, b, c] = COEFFICIENTS;
    let mut product = identity.clone();
    for _ in 0..ITERATIONS {
        let mut polynomial = multiply(&gram, &gram, rank);
        for ((term, gram), identity) in polynomial.iter_mut().zip(&gram).zip(&identity) {
            *term = a * identity + b * gram + c * *term;
        }
        product = multiply(&product, &polynomial, rank);
        gram = multiply(&multiply(&polynomial, &gram, rank), &polynomial, rank);
    }
    multiply(&normalized, &product, rank)
}

/// Multiplies a matrix of `size` columns by a square one. The kernel gives the same bits on every
/// processor, which keeps runs reproducible.
fn multiply(left: &[f32], square: &[f32], size: usize) -> Vec<f32> {
    let mut product = vec![0.0; left.len()];
    let packed = Packed::direct(square, size, size);
    matmul_scaled(left, &packed, &mut product, 1.0);
    product
}

fn transpose(matrix: &[f32], columns: usize) -> Vec<f32> {
    let mut transposed = Vec::with_capacity(matrix.len());
    for column in 0..columns {
        transposed.extend(matrix[column..].iter().step_by(columns));
    }
    transposed
}

#[cfg(test)]
mod tests {
    use candle_core::Device;

    use super::*;

    const MUON: Muon = Muon {
        lr: 0.01,
        momentum: 0.9,
        weight_decay: 2.0,
        max_grad_norm: 0.0,
    };

    /// Applies the iteration to one singular value.
    fn iterated(mut value: f64) -> f64 {
        for _ in 0..5 {
            value = 3.4445 * value - 4.775 * value.powi(3) + 2.0315 * value.powi(5);
        }
        value
    }

    /// Returns a matrix of 4 × 2 with these singular values and fixed singular vectors.
    fn with_singular_values([first, second]: [f64; 2]) -> Tensor {
        let left = [[0.5, 0.5], [0.5, -0.5], [0.5, 0.5], [0.5, -0.5]];
        let row = |[u, v]: [f64; 2]| {
            [
                0.6 * u * first - 0.8 * v * second,
                0.8 * u * first + 0.6 * v * second,
            ]
            .map(|x| x as f32)
        };
        Tensor::new(&left.map(row), &Device::Cpu).unwrap()
    }

    #[test]
    fn each_singular_value_of_the_nesterov_direction_follows_the_iteration() {
        for is_wide in [false, true] {
            let matrix = |values| {
                let tall = with_singular_values(values);
                if is_wide { tall.t().unwrap() } else { tall }
            };
            let mut expected = [1.0, 2.0];
            let mut parameters = vec![matrix(expected)];
            let mut moments = Moments::new(&parameters).unwrap();
            let mut momentum = [0.0; 2];
            for gradient in [[3.0, 0.1], [-1.0, 0.02], [0.0, 5.0]] {
                parameters = MUON
                    .update(&mut moments, &parameters, &[matrix(gradient)], 0.5)
                    .unwrap();
                momentum = [0, 1].map(|at| 0.9 * momentum[at] + gradient[at]);
                let direction = [0, 1].map(|at| 0.9 * momentum[at] + gradient[at]);
                let norm = direction[0].hypot(direction[1]);
                expected = [0, 1].map(|at| {
                    0.98 * expected[at] - 0.01 * 0.6 * 2.0 * iterated(direction[at] / norm)
                });
                let error = (&parameters[0] - matrix(expected)).unwrap().abs().unwrap();
                let error: f32 = error.max_all().unwrap().to_scalar().unwrap();
                assert!(error < 2e-5, "{error}");
            }
        }
    }

    #[test]
    fn directions_without_a_gradient_stay_small() {
        assert_eq!(orthogonalize(&[0.0; 8], 2), [0.0; 8]);
        // This matrix has rank 1, so its other singular values are only rounding errors.
        let entry = |at: usize| ((at / 32) as f32).sin() * ((at % 32) as f32 + 0.3).cos();
        let matrix: Vec<f32> = (0..1536 * 32).map(entry).collect();
        let norm = orthogonalize(&matrix, 32)
            .iter()
            .map(|x| x * x)
            .sum::<f32>()
            .sqrt();
        assert!((f64::from(norm) - iterated(1.0)).abs() < 0.01, "{norm}");
    }
}
