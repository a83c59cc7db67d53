//! The kernels between attention and `o_proj`.

use tina_model_files::Result;

use super::{
    decode_attention::{SPLIT_KEYS, SplitPartials},
    kv_cache::AttentionShape,
    linear_input::LinearInput,
};
use crate::cuda::driver::{Gpu, Launch, Work};

kernel_structs! {
    OutputGate in "attention_output.cu" { x: u64, stride: i32, head_dim: i32 }
}

kernels! {
    "attention_output.cu";
    MergeAttentionSplits for ["merge_attention_splits"] {
        partials: SplitPartials, positions: u64, gate: OutputGate, out: LinearInput,
    }
    MergeAttentionRows for ["merge_attention_rows"] {
        partials: SplitPartials, positions: u64, gate: OutputGate, x: u64, in_features: i32,
    }
    AttentionEpilogue for ["attention_epilogue"] { positions: u64, src: u64, gate: OutputGate, out: LinearInput }
    AttentionGateBackward for ["attention_gate_backward"] {
        gate: OutputGate, x: u64, dx: u64, stride: i32, dst: u64, in_features: i32,
    }
}

impl OutputGate {
    /// Returns a view of the gates that skips the first `rows` rows.
    pub(crate) fn skip(self, rows: usize) -> Self {
        if self.x == 0 {
            return self;
        }
        let x = self.x + (rows * self.stride as usize * size_of::<f32>()) as u64;
        Self { x, ..self }
    }
}

impl MergeAttentionSplits {
    pub(crate) fn launch(&self, gpu: &Gpu, shape: AttentionShape) -> Result<()> {
        let splits = shape.attended.div_ceil(shape.rows * SPLIT_KEYS);
        gpu.launch("merge_attention_splits", self, self.out.launch(4 * splits))
    }
}

impl MergeAttentionRows {
    pub(crate) fn launch(&self, gpu: &Gpu, shape: AttentionShape) -> Result<()> {
        let columns = self.in_features as usize;
        let splits = shape.attended.div_ceil(SPLIT_KEYS);
        let work = Work::bytes(columns * (4 * splits + 2 * shape.rows));
        let launch = Launch::new([columns.div_ceil(512), shape.rows, 1], 64, work);
        gpu.launch("merge_attention_rows", self, launch.starting_early())
    }
}

impl AttentionEpilogue {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch("attention_epilogue", self, self.out.launch(2))
    }
}

impl AttentionGateBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let columns = self.in_features as usize;
        let work = Work::bytes(12 * rows * columns);
        let launch = Launch::new([rows, columns.div_ceil(1024), 1], 128, work);
        gpu.launch("attention_gate_backward", self, launch)
    }
}
