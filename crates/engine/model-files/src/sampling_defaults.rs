//! The sampling parameters that an exported model's files recommend to other programs.

use candle_core::quantized::gguf_file;
use serde_json::{Map, Value, json};

/// The prefix of the GGUF keys from which llama.cpp takes its default sampling parameters.
pub(crate) const GGUF_PREFIX: &str = "general.sampling.";

/// Default sampling parameters. Tina applies no repetition penalty, so the files turn it off.
#[derive(Clone, Debug, PartialEq)]
pub struct SamplingDefaults {
    /// Zero means greedy decoding.
    pub temperature: f32,
    pub top_p: f32,
    /// Zero turns top-k sampling off.
    pub top_k: u32,
    pub min_p: f32,
    pub max_tokens: u32,
    pub stop_token_ids: Vec<u32>,
}

impl SamplingDefaults {
    /// Returns the parameters under their names in `generation_config.json`, which are also the
    /// arguments of `generate` in `transformers`.
    pub fn generation_config(&self) -> Map<String, Value> {
        let is_random = self.temperature > 0.0;
        let mut config = Map::new();
        config.insert("do_sample".into(), is_random.into());
        // `transformers` refuses to save a greedy config that has these parameters.
        if is_random {
            config.insert("temperature".into(), decimal(self.temperature));
            config.insert("top_p".into(), decimal(self.top_p));
            config.insert("top_k".into(), self.top_k.into());
            config.insert("min_p".into(), decimal(self.min_p));
        }
        config.insert("repetition_penalty".into(), json!(1.0));
        config.insert("max_new_tokens".into(), self.max_tokens.into());
        if !self.stop_token_ids.is_empty() {
            config.insert("eos_token_id".into(), json!(self.stop_token_ids));
        }
        config
    }

    pub(crate) fn gguf_metadata(&self) -> impl Iterator<Item = (String, gguf_file::Value)> {
        use gguf_file::Value::{F32, I32};
        let values = [
            ("temp", F32(self.temperature)),
            ("top_p", F32(self.top_p)),
            ("top_k", I32(i32::try_from(self.top_k).unwrap_or(0))),
            ("min_p", F32(self.min_p)),
            ("penalty_repeat", F32(1.0)),
        ];
        let values = values.into_iter();
        values.map(|(name, value)| (format!("{GGUF_PREFIX}{name}"), value))
    }
}

/// Converts through the shortest decimal text, so that 0.7 isn't written as 0.699999988079071.
fn decimal(value: f32) -> Value {
    json!(value.to_string().parse().unwrap_or(f64::from(value)))
}
