//! The backward pass of recurrent layers on a GPU.

use super::recurrent::{CHANNELS, CudaDeltaNet, CudaRecurrent, HEAD, PARTS, RecurrentWidths};
use crate::cuda::{
    backward::{Backward, bf16_at},
    gpu::Argument,
    training::Arena,
};
use tina_model_files::Result;

/// The number of tokens between checkpoints of the recurrent state.
const INTERVAL: usize = 16;

/// A kernel argument with the same layout as the CUDA struct `DeltaBack` in `delta_net_back.cu`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
struct DeltaBack {
    kept: u64,
    read: u64,
    d: u64,
    states: u64,
    keys: u64,
    v: u64,
    gates: u64,
}

// SAFETY: `DeltaBack` is `repr(C)`, with the same fields in the same order as `DeltaBack` in
// `delta_net_back.cu`.
unsafe impl Argument for DeltaBack {}

/// The addresses of buffers for the gradients of recurrent layers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecurrentBack {
    delta: DeltaBack,
    sums: u64,
}

impl RecurrentBack {
    /// Lays out the buffers for `rows` rows in `runs` sequences.
    pub(crate) fn new(
        places: &mut Arena,
        widths: &RecurrentWidths,
        rows: usize,
        runs: usize,
    ) -> Self {
        let heads = widths.results / HEAD;
        let state = heads * HEAD * HEAD;
        let mut take = |floats: usize| places.take::<f32>(floats);
        let delta = DeltaBack {
            kept: take((rows / INTERVAL + runs) * state),
            read: take(rows * widths.results),
            d: take(rows * widths.results),
            states: take(runs * state),
            keys: take(rows * 2 * PARTS * widths.results),
            v: take(rows * widths.results),
            gates: take(rows * heads * 4 * PARTS * 2),
        };
        Self {
            delta,
            sums: take(rows * widths.convolved),
        }
    }
}

impl Backward<'_, '_> {
    /// Backpropagates through a recurrent layer, from the gradient of its output (row stride
    /// `dx_pitch`) to the gradient of the input projection's output (row stride `pitch`).
    pub(crate) fn recurrent(
        &self,
        layer: &CudaRecurrent,
        pitch: usize,
        dx_pitch: usize,
    ) -> Result<()> {
        if let Some(net) = &layer.net {
            return self.delta_net(layer, net, pitch, dx_pitch);
        }
        let (pass, sums) = (&self.pass, self.at.recurrent.sums);
        let (rows, dx_pitch) = (pass.step.rows, dx_pitch as i32);
        let (projected, d) = (pass.step.at.qkv, self.at.qkv);
        pass.gate_inputs(layer)?;
        let convolution = pass.convolution(layer, pitch);
        let grid = [rows, layer.channels.div_ceil(CHANNELS), 1];
        let arguments: [&dyn Argument; 6] =
            [&convolution, &projected, &self.at.dx, &dx_pitch, &d, &sums];
        pass.gpu
            .launch("gated_convolution_back", grid, 128, &arguments)?;
        let arguments: [&dyn Argument; 4] = [&convolution, &projected, &sums, &d];
        pass.gpu.launch("gate_inputs_back", grid, 128, &arguments)
    }

    fn delta_net(
        &self,
        layer: &CudaRecurrent,
        net: &CudaDeltaNet,
        pitch: usize,
        dx_pitch: usize,
    ) -> Result<()> {
        let (pass, channels) = (&self.pass, layer.channels);
        let RecurrentBack { delta: back, sums } = self.at.recurrent;
        pass.delta_net(layer, net, pitch, [back.kept, back.read])?;
        self.gate_results(net, channels, pitch, dx_pitch)?;
        let heads = pass.heads_of_net(layer, net, pitch);
        let grid = [PARTS * net.heads.values, pass.step.runs, 1];
        for completions in [1i32, 0] {
            let arguments: [&dyn Argument; 3] = [&heads, &back, &completions];
            pass.gpu.launch("delta_back", grid, 128, &arguments)?;
        }

        let (rows, d) = (pass.step.rows, self.at.qkv);
        let (keys, rows_i) = (net.heads.keys as i32, rows as i32);
        let convolution = pass.convolution(layer, pitch);
        let arguments: [&dyn Argument; 5] = [&convolution, &keys, &back, &sums, &rows_i];
        let grid = [(rows * channels).div_ceil(CHANNELS), 1, 1];
        pass.gpu.launch("convolve_back", grid, 128, &arguments)?;
        let arguments: [&dyn Argument; 3] = [&convolution, &sums, &d];
        let grid = [rows, channels.div_ceil(CHANNELS), 1];
        pass.gpu.launch("convolution_back", grid, 128, &arguments)?;
        let of_decays = bf16_at(d, channels + net.heads.value_row());
        let arguments: [&dyn Argument; 4] = [&heads, &back.gates, &of_decays, &rows_i];
        let grid = [(rows * net.heads.values).div_ceil(128), 1, 1];
        pass.gpu.launch("decays_back", grid, 128, &arguments)
    }

    /// Backpropagates through DeltaNet's output norm and gate. The gate follows the first
    /// `channels` columns of the input projection's output.
    fn gate_results(
        &self,
        net: &CudaDeltaNet,
        channels: usize,
        pitch: usize,
        dx_pitch: usize,
    ) -> Result<()> {
        let (pass, heads) = (&self.pass, net.heads);
        let (rows, projected) = (pass.step.rows, pass.step.at.qkv);
        let [pitch, dx_pitch, rows_i, values] =
            [pitch, dx_pitch, rows, heads.values].map(|n| n as i32);
        let arguments: [&dyn Argument; 11] = [
            &pass.step.at.recurrent.results,
            &net.norm.at(0),
            &pass.config.rms_eps,
            &(projected + (channels * size_of::<f32>()) as u64),
            &pitch,
            &self.at.dx,
            &dx_pitch,
            &self.at.recurrent.delta.d,
            &bf16_at(self.at.qkv, channels),
            &rows_i,
            &values,
        ];
        let grid = [(rows * heads.values).div_ceil(4), 1, 1];
        pass.gpu.launch("gate_results_back", grid, 128, &arguments)
    }
}
