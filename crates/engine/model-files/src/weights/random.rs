//! Random weights of a given shape, for tests and benchmarks of all crates.

use candle_core::{Device, Tensor};
use rayon::prelude::*;

use crate::{
    config::ModelConfig,
    error::Result,
    kernels::{random, scatter::mix},
    weights::MapWeights,
};

impl MapWeights {
    /// Creates random weights, sampled uniformly with a variance of 1 / width so that activations
    /// keep their magnitude through the layers. Norm weights are near 1. The same seed gives the
    /// same weights.
    pub fn random(config: &ModelConfig, seed: u64) -> Result<Self> {
        // Each tensor has its own generator, so threads may fill them in any order.
        let weights = config.tensors().into_par_iter().map(|(name, shape)| {
            let (around, spread) = match shape[..] {
                _ if name == "model.embed_tokens.weight" => (0.0, 1.0),
                [_, inner] => (0.0, (3.0 / inner as f32).sqrt()),
                // Tensors with three dimensions are convolution kernels.
                [_, _, _] => (0.0, 0.8),
                _ if name.ends_with("A_log") => (-1.0, 1.5),
                _ if name.ends_with(".bias") => (0.0, 0.1),
                _ => (1.0, 0.1),
            };
            let tensor = uniform(&name, &shape, around, spread, seed)?;
            Ok((name, tensor))
        });
        Ok(Self(weights.collect::<Result<_>>()?))
    }
}

/// Samples a tensor uniformly from `around ± spread`. The values depend only on `name` and `seed`.
pub fn uniform(name: &str, shape: &[usize], around: f32, spread: f32, seed: u64) -> Result<Tensor> {
    let own_seed = name.bytes().fold(seed, |h, b| mix(h ^ u64::from(b)));
    let values = random::uniform(shape.iter().product(), around, spread, own_seed);
    Ok(Tensor::from_vec(values, shape, &Device::Cpu)?)
}
