//! Gradient accumulation.

use tina_model_files::{ModelConfig, Result};

use crate::{
    cuda::driver::{Buffer, Gpu, Launch, Work},
    vectors::{relative_error, signed_values},
};

kernels! {
    "add_gradients.cu";
    AddGradients for ["add_gradients"] { a: u64, b: u64, count: i32 }
}

/// Computes a += b. The length is a multiple of 4.
pub(crate) fn add_gradients(gpu: &Gpu, a: &Buffer<f32>, b: &Buffer<f32>) -> Result<()> {
    let count = a.len();
    let parameters = AddGradients {
        a: a.at(0),
        b: b.at(0),
        count: count as i32,
    };
    let launch = Launch::new([count.div_ceil(1024), 1, 1], 256, Work::bytes(12 * count));
    gpu.launch("add_gradients", &parameters, launch)
}

pub(super) fn case(gpu: &Gpu, config: &ModelConfig) -> Result<f32> {
    let [a, b] =
        [1, 2].map(|seed| signed_values(config.hidden_size * config.intermediate_size, seed));
    let sum = Buffer::from_slice(gpu, &a)?;
    add_gradients(gpu, &sum, &Buffer::from_slice(gpu, &b)?)?;

    let mut found = vec![0.0; a.len()];
    sum.read(0, &mut found)?;
    let expected: Vec<f32> = a.iter().zip(b).map(|(a, b)| a + b).collect();
    Ok(relative_error(&expected, &found))
}
