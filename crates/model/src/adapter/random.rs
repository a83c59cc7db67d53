//! Random adapters, for tests and benchmarks of all crates.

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
        let fresh = Self::init(&lora, model, seed)?;
        let named = fresh.parameter_names().into_iter().zip(fresh.parameters());
        let moved = named.map(|(name, tensor)| {
            if name.contains("lora_B") {
                uniform(&name, tensor.dims(), 0.0, 0.05, seed)
            } else {
                Ok(tensor)
            }
        });
        fresh.with_parameters(moved.collect::<Result<_>>()?)
    }
}
