//! The dtypes in which a model's weights can be exported.

use std::{fmt, str::FromStr};

use candle_core::{DType, Device, Tensor, quantized::GgmlDType};
use half::{f16, slice::HalfFloatSliceExt as _};

use crate::{
    error::{ModelError, Result, unsupported},
    kernels::{elementwise::all_finite, memory::zeros, thread_pool},
    tensors::{TASK, in_bf16, in_f32, with_slices},
};

/// The dtype of an exported model's weight matrices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportDtype {
    F32,
    /// Half precision, with 11 significant bits. The largest value is 65504.
    F16,
    /// bfloat16, with 8 significant bits and the range of f32.
    Bf16,
    /// 8-bit quantization with one scale per 32 weights (8.5 bits per weight).
    Q8_0,
    /// llama.cpp's 6-bit K-quant (6.6 bits per weight).
    Q6K,
    /// llama.cpp's mix of its 4-bit K-quant (4.5 bits per weight), and Q6_K for sensitive matrices.
    Q4KM,
}

impl ExportDtype {
    const NAMED: [(Self, &str); 6] = [
        (Self::F32, "f32"),
        (Self::F16, "f16"),
        (Self::Bf16, "bf16"),
        (Self::Q8_0, "q8_0"),
        (Self::Q6K, "q6_k"),
        (Self::Q4KM, "q4_k_m"),
    ];

    /// Only a GGUF file can have a quantized type.
    pub fn is_quantized(self) -> bool {
        matches!(self, Self::Q8_0 | Self::Q6K | Self::Q4KM)
    }

    /// Returns the type of most matrices whose rows have `inner` weights.
    pub fn ggml(self, inner: usize) -> GgmlDType {
        let wanted = match self {
            Self::F32 => GgmlDType::F32,
            Self::F16 => GgmlDType::F16,
            Self::Bf16 => GgmlDType::BF16,
            Self::Q8_0 => GgmlDType::Q8_0,
            Self::Q6K => GgmlDType::Q6K,
            Self::Q4KM => GgmlDType::Q4K,
        };
        type_for_row(wanted, inner)
    }
}

/// A row must fill whole blocks, which have 256 weights in a K-quant and 32 in the other quantized types.
/// If it doesn't, this returns the more precise type that llama.cpp falls back to.
pub(crate) fn type_for_row(wanted: GgmlDType, inner: usize) -> GgmlDType {
    if inner.is_multiple_of(wanted.block_size()) {
        return wanted;
    }
    match wanted {
        GgmlDType::Q4K => type_for_row(GgmlDType::Q5_0, inner),
        GgmlDType::Q6K => type_for_row(GgmlDType::Q8_0, inner),
        _ => GgmlDType::F16,
    }
}

impl fmt::Display for ExportDtype {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = Self::NAMED.into_iter().find(|(stored, _)| stored == self);
        f.write_str(named.map_or("", |(_, name)| name))
    }
}

impl FromStr for ExportDtype {
    type Err = ModelError;

    fn from_str(text: &str) -> Result<Self> {
        let name = text.to_lowercase();
        // Also accept the dtype names that PyTorch and other programs use.
        let name = match &*name {
            "float32" | "fp32" => "f32",
            "float16" | "fp16" => "f16",
            "bfloat16" => "bf16",
            name => name,
        };
        if let Some((stored, _)) = Self::NAMED.into_iter().find(|(_, own)| *own == name) {
            return Ok(stored);
        }
        let supported = Self::NAMED.map(|(_, name)| name).join(", ");
        let mut message = format!("type {text:?}; supported types: {supported}");
        if name.starts_with('q') || name.starts_with("iq") {
            message += &format!(
                ". For other quantizations use llama.cpp: export to model.gguf, then run \
                 llama-quantize model.gguf model-{name}.gguf {name}"
            );
        }
        unsupported(message)
    }
}

/// Converts a tensor to another type. Fails if a weight is too large for f16.
pub fn rounded(name: &str, tensor: &Tensor, dtype: DType) -> Result<Tensor> {
    match dtype {
        DType::BF16 => Ok(in_bf16(tensor)?),
        DType::F32 => Ok(in_f32(tensor)?),
        DType::F16 if tensor.dtype() != dtype => in_f16(name, tensor),
        _ => Ok(tensor.to_dtype(dtype)?),
    }
}

fn in_f16(name: &str, tensor: &Tensor) -> Result<Tensor> {
    let mut values = zeros::<f16>(tensor.elem_count());
    with_slices(&[&in_f32(tensor)?], |s| {
        thread_pool::for_each_chunk(&mut values, TASK, |task, values| {
            values.convert_from_f32_slice(&s[0][task * TASK..][..values.len()]);
        });
    })?;
    if !all_finite(&values) {
        return unsupported(format!(
            "tensor `{name}` in f16: a weight is too large; use bf16"
        ));
    }
    Ok(Tensor::from_vec(values, tensor.dims(), &Device::Cpu)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_known_by_the_names_that_people_write() {
        for (text, stored) in [
            ("Q8_0", ExportDtype::Q8_0),
            ("Q4_K_M", ExportDtype::Q4KM),
            ("fp16", ExportDtype::F16),
            ("bfloat16", ExportDtype::Bf16),
        ] {
            assert_eq!(text.parse::<ExportDtype>().unwrap(), stored);
        }
        let error = "q5_k_m".parse::<ExportDtype>().unwrap_err().to_string();
        assert!(
            error.contains("llama-quantize model.gguf model-q5_k_m.gguf q5_k_m"),
            "{error}"
        );
    }
}
