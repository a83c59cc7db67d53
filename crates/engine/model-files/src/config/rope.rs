//! Rotary position embeddings (RoPE): frequencies and scaling.

use std::f32::consts::PI;

use super::ModelConfig;

/// How RoPE is scaled to extend the context beyond the pretraining length. `factor` is the ratio of
/// the new context length to the original one.
#[derive(Clone, Debug, PartialEq)]
pub enum RopeScaling {
    None,
    /// Every frequency is divided by `factor`.
    Linear {
        factor: f32,
    },
    /// Only the highest frequencies of a head rotate, and they are divided by `factor`. Unlike partial
    /// RoPE, this keeps the frequencies and the pairs of the whole head.
    Proportional {
        /// The fraction of the pairs that rotate.
        fraction: f32,
        factor: f32,
    },
    /// Llama 3.1 divides low frequencies by `factor`, keeps high ones, and interpolates between
    /// them.
    Llama3 {
        factor: f32,
        /// Frequencies with wavelengths above `original_max_positions / low_freq_factor` are
        /// divided by `factor`.
        low_freq_factor: f32,
        /// Frequencies with wavelengths below `original_max_positions / high_freq_factor` are
        /// unchanged.
        high_freq_factor: f32,
        original_max_positions: usize,
    },
    /// Each frequency is divided by its own factor. GGUF files store Llama 3's scaling like this.
    Factors {
        /// One factor for each of the `head_dim / 2` frequencies.
        factors: Vec<f32>,
    },
    /// LongRoPE (arXiv 2402.13753), limited to the original context length. Longer sequences need
    /// other factors from their first token on, which would invalidate the KV cache.
    Long {
        /// The divisor of each frequency.
        factors: Vec<f32>,
        /// The factor by which RoPE's cosines and sines are multiplied.
        attention_factor: f32,
    },
    /// YaRN (arXiv 2309.00071) scales each frequency by how many rotations it makes within the
    /// original context, and scales the cosines and sines.
    Yarn {
        factor: f32,
        /// A frequency that makes more than `beta_fast` rotations within the original context is
        /// unchanged.
        beta_fast: f32,
        /// A frequency that makes fewer than `beta_slow` rotations within the original context is
        /// divided by `factor`.
        beta_slow: f32,
        /// The factor by which RoPE's cosines and sines are multiplied.
        attention_factor: f32,
        original_max_positions: usize,
    },
}

/// YaRN's `mscale`, the scale of the cosines and sines for a context that is extended by `factor`.
pub(crate) fn yarn_scale(factor: f32, multiplier: f32) -> f32 {
    0.1 * multiplier * factor.max(1.0).ln() + 1.0
}

/// The RoPE frequencies for the base `theta`, before any [`RopeScaling`].
pub(crate) fn unscaled_frequencies(theta: f32, rotary_dim: usize) -> Vec<f32> {
    let frequency = |i| 1.0 / theta.powf(i as f32 / rotary_dim as f32);
    (0..rotary_dim).step_by(2).map(frequency).collect()
}

/// A model has at most its main RoPE, none, and that of its sliding-window layers.
pub const MAX_ROPE_VARIANTS: usize = 3;

/// The RoPE parameters that a group of layers shares.
#[derive(Clone, Debug, PartialEq)]
pub struct RopeVariant {
    /// `rotary_dim / 2` frequencies in radians per position. They are all zero for layers without
    /// RoPE.
    pub frequencies: Vec<f32>,
    /// The factor by which RoPE's cosines and sines are multiplied.
    pub factor: f32,
}

impl ModelConfig {
    /// The model's distinct RoPE variants. [`ModelConfig::rope_index`] says which one a layer uses.
    pub fn rope_variants(&self) -> Vec<RopeVariant> {
        // The attention kernels always scale scores by 1 / √head_dim. If a model has another
        // softmax scale, the ratio is folded into RoPE's cosines and sines: queries and keys are
        // each multiplied by its square root.
        let share_for = |head_dim: usize| {
            let width = (head_dim as f32).sqrt();
            (self.multipliers.attention).map_or(1.0, |own| (own * width).sqrt())
        };
        let share = share_for(self.head_dim);
        let (frequencies, factor) = self.rope_frequencies();
        let mut all = vec![RopeVariant {
            frequencies,
            factor: factor * share,
        }];
        if !self.no_rope_layers.is_empty() {
            all.push(RopeVariant {
                frequencies: vec![0.0; all[0].frequencies.len()],
                factor: share,
            });
        }
        if let Some(window) = self.window.as_ref().filter(|window| window.has_own_rope()) {
            let theta = window.rope_theta.unwrap_or(self.rope_theta);
            all.push(RopeVariant {
                frequencies: unscaled_frequencies(
                    theta,
                    window.head_dim.unwrap_or(self.rotary_dim),
                ),
                factor: share_for(window.head_dim.unwrap_or(self.head_dim)),
            });
        }
        all
    }

    /// The index of a layer's RoPE variant in [`ModelConfig::rope_variants`].
    pub fn rope_index(&self, layer: usize) -> usize {
        match self.window_at(layer).filter(|window| window.has_own_rope()) {
            Some(_) => 1 + usize::from(!self.no_rope_layers.is_empty()),
            None => usize::from(self.no_rope_layers.contains(&layer)),
        }
    }

    /// Returns the `rotary_dim / 2` RoPE frequencies in radians per position, and the scale of the
    /// cosines and sines, as `transformers` computes them.
    pub fn rope_frequencies(&self) -> (Vec<f32>, f32) {
        let dim = self.rotary_dim as f32;
        let plain = unscaled_frequencies(self.rope_theta, self.rotary_dim);
        let divided = |factors: &[f32]| plain.iter().zip(factors).map(|(w, f)| w / f).collect();
        match self.rope_scaling {
            RopeScaling::Factors { ref factors } => (divided(factors), 1.0),
            RopeScaling::Long {
                ref factors,
                attention_factor,
            } => (divided(factors), attention_factor),
            RopeScaling::None => (plain, 1.0),
            RopeScaling::Linear { factor } => (plain.iter().map(|f| f / factor).collect(), 1.0),
            RopeScaling::Proportional { fraction, factor } => {
                let rotated = plain.iter().take((fraction * dim / 2.0) as usize);
                let mut frequencies: Vec<f32> = rotated.map(|f| f / factor).collect();
                frequencies.resize(plain.len(), 0.0);
                (frequencies, 1.0)
            }
            RopeScaling::Llama3 {
                factor,
                low_freq_factor,
                high_freq_factor,
                original_max_positions,
            } => {
                let original = original_max_positions as f32;
                let scaled = plain.iter().map(|&frequency| {
                    let wavelength = 2.0 * PI / frequency;
                    if wavelength < original / high_freq_factor {
                        frequency
                    } else if wavelength > original / low_freq_factor {
                        frequency / factor
                    } else {
                        let smooth = (original / wavelength - low_freq_factor)
                            / (high_freq_factor - low_freq_factor);
                        (1.0 - smooth) * frequency / factor + smooth * frequency
                    }
                });
                (scaled.collect(), 1.0)
            }
            RopeScaling::Yarn {
                factor,
                beta_fast,
                beta_slow,
                attention_factor,
                original_max_positions,
            } => {
                // Returns the dimension that makes `turns` full rotations within the original
                // context.
                let dimension = |turns: f32| {
                    dim * (original_max_positions as f32 / (turns * 2.0 * PI)).ln()
                        / (2.0 * self.rope_theta.ln())
                };
                let low = dimension(beta_fast).floor().max(0.0);
                let mut high = dimension(beta_slow).ceil().min(dim - 1.0);
                if low == high {
                    high += 0.001;
                }
                let scaled = plain.iter().enumerate().map(|(i, &frequency)| {
                    let ramp = ((i as f32 - low) / (high - low)).clamp(0.0, 1.0);
                    frequency / factor * ramp + frequency * (1.0 - ramp)
                });
                (scaled.collect(), attention_factor)
            }
        }
    }
}
