//! Random adapters, for self-tests, and for the tests and benchmarks of all crates.

use tina_model_files::{LoraConfig, LoraModule, ModelConfig, Result, weights::uniform};

use super::Adapter;

impl Adapter {
    /// Creates a random adapter on all modules, with B uniform in ±0.05 and a LoRA scale of 2.
    ///
    /// # Errors
    /// Fails if `rank` is out of range.
    pub fn random(rank: usize, model: &ModelConfig, seed: u64) -> Result<Self> {
        let lora = LoraConfig {
            rank,
            alpha: 2.0 * rank as f32,
            dropout: 0.0,
            rslora: false,
            target_modules: LoraModule::ALL.to_vec(),
        };
        Self::init(&lora, model, seed)?.with_random_update(0.05, seed)
    }

    /// Returns this adapter with B uniform in ±`bound`. A negative bound gives the opposite update.
    ///
    /// # Errors
    /// Fails if a tensor can't be created.
    pub fn with_random_update(&self, bound: f32, seed: u64) -> Result<Self> {
        let named = self.parameter_names().into_iter().zip(self.parameters());
        let moved = named.map(|(name, tensor)| {
            if name.contains("lora_B") {
                let values = uniform(&name, tensor.dims(), 0.0, bound.abs(), seed)?;
                Ok((values * f64::from(bound.signum()))?)
            } else {
                Ok(tensor)
            }
        });
        self.with_parameters(moved.collect::<Result<_>>()?)
    }
}
