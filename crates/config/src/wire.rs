//! Converts parts of a config into the types of other crates and of the wire.

use tina_config_schema::toml;
use tina_model_files::LoraConfig;
use tina_proto::v1;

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
    /// What is known of an adapter by itself: its model, `source`, and its shape. Nothing is planned.
    pub fn of_adapter(name: &str, source: &str, lora: &LoraConfig) -> Result<Self, ConfigError> {
        // What a run may be called.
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

    /// How training samples; `model_stop_ids` are the stop tokens that the model itself has.
    pub fn sampling_params(&self, model_stop_ids: &[u32]) -> v1::SamplingParams {
        let sampling = &self.sampling;
        let mut stop_token_ids = model_stop_ids.to_vec();
        stop_token_ids.extend(&sampling.stop_token_ids);
        stop_token_ids.sort_unstable();
        stop_token_ids.dedup();
        v1::SamplingParams {
            temperature: sampling.temperature as f32,
            top_p: sampling.top_p as f32,
            top_k: sampling.top_k,
            min_p: sampling.min_p as f32,
            max_tokens: self.max_tokens(),
            stop_token_ids,
            stop: sampling.stop.clone(),
            form: self.grammar(),
        }
    }

    /// How evaluation samples: as training, but for temperature, top-p and token limit.
    pub fn eval_sampling_params(&self, model_stop_ids: &[u32]) -> v1::SamplingParams {
        v1::SamplingParams {
            temperature: self.eval.temperature as f32,
            top_p: self.eval.top_p.unwrap_or(self.sampling.top_p) as f32,
            max_tokens: self.eval_max_tokens(),
            ..self.sampling_params(model_stop_ids)
        }
    }

    /// Problems that evaluation asks.
    pub fn eval_problems(&self) -> usize {
        self.eval.problems.unwrap_or(self.data.held_out)
    }

    /// Seconds that the run may go, all its starts together, and the key that says so. `judges` is
    /// what language models that judge cost, in USD per hour.
    pub fn time_limit(&self, judges: f64) -> Option<(f64, &'static str)> {
        let hours = self.run.max_hours.map(|hours| (hours, "run.max_hours"));
        let paid = self
            .cost
            .budget_usd
            .map(|usd| (usd / (self.cost.usd_per_hour + judges), "cost.budget_usd"));
        let sooner = hours
            .into_iter()
            .chain(paid)
            .min_by(|a, b| a.0.total_cmp(&b.0))?;
        Some((3600.0 * sooner.0, sooner.1))
    }

    /// The longest completion that the run can ask for, in tokens.
    pub fn max_completion_tokens(&self) -> u32 {
        self.max_tokens().max(self.eval_max_tokens())
    }
}
