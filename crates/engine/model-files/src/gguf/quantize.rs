//! Runs candle's quantizers on all threads.

use std::borrow::Cow;

use candle_core::{
    Device, Tensor,
    quantized::{GgmlDType, QStorage, QTensor},
};
use rayon::prelude::*;

use crate::{
    error::{ModelError, Result},
    weights::blocks::{BlockFormat, Blocks},
};

/// Each parallel task quantizes about this many weights, so that the scheduling overhead is negligible.
const TASK_WEIGHTS: usize = 1 << 18;

/// Applies llama.cpp's block quantization to a matrix.
///
/// # Errors
/// Fails if the row length isn't a multiple of the block size.
pub fn quantize_blocks(matrix: &Tensor, format: BlockFormat) -> Result<Blocks> {
    let dtype = match format {
        BlockFormat::Q4_0 => GgmlDType::Q4_0,
        BlockFormat::Q4_1 => GgmlDType::Q4_1,
        BlockFormat::Q8_0 => GgmlDType::Q8_0,
    };
    let (rows, inner) = matrix.dims2()?;
    if !inner.is_multiple_of(dtype.block_size()) {
        return Err(ModelError::OutOfRange(format!(
            "a weight matrix has rows of {inner} values, which can't be quantized in blocks of {}; \
             set model.dtype = \"bf16\"",
            dtype.block_size()
        )));
    }
    Blocks::decode(&quantized_bytes(matrix, dtype)?, format, rows)
        .ok_or_else(|| ModelError::OutOfRange("a weight that isn't finite".into()))
}

/// Converts a tensor to `dtype`. Only a matrix can be given a quantized type.
pub(super) fn quantize(tensor: &Tensor, dtype: GgmlDType) -> Result<QTensor> {
    if dtype.block_size() == 1 {
        return quantize_view(tensor, dtype);
    }
    from_bytes(&quantized_bytes(tensor, dtype)?, dtype, tensor.dims())
}

/// candle converts a tensor's whole storage, so a slice, such as a part of a fused matrix, must be copied.
fn quantize_view(tensor: &Tensor, dtype: GgmlDType) -> Result<QTensor> {
    Ok(QTensor::quantize(&tensor.force_contiguous()?, dtype)?)
}

pub(super) fn from_bytes(bytes: &[u8], dtype: GgmlDType, shape: &[usize]) -> Result<QTensor> {
    let storage = QStorage::from_data(Cow::Borrowed(bytes), &Device::Cpu, dtype)?;
    Ok(QTensor::new(storage, shape)?)
}

fn quantized_bytes(matrix: &Tensor, dtype: GgmlDType) -> Result<Vec<u8>> {
    let (rows, inner) = matrix.dims2()?;
    let task_rows = TASK_WEIGHTS / inner + 1;
    let parts: Vec<usize> = (0..rows).step_by(task_rows).collect();
    let part = |first: &usize| {
        let count = (rows - first).min(task_rows);
        let part = quantize_view(&matrix.narrow(0, *first, count)?, dtype)?;
        Ok(part.data()?.into_owned())
    };
    let bytes: Vec<Vec<u8>> = parts.par_iter().map(part).collect::<Result<_>>()?;
    Ok(bytes.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_a_fused_matrix_keeps_its_own_values() {
        let fused = Tensor::new(&[[1f32, 2.0], [3.0, 4.0]], &Device::Cpu).unwrap();
        let part = quantize(&fused.narrow(0, 1, 1).unwrap(), GgmlDType::F32).unwrap();
        let values = part.dequantize(&Device::Cpu).unwrap();
        assert_eq!(values.to_vec2::<f32>().unwrap(), [[3.0, 4.0]]);
    }

    #[test]
    fn several_tasks_give_the_bytes_of_one() {
        let shape = (TASK_WEIGHTS / 256 + 9, 256);
        let matrix = Tensor::randn(0f32, 1f32, shape, &Device::Cpu).unwrap();
        let whole = QTensor::quantize(&matrix, GgmlDType::Q4K).unwrap();
        let parts = quantize(&matrix, GgmlDType::Q4K).unwrap();
        assert_eq!(parts.shape(), whole.shape());
        assert!(parts.data().unwrap() == whole.data().unwrap());
    }
}
