//! Attention: each token reads the keys and values of the tokens before it.

mod cpu;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
mod gpu;
#[allow(unsafe_code, reason = "arguments of kernels are laid out as in C")]
mod gpu_backward;

use tina_model_files::ModelConfig;

/// The attention of a layer, without its weights.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attention {
    /// The layer's index among those with attention.
    pub(crate) index: usize,
    rotation: usize,
    /// Whether the q projection also computes gates for the result.
    gated: bool,
    /// The number of tokens that a token sees, including itself. Without a window it is `usize::MAX`.
    pub(crate) window: usize,
}

impl Attention {
    pub(crate) fn new(config: &ModelConfig, layer: usize) -> Self {
        Self {
            index: config.index_in_kind(layer),
            rotation: config.rotation_of(layer),
            gated: config.attention_gate,
            window: config.window_of(layer),
        }
    }
}
