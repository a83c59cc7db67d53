//! The backward pass of recurrent layers on a GPU.

use super::recurrent::{
    CHANNELS, CudaDeltaNet, CudaRecurrent, DELTA_HEAD_DIM, RecurrentWidths, STATE_TILES,
};
use crate::cuda::{
    backward::{Backward, bf16_at},
    gpu::Argument,
    training::Arena,
};
use tina_model_files::Result;

/// The number of tokens between checkpoints of the recurrent state.
const CHECKPOINT_INTERVAL: usize = 16;

/// A kernel argument with the same layout as the CUDA struct `DeltaBackwardArgs` in `delta_net_backward.cu`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
struct DeltaBackwardArgs {
    checkpoints: u64,
    retrieved: u64,
    d: u64,
    d_states: u64,
    d_qk: u64,
    d_v: u64,
    d_gates: u64,
}

// SAFETY: `DeltaBackwardArgs` is `repr(C)`, with the same fields in the same order as `DeltaBackwardArgs` in
// `delta_net_backward.cu`.
unsafe impl Argument for DeltaBackwardArgs {}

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
        let (pass, d_conv) = (&self.pass, self.at.recurrent.d_conv);
        let (rows, dx_stride) = (pass.step.rows, dx_stride as i32);
        let (projected, d) = (pass.step.at.qkv, self.at.qkv);
        pass.short_conv_input(layer)?;
        let convolution = pass.convolution(layer, stride);
        let grid = [rows, layer.channels.div_ceil(CHANNELS), 1];
        let arguments: [&dyn Argument; 6] = [
            &convolution,
            &projected,
            &self.at.dx,
            &dx_stride,
            &d,
            &d_conv,
        ];
        pass.gpu
            .launch("short_conv_output_backward", grid, 128, &arguments)?;
        let arguments: [&dyn Argument; 4] = [&convolution, &projected, &d_conv, &d];
        pass.gpu
            .launch("short_conv_input_backward", grid, 128, &arguments)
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
        let heads = pass.delta_net_args(layer, net, stride);
        let grid = [STATE_TILES * net.heads.values, pass.step.sequences, 1];
        for completions in [1i32, 0] {
            let arguments: [&dyn Argument; 3] = [&heads, &args, &completions];
            pass.gpu
                .launch("gated_delta_rule_backward", grid, 128, &arguments)?;
        }

        let (rows, d) = (pass.step.rows, self.at.qkv);
        let (keys, rows_i) = (net.heads.keys as i32, rows as i32);
        let convolution = pass.convolution(layer, stride);
        let arguments: [&dyn Argument; 5] = [&convolution, &keys, &args, &d_conv, &rows_i];
        let grid = [(rows * channels).div_ceil(CHANNELS), 1, 1];
        pass.gpu
            .launch("delta_net_conv_backward", grid, 128, &arguments)?;
        let arguments: [&dyn Argument; 3] = [&convolution, &d_conv, &d];
        let grid = [rows, channels.div_ceil(CHANNELS), 1];
        pass.gpu
            .launch("causal_conv1d_backward", grid, 128, &arguments)?;
        let of_decays = bf16_at(d, channels + net.heads.value_row());
        let arguments: [&dyn Argument; 4] = [&heads, &args.d_gates, &of_decays, &rows_i];
        let grid = [(rows * net.heads.values).div_ceil(128), 1, 1];
        pass.gpu
            .launch("delta_net_gates_backward", grid, 128, &arguments)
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
        let (pass, heads) = (&self.pass, net.heads);
        let (rows, projected) = (pass.step.rows, pass.step.at.qkv);
        let [stride, dx_stride, rows_i, values] =
            [stride, dx_stride, rows, heads.values].map(|n| n as i32);
        let arguments: [&dyn Argument; 11] = [
            &pass.step.at.recurrent.results,
            &net.norm.at(0),
            &pass.config.rms_eps,
            &(projected + (channels * size_of::<f32>()) as u64),
            &stride,
            &self.at.dx,
            &dx_stride,
            &self.at.recurrent.delta.d,
            &bf16_at(self.at.qkv, channels),
            &rows_i,
            &values,
        ];
        let grid = [(rows * heads.values).div_ceil(4), 1, 1];
        pass.gpu
            .launch("gated_rms_norm_backward", grid, 128, &arguments)
    }
}
