//! LFM2's gated causal convolution.

use tina_model_files::Result;

use super::linear_input::LinearInput;
use crate::cuda::driver::{Gpu, Launch, Work};

/// The number of channels that one thread block of the convolution kernels handles.
pub(super) const CHANNELS: usize = 512;

kernel_structs! {
    CausalConv1d in "recurrent.cuh" {
        x: u64, weight: u64, positions: u64, sequences: u64, stride: i32, channels: i32, kernel_size: i32,
        state_offset: i32,
    }
}

kernels! {
    "short_conv.cu";
    ConvStateUpdate for ["conv_state_update"] { conv: CausalConv1d }
    ShortConvInput for ["short_conv_input"] { projected: u64, positions: u64, out: u64, width: i32 }
    ShortConvOutput for ["short_conv_output"] { conv: CausalConv1d, projected: u64, out: LinearInput }
    ShortConvOutputBackward for ["short_conv_output_backward"] {
        conv: CausalConv1d, projected: u64, dx: u64, stride: i32, dst: u64, d: u64,
    }
    ShortConvInputBackward for ["short_conv_input_backward"] { conv: CausalConv1d, projected: u64, d: u64, dst: u64 }
}

pub(super) fn blocks_of_channels(rows: usize, channels: i32, bytes_per_channel: usize) -> Launch {
    let channels = channels as usize;
    let work = Work::bytes(bytes_per_channel * rows * channels);
    Launch::new([rows, channels.div_ceil(CHANNELS), 1], 128, work)
}

impl ConvStateUpdate {
    pub(crate) fn launch(&self, gpu: &Gpu, sequences: usize) -> Result<()> {
        let channels = self.conv.channels as usize;
        let work = Work::bytes(8 * sequences * channels * (self.conv.kernel_size as usize - 1));
        let launch = Launch::new([channels.div_ceil(128), sequences, 1], 128, work);
        gpu.launch("conv_state_update", self, launch)
    }
}

impl ShortConvInput {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        gpu.launch(
            "short_conv_input",
            self,
            blocks_of_channels(rows, self.width, 12),
        )
    }
}

impl ShortConvOutput {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch("short_conv_output", self, self.out.launch(8))
    }
}

impl ShortConvOutputBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let launch = blocks_of_channels(rows, self.conv.channels, 16);
        gpu.launch("short_conv_output_backward", self, launch)
    }
}

impl ShortConvInputBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let launch = blocks_of_channels(rows, self.conv.channels, 16);
        gpu.launch("short_conv_input_backward", self, launch)
    }
}
