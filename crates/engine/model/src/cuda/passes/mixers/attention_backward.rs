//! The backward pass of attention on a GPU. As in flash attention, the scores are recomputed tile
//! by tile.

use tina_model_files::Result;

use crate::{
    attention::Attention,
    cuda::{
        CudaLayer,
        ops::{
            attention_backward::{
                AttentionBackwardArgs, AttentionBackwardDkv, AttentionBackwardDq,
                AttentionBackwardPreprocess,
            },
            attention_output::AttentionGateBackward,
            kv_cache::AttentionShape,
            rope::{AttentionGradients, RopeBackward},
        },
        passes::{
            backward::Backward,
            training::{Activations, BackwardBuffers},
        },
    },
};

impl Backward<'_, '_> {
    /// Backpropagates through attention. `dx` holds the gradient of the attention output, and the
    /// result is the gradient of the QKV projection's output.
    pub(crate) fn attention(
        &self,
        attention: &Attention,
        layer: &CudaLayer,
        own: &Activations,
        lora_cols: usize,
    ) -> Result<()> {
        let (gpu, config) = (self.pass.gpu, self.pass.config);
        let BackwardBuffers { dx, lse_delta, .. } = self.at;
        let shape = AttentionShape {
            rows: self.pass.step.rows,
            head_dim: attention.heads.width,
            attended: self.pass.attended.prefill,
        };
        let heads = config.heads as i32;
        let in_features = heads * attention.heads.width as i32;
        let stride = in_features + lora_cols as i32;
        if attention.gated {
            AttentionGateBackward {
                gate: self.pass.gate(layer, attention),
                x: own.ungated,
                dx,
                stride,
                dst: self.at.qkv,
                in_features,
            }
            .launch(gpu, shape.rows)?;
        }
        AttentionBackwardPreprocess {
            lse: own.lse,
            out: own.ungated,
            d_out: dx,
            lse_delta,
            stride,
            heads,
            head_dim: attention.heads.width as i32,
            rows: shape.rows as i32,
        }
        .launch(gpu)?;

        let args = AttentionBackwardArgs {
            q: own.q,
            kv: self.pass.step.at.kv,
            d_out: dx,
            lse_delta,
            positions: self.pass.step.at.positions,
            stride,
            heads,
            kv_heads: config.kv_heads as i32,
            window: i32::try_from(attention.window).unwrap_or(0),
        };
        let [dq, dk, dv] = self.at.heads;
        let (tiles, count) = self.saved.plan.backward_tiles[0];
        AttentionBackwardDkv {
            args,
            tiles,
            dk,
            dv,
        }
        .launch(gpu, shape, count)?;
        let (tiles, count) = self.saved.plan.backward_tiles[1];
        AttentionBackwardDq { args, tiles, dq }.launch(gpu, shape, count)?;

        self.rope(attention, layer)
    }

    /// Backpropagates dQ, dK and dV through RoPE and QK-norm.
    fn rope(&self, attention: &Attention, layer: &CudaLayer) -> Result<()> {
        let config = self.pass.config;
        let at = &self.pass.step.at;
        let [q, k, v] = self.at.heads;
        let source = attention.kv_sharing.index();
        let shared_kv = source.map_or(0, |source| self.at.shared_kv.at(source));
        RopeBackward {
            gradients: AttentionGradients { q, k, v, shared_kv },
            qkv: at.qkv,
            rope: self.pass.rope_args(layer, attention),
            positions: at.positions,
            d_qkv: self.at.qkv,
            heads: config.heads as i32,
            kv_heads: config.kv_heads as i32,
        }
        .launch(self.pass.gpu, attention.heads.width)
    }
}
