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

/// Computes a += b, for the floats at these addresses. `count` is a multiple of 4.
pub(crate) fn add_gradients(gpu: &Gpu, a: u64, b: u64, count: usize) -> Result<()> {
    let parameters = AddGradients {
        a,
        b,
        count: count as i32,
    };
    let launch = Launch::new([count.div_ceil(1024), 1, 1], 256, Work::bytes(12 * count));
    gpu.launch("add_gradients", &parameters, launch)
}

pub(super) fn case(gpu: &Gpu, config: &ModelConfig) -> Result<f32> {
    let [a, b] =
        [1, 2].map(|seed| signed_values(config.hidden_size * config.intermediate_size, seed));
    let sum = Buffer::from_slice(gpu, &a)?;
    let other = Buffer::from_slice(gpu, &b)?;
    add_gradients(gpu, sum.at(0), other.at(0), sum.len())?;

    let mut found = vec![0.0; a.len()];
    sum.read(0, &mut found)?;
    let expected: Vec<f32> = a.iter().zip(b).map(|(a, b)| a + b).collect();
    Ok(relative_error(&expected, &found))
}
