//! The backward pass of Gated DeltaNet.

use tina_model_files::Result;

use super::{
    delta_net::{DELTA_HEAD_DIM, DeltaNetArgs, conv_launch},
    short_conv::{CausalConv1d, blocks_of_channels},
};
use crate::cuda::driver::{Gpu, Launch, Work};

/// The number of tokens between checkpoints of the recurrent state.
pub(crate) const CHECKPOINT_INTERVAL: usize = 16;

kernel_structs! {
    DeltaBackwardArgs in "delta_net_backward.cu" {
        checkpoints: u64, retrieved: u64, d: u64, d_states: u64, d_qk: u64, d_v: u64, d_gates: u64,
    }
}

kernels! {
    "delta_net_backward.cu";
    GatedRmsNormBackward for ["gated_rms_norm_backward"] {
        head_outputs: u64, norm: u64, eps: f32, gates: u64, stride: i32, dx: u64, dx_stride: i32, d: u64,
        d_gates: u64, rows: i32, value_heads: i32,
    }
    GatedDeltaRuleBackward for ["gated_delta_rule_backward"] {
        net: DeltaNetArgs, args: DeltaBackwardArgs, completions: i32,
    }
    DeltaNetConvBackward for ["delta_net_conv_backward"] {
        conv: CausalConv1d, key_heads: i32, args: DeltaBackwardArgs, out: u64, rows: i32,
    }
    CausalConv1dBackward for ["causal_conv1d_backward"] { conv: CausalConv1d, d: u64, dst: u64 }
    DeltaNetGatesBackward for ["delta_net_gates_backward"] { net: DeltaNetArgs, parts: u64, dst: u64, rows: i32 }
}

impl GatedRmsNormBackward {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        let heads = (self.rows * self.value_heads) as usize;
        let work = Work::bytes(16 * heads * DELTA_HEAD_DIM);
        let launch = Launch::new([heads.div_ceil(4), 1, 1], 128, work);
        gpu.launch("gated_rms_norm_backward", self, launch)
    }
}

impl GatedDeltaRuleBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize, sequences: usize) -> Result<()> {
        gpu.launch(
            "gated_delta_rule_backward",
            self,
            self.net.launch(rows, sequences),
        )
    }
}

impl DeltaNetConvBackward {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch(
            "delta_net_conv_backward",
            self,
            conv_launch(&self.conv, self.rows, 12),
        )
    }
}

impl CausalConv1dBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let launch = blocks_of_channels(rows, self.conv.channels, 6);
        gpu.launch("causal_conv1d_backward", self, launch)
    }
}

impl DeltaNetGatesBackward {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        let heads = (self.rows * self.net.value_heads) as usize;
        let launch = Launch::new([heads.div_ceil(128), 1, 1], 128, Work::bytes(140 * heads));
        gpu.launch("delta_net_gates_backward", self, launch)
    }
}
