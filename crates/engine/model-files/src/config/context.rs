//! Extends a model's context beyond the length that its files state (`model.context_length`).

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Architecture, ModelConfig, RopeScaling, rope::yarn_scale};
use crate::error::{Result, unsupported};

/// Qwen3's `max_position_embeddings` adds room for a prompt to the context that the model was pretrained for.
const QWEN3_MAX_POSITIONS: usize = 40_960;
/// Qwen prescribes this `original_max_position_embeddings` for YaRN.
const QWEN3_NATIVE_CONTEXT: usize = 32_768;

/// How RoPE is adapted to a context that is longer than the model's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContextScaling {
    Yarn,
    None,
}

impl ContextScaling {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Yarn => "yarn",
            Self::None => "none",
        }
    }
}

tina_config_schema::by_name!(
    ContextScaling,
    [ContextScaling::Yarn, ContextScaling::None],
    ContextScaling::as_str
);

/// The original length from which YaRN extends a model that has no scaling of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum YarnFrom {
    /// The context that the model was pretrained for.
    Native,
    MaxPositionEmbeddings,
}

impl YarnFrom {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Native => "native",
            Self::MaxPositionEmbeddings => "max_position_embeddings",
        }
    }
}

tina_config_schema::by_name!(
    YarnFrom,
    [YarnFrom::Native, YarnFrom::MaxPositionEmbeddings],
    YarnFrom::as_str
);

/// It is displayed as the config keys that give it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LongerContext {
    pub tokens: usize,
    pub scaling: ContextScaling,
    pub yarn_from: YarnFrom,
}

impl LongerContext {
    /// Whether a model computes the same with both contexts, wherever a sequence fits into both.
    pub fn have_same_rope(one: Option<Self>, other: Option<Self>) -> bool {
        let is_scaled = |context: &Self| context.scaling == ContextScaling::Yarn;
        one.filter(is_scaled) == other.filter(is_scaled)
    }
}

impl fmt::Display for LongerContext {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (tokens, scaling) = (self.tokens, self.scaling.as_str());
        write!(
            out,
            "model.context_length = {tokens} and model.rope_scaling = {scaling:?}"
        )?;
        if self.scaling == ContextScaling::Yarn && self.yarn_from != YarnFrom::Native {
            write!(out, " (model.yarn_from = {:?})", self.yarn_from.as_str())?;
        }
        Ok(())
    }
}

impl ModelConfig {
    /// Gives the model a longer context. A model whose own is long enough stays as it is.
    pub fn extend_context(&mut self, context: Option<LongerContext>) -> Result<()> {
        let Some(context) = context.filter(|context| context.tokens > self.max_positions) else {
            return Ok(());
        };
        if self.transformers.is_some() {
            return unsupported(
                "model.context_length for a model that only transformers implements; remove this key, and \
                 edit the config.json of a copy of the model",
            );
        }
        if matches!(self.rope_scaling, RopeScaling::Long { .. }) {
            return unsupported(format!(
                "more than {} tokens with LongRoPE; remove model.context_length",
                self.max_positions
            ));
        }

        if context.scaling == ContextScaling::Yarn {
            self.rope_scaling = self.yarn_for(context)?;
        }
        self.max_positions = context.tokens;
        Ok(())
    }

    fn original_context(&self, from: YarnFrom) -> usize {
        let is_qwen3 =
            self.architecture == Architecture::Qwen3 && self.max_positions == QWEN3_MAX_POSITIONS;
        if is_qwen3 && from == YarnFrom::Native {
            return QWEN3_NATIVE_CONTEXT;
        }
        self.max_positions
    }

    fn yarn_for(&self, context: LongerContext) -> Result<RopeScaling> {
        let mut scaling = self.rope_scaling.clone();
        if scaling == RopeScaling::None {
            scaling = RopeScaling::Yarn {
                factor: 1.0,
                beta_fast: 32.0,
                beta_slow: 1.0,
                attention_factor: 1.0,
                original_max_positions: self.original_context(context.yarn_from),
            };
        }
        let RopeScaling::Yarn {
            factor,
            attention_factor,
            original_max_positions,
            ..
        } = &mut scaling
        else {
            return unsupported(format!(
                "YaRN for a model whose RoPE is already scaled in another way, to {} tokens; remove \
                 model.context_length, or set model.rope_scaling = \"none\"",
                self.max_positions
            ));
        };

        // An attention factor that the model has chosen itself, as Ministral 3 has, is kept.
        let has_default_attention = (*attention_factor - yarn_scale(*factor, 1.0)).abs() < 1e-5;
        *factor = factor.max(context.tokens as f32 / *original_max_positions as f32);
        if has_default_attention {
            *attention_factor = yarn_scale(*factor, 1.0);
        }
        Ok(scaling)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn file(rope: &Value) -> Value {
        let mut file = json!({
            "model_type": "llama", "vocab_size": 64, "hidden_size": 32, "intermediate_size": 32,
            "num_hidden_layers": 1, "num_attention_heads": 1, "max_position_embeddings": 4096,
        });
        let fields = rope.as_object().unwrap().clone();
        file.as_object_mut().unwrap().extend(fields);
        file
    }

    fn read(file: &Value) -> ModelConfig {
        ModelConfig::from_hf_json(&file.to_string()).unwrap()
    }

    fn extended(file: &Value, tokens: usize, scaling: ContextScaling) -> Result<ModelConfig> {
        let mut model = read(file);
        model.extend_context(Some(LongerContext {
            tokens,
            scaling,
            yarn_from: YarnFrom::Native,
        }))?;
        Ok(model)
    }

    fn yarn(factor: f64, length: usize) -> Value {
        file(&json!({
            "max_position_embeddings": length,
            "rope_scaling": {"type": "yarn", "factor": factor, "original_max_position_embeddings": 4096},
        }))
    }

    #[test]
    fn the_model_equals_one_whose_config_was_edited_by_hand() {
        let plain = file(&json!({}));
        let raised = file(&json!({"max_position_embeddings": 16384}));
        for (own, tokens, scaling, edited) in [
            (&plain, 16384, ContextScaling::Yarn, &yarn(4.0, 16384)),
            (&plain, 16384, ContextScaling::None, &raised),
            (&plain, 4096, ContextScaling::Yarn, &plain),
            (&plain, 100, ContextScaling::Yarn, &plain),
            // Qwen's instructions add YaRN without raising `max_position_embeddings`.
            (
                &yarn(4.0, 4096),
                8192,
                ContextScaling::Yarn,
                &yarn(4.0, 8192),
            ),
            (
                &yarn(2.0, 8192),
                32768,
                ContextScaling::Yarn,
                &yarn(8.0, 32768),
            ),
        ] {
            assert_eq!(extended(own, tokens, scaling).unwrap(), read(edited));
        }
    }

    #[test]
    fn qwen3_is_extended_from_the_length_that_qwen_prescribes() {
        let qwen3 = |length: usize, scaling: Value| {
            let fields = json!({
                "model_type": "qwen3", "head_dim": 32, "max_position_embeddings": length,
                "rope_scaling": scaling,
            });
            read(&file(&fields))
        };
        for (own, yarn_from, factor, original) in [
            (40_960, YarnFrom::Native, 4.0, 32_768),
            (40_960, YarnFrom::MaxPositionEmbeddings, 3.2, 40_960),
            (65_536, YarnFrom::Native, 2.0, 65_536),
        ] {
            let mut model = qwen3(own, Value::Null);
            let context = LongerContext {
                tokens: 131_072,
                scaling: ContextScaling::Yarn,
                yarn_from,
            };
            model.extend_context(Some(context)).unwrap();

            let yarn = json!({"type": "yarn", "factor": factor, "original_max_position_embeddings": original});
            assert_eq!(model, qwen3(131_072, yarn));
        }
    }

    #[test]
    fn another_kind_of_scaling_is_never_replaced() {
        let linear = file(&json!({"rope_scaling": {"type": "linear", "factor": 2.0}}));
        let error = extended(&linear, 8192, ContextScaling::Yarn).unwrap_err();
        assert!(error.to_string().contains("model.rope_scaling"), "{error}");
        let model = extended(&linear, 8192, ContextScaling::None).unwrap();
        assert_eq!(model.rope_scaling, RopeScaling::Linear { factor: 2.0 });

        let long =
            file(&json!({"rope_scaling": {"type": "longrope", "short_factor": vec![1; 16]}}));
        assert!(extended(&long, 8192, ContextScaling::None).is_err());
    }

    #[test]
    fn every_layout_of_config_json_keeps_its_other_rope_parameters() {
        let newer = json!({"rope_type": "default", "rope_theta": 5e5});
        let gemma = json!({
            "model_type": "gemma3_text", "head_dim": 32, "num_hidden_layers": 6, "sliding_window": 8,
            "rope_parameters": {"full_attention": newer, "sliding_attention": {"rope_theta": 123.0}},
        });
        let inner = file(&json!({"model_type": "mistral", "rope_parameters": newer}));
        for mut own in [
            file(&json!({"rope_theta": 5e5, "rope_scaling": null})),
            file(&json!({"rope_parameters": newer})),
            file(&gemma),
            yarn(2.0, 8192),
            json!({"model_type": "mistral3", "text_config": inner}),
        ] {
            let model = extended(&own, 16384, ContextScaling::Yarn).unwrap();
            model.write_context(own.as_object_mut().unwrap()).unwrap();
            assert_eq!(read(&own), model, "{own}");

            // transformers would drop `rope_parameters` for `rope_scaling`, and the base with it.
            assert!(own["rope_parameters"].is_null() || own["rope_scaling"].is_null());
        }
    }
}
