//! The model architectures that Tina supports.
//!
//! One decoder implementation runs all of them. A [`Family`] describes an architecture's components
//! and defaults, and `config.json` gives the sizes.

use itertools::Itertools as _;

use super::{names::TensorNames, positive};
use crate::error::{Result, unsupported};

/// The family that a model belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Architecture {
    /// Llama 2 and 3, SmolLM2, MiniCPM5 and the many models that share their layout.
    Llama,
    /// Qwen2, Qwen2.5 and DeepSeek-R1-Distill-Qwen, with biases on queries, keys and values.
    Qwen2,
    /// Dense Qwen3, with QK norm.
    Qwen3,
    /// SmolLM3, where every fourth layer has no RoPE (NoPE).
    SmolLm3,
    /// Mistral 7B v0.2 and later, and other Mistral models without sliding-window attention. Their
    /// architecture is equivalent to Llama's.
    Mistral,
    /// Ministral 3, which scales queries by their position.
    Ministral3,
    /// Ministral 3 with its vision encoder, as published on the Hub. Tina doesn't load the encoder.
    Mistral3,
    /// Phi-4-mini, with partial RoPE and fused QKV and gate/up projections.
    Phi3,
    /// Granite 3, which scales its embeddings, attention scores, residual branches and logits by
    /// constant multipliers.
    Granite,
    /// Granite 4 without Mamba layers or experts. It equals Granite 3 with a fused gate/up
    /// projection.
    GraniteHybrid,
    /// Qwen3.5 with its vision encoder, as published on the Hub. Tina doesn't load the encoder.
    Qwen35,
    /// Qwen3.5, with gated attention in every fourth layer and gated delta nets in the others.
    Qwen35Text,
    /// LFM2 and LFM2.5, with short convolutions in most layers.
    Lfm2,
    /// Text-only Gemma 3. Five of every six layers use sliding-window attention, and attention and
    /// MLP have norms both before and after them.
    Gemma3Text,
    /// Gemma 3 with its vision encoder, as published from 4B on. Tina doesn't load the encoder.
    Gemma3,
    /// Gemma 4 E2B and E4B, which add shared keys and values, per-layer embeddings and wider heads for
    /// full attention to Gemma 3.
    Gemma4Text,
    /// Gemma 4 with its vision and audio encoders, as published on the Hub. Tina doesn't load them.
    Gemma4,
    /// A model that only transformers implements. See [`TransformersModel`](super::TransformersModel).
    Other,
}

/// The properties and config defaults that all models of one architecture have in common.
#[derive(Clone, Copy, Debug)]
pub struct Family {
    architecture: Architecture,
    pub model_type: &'static str,
    /// The model's class in `architectures` of `config.json`.
    pub class: &'static str,
    /// The value of `general.architecture` in a GGUF file, or `None` if Tina doesn't support GGUF
    /// files for this architecture.
    pub gguf: Option<&'static str>,
    /// Whether llama.cpp uses interleaved RoPE instead of half-split RoPE, and permutes the rows of
    /// q and k to match.
    pub interleaved: bool,
    /// The default of `max_position_embeddings`.
    pub max_positions: usize,
    /// If this is `Some(n)`, every n-th layer has no RoPE. `no_rope_layer_interval` in
    /// `config.json` overrides the value.
    pub no_rope_interval: Option<usize>,
    /// The default of `tie_word_embeddings`.
    pub tied_embeddings: bool,
    /// The default of `rms_norm_eps`.
    pub rms_eps: f32,
    /// The default of `rope_theta`.
    pub rope_theta: f32,
    pub names: TensorNames,
}

impl Family {
    /// The indices of the layers that have no RoPE by default, in a model with `layers` layers.
    pub fn no_rope_layers(&self, layers: usize) -> Vec<usize> {
        let last = |interval| (0..layers).skip(interval - 1).step_by(interval).collect();
        self.no_rope_interval.map_or_else(Vec::new, last)
    }
}

const LLAMA: Family = Family {
    architecture: Architecture::Llama,
    model_type: "llama",
    class: "LlamaForCausalLM",
    gguf: Some("llama"),
    interleaved: true,
    max_positions: 2048,
    no_rope_interval: None,
    tied_embeddings: false,
    rms_eps: 1e-6,
    rope_theta: 1e4,
    names: TensorNames::LLAMA,
};

const MINISTRAL3: Family = Family {
    architecture: Architecture::Ministral3,
    model_type: "ministral3",
    class: "Ministral3ForCausalLM",
    gguf: Some("mistral3"),
    max_positions: 262_144,
    rms_eps: 1e-5,
    rope_theta: 1e6,
    ..LLAMA
};

const QWEN35: Family = Family {
    architecture: Architecture::Qwen35Text,
    model_type: "qwen3_5_text",
    class: "Qwen3_5ForCausalLM",
    gguf: Some("qwen35"),
    interleaved: false,
    max_positions: 32768,
    names: TensorNames::QWEN35,
    ..LLAMA
};

const GEMMA3: Family = Family {
    architecture: Architecture::Gemma3Text,
    model_type: "gemma3_text",
    class: "Gemma3ForCausalLM",
    gguf: None,
    max_positions: 131_072,
    tied_embeddings: true,
    rope_theta: 1e6,
    names: TensorNames::GEMMA3,
    ..LLAMA
};

pub const FAMILIES: [Family; 17] = [
    LLAMA,
    Family {
        architecture: Architecture::Mistral,
        model_type: "mistral",
        class: "MistralForCausalLM",
        max_positions: 131_072,
        ..LLAMA
    },
    Family {
        architecture: Architecture::Qwen2,
        model_type: "qwen2",
        class: "Qwen2ForCausalLM",
        gguf: Some("qwen2"),
        interleaved: false,
        max_positions: 32768,
        ..LLAMA
    },
    Family {
        architecture: Architecture::Qwen3,
        model_type: "qwen3",
        class: "Qwen3ForCausalLM",
        gguf: Some("qwen3"),
        interleaved: false,
        max_positions: 32768,
        ..LLAMA
    },
    Family {
        architecture: Architecture::SmolLm3,
        model_type: "smollm3",
        class: "SmolLM3ForCausalLM",
        gguf: Some("smollm3"),
        max_positions: 32768,
        no_rope_interval: Some(4),
        tied_embeddings: true,
        rope_theta: 2e6,
        ..LLAMA
    },
    MINISTRAL3,
    Family {
        architecture: Architecture::Mistral3,
        model_type: "mistral3",
        class: "Mistral3ForConditionalGeneration",
        names: TensorNames::MULTIMODAL,
        ..MINISTRAL3
    },
    Family {
        architecture: Architecture::Phi3,
        model_type: "phi3",
        class: "Phi3ForCausalLM",
        gguf: None,
        max_positions: 4096,
        rms_eps: 1e-5,
        names: TensorNames::PHI,
        ..LLAMA
    },
    Family {
        architecture: Architecture::Granite,
        model_type: "granite",
        class: "GraniteForCausalLM",
        gguf: Some("granite"),
        ..LLAMA
    },
    Family {
        architecture: Architecture::GraniteHybrid,
        model_type: "granitemoehybrid",
        class: "GraniteMoeHybridForCausalLM",
        gguf: Some("granite"),
        names: TensorNames::SHARED_MLP,
        ..LLAMA
    },
    QWEN35,
    Family {
        architecture: Architecture::Qwen35,
        model_type: "qwen3_5",
        class: "Qwen3_5ForConditionalGeneration",
        names: TensorNames::QWEN35_MULTIMODAL,
        ..QWEN35
    },
    Family {
        architecture: Architecture::Lfm2,
        model_type: "lfm2",
        class: "Lfm2ForCausalLM",
        gguf: Some("lfm2"),
        interleaved: false,
        max_positions: 128_000,
        tied_embeddings: true,
        rms_eps: 1e-5,
        rope_theta: 1e6,
        names: TensorNames::LFM2,
        ..LLAMA
    },
    GEMMA3,
    Family {
        architecture: Architecture::Gemma3,
        model_type: "gemma3",
        class: "Gemma3ForConditionalGeneration",
        names: TensorNames::GEMMA3_MULTIMODAL,
        ..GEMMA3
    },
    Family {
        architecture: Architecture::Gemma4Text,
        model_type: "gemma4_text",
        class: "Gemma4ForCausalLM",
        names: TensorNames::GEMMA4,
        ..GEMMA3
    },
    Family {
        architecture: Architecture::Gemma4,
        model_type: "gemma4",
        class: "Gemma4ForConditionalGeneration",
        names: TensorNames::GEMMA4_MULTIMODAL,
        ..GEMMA3
    },
];

/// Popular architectures that Tina doesn't support. Each entry has the `model_type` prefix, the
/// missing feature, and a supported model of about the same size.
const MISSING: [(&str, &str, &str); 5] = [
    ("qwen3_5_moe", "mixtures of experts", "Qwen/Qwen3.5-4B"),
    ("qwen3_next", "mixtures of experts", "Qwen/Qwen3.5-4B"),
    (
        "gemma",
        "layers that Gemma 3 and Gemma 4 E2B don't have",
        "google/gemma-4-E2B-it",
    ),
    (
        "lfm",
        "mixtures of experts, vision or sliding windows",
        "LiquidAI/LFM2-1.2B",
    ),
    ("qwen3_moe", "mixtures of experts", "Qwen/Qwen3-4B"),
];

impl Architecture {
    pub fn family(self) -> Family {
        let is_own = |family: &Family| family.architecture == self;
        FAMILIES.into_iter().find(is_own).unwrap_or(LLAMA)
    }

    /// Finds the architecture of a `config.json` by its `model_type`.
    ///
    /// # Errors
    /// Fails if the architecture isn't supported. The error lists the supported ones.
    pub fn from_model_type(model_type: &str) -> Result<Self> {
        Self::find(model_type, |family| Some(family.model_type))
    }

    /// Finds the architecture of a GGUF file by its `general.architecture`.
    pub fn from_gguf(name: &str) -> Result<Self> {
        let has_no_gguf = |family: &Family| family.model_type == name && family.gguf.is_none();
        if FAMILIES.iter().any(has_no_gguf) {
            return unsupported(format!(
                "architecture `{name}` in a GGUF file; use the model's original repository (hf:ORG/NAME)"
            ));
        }
        Self::find(name, |family| family.gguf)
    }

    fn find(name: &str, own: fn(&Family) -> Option<&'static str>) -> Result<Self> {
        if let Some(family) = FAMILIES.iter().find(|family| own(family) == Some(name)) {
            return Ok(family.architecture);
        }
        if let Some((_, part, nearest)) = MISSING.iter().find(|(start, ..)| name.starts_with(start))
        {
            return unsupported(format!(
                "architecture `{name}`, which needs {part}; the closest supported model is \
                 hf:{nearest}"
            ));
        }
        let known = FAMILIES.iter().filter_map(own).dedup().join(", ");
        unsupported(format!(
            "architecture `{name}`; supported architectures: {known}"
        ))
    }

    pub(crate) fn is_qwen35(self) -> bool {
        matches!(self, Self::Qwen35 | Self::Qwen35Text)
    }

    pub(crate) fn is_gemma(self) -> bool {
        self.is_gemma4() || matches!(self, Self::Gemma3 | Self::Gemma3Text)
    }

    pub(crate) fn is_gemma4(self) -> bool {
        matches!(self, Self::Gemma4 | Self::Gemma4Text)
    }

    /// Whether a new adapter's matrices are seeded by their index, as for [`Architecture::Other`]. Stored
    /// runs have trained these families as such, and their first adapter is rebuilt from the seed.
    pub fn seeds_adapters_by_index(self) -> bool {
        self.is_gemma4() || matches!(self, Self::Gemma3 | Self::Other)
    }

    /// Whether each head's q and k go through an RMSNorm (QK norm).
    pub(crate) fn has_qk_norm(self) -> bool {
        self.is_qwen35() || self.is_gemma() || matches!(self, Self::Qwen3 | Self::Lfm2)
    }

    pub fn model_type(self) -> &'static str {
        self.family().model_type
    }
}

/// Multiplies the queries of a position by `1 + beta * ln(1 + floor(position /
/// original_max_positions))`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct QueryScaling {
    pub beta: f32,
    /// The context length of the model before it was extended.
    pub original_max_positions: usize,
}

impl QueryScaling {
    /// The factor by which the queries at a position are scaled.
    pub fn at(&self, position: u32) -> f32 {
        let times = position as usize / self.original_max_positions;
        1.0 + self.beta * (1.0 + times as f32).ln()
    }
}

/// Granite's constant multipliers. In other families they are 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Multipliers {
    /// Scales the token embeddings.
    pub embedding: f32,
    /// The softmax scale of attention. `None` means 1 / √`head_dim`.
    pub attention: Option<f32>,
    /// Scales the outputs of attention and MLP before they are added to the residual stream.
    pub residual: f32,
    /// The divisor of logits.
    pub logits: f32,
}

impl Default for Multipliers {
    fn default() -> Self {
        Self {
            embedding: 1.0,
            attention: None,
            residual: 1.0,
            logits: 1.0,
        }
    }
}

impl Multipliers {
    /// Checks that all multipliers are positive and finite.
    pub(super) fn check(&self) -> Result<()> {
        positive("embedding_multiplier", self.embedding)?;
        positive("attention_multiplier", self.attention.unwrap_or(1.0))?;
        positive("residual_multiplier", self.residual)?;
        positive("logits_scaling", self.logits).map(drop)
    }
}
