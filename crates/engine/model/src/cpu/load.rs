//! Packs a model's weights for the CPU's kernels.

use std::sync::{Arc, Mutex};

use super::{CpuLayer, CpuLinear, CpuMixer, CpuModel, Matrix};
use crate::{
    kernels::{
        matmul::{WeightFormat, fastest_format, fastest_vector_format},
        softcap::Softcap,
    },
    load::{LinearSpec, Loader, RmsNorm},
    rotary::RotaryEmbedding,
};
use tina_model_files::{
    Dtype, Result,
    tensors::{cpu_tensor, in_bf16, in_f32, with_slices},
};

impl Loader<'_> {
    /// The format of weights on a CPU: f32 if the config says so or the model is stored in f32 or
    /// f16, and else the fastest format of this processor (see docs/numerics.md).
    fn format(&self) -> WeightFormat {
        let first = "model.layers.0.self_attn.q_proj.weight";
        match self.options.dtype {
            Dtype::F32 | Dtype::F16 => WeightFormat::F32,
            Dtype::Auto if self.weights.is_wide(first) => WeightFormat::F32,
            // AMX would need the weights in bf16, which takes up to four times the memory of the file.
            Dtype::Auto if self.weights.is_quantised(first) => fastest_vector_format(),
            Dtype::Auto | Dtype::Bf16 => fastest_format(),
            Dtype::Blocks(_) => WeightFormat::Blocks,
            Dtype::W8A8 => WeightFormat::Int8,
        }
    }

    pub(super) fn cpu_model(&self) -> Result<CpuModel> {
        let format = self.format();
        let config = self.config;
        let linear = |spec: LinearSpec| self.packed(&spec, format);
        let embedding = linear(self.embedding())?;
        let lm_head = self.lm_head().map(linear).transpose()?;
        let mut layers = Vec::with_capacity(config.layers);
        for index in 0..config.layers {
            let (mut norms, linears) = self.layer(index, linear)?;
            let mixer = self.cpu_mixer(index, format)?;
            if let CpuMixer::DeltaNet(net) = &mixer {
                let width = net.heads.key_width;
                // DeltaNet scales its queries by 1/√width, as attention scales its scores.
                norms.q = Some(RmsNorm::l2_norm(width, 1.0 / (width as f32).sqrt()));
                norms.k = Some(RmsNorm::l2_norm(width, 1.0));
            }
            layers.push(CpuLayer {
                norms,
                linears,
                mixer,
            });
        }
        Ok(CpuModel {
            format,
            embedding,
            lm_head,
            softcap: config.logit_softcap.map(Softcap),
            per_layer: self.per_layer_embedding(linear)?,
            kv_sources: config.kv_sources().len(),
            layers,
            norm: self.final_norm()?,
            rotary: RotaryEmbedding::new(config),
            embedding_scale: config.embedding_scale(),
            activation: config.activation,
            pool: Arc::default(),
            sampled: Mutex::default(),
            work: Mutex::default(),
        })
    }

    fn packed(&self, spec: &LinearSpec, format: WeightFormat) -> Result<CpuLinear> {
        let bias = spec
            .bias_name()
            .map(|name| self.values(&name, &[spec.outer]));
        let (name, shape) = (spec.weight(), spec.shape());
        let bias = bias.transpose()?;
        let blocks = match (self.quantized(spec)?, format) {
            (None, WeightFormat::Blocks) => self.weights.blocks(&name, &shape)?,
            (blocks, _) => blocks,
        };
        let weight = match &blocks {
            Some(blocks) => cpu_tensor(blocks.values(), &shape[..])?,
            None if self.options.dtype == Dtype::Bf16 => {
                in_f32(&in_bf16(&self.weights.load(&name, &shape)?)?)?
            }
            None => self.tensor(&name, &shape)?,
        };
        Ok(with_slices(&[&weight], |s| {
            let weight = Matrix {
                values: s[0],
                outer: spec.outer,
                inner: spec.inner,
                blocks: blocks.as_ref(),
                pack_twice: spec.pack_twice,
            };
            CpuLinear::new(&weight, bias, format)
        })?)
    }
}
