//! The backward pass of recurrent layers on a GPU.

use tina_model_files::Result;

use super::recurrent::{CudaDeltaNet, CudaRecurrent, RecurrentWidths};
use crate::cuda::{
    ops::{
        bf16_at,
        delta_net::{DELTA_HEAD_DIM, STATE_TILES},
        delta_net_backward::{
            CHECKPOINT_INTERVAL, CausalConv1dBackward, DeltaBackwardArgs, DeltaNetConvBackward,
            DeltaNetGatesBackward, GatedDeltaRuleBackward, GatedRmsNormBackward,
        },
        short_conv::{ShortConvInputBackward, ShortConvOutputBackward},
    },
    passes::{backward::Backward, training::Arena},
};

/// The addresses of buffers for the gradients of recurrent layers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecurrentGradients {
    delta: DeltaBackwardArgs,
    d_conv: u64,
}

impl RecurrentGradients {
    /// Lays out the buffers for `rows` rows in `sequences` sequences.
    pub(crate) fn new(
        arena: &mut Arena,
        widths: &RecurrentWidths,
        rows: usize,
        sequences: usize,
    ) -> Self {
        let heads = widths.results / DELTA_HEAD_DIM;
        let state = heads * DELTA_HEAD_DIM * DELTA_HEAD_DIM;
        let mut take = |floats: usize| arena.take::<f32>(floats);
        let delta = DeltaBackwardArgs {
            checkpoints: take((rows / CHECKPOINT_INTERVAL + sequences) * state),
            retrieved: take(rows * widths.results),
            d: take(rows * widths.results),
            d_states: take(sequences * state),
            d_qk: take(rows * 2 * STATE_TILES * widths.results),
            d_v: take(rows * widths.results),
            d_gates: take(rows * heads * 4 * STATE_TILES * 2),
        };
        Self {
            delta,
            d_conv: take(rows * widths.convolved),
        }
    }
}

impl Backward<'_, '_> {
    /// Backpropagates through a recurrent layer, from the gradient of its output (row stride
    /// `dx_stride`) to the gradient of the input projection's output (row stride `stride`).
    pub(crate) fn recurrent(
        &self,
        layer: &CudaRecurrent,
        stride: usize,
        dx_stride: usize,
    ) -> Result<()> {
        if let Some(net) = &layer.net {
            return self.delta_net(layer, net, stride, dx_stride);
        }
        let pass = &self.pass;
        pass.short_conv_input(layer)?;

        let conv = pass.convolution(layer, stride);
        let projected = pass.step.at.qkv;
        let (d, dst) = (self.at.recurrent.d_conv, self.at.qkv);
        ShortConvOutputBackward {
            conv,
            projected,
            dx: self.at.dx,
            stride: dx_stride as i32,
            dst,
            d,
        }
        .launch(pass.gpu, pass.step.rows)?;
        ShortConvInputBackward {
            conv,
            projected,
            d,
            dst,
        }
        .launch(pass.gpu, pass.step.rows)
    }

    fn delta_net(
        &self,
        layer: &CudaRecurrent,
        net: &CudaDeltaNet,
        stride: usize,
        dx_stride: usize,
    ) -> Result<()> {
        let (pass, channels) = (&self.pass, layer.channels);
        let RecurrentGradients {
            delta: args,
            d_conv,
        } = self.at.recurrent;
        pass.delta_net(layer, net, stride, [args.checkpoints, args.retrieved])?;
        self.gated_rms_norm(net, channels, stride, dx_stride)?;
        let (rows, dst) = (pass.step.rows, self.at.qkv);
        let heads = pass.delta_net_args(layer, net, stride);
        for completions in [1, 0] {
            GatedDeltaRuleBackward {
                net: heads,
                args,
                completions,
            }
            .launch(pass.gpu, rows, pass.step.sequences)?;
        }

        let conv = pass.convolution(layer, stride);
        DeltaNetConvBackward {
            conv,
            key_heads: heads.key_heads,
            args,
            out: d_conv,
            rows: rows as i32,
        }
        .launch(pass.gpu)?;
        CausalConv1dBackward {
            conv,
            d: d_conv,
            dst,
        }
        .launch(pass.gpu, rows)?;
        DeltaNetGatesBackward {
            net: heads,
            parts: args.d_gates,
            dst: bf16_at(dst, channels + net.heads.value_row()),
            rows: rows as i32,
        }
        .launch(pass.gpu)
    }

    /// Backpropagates through DeltaNet's output norm and gate. The gate follows the first
    /// `channels` columns of the input projection's output.
    fn gated_rms_norm(
        &self,
        net: &CudaDeltaNet,
        channels: usize,
        stride: usize,
        dx_stride: usize,
    ) -> Result<()> {
        let pass = &self.pass;
        GatedRmsNormBackward {
            head_outputs: pass.step.at.recurrent.results,
            norm: net.norm.at(0),
            eps: pass.config.rms_eps,
            gates: pass.step.at.qkv + (channels * size_of::<f32>()) as u64,
            stride: stride as i32,
            dx: self.at.dx,
            dx_stride: dx_stride as i32,
            d: self.at.recurrent.delta.d,
            d_gates: bf16_at(self.at.qkv, channels),
            rows: pass.step.rows as i32,
            value_heads: net.heads.values as i32,
        }
        .launch(pass.gpu)
    }
}
