//! The types in which the KV cache stores keys and values.

use half::{f16, slice::HalfFloatSliceExt as _};

use super::lanes::Lanes;
use crate::task_size::for_each_range;

/// The number of values that are converted at a time, in a buffer on the stack.
pub(super) const CONVERTED_AT_ONCE: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KvDtype {
    F32,
    /// Half precision, which halves the cache and the memory traffic of decoding. Attention is
    /// still computed in f32.
    F16,
}

impl KvDtype {
    /// The size of one value in bytes.
    pub fn size(self) -> usize {
        match self {
            Self::F32 => size_of::<f32>(),
            Self::F16 => size_of::<f16>(),
        }
    }

    /// Rounds keys or values to numbers that the cache stores exactly. Training, which uses no
    /// cache, then computes the same attention as sampling.
    pub fn round(self, values: &mut [f32]) {
        if self == Self::F32 {
            return;
        }
        for_each_range(values, |_, values| {
            let mut narrow = [f16::ZERO; CONVERTED_AT_ONCE];
            for values in values.chunks_mut(CONVERTED_AT_ONCE) {
                // Values beyond the range of f16 saturate, because infinity would become NaN.
                for value in values.iter_mut() {
                    *value = value.clamp(f16::MIN.to_f32_const(), f16::MAX.to_f32_const());
                }
                let narrow = &mut narrow[..values.len()];
                narrow.convert_from_f32_slice(values);
                narrow.convert_to_f32_slice(values);
            }
        });
    }
}

/// The Rust type of a [`KvDtype`]. Any bits are a valid value of it.
pub(super) trait KvElement: Copy + Send + Sync {
    /// # Safety
    /// `at` must be valid for reading sixteen values.
    unsafe fn load<V: Lanes>(at: *const Self) -> V;
}

impl KvElement for f32 {
    #[inline(always)]
    unsafe fn load<V: Lanes>(at: *const Self) -> V {
        // SAFETY: `at` is valid for reading sixteen values.
        unsafe { V::load(at) }
    }
}

impl KvElement for f16 {
    #[inline(always)]
    unsafe fn load<V: Lanes>(at: *const Self) -> V {
        // SAFETY: `at` is valid for reading sixteen values.
        unsafe { V::load_f16(at) }
    }
}

/// Views the memory of a page as its keys and values.
#[inline(always)]
pub(super) fn elements<T: KvElement>(page: &[f32]) -> &[T] {
    let len = size_of_val(page) / size_of::<T>();
    // SAFETY: both element types accept any bits, and need at most the alignment of a float.
    unsafe { std::slice::from_raw_parts(page.as_ptr().cast(), len) }
}

/// Views the memory of a page as its keys and values, for writing.
#[inline(always)]
pub(super) fn elements_mut<T: KvElement>(page: &mut [f32]) -> &mut [T] {
    let len = size_of_val(page) / size_of::<T>();
    // SAFETY: both element types accept any bits, and need at most the alignment of a float.
    unsafe { std::slice::from_raw_parts_mut(page.as_mut_ptr().cast(), len) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_to_f16_is_to_nearest_and_saturates() {
        let mut values = [1.0 + 1.0 / 4096.0, 1.0 + 3.0 / 4096.0, 1e6, -1e6, f32::NAN];
        let given = values;
        KvDtype::F32.round(&mut values);
        assert_eq!(values[..4], given[..4]);
        KvDtype::F16.round(&mut values);
        assert_eq!(values[..4], [1.0, 1.0 + 1.0 / 1024.0, 65_504.0, -65_504.0]);
        assert!(values[4].is_nan());
    }
}
