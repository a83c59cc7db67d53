//! Strided copies, and copy-on-write of KV pages.

use tina_model_files::{ModelConfig, Result};

use super::kv_cache::KvCache;
use crate::{
    cuda::driver::{Buffer, Gpu, Launch, Work},
    kernels::attention::PAGE,
    vectors::{relative_error, signed_values},
};

kernels! {
    "copy.cu";
    CopyColumns for ["copy_columns"] { src: u64, dst: u64, src_stride: i32, dst_stride: i32, vectors: i32, rows: i32 }
    CopyPartialPages for ["copy_partial_pages"] { cache: KvCache, copies: u64, head_dim: i32 }
}

/// Copies `rows` × `columns` bf16 values between two matrices, each given by its GPU address and row
/// stride. `columns` and the strides must be multiples of 8.
pub(crate) fn copy_columns(
    gpu: &Gpu,
    (src, src_stride): (u64, usize),
    (dst, dst_stride): (u64, usize),
    columns: usize,
    rows: usize,
) -> Result<()> {
    let parameters = CopyColumns {
        src,
        dst,
        src_stride: src_stride as i32 / 8,
        dst_stride: dst_stride as i32 / 8,
        vectors: columns as i32 / 8,
        rows: rows as i32,
    };
    let grid = [(rows * columns / 8).div_ceil(256).max(1), 1, 1];
    let launch = Launch::new(grid, 256, Work::bytes(4 * rows * columns));
    gpu.launch("copy_columns", &parameters, launch)
}

impl CopyPartialPages {
    pub(crate) fn launch(&self, gpu: &Gpu, copies: usize) -> Result<()> {
        let kv_heads = self.cache.kv_heads as usize;
        let work = Work::bytes(8 * copies * kv_heads * PAGE * self.head_dim as usize);
        let launch = Launch::new([copies, kv_heads, 1], 128, work);
        gpu.launch("copy_partial_pages", self, launch)
    }
}

/// Copies the left half of a matrix. Each f32 stands for two bf16.
pub(super) fn case(gpu: &Gpu, config: &ModelConfig) -> Result<f32> {
    let (rows, width) = (config.intermediate_size, config.hidden_size);
    let values = signed_values(rows * width, 1);
    let whole = Buffer::from_slice(gpu, &values)?;
    let half = Buffer::<f32>::new(gpu, rows * width / 2)?;
    copy_columns(
        gpu,
        (whole.at(0), 2 * width),
        (half.at(0), width),
        width,
        rows,
    )?;

    let mut found = vec![0.0; half.len()];
    half.read(0, &mut found)?;
    let expected: Vec<&[f32]> = values.chunks(width / 2).step_by(2).collect();
    Ok(relative_error(&expected.concat(), &found))
}
