//! Maps tensor names between GGUF and Hugging Face checkpoints.

use super::delta_net;
use crate::config::Architecture;

/// The GGUF and Hugging Face names of the tensors that aren't part of a decoder layer.
const WHOLE: [(&str, &str); 4] = [
    ("token_embd.weight", "model.embed_tokens.weight"),
    ("output_norm.weight", "model.norm.weight"),
    ("output.weight", "lm_head.weight"),
    // LFM2's final norm is called an embedding norm in both GGUF and Hugging Face files.
    ("token_embd_norm.weight", "model.embedding_norm.weight"),
];

const MODULES: [(&str, &str); 11] = [
    ("attn_norm", "input_layernorm"),
    ("ffn_norm", "post_attention_layernorm"),
    ("attn_q", "self_attn.q_proj"),
    ("attn_k", "self_attn.k_proj"),
    ("attn_v", "self_attn.v_proj"),
    ("attn_output", "self_attn.o_proj"),
    ("attn_q_norm", "self_attn.q_norm"),
    ("attn_k_norm", "self_attn.k_norm"),
    ("ffn_gate", "mlp.gate_proj"),
    ("ffn_up", "mlp.up_proj"),
    ("ffn_down", "mlp.down_proj"),
];

/// The GGUF and Hugging Face names of the tensors in LFM2's layers, which are named differently
/// than in Llama.
const LFM2: [(&str, &str); 11] = [
    ("attn_norm.weight", "operator_norm.weight"),
    ("ffn_norm.weight", "ffn_norm.weight"),
    ("attn_output.weight", "self_attn.out_proj.weight"),
    ("attn_q_norm.weight", "self_attn.q_layernorm.weight"),
    ("attn_k_norm.weight", "self_attn.k_layernorm.weight"),
    ("ffn_gate.weight", "feed_forward.w1.weight"),
    ("ffn_up.weight", "feed_forward.w3.weight"),
    ("ffn_down.weight", "feed_forward.w2.weight"),
    ("shortconv.conv.weight", "conv.conv.weight"),
    ("shortconv.in_proj.weight", "conv.in_proj.weight"),
    ("shortconv.out_proj.weight", "conv.out_proj.weight"),
];

/// Returns the architecture-specific pairs of GGUF and Hugging Face names, for layer tensors that
/// [`MODULES`] lacks or names differently.
fn own(architecture: Architecture) -> &'static [(&'static str, &'static str)] {
    match architecture {
        Architecture::Qwen35 | Architecture::Qwen35Text => &delta_net::TENSORS,
        Architecture::Lfm2 => &LFM2,
        _ => &[],
    }
}

pub(super) fn layer_of(name: &str) -> Option<usize> {
    let (layer, _) = name.strip_prefix("blk.")?.split_once('.')?;
    layer.parse().ok()
}

/// The Hugging Face name of a GGUF tensor.
pub(super) fn hf_name(name: &str, architecture: Architecture) -> Option<String> {
    if let Some((_, hf)) = WHOLE.iter().find(|(gguf, _)| *gguf == name) {
        return Some((*hf).to_owned());
    }
    let (layer, part) = name.strip_prefix("blk.")?.split_once('.')?;
    layer.parse::<u32>().ok()?;
    if let Some((_, hf)) = own(architecture).iter().find(|(gguf, _)| *gguf == part) {
        return Some(format!("model.layers.{layer}.{hf}"));
    }
    let (module, kind) = part.rsplit_once('.')?;
    let (_, module) = MODULES.iter().find(|(gguf, _)| *gguf == module)?;
    ["weight", "bias"]
        .contains(&kind)
        .then(|| format!("model.layers.{layer}.{module}.{kind}"))
}

/// Converts the Hugging Face tensor name `name` to its GGUF name.
pub(super) fn gguf_name(name: &str, architecture: Architecture) -> Option<String> {
    if let Some((gguf, _)) = WHOLE.iter().find(|(_, hf)| *hf == name) {
        return Some((*gguf).to_owned());
    }
    let (layer, part) = name.strip_prefix("model.layers.")?.split_once('.')?;
    if let Some((gguf, _)) = own(architecture).iter().find(|(_, hf)| *hf == part) {
        return Some(format!("blk.{layer}.{gguf}"));
    }
    let (module, kind) = part.rsplit_once('.')?;
    let (module, _) = MODULES.iter().find(|(_, hf)| *hf == module)?;
    Some(format!("blk.{layer}.{module}.{kind}"))
}

/// Whether the tensor with the Hugging Face name `name` is the weight of a convolution. llama.cpp
/// stores such weights as f32 matrices.
pub(super) fn is_convolution(name: &str) -> bool {
    name.ends_with("conv1d.weight") || name.ends_with("conv.conv.weight")
}
