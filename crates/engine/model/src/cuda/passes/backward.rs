//! The backward pass on a GPU, from activations that were saved or are recomputed (activation
//! checkpointing).

use tina_model_files::Result;

use super::{
    forward::CudaPass,
    mixers::CudaMixer,
    training::{Activations, BackwardBuffers, CudaActivations},
    vocabulary::ScoredTargets,
};
use crate::{
    adapter::Adapter,
    cuda::{
        Buffer, CudaGradients, CudaLayer, CudaModel,
        ops::rms_norm::{RmsNormBackward, RmsNormResidualBackward},
        weights::{DOWN, GATE_UP, OUT, QKV},
    },
    lock,
};

pub(crate) struct Backward<'a, 'p> {
    pub(crate) pass: CudaPass<'p>,
    pub(crate) saved: &'a CudaActivations,
    pub(crate) at: BackwardBuffers,
    /// The gradients of the adapter's parameters, ordered by layer and module. For each module, the
    /// gradient of A precedes that of Bᵀ.
    pub(crate) gradients: &'a Buffer<f32>,
    /// The LoRA scale s.
    pub(crate) scale: f32,
}

impl CudaModel {
    /// Computes the LoRA gradients of Σ logprob_grads\[i\] · log_prob(targets\[i\]).
    pub(crate) fn backward(
        &self,
        mut saved: CudaActivations,
        scored: &ScoredTargets,
        logprob_grads: &[f32],
        adapter: &Adapter,
    ) -> Result<CudaGradients> {
        let gpu = &*self.gpu;
        let parameters = adapter.gradient_count() as usize;
        let gradients = CudaGradients::new(&self.gpu, parameters)?;
        let on_gpu = crate::cuda::prepare_adapter(gpu, adapter, &self.config)?;
        let state = &mut *lock(&self.state);
        state.load_adapter(gpu, &on_gpu)?;
        // Another pass may have reallocated the RoPE tables since the forward pass.
        saved.plan.step.at.rope = state.work.rope_tables(self, saved.plan.longest)?;
        let weights = &state.weights;
        let mut back = Backward {
            pass: self.pass(&saved, Some(&on_gpu), &mut state.matmuls),
            saved: &saved,
            at: saved.work.backward,
            gradients: &gradients.values,
            scale: adapter.config().scale(),
        };
        if back.at.shared_kv.bytes() > 0 {
            gpu.zero(back.at.shared_kv.at(0), back.at.shared_kv.bytes())?;
        }
        let d = (back.at.dx, saved.plan.step.rows);
        self.log_probs_backward(scored, logprob_grads, d)?;
        back.norm(saved.last(), &weights.norm, 0, true)?;
        for (index, layer) in weights.layers.iter().enumerate().rev() {
            back.pass.step = saved.step(index);
            if index < saved.first_saved_layer {
                back.pass.recompute_layer(layer)?;
            }
            back.layer(layer, &saved.layers[index])?;
        }
        // Synchronize, so that the backward pass's time isn't attributed to the next forward pass.
        gpu.wait()?;
        Ok(gradients)
    }
}

impl Backward<'_, '_> {
    /// Backpropagates through one layer. The buffers `dh` (f32) and `dh_bf16` (bf16) hold the gradient
    /// of its output before the call, and that of its input afterwards.
    fn layer(&mut self, layer: &CudaLayer, own: &Activations) -> Result<()> {
        let at = self.pass.step.at;
        let BackwardBuffers { dh_bf16, qkv, .. } = self.at;

        self.pass.apply_scalar(layer, self.at.dh, dh_bf16)?;
        if layer.has_per_layer_input() {
            self.per_layer_input(layer)?;
        }

        self.output_norm(layer, DOWN)?;
        self.down_proj_and_activation(layer, own, dh_bf16)?;

        let out = self.pass.linear_input(layer, GATE_UP);
        self.pass
            .norm((own.post_attn_residual, 0), &layer.post_norm, out)?;
        let lora_cols = self.linear(layer, GATE_UP, at.x, own.gate_up)?;
        self.norm(own.post_attn_residual, &layer.post_norm, lora_cols, false)?;

        self.output_norm(layer, OUT)?;
        let lora_cols = self.linear(layer, OUT, own.attn_output, dh_bf16)?;
        match &layer.mixer {
            CudaMixer::Attention(attention) => self.attention(attention, layer, own, lora_cols)?,
            CudaMixer::Recurrent(recurrent) => {
                self.recurrent(
                    recurrent,
                    layer.linears[QKV].out_features,
                    layer.linears[OUT].in_features + lora_cols,
                )?;
            }
        }

        let out = self.pass.linear_input(layer, QKV);
        self.pass.norm((at.h, 0), &layer.input_norm, out)?;
        let lora_cols = self.linear(layer, QKV, at.x, qkv)?;
        self.norm(at.h, &layer.input_norm, lora_cols, false)
    }

    /// Backpropagates through the norm on a matmul's output, if the layer has one (Gemma). The bf16
    /// gradient buffer `dh_bf16` then holds the gradient of the norm's input.
    pub(super) fn output_norm(&self, layer: &CudaLayer, which: usize) -> Result<()> {
        let Some((norm, result)) = self.pass.output_norm(layer, which) else {
            return Ok(());
        };
        RmsNormResidualBackward {
            x: result,
            weight: norm.at(0),
            eps: self.pass.config.rms_eps,
            d: self.at.dh,
            dx: self.at.dh_bf16,
            rows: self.pass.step.rows as i32,
            hidden: norm.len() as i32,
        }
        .launch(self.pass.gpu)
    }

    /// Backpropagates through the RMSNorm of h, and adds the result to the residual stream's
    /// gradient.
    fn norm(&self, h: u64, weight: &Buffer<f32>, lora_cols: usize, overwrites: bool) -> Result<()> {
        RmsNormBackward {
            h,
            weight: weight.at(0),
            eps: self.pass.config.stream_eps(),
            dx: self.at.dx,
            lora_cols: lora_cols as i32,
            dh: self.at.dh,
            dh_bf16: self.at.dh_bf16,
            rows: self.pass.step.rows as i32,
            hidden: weight.len() as i32,
            overwrites: i32::from(overwrites),
        }
        .launch(self.pass.gpu)
    }
}
