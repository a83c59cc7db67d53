//! Measures a GPU's memory bandwidth and matmul throughput.

use std::time::{Duration, Instant};

use half::bf16;

use super::{
    driver::{Buffer, Gpu},
    ops::copy::copy_columns,
    ops::matmul::{MatmulOperands, MatmulShape, Matmuls, OutputMode},
};
use crate::kernels::scatter::mix;
use tina_model_files::Result;

/// The two hardware limits on decoding and training throughput.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GpuSpeed {
    /// The memory bandwidth in bytes/s.
    pub bandwidth: f64,
    /// The dense bf16 throughput in FLOP/s. A multiply-add counts as two operations.
    pub flops: f64,
}

/// The minimum duration of a measurement. Faster work is repeated, because a single launch is too
/// short to time.
const LONG: Duration = Duration::from_millis(10);

impl Gpu {
    /// Measures the GPU by copying `8 size²` bytes, and by multiplying matrices of `size²` values.
    ///
    /// # Errors
    /// Fails if the GPU has too little memory, or a CUDA call fails.
    pub fn measure(&self, size: usize) -> Result<GpuSpeed> {
        let values = size * size;
        let noise =
            |i: usize| bf16::from_f32((mix(i as u64) >> 40) as f32 / (1 << 23) as f32 - 1.0);
        let noise: Vec<bf16> = (0..2 * values).map(noise).collect();
        let mut memory = Buffer::<bf16>::zeros(self, 8 * values)?;
        memory.write(0, &noise)?;
        let half = (memory.at(0), 4 * size);
        let copying = seconds(self, || {
            copy_columns(
                self,
                half,
                (memory.at(4 * values), 4 * size),
                4 * size,
                size,
            )
        })?;
        let shape = MatmulShape {
            rows: size,
            in_features: size,
            out_features: size,
            strides: [size; 3],
            transposed: [false; 2],
            out: OutputMode::Bf16,
        };
        let operands = MatmulOperands::new(memory.at(0), memory.at(values), memory.at(2 * values));
        let mut matmuls = Matmuls::new(self)?;
        let multiplying = seconds(self, || matmuls.run(self, shape, operands))?;
        Ok(GpuSpeed {
            // Each value is read and written, two bytes each time.
            bandwidth: (16 * values) as f64 / copying,
            flops: 2.0 * (values * size) as f64 / multiplying,
        })
    }
}

/// The mean time of `work` on the GPU.
fn seconds(gpu: &Gpu, mut work: impl FnMut() -> Result<()>) -> Result<f64> {
    // The first call also loads kernels and chooses algorithms.
    work()?;
    let mut count = 1;
    loop {
        gpu.wait()?;
        let began = Instant::now();
        for _ in 0..count {
            work()?;
        }
        gpu.wait()?;
        let all = began.elapsed();
        let each = all.as_secs_f64() / f64::from(count);
        if count > 1 || all >= LONG {
            return Ok(each);
        }
        count = (LONG.as_secs_f64() / each).clamp(2.0, 1000.0) as u32;
    }
}
