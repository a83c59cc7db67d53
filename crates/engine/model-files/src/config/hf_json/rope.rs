//! The keys of `config.json` that configure rotary position embeddings (RoPE).

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{mixers::FULL, number};
use crate::{
    config::{ModelConfig, QueryScaling, RopeScaling, bad, positive, yarn_scale},
    error::{Result, unsupported},
};

/// The `rope_scaling` object of `config.json`, which newer files call `rope_parameters`.
#[derive(Deserialize)]
pub(super) struct Rope {
    rope_type: Option<String>,
    #[serde(rename = "type")]
    old_type: Option<String>,
    pub(super) rope_theta: Option<f32>,
    pub(super) partial_rotary_factor: Option<f32>,
    factor: Option<f32>,
    low_freq_factor: Option<f32>,
    high_freq_factor: Option<f32>,
    pub(super) original_max_position_embeddings: Option<usize>,
    beta_fast: Option<f32>,
    beta_slow: Option<f32>,
    attention_factor: Option<f32>,
    mscale: Option<f32>,
    mscale_all_dim: Option<f32>,
    truncate: Option<bool>,
    llama_4_scaling_beta: Option<f32>,
    short_factor: Option<Vec<f32>>,
}

impl Rope {
    /// The type of scaling, as the file names it.
    pub(super) fn kind(&self) -> Option<&str> {
        self.rope_type.as_deref().or(self.old_type.as_deref())
    }

    pub(super) fn query_scaling(&self, max_positions: usize) -> Option<QueryScaling> {
        let original = self.original_max_position_embeddings;
        Some(QueryScaling {
            beta: self.llama_4_scaling_beta?,
            original_max_positions: original.unwrap_or(max_positions).max(1),
        })
    }

    /// Converts the RoPE parameters of `config.json` to Tina's RoPE scaling. `original` is the
    /// file's top-level `original_max_position_embeddings`, which replaces that of the RoPE
    /// parameters, as in transformers.
    pub(super) fn resolve(
        &self,
        max_positions: usize,
        original: Option<usize>,
    ) -> Result<RopeScaling> {
        let original = original
            .or(self.original_max_position_embeddings)
            .unwrap_or(max_positions)
            .max(1);
        match self.kind().unwrap_or("default") {
            "default" => Ok(RopeScaling::None),
            "linear" => Ok(RopeScaling::Linear {
                factor: need("factor", self.factor)?,
            }),
            "proportional" => Ok(RopeScaling::Proportional {
                fraction: need(
                    "partial_rotary_factor",
                    self.partial_rotary_factor.or(Some(1.0)),
                )?,
                factor: need("factor", self.factor.or(Some(1.0)))?,
            }),
            "llama3" => {
                let low_freq_factor = need("low_freq_factor", self.low_freq_factor)?;
                let high_freq_factor = need("high_freq_factor", self.high_freq_factor)?;
                if high_freq_factor <= low_freq_factor {
                    return bad(format!(
                        "rope_scaling.high_freq_factor is {high_freq_factor}, expected more than \
                         low_freq_factor, {low_freq_factor}"
                    ));
                }
                Ok(RopeScaling::Llama3 {
                    factor: need("factor", self.factor)?,
                    low_freq_factor,
                    high_freq_factor,
                    original_max_positions: original,
                })
            }
            "yarn" => self.yarn(max_positions, original),
            "longrope" => self.long(max_positions, original),
            other => unsupported(format!(
                "rope_scaling of type `{other}`; supported types: default, linear, llama3, yarn \
                 and longrope"
            )),
        }
    }

    fn yarn(&self, max_positions: usize, original: usize) -> Result<RopeScaling> {
        if self.truncate == Some(false) {
            return unsupported("rope_scaling.truncate = false");
        }
        let factor = self
            .factor
            .unwrap_or(max_positions as f32 / original as f32);
        let mscale = |by: f32| yarn_scale(factor, by);
        let default = match (self.mscale, self.mscale_all_dim) {
            (Some(a), Some(b)) if a != 0.0 && b != 0.0 => mscale(a) / mscale(b),
            _ => mscale(1.0),
        };
        Ok(RopeScaling::Yarn {
            factor,
            beta_fast: need("beta_fast", self.beta_fast.or(Some(32.0)))?,
            beta_slow: need("beta_slow", self.beta_slow.or(Some(1.0)))?,
            attention_factor: need("attention_factor", self.attention_factor.or(Some(default)))?,
            original_max_positions: original,
        })
    }

    fn long(&self, max_positions: usize, original: usize) -> Result<RopeScaling> {
        let factors = self.short_factor.clone().unwrap_or_default();
        for factor in &factors {
            positive("rope_scaling.short_factor", *factor)?;
        }
        let longer = self
            .factor
            .unwrap_or(max_positions as f32 / original as f32);
        let default = if longer > 1.0 {
            (1.0 + longer.ln() / (original as f32).ln()).sqrt()
        } else {
            1.0
        };
        let attention_factor = self.attention_factor.or(Some(default));
        Ok(RopeScaling::Long {
            factors,
            attention_factor: need("attention_factor", attention_factor)?,
        })
    }
}

fn need(key: &str, value: Option<f32>) -> Result<f32> {
    match value {
        Some(value) => positive(&format!("rope_scaling.{key}"), value),
        None => bad(format!("rope_scaling has no {key}")),
    }
}

impl ModelConfig {
    /// Writes what [`ModelConfig::extend_context`] changes into the model's `config.json`.
    pub(crate) fn write_context(&self, file: &mut Map<String, Value>) -> Result<()> {
        if let Some(Value::Object(inner)) = file.get_mut("text_config") {
            return self.write_context(inner);
        }
        file.insert("max_position_embeddings".into(), self.max_positions.into());
        if !matches!(self.rope_scaling, RopeScaling::Yarn { .. }) {
            return Ok(());
        }

        // transformers lets `rope_scaling` replace all of `rope_parameters`, so only one may remain.
        let mut key = "rope_scaling";
        if file.get("rope_parameters").is_some_and(Value::is_object) {
            file.remove(key);
            key = "rope_parameters";
        }
        let mut parameters = file.entry(key).or_insert(Value::Null);
        if parameters.get(FULL).is_some() {
            parameters = &mut parameters[FULL];
        }
        for (name, value) in write(self)?.as_object().into_iter().flatten() {
            if !value.is_null() {
                parameters[name] = value.clone();
            }
        }
        Ok(())
    }
}

/// Writes a `rope_scaling` that [`Rope::resolve`] reads.
pub(super) fn write(config: &ModelConfig) -> Result<Value> {
    Ok(match &config.rope_scaling {
        RopeScaling::None => Value::Null,
        RopeScaling::Linear { factor } => json!({"rope_type": "linear", "factor": number(*factor)}),
        RopeScaling::Proportional { fraction, factor } => {
            let mut json =
                json!({"rope_type": "proportional", "partial_rotary_factor": number(*fraction)});
            // transformers applies this key, but warns about it.
            if *factor != 1.0 {
                json["factor"] = number(*factor);
            }
            json
        }
        RopeScaling::Llama3 {
            factor,
            low_freq_factor,
            high_freq_factor,
            original_max_positions,
        } => json!({
            "rope_type": "llama3",
            "factor": number(*factor),
            "low_freq_factor": number(*low_freq_factor),
            "high_freq_factor": number(*high_freq_factor),
            "original_max_position_embeddings": original_max_positions,
        }),
        RopeScaling::Factors { factors } => {
            // A GGUF file stores only the per-frequency divisors, so reconstruct Llama 3's scaling
            // parameters. Only `factor` differs between Llama models.
            let llama3 = ModelConfig {
                rope_scaling: RopeScaling::Llama3 {
                    factor: factors.iter().copied().fold(1.0, f32::max).round(),
                    low_freq_factor: 1.0,
                    high_freq_factor: 4.0,
                    original_max_positions: 8192,
                },
                ..config.clone()
            };
            let (own, theirs) = (config.rope_frequencies().0, llama3.rope_frequencies().0);
            let mut both = own.iter().zip(&theirs);
            if !both.all(|(own, theirs)| (own / theirs - 1.0).abs() < 1e-4) {
                return unsupported(
                    "exporting RoPE frequency factors other than Llama 3's in Hugging Face \
                     layout; export a GGUF file",
                );
            }
            write(&llama3)?
        }
        RopeScaling::Long { .. } => {
            return unsupported("exporting LongRoPE without the model's original config.json");
        }
        RopeScaling::Yarn {
            factor,
            beta_fast,
            beta_slow,
            attention_factor,
            original_max_positions,
        } => json!({
            "rope_type": "yarn",
            "factor": number(*factor),
            "beta_fast": number(*beta_fast),
            "beta_slow": number(*beta_slow),
            "attention_factor": number(*attention_factor),
            "original_max_position_embeddings": original_max_positions,
            "llama_4_scaling_beta": config.query_scaling.map(|scaling| number(scaling.beta)),
        }),
    })
}
