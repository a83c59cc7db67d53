//! The gradient's norm, and AdamW.

use tina_model_files::Result;

use crate::{
    cuda::driver::{Buffer, Gpu, Launch, Work},
    kernels::elementwise::AdamWUpdate,
};

kernel_structs! {
    AdamWCoefficients in "optimizer.cu" {
        gradient_scale: f32,
        beta1: f32,
        one_minus_beta1: f32,
        beta2: f32,
        one_minus_beta2: f32,
        root_scale: f32,
        eps: f32,
        step_size: f32,
        weight_decay_factor: f32,
    }
    AdamWState in "optimizer.cu" { parameters: u64, first: u64, second: u64 }
}

kernels! {
    "optimizer.cu";
    SumSquares for ["sum_squares"] { values: u64, sums: u64, count: i32 }
    AdamW for ["adamw"] {
        gradient: u64,
        before: AdamWState,
        after: AdamWState,
        packed: u64,
        c: AdamWCoefficients,
        rows: i32,
        columns: i32,
        gradient_is_transposed: i32,
        packed_stride: i32,
        packed_scale: f32,
    }
}

const SQUARES_PER_BLOCK: usize = 1 << 16;
/// Each of a block's eight warps writes two floats.
const SUMS_PER_BLOCK: usize = 16;

/// Returns the sum of the squares. The order of summation depends only on the length.
pub(crate) fn sum_squares(gpu: &Gpu, values: &Buffer<f32>) -> Result<f64> {
    let blocks = values.len().div_ceil(SQUARES_PER_BLOCK);
    let sums = Buffer::<f32>::new(gpu, blocks * SUMS_PER_BLOCK)?;
    let parameters = SumSquares {
        values: values.at(0),
        sums: sums.at(0),
        count: values.len() as i32,
    };
    let launch = Launch::new([blocks, 1, 1], 256, Work::bytes(4 * values.len()));
    gpu.launch("sum_squares", &parameters, launch)?;

    let mut parts = vec![0.0; sums.len()];
    sums.read(0, &mut parts)?;
    Ok(parts.into_iter().map(f64::from).sum())
}

impl From<&AdamWUpdate> for AdamWCoefficients {
    fn from(update: &AdamWUpdate) -> Self {
        let [beta1, one_minus_beta1] = update.first_moment_weights;
        let [beta2, one_minus_beta2] = update.second_moment_weights;
        Self {
            gradient_scale: update.gradient_scale,
            beta1,
            one_minus_beta1,
            beta2,
            one_minus_beta2,
            root_scale: update.root_scale,
            eps: update.eps,
            step_size: update.step_size,
            weight_decay_factor: update.weight_decay_factor,
        }
    }
}

impl AdamW {
    pub(crate) fn launch(&self, gpu: &Gpu) -> Result<()> {
        let count = self.rows as usize * self.columns as usize;
        // A parameter needs four floats read, three written, and its copy in bf16.
        let launch = Launch::new([count.div_ceil(256), 1, 1], 256, Work::bytes(30 * count));
        gpu.launch("adamw", self, launch)
    }
}
