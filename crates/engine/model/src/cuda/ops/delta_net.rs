//! Qwen3.5's Gated DeltaNet, in recurrent form.

use tina_model_files::Result;

use super::{
    linear_input::LinearInput,
    short_conv::{CHANNELS, CausalConv1d},
};
use crate::cuda::driver::{Gpu, Launch, Work};

/// The only key and value head dimension that the kernels support.
pub(crate) const DELTA_HEAD_DIM: usize = 128;
/// The number of thread blocks across which one head's state is split.
pub(crate) const STATE_TILES: usize = 4;

kernel_structs! {
    DeltaNetArgs in "delta_net.cuh" {
        x: u64, gates: u64, decay: u64, sequences: u64, stride: i32, key_heads: i32, value_heads: i32,
        state_offset: i32,
    }
}

kernels! {
    "delta_net.cu";
    DeltaNetConv for ["delta_net_conv"] { conv: CausalConv1d, key_heads: i32, out: u64, rows: i32 }
    GatedDeltaRule for ["gated_delta_rule"] {
        net: DeltaNetArgs, out: u64, checkpoints: u64, retrieved: u64, completions: i32,
    }
    DeltaNetSaveInputs for ["delta_net_save_inputs"] { net: DeltaNetArgs }
    GatedRmsNorm for ["gated_rms_norm"] {
        head_outputs: u64, norm: u64, eps: f32, gates: u64, stride: i32, positions: u64, out: LinearInput,
    }
}

pub(super) fn conv_launch(conv: &CausalConv1d, rows: i32, bytes_per_channel: usize) -> Launch {
    let elements = rows as usize * conv.channels as usize;
    let work = Work::bytes(bytes_per_channel * elements);
    Launch::new([elements.div_ceil(CHANNELS), 1, 1], 128, work)
}

impl DeltaNetArgs {
    /// Describes the launch of a kernel that reads and writes each sequence's state, and the rows.
    pub(super) fn launch(&self, rows: usize, sequences: usize) -> Launch {
        let heads = self.value_heads as usize;
        let floats = DELTA_HEAD_DIM
            * (sequences * heads * DELTA_HEAD_DIM + rows * (heads + self.key_heads as usize));
        Launch::new(
            [STATE_TILES * heads, sequences, 1],
            128,
            Work::bytes(8 * floats),
        )
    }
}

impl DeltaNetConv {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch(
            "delta_net_conv",
            self,
            conv_launch(&self.conv, self.rows, 8),
        )
    }
}

impl GatedDeltaRule {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize, sequences: usize) -> Result<()> {
        gpu.launch("gated_delta_rule", self, self.net.launch(rows, sequences))
    }
}

impl DeltaNetSaveInputs {
    pub(crate) fn launch(&self, gpu: &Gpu, sequences: usize) -> Result<()> {
        let heads = (self.net.key_heads + self.net.value_heads) as usize;
        let blocks = heads + (2 * self.net.value_heads as usize).div_ceil(DELTA_HEAD_DIM);
        let work = Work::bytes(8 * sequences * blocks * DELTA_HEAD_DIM);
        let launch = Launch::new([blocks, sequences, 1], 128, work);
        gpu.launch("delta_net_save_inputs", self, launch)
    }
}

impl GatedRmsNorm {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch("gated_rms_norm", self, self.out.launch(8))
    }
}
