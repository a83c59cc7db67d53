//! Packs a model's weights for the CUDA kernels, and uploads them.

use std::sync::Arc;

use half::bf16;

use super::{CudaLayer, CudaModel, Gpu, HostLinear, HostWeight};
use crate::load::{LinearSpec, Loader};
use tina_model_files::{Result, tensors::in_bf16};

impl Loader<'_> {
    pub(super) fn cuda_model(&self, gpu: &Arc<Gpu>) -> Result<CudaModel> {
        let config = self.config;
        let dtype = self.options.dtype.for_gpu()?;
        CudaModel::check(config)?;
        let values = |name: &str, shape: &[usize]| -> Result<Vec<bf16>> {
            let stored = self.weights.load(name, shape)?;
            Ok(in_bf16(&stored)?.flatten_all()?.to_vec1()?)
        };
        let linear = |spec: LinearSpec| {
            let bias = spec.bias_name().map(|name| values(&name, &[spec.outer]));
            let weight = match self.quantized(&spec)? {
                Some(blocks) => HostWeight::Blocks(blocks),
                None => HostWeight::Bf16(values(&spec.weight(), &spec.shape())?),
            };
            Ok(HostLinear {
                weight,
                in_features: spec.inner,
                bias: bias.transpose()?,
            })
        };
        let mut layers = Vec::with_capacity(config.layers);
        for index in 0..config.layers {
            let (norms, linears) = self.layer(index, linear)?;
            let recurrent = self.recurrent(index)?;
            let layer = CudaLayer::new(gpu, config, index, &norms, &linears, recurrent.as_ref());
            layers.push(layer?);
        }
        let lm_head = self.lm_head().map(linear).transpose()?;
        let norm = self.final_norm()?.weight;
        let embedding = linear(self.embedding())?;
        CudaModel::new(
            gpu,
            config,
            dtype,
            &embedding,
            lm_head.as_ref(),
            layers,
            &norm,
        )
    }
}
