//! Per-layer embeddings and layer scalars.

use tina_model_files::Result;

use super::linear_input::LinearInput;
use crate::cuda::driver::{Gpu, Launch, Work};

kernels! {
    "per_layer.cu";
    PerLayerInputs for ["per_layer_inputs"] {
        projection: u64, weight: u64, eps: f32, table_scale: f32, inputs: u64, rows: i32, width: i32,
    }
    RoundResidual for ["round_residual"] { h: u64, out: LinearInput }
    RoundResidualBackward for ["round_residual_backward"] {
        dx: u64, lora_cols: i32, dh: u64, dh_bf16: u64, hidden: i32,
    }
    PerLayerGate for ["per_layer_gate"] { gate: u64, inputs: u64, stride: i32, out: LinearInput }
    PerLayerGateBackward for ["per_layer_gate_backward"] {
        gate: u64, inputs: u64, stride: i32, dx: u64, lora_cols: i32, d_gate: u64, width: i32,
    }
    ScaleResidual for ["scale_residual"] { h: u64, rounded: u64, scalar: f32, count: i32 }
}

impl PerLayerInputs {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        let rows = self.rows as usize;
        let work = Work::bytes(8 * rows * self.width as usize);
        gpu.launch(
            "per_layer_inputs",
            self,
            Launch::new([rows.div_ceil(4), 1, 1], 128, work),
        )
    }
}

impl RoundResidual {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch("round_residual", self, self.out.launch(4))
    }
}

impl RoundResidualBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let hidden = self.hidden as usize;
        let launch = Launch::new(
            [rows, hidden.div_ceil(256), 1],
            128,
            Work::bytes(12 * rows * hidden),
        );
        gpu.launch("round_residual_backward", self, launch)
    }
}

impl PerLayerGate {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch("per_layer_gate", self, self.out.launch(6))
    }
}

impl PerLayerGateBackward {
    pub(crate) fn launch(&self, gpu: &Gpu, rows: usize) -> Result<()> {
        let width = self.width as usize;
        let launch = Launch::new(
            [rows, width.div_ceil(128), 1],
            128,
            Work::bytes(10 * rows * width),
        );
        gpu.launch("per_layer_gate_backward", self, launch)
    }
}

impl ScaleResidual {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        let count = self.count as usize;
        let bytes_per_element = if self.rounded == 0 { 8 } else { 10 };
        let work = Work::bytes(bytes_per_element * count);
        gpu.launch(
            "scale_residual",
            self,
            Launch::new([count.div_ceil(1024), 1, 1], 256, work),
        )
    }
}
