//! The keys of `config.json` that describe recurrent layers and sliding-window attention.

use serde_json::{Value, json};

use super::{HfConfig, number};
use crate::{
    config::{Architecture, ModelConfig, Recurrent, SlidingWindow, bad},
    error::{Result, unsupported},
    kernels::delta_net::DeltaHeads,
};

// The kinds of layers in `layer_types`.
pub(super) const FULL: &str = "full_attention";
pub(super) const SLIDING: &str = "sliding_attention";
const DELTA_NET: &str = "linear_attention";
const CONVOLUTION: &str = "conv";

/// Newer Gemma configs have RoPE parameters per layer type. This rewrites them to the older keys.
pub(super) fn flatten_rope_parameters(json: &mut Value) -> Result<()> {
    let rotations = &json["rope_parameters"];
    if !rotations[FULL].is_object() {
        return Ok(());
    }
    if let Some(kind) = rotations[SLIDING]["rope_type"].as_str()
        && kind != "default"
    {
        return unsupported(format!("RoPE of type `{kind}` in sliding-window layers"));
    }
    let local = rotations[SLIDING]["rope_theta"].clone();
    let full = rotations[FULL].clone();
    json["rope_parameters"] = full;
    if !local.is_null() {
        json["rope_local_base_freq"] = local;
    }
    Ok(())
}

impl HfConfig {
    /// The indices of the layers whose `layer_types` entry is `kind`. If `config.json` has no
    /// `layer_types`, returns the layers for which `default` is true.
    fn layers_of(&self, kind: &str, default: impl Fn(usize) -> bool) -> Vec<usize> {
        let is_one = |layer: &usize| match &self.layer_types {
            Some(kinds) => kinds.get(*layer).is_some_and(|own| own == kind),
            None => default(*layer),
        };
        (0..self.num_hidden_layers).filter(is_one).collect()
    }

    pub(super) fn recurrent(&self, architecture: Architecture) -> Option<Recurrent> {
        if architecture == Architecture::Lfm2 {
            let is_recurrent = |layer| {
                let attention = self.full_attn_idxs.as_ref();
                attention.is_some_and(|attention| !attention.contains(&layer))
            };
            return Some(Recurrent {
                layers: self.layers_of(CONVOLUTION, is_recurrent),
                conv_kernel_size: self.conv_l_cache.unwrap_or(3),
                heads: None,
            });
        }
        if !architecture.is_qwen35() {
            return None;
        }
        let interval = self.full_attention_interval.unwrap_or(4).max(1);
        Some(Recurrent {
            layers: self.layers_of(DELTA_NET, |layer| !(layer + 1).is_multiple_of(interval)),
            conv_kernel_size: self.linear_conv_kernel_dim.unwrap_or(4),
            heads: Some(DeltaHeads {
                keys: self.linear_num_key_heads.unwrap_or(16),
                values: self.linear_num_value_heads.unwrap_or(32),
                key_width: self.linear_key_head_dim.unwrap_or(128),
                value_width: self.linear_value_head_dim.unwrap_or(128),
            }),
        })
    }

    /// The sliding window configuration, or `None` if no layer differs from one with full
    /// attention.
    pub(super) fn window(&self, architecture: Architecture) -> Option<SlidingWindow> {
        use Architecture::{
            Gemma3, Gemma3Text, Gemma4, Gemma4Text, Ministral3, Mistral, Mistral3, Phi3, Qwen2,
            Qwen3, SmolLm3,
        };
        let switched_on = self.use_sliding_window == Some(true);
        let given = self.sliding_window;
        let tokens = match architecture {
            Qwen2 | Qwen3 | SmolLm3 if switched_on => given.flatten(),
            // `null` means that there is no window. If the key is absent, `transformers` uses
            // 4,096.
            Mistral | Gemma3 | Gemma3Text => given.unwrap_or(Some(4096)),
            Gemma4 | Gemma4Text => given.unwrap_or(Some(512)),
            Ministral3 | Mistral3 | Phi3 => given.flatten(),
            // The window is switched off, or the architecture ignores the key.
            _ => None,
        }?;
        let first = self.max_window_layers.unwrap_or(28);
        let pattern = self
            .sliding_window_pattern
            .or(self.private_sliding_window_pattern)
            .unwrap_or(6)
            .max(1);
        let mut layers = self.layers_of(SLIDING, |layer| match architecture {
            Qwen2 | Qwen3 => layer >= first,
            SmolLm3 => self.layers_without_rope(architecture).contains(&layer),
            Gemma3 | Gemma3Text => !(layer + 1).is_multiple_of(pattern),
            Gemma4 | Gemma4Text => !(layer + 1).is_multiple_of(6),
            _ => true,
        });
        if architecture.is_gemma4() {
            // transformers gives the last layer full attention, whatever `layer_types` says.
            layers.retain(|layer| layer + 1 < self.num_hidden_layers);
        }
        let longest = self
            .max_position_embeddings
            .unwrap_or(architecture.family().max_positions);
        let rope_theta = self.rope_local_base_freq.unwrap_or(1e4);
        // Gemma's windowed layers have their own RoPE, even if the window holds the whole context.
        let differs = tokens < longest || architecture.is_gemma();
        (differs && !layers.is_empty()).then_some(SlidingWindow {
            layers,
            tokens: tokens.max(1),
            rope_theta: architecture.is_gemma().then_some(rope_theta),
            head_dim: None,
        })
    }

    /// Rejects layer types that Tina doesn't support for this architecture.
    pub(super) fn check_layer_types(&self, architecture: Architecture) -> Result<()> {
        let served = |kind: &str| match kind {
            // Granite 4 configs call a full attention layer `attention`.
            FULL | "attention" | SLIDING => true,
            DELTA_NET => architecture.is_qwen35(),
            CONVOLUTION => architecture == Architecture::Lfm2,
            _ => false,
        };
        let mut kinds = self.layer_types.iter().flatten();
        let Some(kind) = kinds.find(|kind| !served(kind)) else {
            return Ok(());
        };
        let nearest = match architecture {
            Architecture::GraniteHybrid => ": use a Granite 4 without `h` in its name",
            _ => "",
        };
        unsupported(format!(
            "layer_types holds `{kind}`, which Tina can't run in {} models{nearest}",
            architecture.model_type()
        ))
    }

    pub(super) fn mlp_width(&self, architecture: Architecture) -> Result<usize> {
        let given = match architecture {
            // In Granite 4, `intermediate_size` is the size of the experts, so the MLP size comes
            // from `shared_intermediate_size`.
            Architecture::GraniteHybrid => {
                return Ok(self.shared_intermediate_size.unwrap_or(1024));
            }
            Architecture::Lfm2 => self.block_ff_dim.or(self.intermediate_size),
            _ => self.intermediate_size,
        };
        let Some(given) = given else {
            return bad("config.json: missing field `intermediate_size`".to_owned());
        };
        if architecture != Architecture::Lfm2 || self.block_auto_adjust_ff_dim == Some(false) {
            return Ok(given);
        }
        // LFM2's configs give the size that an ungated MLP with the same parameter count would
        // have, so the gated MLP's size is 2/3 of it.
        let multiplier = self.block_ffn_dim_multiplier.unwrap_or(1.0);
        let size = (multiplier * (2 * given / 3) as f32) as usize;
        Ok(size.next_multiple_of(self.block_multiple_of.unwrap_or(256).max(1)))
    }
}

/// Writes the keys that describe recurrent layers and windows.
pub(super) fn write(config: &ModelConfig, json: &mut Value) {
    let kind = |layer| match config.recurrent_of(layer) {
        Some(Recurrent { heads: Some(_), .. }) => DELTA_NET,
        Some(_) => CONVOLUTION,
        None if config.window_at(layer).is_some() => SLIDING,
        None => FULL,
    };
    if config.recurrent.is_some() || config.window.is_some() || config.architecture.is_gemma() {
        json["layer_types"] = (0..config.layers).map(kind).collect();
    }
    if let Some(window) = &config.window {
        json["sliding_window"] = window.tokens.into();
        json["use_sliding_window"] = true.into();
        json["rope_local_base_freq"] = window.rope_theta.map(number).into();
    }
    let Some(recurrent) = &config.recurrent else {
        return;
    };
    let Some(heads) = &recurrent.heads else {
        json["conv_L_cache"] = recurrent.conv_kernel_size.into();
        json["block_auto_adjust_ff_dim"] = false.into();
        json["norm_eps"] = number(config.rms_eps);
        return;
    };
    json["linear_num_key_heads"] = heads.keys.into();
    json["linear_num_value_heads"] = heads.values.into();
    json["linear_key_head_dim"] = heads.key_width.into();
    json["linear_value_head_dim"] = heads.value_width.into();
    json["linear_conv_kernel_dim"] = recurrent.conv_kernel_size.into();
    // `partial_rotary_factor` can only be stored in `rope_parameters`.
    let share = config.rotary_dim as f32 / config.head_dim as f32;
    json["rope_parameters"] = json!({
        "rope_type": "default",
        "rope_theta": number(config.rope_theta),
        "partial_rotary_factor": number(share),
    });
}
