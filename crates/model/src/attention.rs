//! The settings of one attention layer, which the CPU and CUDA backends share.

use tina_model_files::ModelConfig;

/// The attention settings of a layer. The weights are stored with the layer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attention {
    /// The layer's index among those with attention.
    pub(crate) index: usize,
    pub(crate) rotation: usize,
    /// Whether `q_proj` also computes an output gate (Qwen3.5).
    pub(crate) gated: bool,
    /// The sliding window in tokens, including the current one. It is `usize::MAX` for full
    /// attention.
    pub(crate) window: usize,
}

impl Attention {
    pub(crate) fn new(config: &ModelConfig, layer: usize) -> Self {
        Self {
            index: config.index_in_kind(layer),
            rotation: config.rope_index(layer),
            gated: config.attention_gate,
            window: config.window_of(layer),
        }
    }
}
