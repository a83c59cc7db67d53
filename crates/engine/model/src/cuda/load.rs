//! Packs a model's weights for the CUDA kernels, and uploads them.

use std::sync::Arc;

use half::bf16;

use super::{
    Buffer, CudaLayer, CudaLinear, CudaModel, CudaPerLayer, Gpu, HostLinear, HostWeight, Weights,
};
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
        let upload = |spec| CudaLinear::new(gpu, &[&linear(spec)?]);
        let per_layer = self.per_layer_embedding(linear)?;
        let weights = Weights {
            embedding: upload(self.embedding())?,
            lm_head: self.lm_head().map(upload).transpose()?,
            per_layer: per_layer
                .map(|host| CudaPerLayer::new(gpu, host))
                .transpose()?,
            layers,
            norm: Buffer::from_slice(gpu, &self.final_norm()?.weight)?,
        };
        CudaModel::new(gpu, config, dtype, weights)
    }
}
