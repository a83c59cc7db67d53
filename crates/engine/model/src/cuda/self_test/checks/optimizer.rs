//! The checks of the optimizer's kernels, which must give what the host gives.

use candle_core::Tensor;
use tina_model_files::{Result, tensors::with_slices};

use super::{Pair, Side, missing};
use crate::{
    Device, Gradients,
    cuda::{CudaAdapter, prepare_adapter},
    kernels::elementwise::AdamWUpdate,
    vectors::{dot, largest, relative_error, signed_values},
};

/// The coefficients are large and differ, so that an error in any term shows.
const UPDATE: AdamWUpdate = AdamWUpdate {
    gradient_scale: 0.7,
    first_moment_weights: [0.6, 0.4],
    second_moment_weights: [0.8, 0.2],
    root_scale: 1.5,
    eps: 0.1,
    step_size: 0.05,
    weight_decay_factor: 0.9,
};

impl Side {
    fn made_up_gradient(&self) -> Result<Gradients> {
        let mut values = signed_values(self.adapter.gradient_count() as usize, 4);
        // Neighbours differ in size, or reading one for the other would hardly change the norm.
        values.iter_mut().step_by(2).for_each(|value| *value *= 4.0);
        self.decoder.gradients_from_values(&self.adapter, &values)
    }

    /// Returns that gradient in the order of the adapter's parameters.
    fn made_up_gradient_on_host(&self) -> Result<Vec<f32>> {
        let matrices = self.made_up_gradient()?.into_tensors(&self.adapter)?;
        flatten(&matrices.ok_or_else(|| missing("gradient"))?)
    }
}

impl Pair {
    pub(super) fn gradient_norm(&mut self) -> Result<f32> {
        let side = &self.gpu;
        let values = side.made_up_gradient_on_host()?;
        let mut gradient = side.made_up_gradient()?;
        let gradient = gradient.on_gpu(&side.adapter, side.decoder.config())?;
        let found = gradient.ok_or_else(|| missing("gradient"))?.norm()?;
        Ok((found / dot(&values, &values).sqrt() - 1.0).abs() as f32)
    }

    pub(super) fn adamw(&mut self) -> Result<f32> {
        let side = &self.gpu;
        let config = side.decoder.config();
        let Device::Cuda(gpu) = side.decoder.device() else {
            return Err(missing("GPU"));
        };
        let parameters = side.adapter.parameters();
        let squares = parameters.iter().map(Tensor::sqr);
        let squares: Vec<Tensor> = squares.collect::<Result<_, _>>()?;

        let mut expected = [
            flatten(&parameters)?,
            flatten(&parameters)?,
            flatten(&squares)?,
        ];
        let [weights, first, second] = &mut expected;
        UPDATE.run(&side.made_up_gradient_on_host()?, weights, first, second);

        let mut gradient = side.made_up_gradient()?;
        let gradient = gradient.on_gpu(&side.adapter, config)?;
        let gradient = gradient.ok_or_else(|| missing("gradient"))?;
        let moments = gradient.upload_moments(&parameters, &squares)?;
        let (adapter, moments) = gradient.adamw(&UPDATE, &moments)?;
        let [first, second] = moments.to_tensors()?;

        let mut errors = vec![relative_error(
            &CudaAdapter::new(gpu, &adapter, config)?.to_values()?,
            &prepare_adapter(gpu, &adapter, config)?.to_values()?,
        )];
        for (expected, found) in expected.iter().zip([adapter.parameters(), first, second]) {
            errors.push(relative_error(expected, &flatten(&found)?));
        }
        Ok(largest(errors.into_iter()))
    }
}

fn flatten(matrices: &[Tensor]) -> Result<Vec<f32>> {
    Ok(with_slices(&Vec::from_iter(matrices), |values| {
        values.concat()
    })?)
}
