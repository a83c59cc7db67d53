//! Token mixers other than full attention: recurrent layers and sliding-window attention.

use super::{bad, within};
use crate::{
    error::Result,
    kernels::delta_net::{DeltaHeads, MAX_SPECULATIVE_TOKENS},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LayerKind {
    Attention,
    /// The layer has a fixed-size state per sequence instead of a KV cache.
    Recurrent,
}

/// The recurrent layers of a model.
///
/// Their inputs go through a convolution over the last few tokens. In Qwen3.5 a gated delta net
/// follows. LFM2 has only the convolution, with a gate before and after it.
#[derive(Clone, Debug, PartialEq)]
pub struct Recurrent {
    /// The indices of the recurrent layers.
    pub layers: Vec<usize>,
    /// The kernel size of the causal convolution.
    pub conv_kernel_size: usize,
    /// The heads of the delta net, or `None` if there is only a convolution.
    pub heads: Option<DeltaHeads>,
}

impl Recurrent {
    /// The total dimensions of the keys (and queries) and of the values, given the hidden size.
    pub fn widths(&self, hidden: usize) -> (usize, usize) {
        match &self.heads {
            Some(heads) => (heads.key_row(), heads.value_row()),
            None => (hidden, hidden),
        }
    }

    pub fn channels(&self, hidden: usize) -> usize {
        match &self.heads {
            Some(heads) => 2 * heads.key_row() + heads.value_row(),
            None => hidden,
        }
    }

    /// The number of floats in one layer's state for one sequence: the convolution's last inputs, the
    /// recurrent state of each head, and the inputs of speculative tokens.
    pub fn state_floats(&self, hidden: usize) -> usize {
        let saved = self.heads.as_ref().map_or(0, DeltaHeads::saved_inputs);
        self.updated_floats(hidden) + MAX_SPECULATIVE_TOKENS * self.channels(hidden) + saved
    }

    /// The number of those floats that each decoding pass reads and writes.
    pub fn updated_floats(&self, hidden: usize) -> usize {
        let states = self.heads.as_ref().map_or(0, DeltaHeads::state);
        (self.conv_kernel_size - 1) * self.channels(hidden) + states
    }

    /// Names and shapes of a layer's tensors, except those that LoRA can adapt.
    pub(super) fn tensors(&self, hidden: usize) -> Vec<(&'static str, Vec<usize>)> {
        let convolution = vec![self.channels(hidden), 1, self.conv_kernel_size];
        let Some(heads) = &self.heads else {
            return vec![("conv.conv.weight", convolution)];
        };
        let values = heads.value_row();
        vec![
            ("linear_attn.in_proj_z.weight", vec![values, hidden]),
            ("linear_attn.in_proj_a.weight", vec![heads.values, hidden]),
            ("linear_attn.in_proj_b.weight", vec![heads.values, hidden]),
            ("linear_attn.conv1d.weight", convolution),
            ("linear_attn.dt_bias", vec![heads.values]),
            ("linear_attn.A_log", vec![heads.values]),
            ("linear_attn.norm.weight", vec![heads.value_width]),
        ]
    }

    /// Rejects invalid sizes.
    pub(super) fn check(&self) -> Result<()> {
        within("the convolution kernel size", self.conv_kernel_size, 64)?;
        let Some(heads) = &self.heads else {
            return Ok(());
        };
        within("linear_num_key_heads", heads.keys, 1 << 10)?;
        within("linear_num_value_heads", heads.values, 1 << 10)?;
        within("linear_key_head_dim", heads.key_width, 1 << 12)?;
        within("linear_value_head_dim", heads.value_width, 1 << 12)?;
        if !heads.values.is_multiple_of(heads.keys) || !heads.value_width.is_multiple_of(16) {
            return bad(format!(
                "{} value heads of dimension {} for {} key heads; the number of value heads must \
                 be a multiple of the key heads, and their dimension a multiple of 16",
                heads.values, heads.value_width, heads.keys
            ));
        }
        Ok(())
    }
}

/// The layers that use sliding-window attention.
#[derive(Clone, Debug, PartialEq)]
pub struct SlidingWindow {
    /// The indices of the layers that use sliding-window attention.
    pub layers: Vec<usize>,
    /// The window size, including the current token.
    pub tokens: usize,
    /// The RoPE base of the sliding-window layers, if it differs from that of the full attention
    /// layers.
    pub rope_theta: Option<f32>,
    /// Their head dimension, if it differs from that of the full attention layers. RoPE applies to all of it.
    pub head_dim: Option<usize>,
}

impl SlidingWindow {
    pub(super) fn has_own_rope(&self) -> bool {
        self.rope_theta.is_some() || self.head_dim.is_some()
    }
}
