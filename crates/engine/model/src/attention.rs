//! The settings of one attention layer, which the CPU and CUDA backends share.

use tina_model_files::ModelConfig;

use crate::kernels::attention::Heads;

/// The attention settings of a layer. The weights are stored with the layer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attention {
    pub(crate) heads: Heads,
    /// The index in [`ModelConfig::cached_layers`] of the layer whose KV cache this one attends to.
    pub(crate) cache_layer: usize,
    pub(crate) kv_sharing: KvSharing,
    pub(crate) rotation: usize,
    /// Whether `q_proj` also computes an output gate (Qwen3.5).
    pub(crate) gated: bool,
    /// The sliding window in tokens, including the current one. It is `usize::MAX` for full
    /// attention.
    pub(crate) window: usize,
}

/// How a layer shares keys and values with others. The number is an index into
/// [`ModelConfig::kv_sources`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KvSharing {
    Private,
    /// Later layers attend to this layer's keys and values. A training pass keeps those even with
    /// activation checkpointing, and their gradient is the sum over all these layers.
    Source(usize),
    /// The layer has no keys and values of its own.
    Reader(usize),
}

impl KvSharing {
    pub(crate) fn new(config: &ModelConfig, layer: usize) -> Self {
        let owner = config.kv_source(layer).unwrap_or(layer);
        match config.kv_sources().binary_search(&owner) {
            Ok(index) if owner == layer => Self::Source(index),
            Ok(index) => Self::Reader(index),
            Err(_) => Self::Private,
        }
    }

    pub(crate) fn is_reader(self) -> bool {
        matches!(self, Self::Reader(_))
    }

    pub(crate) fn index(self) -> Option<usize> {
        match self {
            Self::Private => None,
            Self::Source(index) | Self::Reader(index) => Some(index),
        }
    }
}

impl Attention {
    pub(crate) fn new(config: &ModelConfig, layer: usize) -> Self {
        let owner = config.kv_source(layer).unwrap_or(layer);
        Self {
            heads: config.heads_of(layer),
            cache_layer: config
                .cached_layers()
                .filter(|other| *other < owner)
                .count(),
            kv_sharing: KvSharing::new(config, layer),
            rotation: config.rope_index(layer),
            gated: config.attention_gate,
            window: config.window_of(layer),
        }
    }
}
