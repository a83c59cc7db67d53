//! The order of value heads of gated delta nets in GGUF files.
//!
//! If a key head serves several value heads, Hugging Face puts these next to each other: k0v0,
//! k0v1, k1v0, k1v1. llama.cpp puts the first value head of each key head first: k0v0, k1v0, k0v1,
//! k1v1.

use candle_core::Tensor;

use crate::{error::Result, kernels::delta_net::DeltaHeads, tensors::in_f32};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    HuggingFace,
    LlamaCpp,
}

/// The tensor names within a Qwen3.5 layer, as pairs of the GGUF name and the Hugging Face name.
pub(super) const TENSORS: [(&str, &str); 10] = [
    (
        "post_attention_norm.weight",
        "post_attention_layernorm.weight",
    ),
    ("attn_qkv.weight", "linear_attn.in_proj_qkv.weight"),
    ("attn_gate.weight", "linear_attn.in_proj_z.weight"),
    ("ssm_alpha.weight", "linear_attn.in_proj_a.weight"),
    ("ssm_beta.weight", "linear_attn.in_proj_b.weight"),
    ("ssm_conv1d.weight", "linear_attn.conv1d.weight"),
    ("ssm_dt.bias", "linear_attn.dt_bias"),
    ("ssm_a", "linear_attn.A_log"),
    ("ssm_norm.weight", "linear_attn.norm.weight"),
    ("ssm_out.weight", "linear_attn.out_proj.weight"),
];

/// Converts a tensor of a gated delta net between Hugging Face's and llama.cpp's layout. `to` is
/// the target layout, and `name` is the tensor's Hugging Face name.
pub(super) fn converted(
    name: &str,
    tensor: &Tensor,
    heads: &DeltaHeads,
    to: Layout,
) -> Result<Tensor> {
    let Some((_, part)) = name.rsplit_once("linear_attn.") else {
        return Ok(tensor.clone());
    };
    let tensor = match (part, to) {
        ("conv1d.weight", Layout::HuggingFace) => tensor.reshape((tensor.dims()[0], 1, ()))?,
        ("conv1d.weight", Layout::LlamaCpp) => tensor.reshape((tensor.dims()[0], ()))?,
        ("A_log", Layout::HuggingFace) => in_f32(tensor)?.neg()?.log()?,
        ("A_log", Layout::LlamaCpp) => in_f32(tensor)?.exp()?.neg()?,
        _ => tensor.clone(),
    };
    let width = heads.value_width;
    match part {
        "in_proj_qkv.weight" | "conv1d.weight" => {
            ordered(&tensor, heads, to, 0, 2 * heads.key_row(), width)
        }
        "in_proj_z.weight" => ordered(&tensor, heads, to, 0, 0, width),
        "out_proj.weight" => ordered(&tensor, heads, to, 1, 0, width),
        "in_proj_a.weight" | "in_proj_b.weight" | "dt_bias" | "A_log" => {
            ordered(&tensor, heads, to, 0, 0, 1)
        }
        _ => Ok(tensor),
    }
}

/// Permutes the value heads along `dim` into the layout `to`. The heads start at index `first`, and
/// each has `width` elements.
fn ordered(
    tensor: &Tensor,
    heads: &DeltaHeads,
    to: Layout,
    dim: usize,
    first: usize,
    width: usize,
) -> Result<Tensor> {
    let (keys, share) = (heads.keys, heads.values / heads.keys);
    if share == 1 {
        return Ok(tensor.clone());
    }
    let groups = match to {
        Layout::HuggingFace => (share, keys),
        Layout::LlamaCpp => (keys, share),
    };
    let values = tensor.narrow(dim, first, heads.values * width)?;
    let before: usize = values.dims()[..dim].iter().product();
    let values = values.contiguous()?;
    let grouped = values.reshape((before, groups.0, groups.1, ()))?;
    let other = grouped.transpose(1, 2)?.contiguous()?;
    let other = other.reshape(values.shape())?;
    Ok(match first {
        0 => other,
        _ => Tensor::cat(&[&tensor.narrow(dim, 0, first)?, &other], dim)?,
    })
}
