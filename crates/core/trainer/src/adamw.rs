//! AdamW with decoupled weight decay, and gradient clipping by the global norm. The arithmetic is
//! that of `torch.optim.AdamW` and `torch.nn.utils.clip_grad_norm_`, in f32 on any device.

use candle_core::{Result, Tensor};
use tina_model::{
    kernels::{
        elementwise::{self, AdamWUpdate},
        thread_pool,
    },
    with_slices,
};

/// Gradient clipping adds this to the norm, as PyTorch does.
const CLIP_EPSILON: f64 = 1e-6;

/// The hyperparameters of AdamW.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AdamW {
    pub lr: f64,
    /// Decay of the first moment.
    pub beta1: f64,
    /// Decay of the second moment.
    pub beta2: f64,
    /// Added to the root of the second moment.
    pub eps: f64,
    /// Each update shrinks the parameters by this fraction times the learning rate.
    pub weight_decay: f64,
    /// The threshold for gradient clipping by the global norm. 0 disables clipping.
    pub max_grad_norm: f64,
}

impl Default for AdamW {
    /// The defaults suit LoRA on a small model.
    fn default() -> Self {
        Self {
            lr: 1e-4,
            beta1: 0.9,
            beta2: 0.95,
            eps: 1e-8,
            weight_decay: 0.0,
            max_grad_norm: 1.0,
        }
    }
}

impl AdamW {
    /// Returns the coefficients of the update with this number, which counts from 1.
    pub(crate) fn coefficients(&self, update: u64, gradient_scale: f64) -> AdamWUpdate {
        let Self {
            lr, beta1, beta2, ..
        } = *self;
        let correction1 = 1.0 - beta1.powf(update as f64);
        let correction2 = (1.0 - beta2.powf(update as f64)).sqrt();
        AdamWUpdate {
            gradient_scale: gradient_scale as f32,
            first_moment_weights: [beta1 as f32, (1.0 - beta1) as f32],
            second_moment_weights: [beta2 as f32, (1.0 - beta2) as f32],
            root_scale: (1.0 / correction2) as f32,
            eps: self.eps as f32,
            step_size: (lr / correction1) as f32,
            weight_decay_factor: (1.0 - lr * self.weight_decay) as f32,
        }
    }
}

/// The optimizer state: moving averages of each gradient and its square, and the update count.
#[derive(Clone, Debug)]
pub(crate) struct Moments {
    pub(crate) updates: u64,
    /// Both moments are in the order of the adapter's parameters.
    pub(crate) first: Vec<Tensor>,
    pub(crate) second: Vec<Tensor>,
}

impl Moments {
    /// Creates the all-zero state before the first update.
    pub(crate) fn new(parameters: &[Tensor]) -> Result<Self> {
        let zeros = zeros_like(parameters)?;
        Ok(Self {
            updates: 0,
            first: zeros.clone(),
            second: zeros,
        })
    }

    /// Applies one update and returns the new parameters. `gradients` must have the same order and
    /// shapes as `parameters`, and is multiplied by `gradient_scale` first.
    pub(crate) fn update(
        &mut self,
        adamw: &AdamW,
        parameters: &[Tensor],
        gradients: &[Tensor],
        gradient_scale: f64,
    ) -> Result<Vec<Tensor>> {
        self.updates += 1;
        let update = adamw.coefficients(self.updates, gradient_scale);
        let results = thread_pool::map(parameters.len(), |index| {
            let state = [&parameters[index], &self.first[index], &self.second[index]];
            update_matrix(&update, &gradients[index], state)
        });

        let mut updated = Vec::with_capacity(parameters.len());
        for (index, result) in results.into_iter().enumerate() {
            let [parameter, first, second] = result?;
            updated.push(parameter);
            self.first[index] = first;
            self.second[index] = second;
        }
        Ok(updated)
    }
}

/// Returns a parameter and its two moments after the update.
///
/// The old values must survive, because a worker samples with them, a checkpoint may be writing
/// them, and a failed step returns to them. Each block is therefore copied, and updated in place
/// while it is in the cache.
fn update_matrix(
    update: &AdamWUpdate,
    gradient: &Tensor,
    state: [&Tensor; 3],
) -> Result<[Tensor; 3]> {
    const BLOCK: usize = 2048;

    let mut new = state.map(|old| Vec::<f32>::with_capacity(old.elem_count()));
    with_slices(&[gradient, state[0], state[1], state[2]], |inputs| {
        for (index, gradients) in inputs[0].chunks(BLOCK).enumerate() {
            let start = index * BLOCK;
            for (new, old) in new.iter_mut().zip(&inputs[1..]) {
                new.extend_from_slice(&old[start..start + gradients.len()]);
            }
            let [parameters, first, second] = new.each_mut().map(|values| &mut values[start..]);
            update.run(gradients, parameters, first, second);
        }
    })?;

    let [parameter, first, second] =
        new.map(|values| Tensor::from_vec(values, state[0].dims(), state[0].device()));
    Ok([parameter?, first?, second?])
}

/// Returns zeros of the same shapes. Tensors are immutable, so those of one shape share their memory.
pub(crate) fn zeros_like(tensors: &[Tensor]) -> Result<Vec<Tensor>> {
    let mut zeros: Vec<Tensor> = Vec::with_capacity(tensors.len());
    for tensor in tensors {
        let zero = match zeros.iter().find(|zero| zero.dims() == tensor.dims()) {
            Some(zero) => zero.clone(),
            None => tensor.zeros_like()?,
        };
        zeros.push(zero);
    }
    Ok(zeros)
}

/// Returns the L2 norm over all `gradients`. The reduction order is fixed, so the result is
/// deterministic.
pub(crate) fn global_norm(gradients: &[Tensor]) -> Result<f64> {
    let mut squares = 0.0f64;
    for gradient in gradients {
        squares = with_slices(&[gradient], |values| {
            elementwise::add_squares(squares, values[0])
        })?;
    }
    Ok(squares.sqrt())
}

/// Returns the factor that clips gradients of this norm to `max_norm`. 0 disables clipping.
pub(crate) fn clip_scale(norm: f64, max_norm: f64) -> f64 {
    if max_norm > 0.0 {
        (max_norm / (norm + CLIP_EPSILON)).min(1.0)
    } else {
        1.0
    }
}

#[cfg(test)]
mod tests {
    use candle_core::Device;

    use super::*;

    const CONFIG: AdamW = AdamW {
        lr: 0.0,
        beta1: 0.9,
        beta2: 0.95,
        eps: 1e-8,
        weight_decay: 0.1,
        max_grad_norm: 1.0,
    };

    fn at(lr: f64) -> AdamW {
        AdamW { lr, ..CONFIG }
    }

    fn tensors(flat: &[f32]) -> Vec<Tensor> {
        vec![
            Tensor::from_slice(&flat[..4], 4, &Device::Cpu).unwrap(),
            Tensor::from_slice(&flat[4..], (2, 1), &Device::Cpu).unwrap(),
        ]
    }

    fn flat(tensors: &[Tensor]) -> Vec<f32> {
        tensors
            .iter()
            .flat_map(|t| t.flatten_all().unwrap().to_vec1::<f32>().unwrap())
            .collect()
    }

    /// Each case has the gradients, the learning rate, the norm before clipping to 1, and the
    /// parameters after the update. They were recorded with torch 2.15 (`AdamW`,
    /// `clip_grad_norm_`).
    #[allow(clippy::type_complexity)]
    const TORCH: [([f32; 6], f64, f64, [f32; 6]); 3] = [
        (
            [0.1, -2.0, 0.0, 1e-3, 3.0, -0.5],
            1e-2,
            3.641_428_5,
            [
                0.489_500_02,
                -0.239_75,
                1.4985,
                -0.009_999_636,
                1.988,
                -2.987,
            ],
        ),
        (
            [-0.3, 0.5, 0.2, 1e-3, 1.0, 4.0],
            5e-3,
            4.168_933,
            [
                0.491_516_53,
                -0.237_122_34,
                1.494_076,
                -0.014_973_935,
                1.982_702_9,
                -2.988_677_3,
            ],
        ),
        (
            [0.05, 0.05, -0.7, 0.0, 0.1, -0.2],
            2.5e-3,
            0.738_241_14,
            [
                0.491_264_16,
                -0.236_230_6,
                1.495_161_3,
                -0.016_919_564,
                1.980_345_7,
                -2.988_821_7,
            ],
        ),
    ];

    #[test]
    fn updates_and_clipping_are_those_of_torch() {
        let mut parameters = tensors(&[0.5, -0.25, 1.5, 0.0, 2.0, -3.0]);
        let mut optimizer = Moments::new(&parameters).unwrap();
        for (gradients, lr, norm, expected) in TORCH {
            let gradients = tensors(&gradients);
            let actual_norm = global_norm(&gradients).unwrap();
            assert!((actual_norm - norm).abs() < 1e-6, "{actual_norm} != {norm}");
            let scale = clip_scale(actual_norm, 1.0);
            parameters = optimizer
                .update(&at(lr), &parameters, &gradients, scale)
                .unwrap();
            for (actual, expected) in flat(&parameters).iter().zip(expected) {
                assert!((actual - expected).abs() < 5e-7, "{actual} != {expected}");
            }
        }
        assert_eq!(optimizer.updates, 3);
    }

    #[test]
    fn restored_state_goes_on_to_the_same_bits() {
        let start = tensors(&[0.5, -0.25, 1.5, 0.0, 2.0, -3.0]);
        let mut straight = Moments::new(&start).unwrap();
        let gradients = tensors(&TORCH[0].0);
        let middle = straight.update(&at(1e-2), &start, &gradients, 0.3).unwrap();
        let mut restored = Moments {
            updates: straight.updates,
            first: straight.first.clone(),
            second: straight.second.clone(),
        };
        let gradients = tensors(&TORCH[1].0);
        let expected = straight
            .update(&at(1e-2), &middle, &gradients, 1.0)
            .unwrap();
        let actual = restored
            .update(&at(1e-2), &middle, &gradients, 1.0)
            .unwrap();
        assert_eq!(flat(&actual), flat(&expected));
    }

    #[test]
    fn gradients_within_the_limit_or_without_one_are_left_alone() {
        assert_eq!(clip_scale(0.5, 1.0), 1.0);
        assert_eq!(clip_scale(100.0, 0.0), 1.0);
        assert!((clip_scale(4.0, 1.0) - 0.25).abs() < 1e-6);
        assert_eq!(global_norm(&[]).unwrap(), 0.0);
    }

    #[test]
    fn an_update_has_the_bits_of_its_single_operations() {
        let old = tensors(&[0.5, -0.25, 0.0, -0.0, 2.0, -3.0]);
        let gradients = tensors(&[0.1, -2.0, -0.0, 0.0, 3.0, -0.5]);
        let mut optimizer = Moments::new(&old).unwrap();
        let old = optimizer.update(&at(1e-2), &old, &gradients, 0.7).unwrap();
        let before = optimizer.clone();
        let new = optimizer.update(&at(1e-2), &old, &gradients, 0.7).unwrap();
        let times = |x: &Tensor, factor: f64| x.affine(factor, 0.0).unwrap();
        let correction = |beta: f64| 1.0 - beta.powf(2.0);
        for i in 0..old.len() {
            let gradient = times(&gradients[i], 0.7);
            let (first, second) = (&before.first[i], &before.second[i]);
            let first = (times(first, 0.9) + times(&gradient, 1.0 - 0.9)).unwrap();
            let square = gradient.sqr().unwrap();
            let second = (times(second, 0.95) + times(&square, 1.0 - 0.95)).unwrap();
            let root = second.sqrt().unwrap();
            let root = root.affine(1.0 / correction(0.95).sqrt(), 1e-8).unwrap();
            let step = times(&(&first / root).unwrap(), 1e-2 / correction(0.9));
            let expected = (times(&old[i], 1.0 - 1e-2 * 0.1) - step).unwrap();
            for (found, expected) in [
                (&optimizer.first[i], first),
                (&optimizer.second[i], second),
                (&new[i], expected),
            ] {
                let bits = |t: &Tensor| -> Vec<u32> {
                    flat(std::slice::from_ref(t))
                        .iter()
                        .map(|x| x.to_bits())
                        .collect()
                };
                assert_eq!(bits(found), bits(&expected));
            }
        }
    }

    #[test]
    fn a_large_matrix_is_updated_like_its_elements() {
        let after_two_updates = |copies: usize| {
            let matrix =
                |values: [f32; 3]| [Tensor::new(values.repeat(copies), &Device::Cpu).unwrap()];
            let start = matrix([0.5, -0.25, 1.5]);
            let gradients = matrix([0.1, -2.0, 3.0]);
            let mut moments = Moments::new(&start).unwrap();
            let middle = moments.update(&at(1e-2), &start, &gradients, 0.7).unwrap();
            flat(&moments.update(&at(1e-2), &middle, &gradients, 0.2).unwrap())
        };
        assert_eq!(after_two_updates(1500), after_two_updates(1).repeat(1500));
    }
}
