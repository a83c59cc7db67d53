//! The weights in a GGUF file, with the names and layout of Hugging Face's files.

use std::{borrow::Cow, collections::BTreeMap};

use candle_core::{CpuStorage, DType, Device, Tensor, quantized::GgmlDType};
use rayon::prelude::*;

use super::{
    delta_net::{Layout, converted},
    file::{GgufFile, TensorInfo},
    names::{hf_name, is_convolution, layer_of},
    write::named_tensors,
};
use crate::{
    config::ModelConfig,
    error::{Result, unsupported},
    kernels::delta_net::DeltaHeads,
    tensors::in_f32,
    weights::{
        Weights,
        blocks::{BlockFormat, Blocks},
        check_shape, missing,
    },
};

#[derive(Debug)]
pub(super) struct GgufWeights {
    gguf: GgufFile,
    /// The tensors by their Hugging Face names.
    tensors: BTreeMap<String, TensorInfo>,
    /// The head dimension, if llama.cpp's converter has interleaved the rows of q and k.
    interleaved: Option<usize>,
    delta_net: Option<DeltaHeads>,
}

impl GgufWeights {
    /// Finds the Hugging Face names of a file's tensors.
    ///
    /// Fails if the file has a tensor whose name Tina doesn't know.
    pub(super) fn new(mut gguf: GgufFile, config: &ModelConfig) -> Result<Self> {
        separate(&mut gguf, config)?;
        let mut tensors = BTreeMap::new();
        for (name, info) in &gguf.tensors {
            // Skip the RoPE factors and any multi-token prediction layers after the last decoder
            // layer.
            if name == ROPE_FACTORS || layer_of(name).is_some_and(|at| at >= config.layers) {
                continue;
            }
            let Some(hf) = hf_name(name, config.architecture) else {
                let message = format!("tensor `{name}` is not part of any supported architecture");
                return Err(gguf.bad(message));
            };
            let mut info = info.clone();
            if is_convolution(&hf) {
                info.shape.insert(1, 1);
            }
            tensors.insert(hf, info);
        }
        let interleaved = config.architecture.family().interleaved;
        Ok(Self {
            gguf,
            tensors,
            interleaved: interleaved.then_some(config.head_dim),
            delta_net: config.delta_heads(),
        })
    }

    pub(super) fn shapes(&self) -> BTreeMap<&str, &[usize]> {
        self.tensors
            .iter()
            .map(|(name, info)| (name.as_str(), &info.shape[..]))
            .collect()
    }

    fn as_stored(&self, name: &str, expected: &[usize]) -> Result<Tensor> {
        let info = self.find(name, expected)?;
        let bytes = self.bytes(name, info);
        let plain = match info.dtype {
            GgmlDType::F32 => DType::F32,
            GgmlDType::F16 => DType::F16,
            GgmlDType::BF16 => DType::BF16,
            quantised => {
                let values = match stored_blocks(&bytes, quantised, info.shape[0]) {
                    Some(blocks) => blocks.values(),
                    None => dequantise(&bytes, quantised)?,
                };
                self.gguf.release(info);
                return Ok(Tensor::from_vec(values, &info.shape[..], &Device::Cpu)?);
            }
        };
        let tensor = Tensor::from_raw_buffer(&bytes, plain, &info.shape, &Device::Cpu);
        self.gguf.release(info);
        Ok(tensor?)
    }

    fn find(&self, name: &str, expected: &[usize]) -> Result<&TensorInfo> {
        let place = || self.gguf.file.path().display().to_string();
        let info = self.tensors.get(name);
        let info = info.ok_or_else(|| missing(name, expected, &place()))?;
        check_shape(name, &info.shape, expected)?;
        Ok(info)
    }

    /// Returns a tensor's bytes with the rows in Hugging Face's order. llama.cpp uses interleaved
    /// RoPE and Hugging Face half-split RoPE, so row `2 j + half` of a head in the file becomes row
    /// `half * head / 2 + j`.
    fn bytes(&self, name: &str, info: &TensorInfo) -> Cow<'_, [u8]> {
        let (bytes, rows) = (self.gguf.bytes(info), info.shape[0]);
        if !has_rope(name) {
            return Cow::Borrowed(bytes);
        }
        let Some(head) = self.interleaved.filter(|head| rows.is_multiple_of(*head)) else {
            return Cow::Borrowed(bytes);
        };
        let row = bytes.len() / rows;
        let mut ordered = Vec::with_capacity(bytes.len());
        for to in 0..rows {
            let (first, to) = (to / head * head, to % head);
            let from = first + 2 * (to % (head / 2)) + to / (head / 2);
            ordered.extend_from_slice(&bytes[from * row..(from + 1) * row]);
        }
        Cow::Owned(ordered)
    }
}

/// Fused tensors that llama.cpp's converter may write, with the tensors that are concatenated along
/// their rows.
const MERGED: [(&str, &[&str]); 3] = [
    ("attn_qkv_gate.", &["attn_qkv.", "attn_gate."]),
    ("ssm_beta_alpha.", &["ssm_beta.", "ssm_alpha."]),
    ("attn_qkv.", &["attn_q.", "attn_k.", "attn_v."]),
];

/// Splits fused tensors into the tensors that the model expects.
pub(super) fn separate(gguf: &mut GgufFile, config: &ModelConfig) -> Result<()> {
    let expected = named_tensors(config)?;
    for (name, info) in std::mem::take(&mut gguf.tensors) {
        let of_name = |(merged, parts): &(&str, &'static [&str])| {
            let parts = parts.iter().map(|part| name.replace(merged, part));
            let parts: Vec<String> = parts.collect();
            let are_there =
                parts[0] != name && parts.iter().all(|part| expected.contains_key(part));
            are_there.then_some(parts)
        };
        let Some(parts) = MERGED.iter().find_map(of_name) else {
            gguf.tensors.insert(name, info);
            continue;
        };
        let (mut first, last) = (0, parts.len() - 1);
        for (at, part) in parts.into_iter().enumerate() {
            // The last tensor that is split off gets all remaining rows, so that a fused tensor of
            // the wrong size is later reported as a shape mismatch.
            let rows = if at == last {
                usize::MAX
            } else {
                expected[&part].shape[0]
            };
            gguf.tensors.insert(part, info.rows(first, rows));
            first = first.saturating_add(rows);
        }
    }
    Ok(())
}

/// The tensor of RoPE frequency divisors, which is read as part of the config.
pub(super) const ROPE_FACTORS: &str = "rope_freqs.weight";

impl Weights for GgufWeights {
    fn is_quantised(&self, name: &str) -> bool {
        let stored = self.tensors.get(name);
        stored.is_some_and(|info| info.dtype.block_size() > 1)
    }

    fn is_wide(&self, name: &str) -> bool {
        let stored = self.tensors.get(name);
        stored.is_some_and(|info| matches!(info.dtype, GgmlDType::F32 | GgmlDType::F16))
    }

    fn blocks(&self, name: &str, expected: &[usize]) -> Result<Option<Blocks>> {
        let info = self.find(name, expected)?;
        let other_order = |heads: &DeltaHeads| heads.keys != heads.values;
        if name.contains("linear_attn") && self.delta_net.as_ref().is_some_and(other_order) {
            return Ok(None);
        }
        let bytes = self.bytes(name, info);
        let blocks = stored_blocks(&bytes, info.dtype, info.shape[0]);
        self.gguf.release(info);
        Ok(blocks)
    }

    fn load(&self, name: &str, expected: &[usize]) -> Result<Tensor> {
        let tensor = self.as_stored(name, expected)?;
        let Some(heads) = &self.delta_net else {
            return Ok(tensor);
        };
        if name.ends_with("norm.weight") && !name.contains("linear_attn") {
            // Hugging Face checkpoints store these norms as `weight - 1`.
            return Ok((in_f32(&tensor)? - 1.0)?);
        }
        converted(name, &tensor, heads, Layout::HuggingFace)
    }
}

/// Returns a tensor's quantized blocks, or `None` if the kernels don't support its dtype or shape.
fn stored_blocks(bytes: &[u8], dtype: GgmlDType, rows: usize) -> Option<Blocks> {
    let format = match dtype {
        GgmlDType::Q4_0 => BlockFormat::Q4_0,
        GgmlDType::Q4_1 => BlockFormat::Q4_1,
        GgmlDType::Q8_0 => BlockFormat::Q8_0,
        _ => return None,
    };
    Blocks::decode(bytes, format, rows)
}

fn dequantise(bytes: &[u8], dtype: GgmlDType) -> Result<Vec<f32>> {
    let (weights, size) = (dtype.block_size(), dtype.type_size());
    // Each parallel task handles about 65,536 weights, which is enough to outweigh the scheduling
    // overhead and still fits in a core's cache.
    let blocks = (1 << 16) / weights;
    let mut values = vec![0f32; bytes.len() / size * weights];
    values
        .par_chunks_mut(blocks * weights)
        .zip(bytes.par_chunks(blocks * size))
        .try_for_each(|(values, bytes)| {
            let quantised = dtype.from_data(Cow::Borrowed(bytes));
            let CpuStorage::F32(found) = quantised.dequantize(values.len())? else {
                return unsupported(format!("dequantising {dtype:?}"));
            };
            values.copy_from_slice(&found);
            Ok(())
        })?;
    Ok(values)
}

/// Whether RoPE applies to a projection's output, which is true of q and k.
pub(super) fn has_rope(name: &str) -> bool {
    name.contains("q_proj") || name.contains("k_proj")
}

/// Permutes the rows of q or k from half-split to llama.cpp's interleaved RoPE layout. `head` is
/// the head dimension.
pub(super) fn interleaved(tensor: &Tensor, head: usize) -> Result<Tensor> {
    let rows = tensor.dims()[0];
    let halves = tensor.reshape((rows / head, 2, head / 2, ()))?;
    let pairs = halves.transpose(1, 2)?.contiguous()?;
    Ok(pairs.reshape(tensor.shape())?)
}

#[cfg(test)]
mod tests {
    use candle_core::quantized::{QTensor, gguf_file};

    use super::*;
    use crate::{config::Architecture, gguf::quantize_blocks};

    /// Builds a config in which only the architecture and the head dimension matter.
    fn config(architecture: Architecture, head_dim: usize) -> ModelConfig {
        let json = serde_json::json!({
            "model_type": architecture.model_type(), "vocab_size": 8, "hidden_size": 8, "intermediate_size": 8,
            "num_hidden_layers": 8, "num_attention_heads": 1, "head_dim": head_dim,
        });
        ModelConfig::from_hf_json(&json.to_string()).unwrap()
    }

    fn file(tensors: &[(&str, QTensor)]) -> (tempfile::TempDir, GgufFile) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("model.gguf");
        let tensors: Vec<_> = tensors
            .iter()
            .map(|(name, tensor)| (*name, tensor))
            .collect();
        gguf_file::write(&mut std::fs::File::create(&path).unwrap(), &[], &tensors).unwrap();
        let file = GgufFile::open(&path).unwrap();
        (folder, file)
    }

    /// Interleaves the halves of each head, as llama.cpp's converter does for Llama's q and k.
    fn interleave(tensor: &Tensor, heads: usize) -> Tensor {
        let rows = tensor.dims()[0];
        let halves = tensor.reshape((heads, 2, rows / heads / 2, ())).unwrap();
        halves
            .transpose(1, 2)
            .unwrap()
            .contiguous()
            .unwrap()
            .reshape(tensor.shape())
            .unwrap()
    }

    #[test]
    fn every_type_is_dequantised_in_hugging_face_layout() {
        let types = [
            GgmlDType::F32,
            GgmlDType::F16,
            GgmlDType::BF16,
            GgmlDType::Q4_0,
            GgmlDType::Q4_1,
            GgmlDType::Q5_0,
            GgmlDType::Q5_1,
            GgmlDType::Q8_0,
            GgmlDType::Q2K,
            GgmlDType::Q3K,
            GgmlDType::Q4K,
            GgmlDType::Q5K,
            GgmlDType::Q6K,
        ];
        // q has three heads of eight rows. v has enough rows for more than one parallel task.
        let q = Tensor::randn(0f32, 1f32, (24, 256), &Device::Cpu).unwrap();
        let v = Tensor::randn(0f32, 1f32, (600, 256), &Device::Cpu).unwrap();
        let f32s = |tensor: &Tensor| {
            let tensor = tensor.to_dtype(DType::F32).unwrap();
            tensor.flatten_all().unwrap().to_vec1::<f32>().unwrap()
        };
        for dtype in types {
            let quantise = |tensor: &Tensor| QTensor::quantize(tensor, dtype).unwrap();
            let plain = |tensor: &Tensor| f32s(&quantise(tensor).dequantize(&Device::Cpu).unwrap());
            let (expected_q, expected_v) = (plain(&q), plain(&v));
            let (_folder, gguf) = file(&[
                ("blk.7.attn_q.weight", quantise(&interleave(&q, 3))),
                ("blk.7.attn_v.weight", quantise(&v)),
            ]);
            let weights = GgufWeights::new(gguf, &config(Architecture::Llama, 8)).unwrap();
            let found = weights
                .load("model.layers.7.self_attn.q_proj.weight", &[24, 256])
                .unwrap();
            assert!(found.is_contiguous());
            assert_eq!(f32s(&found), expected_q, "{dtype:?}");
            let found = weights
                .load("model.layers.7.self_attn.v_proj.weight", &[600, 256])
                .unwrap();
            assert_eq!(f32s(&found), expected_v, "{dtype:?}");
            // Reading the quantized blocks directly must give the same weights.
            let kept = matches!(dtype, GgmlDType::Q4_0 | GgmlDType::Q4_1 | GgmlDType::Q8_0);
            for (name, shape, expected) in [
                (
                    "model.layers.7.self_attn.q_proj.weight",
                    [24, 256],
                    &expected_q,
                ),
                (
                    "model.layers.7.self_attn.v_proj.weight",
                    [600, 256],
                    &expected_v,
                ),
            ] {
                let blocks = weights.blocks(name, &shape).unwrap();
                assert_eq!(blocks.is_some(), kept, "{dtype:?}");
                if let Some(blocks) = blocks {
                    let found: Vec<f32> = (0..expected.len()).map(|i| blocks.weight(i)).collect();
                    assert_eq!(&found, expected, "{dtype:?} {name}");
                }
            }
            let plain = matches!(dtype, GgmlDType::F32 | GgmlDType::F16 | GgmlDType::BF16);
            assert_eq!(
                weights.is_quantised("model.layers.7.self_attn.v_proj.weight"),
                !plain
            );
        }
    }

    #[test]
    fn qwen_is_not_interleaved_and_biases_of_llamas_are() {
        let bias = Tensor::arange(0f32, 8f32, &Device::Cpu).unwrap();
        let load = |architecture| {
            let stored = QTensor::quantize(&bias, GgmlDType::F32).unwrap();
            let (_folder, gguf) = file(&[("blk.0.attn_k.bias", stored)]);
            let weights = GgufWeights::new(gguf, &config(architecture, 4)).unwrap();
            let tensor = weights
                .load("model.layers.0.self_attn.k_proj.bias", &[8])
                .unwrap();
            tensor.to_vec1::<f32>().unwrap()
        };
        assert_eq!(load(Architecture::Qwen2), [0., 1., 2., 3., 4., 5., 6., 7.]);
        assert_eq!(load(Architecture::Llama), [0., 2., 1., 3., 4., 6., 5., 7.]);
    }

    #[test]
    fn merged_tensors_are_cut_into_those_that_the_model_has() {
        let sizes = |model_type: &str| {
            let json = serde_json::json!({
                "model_type": model_type, "vocab_size": 8, "hidden_size": 64, "intermediate_size": 64,
                "num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 16,
                "linear_num_key_heads": 1, "linear_num_value_heads": 1, "linear_key_head_dim": 16,
                "linear_value_head_dim": 16,
            });
            ModelConfig::from_hf_json(&json.to_string()).unwrap()
        };
        let cases = [
            (
                "qwen3_5_text",
                "attn_qkv_gate",
                vec![
                    ("linear_attn.in_proj_qkv", 48),
                    ("linear_attn.in_proj_z", 16),
                ],
            ),
            (
                "qwen3_5_text",
                "ssm_beta_alpha",
                vec![("linear_attn.in_proj_b", 1), ("linear_attn.in_proj_a", 1)],
            ),
            (
                "qwen3",
                "attn_qkv",
                vec![
                    ("self_attn.q_proj", 32),
                    ("self_attn.k_proj", 16),
                    ("self_attn.v_proj", 16),
                ],
            ),
        ];
        for (model_type, merged, parts) in cases {
            let rows = parts.iter().map(|(_, rows)| rows).sum::<usize>();
            let all = Tensor::randn(0f32, 1f32, (rows, 64), &Device::Cpu).unwrap();
            for dtype in [GgmlDType::F32, GgmlDType::Q8_0] {
                let stored = QTensor::quantize(&all, dtype).unwrap();
                let expected = stored.dequantize(&Device::Cpu).unwrap();
                let (_folder, gguf) = file(&[(&format!("blk.0.{merged}.weight"), stored)]);
                let weights = GgufWeights::new(gguf, &sizes(model_type)).unwrap();
                let load = |(name, rows): &(&str, usize)| {
                    weights
                        .load(&format!("model.layers.0.{name}.weight"), &[*rows, 64])
                        .unwrap()
                };
                let found = Tensor::cat(&parts.iter().map(load).collect::<Vec<_>>(), 0).unwrap();
                let values = |tensor: &Tensor| tensor.to_vec2::<f32>().unwrap();
                assert_eq!(values(&found), values(&expected), "{merged}, {dtype:?}");
            }
        }
    }

    #[test]
    fn a_large_matrix_is_rounded_to_the_nearest_levels() {
        let (rows, inner) = (520, 4096);
        let values: Vec<f32> = (0..rows * inner)
            .map(|i| ((i * 7919 % 2003) as f32 - 1001.0) / 1001.0 * (i / inner + 1) as f32)
            .collect();
        let matrix = Tensor::from_slice(&values, (rows, inner), &Device::Cpu).unwrap();
        // Each bound is the allowed quantization error relative to the largest weight. Half a
        // quantization step is 0.004 with eight bits and 0.067 with four, and the rounding error of
        // the scale adds to that. Q4_0's range is asymmetric, so it clips a weight that is the
        // negative of the block's maximum.
        for (format, most) in [
            (BlockFormat::Q8_0, 0.005),
            (BlockFormat::Q4_1, 0.07),
            (BlockFormat::Q4_0, 0.13),
        ] {
            let found = quantize_blocks(&matrix, format).unwrap().values();
            for (at, (found, value)) in found.iter().zip(&values).enumerate() {
                let error = (found - value).abs() / (at / inner + 1) as f32;
                assert!(error < most, "{found} for {value} in {format:?}");
            }
        }
    }

    #[test]
    fn unknown_and_missing_tensors_are_rejected_by_name() {
        let stored = QTensor::quantize(
            &Tensor::zeros(4, DType::F32, &Device::Cpu).unwrap(),
            GgmlDType::F32,
        );
        let (_folder, gguf) = file(&[("blk.0.ffn_gate_inp.weight", stored.unwrap())]);
        let error = GgufWeights::new(gguf, &config(Architecture::Llama, 4))
            .unwrap_err()
            .to_string();
        assert!(error.contains("`blk.0.ffn_gate_inp.weight`"), "{error}");
        let (_folder, gguf) = file(&[]);
        let weights = GgufWeights::new(gguf, &config(Architecture::Llama, 4)).unwrap();
        let error = weights
            .load("lm_head.weight", &[2, 3])
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("`lm_head.weight` is missing: expected shape [2, 3]"),
            "{error}"
        );
    }
}
