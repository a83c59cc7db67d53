//! RMSNorm before a linear layer, and Gemma's before the residual addition.

use tina_model_files::Result;

use super::linear_input::LinearInput;
use crate::cuda::driver::{Gpu, Launch, Work};

kernels! {
    "rms_norm.cu";
    RmsNorm for ["rms_norm"] { h: u64, row_ids: u64, weight: u64, eps: f32, out: LinearInput }
    RmsNormBackward for ["rms_norm_backward"] {
        h: u64, weight: u64, eps: f32, dx: u64, lora_cols: i32, dh: u64, dh_bf16: u64, rows: i32, hidden: i32,
        overwrites: i32,
    }
    RmsNormResidual for ["rms_norm_residual"] {
        x: u64, weight: u64, eps: f32, residual: u64, y: u64, rows: i32, hidden: i32,
    }
    RmsNormResidualBackward for ["rms_norm_residual_backward"] {
        x: u64, weight: u64, eps: f32, d: u64, dx: u64, rows: i32, hidden: i32,
    }
}

fn warp_per_row(rows: i32, hidden: i32, bytes_per_element: usize) -> Launch {
    let rows = rows as usize;
    let work = Work::bytes(bytes_per_element * rows * hidden as usize);
    Launch::new([rows.div_ceil(4), 1, 1], 128, work)
}

impl RmsNorm {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch("rms_norm", self, self.out.launch(4))
    }

    /// Gives each block whole rows, so that only one reads a row for its rstd. Decoding has too few
    /// rows to fill a GPU that way.
    pub(crate) fn launch_on_whole_rows(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch("rms_norm", self, self.out.launch_across(1, 4))
    }
}

impl RmsNormBackward {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch(
            "rms_norm_backward",
            self,
            warp_per_row(self.rows, self.hidden, 16),
        )
    }
}

impl RmsNormResidual {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        gpu.launch(
            "rms_norm_residual",
            self,
            warp_per_row(self.rows, self.hidden, 12),
        )
    }
}

impl RmsNormResidualBackward {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        let launch = warp_per_row(self.rows, self.hidden, 10);
        gpu.launch("rms_norm_residual_backward", self, launch)
    }
}
