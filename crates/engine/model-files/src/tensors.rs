//! Gives access to the values of CPU tensors as slices.

use candle_core::{CpuStorage, DType, Device, Error, Result, Shape, Storage, Tensor};
use half::{bf16, f16, slice::HalfFloatSliceExt as _};
use itertools::Itertools as _;

use crate::kernels::{
    bf16::{to_bf16, to_f32},
    memory::zeros,
    thread_pool,
};

/// The number of f16 values that each parallel task converts.
pub(crate) const TASK: usize = 32 * 1024;

/// Runs `f` on the f32 values of CPU tensors, without copying contiguous ones.
pub fn with_slices<R>(tensors: &[&Tensor], f: impl FnOnce(&[&[f32]]) -> R) -> Result<R> {
    let tensors: Vec<Tensor> = tensors.iter().map(|t| t.contiguous()).try_collect()?;
    let guards: Vec<_> = tensors.iter().map(|t| t.storage_and_layout()).collect();
    let mut slices = Vec::with_capacity(guards.len());
    for (storage, layout) in &guards {
        let Storage::Cpu(storage) = &**storage else {
            return Err(Error::Msg("a tensor on the CPU was expected".into()));
        };
        let CpuStorage::F32(values) = storage else {
            return Err(Error::Msg("a tensor of f32 was expected".into()));
        };
        slices.push(&values[layout.start_offset()..][..layout.shape().elem_count()]);
    }
    Ok(f(&slices))
}

pub fn cpu_tensor(values: Vec<f32>, shape: impl Into<Shape>) -> Result<Tensor> {
    Tensor::from_vec(values, shape.into(), &Device::Cpu)
}

/// Converts a CPU tensor to f32, on all threads because models are large.
pub fn in_f32(tensor: &Tensor) -> Result<Tensor> {
    let mut wide = match tensor.dtype() {
        DType::BF16 | DType::F16 => zeros::<f32>(tensor.elem_count()),
        _ => return tensor.to_dtype(DType::F32),
    };
    let flat = tensor.flatten_all()?;
    if tensor.dtype() == DType::BF16 {
        to_f32(&flat.to_vec1::<bf16>()?, &mut wide);
    } else {
        let values = flat.to_vec1::<f16>()?;
        thread_pool::for_each_chunk(&mut wide, TASK, |i, wide| {
            values[i * TASK..][..wide.len()].convert_to_f32_slice(wide);
        });
    }
    cpu_tensor(wide, tensor.dims())
}

pub fn in_bf16(tensor: &Tensor) -> Result<Tensor> {
    if tensor.dtype() == DType::BF16 {
        return Ok(tensor.clone());
    }
    let mut rounded = zeros::<bf16>(tensor.elem_count());
    with_slices(&[&in_f32(tensor)?], |s| to_bf16(s[0], &mut rounded))?;
    Tensor::from_vec(rounded, tensor.dims(), &Device::Cpu)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversions_give_the_bits_of_candles() {
        let values: Vec<f32> = (0..70_000).map(|i| (i as f32 * 0.37).sin() * 1e3).collect();
        let values = cpu_tensor(values, (700, 100)).unwrap();
        let bits = |t: &Tensor| -> Vec<u32> {
            let wide = t.to_dtype(DType::F32).unwrap().flatten_all().unwrap();
            let wide = wide.to_vec1::<f32>().unwrap();
            wide.iter().map(|x| x.to_bits()).collect()
        };
        for dtype in [DType::F32, DType::BF16, DType::F16] {
            let stored = values.to_dtype(dtype).unwrap();
            let (wide, narrow) = (in_f32(&stored).unwrap(), in_bf16(&stored).unwrap());
            assert_eq!((wide.dtype(), wide.dims()), (DType::F32, stored.dims()));
            assert_eq!(bits(&wide), bits(&stored));
            assert_eq!(narrow.dtype(), DType::BF16);
            assert_eq!(bits(&narrow), bits(&stored.to_dtype(DType::BF16).unwrap()));
        }
    }
}
