//! How the tokens of a layer see each other, where that isn't attention to all tokens before them.

use super::{bad, within};
use crate::{error::Result, kernels::delta_net::DeltaHeads};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LayerKind {
    Attention,
    /// The layer keeps a state of fixed size for each sequence, not the keys and values of its tokens.
    Recurrent,
}

/// The recurrent layers of a model.
///
/// Their inputs go through a convolution over the last few tokens. In Qwen3.5 a gated delta net follows. LFM2 has only
/// the convolution, with a gate before and after it.
#[derive(Clone, Debug, PartialEq)]
pub struct Recurrent {
    /// The indices of these layers.
    pub layers: Vec<usize>,
    /// The number of tokens that the convolution sees.
    pub taps: usize,
    /// The heads of the delta net, or `None` if there is only a convolution.
    pub heads: Option<DeltaHeads>,
}

impl Recurrent {
    /// The widths of keys (and queries) and of values; `hidden` is the width of the residual stream.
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

    /// The size of a layer's state of one sequence: the last inputs of the convolution, and the states of the heads.
    pub fn state_floats(&self, hidden: usize) -> usize {
        let states = self.heads.as_ref().map_or(0, DeltaHeads::state);
        (self.taps - 1) * self.channels(hidden) + states
    }

    /// Names and shapes of a layer's tensors, except those that LoRA can adapt.
    pub(super) fn tensors(&self, hidden: usize) -> Vec<(&'static str, Vec<usize>)> {
        let convolution = vec![self.channels(hidden), 1, self.taps];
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

    /// Refuses impossible shapes.
    pub(super) fn check(&self) -> Result<()> {
        within("the length of a convolution", self.taps, 64)?;
        let Some(heads) = &self.heads else {
            return Ok(());
        };
        within("linear_num_key_heads", heads.keys, 1 << 10)?;
        within("linear_num_value_heads", heads.values, 1 << 10)?;
        within("linear_key_head_dim", heads.key_width, 1 << 12)?;
        within("linear_value_head_dim", heads.value_width, 1 << 12)?;
        if !heads.values.is_multiple_of(heads.keys) || !heads.value_width.is_multiple_of(16) {
            return bad(format!(
                "{} value heads of {} for {} key heads; expected a multiple of the key heads, of a multiple of 16",
                heads.values, heads.value_width, heads.keys
            ));
        }
        Ok(())
    }
}

/// The layers whose attention sees only the last tokens.
#[derive(Clone, Debug, PartialEq)]
pub struct SlidingWindow {
    /// The indices of these layers.
    pub layers: Vec<usize>,
    /// The number of tokens that a token sees, itself included.
    pub tokens: usize,
    /// The base of these layers' rotary frequencies, if it differs from that of the other layers.
    pub rope_theta: Option<f32>,
}
