//! Converts config sections into the types of other crates.

use tina_config_schema::toml;
use tina_model_files::LoraConfig;

use super::{ConfigError, LoraSection, RunConfig};

impl From<&LoraSection> for LoraConfig {
    fn from(lora: &LoraSection) -> Self {
        Self {
            rank: lora.rank as usize,
            alpha: lora.alpha as f32,
            dropout: lora.dropout as f32,
            rslora: lora.rslora,
            target_modules: lora.target_modules.clone(),
        }
    }
}

impl RunConfig {
    /// Builds a minimal config for a standalone adapter, from its base model (`source`) and its
    /// LoRA settings.
    pub fn for_adapter(name: &str, source: &str, lora: &LoraConfig) -> Result<Self, ConfigError> {
        // Replace the characters that a run's name may not contain.
        let name = name.replace(|c: char| !c.is_alphanumeric() && !"-_.".contains(c), "-");
        let modules = lora.target_modules.iter().map(|module| module.name());
        Self::from_toml(&format!(
            "[run]\nname = {}\nsteps = 0\n[model]\nsource = {}\n[lora]\nrank = {}\nalpha = {}\ntarget_modules = {}",
            toml::Value::from(name.trim_start_matches('.')),
            toml::Value::from(source),
            lora.rank,
            lora.alpha,
            toml::Value::from(modules.collect::<Vec<_>>()),
        ))
    }

    /// The number of examples in an evaluation.
    pub fn eval_examples(&self) -> usize {
        self.eval.examples.unwrap_or(self.data.held_out)
    }

    /// Returns the largest completion token limit that the run uses.
    pub fn max_completion_tokens(&self) -> u32 {
        self.max_tokens().max(self.eval_max_tokens())
    }
}
