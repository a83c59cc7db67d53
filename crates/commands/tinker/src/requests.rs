//! The JSON bodies of requests. A field that Tina doesn't know is refused by [`read_whole`], because
//! ignoring it could change the result.

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use tina_net::http::HttpError;

use crate::training::AdamParams;

/// Fields that identify or describe a request, and so can be ignored. `train_unembed` is true by
/// default, and the session's first message says that it has no effect.
const IGNORABLE: [&str; 9] = [
    "type",
    "model_id",
    "seq_id",
    "user_metadata",
    "base_model",
    "model_path",
    "record_stability_info",
    "lora_config.train_unembed",
    "adam_params.type",
];

/// The only optimizer that Tina has. Any other `type` fails to parse, with its name in the error.
#[derive(Deserialize)]
#[serde(tag = "type", deny_unknown_fields)]
enum OptimizerConfig {
    #[serde(rename = "adamw")]
    AdamW {},
}

/// A sampler keeps the weights that it was created with. The kind `inflight` fails to parse.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum SamplerKind {
    Snapshot,
}

#[derive(Deserialize)]
pub(crate) struct CreateModel {
    pub(crate) session_id: String,
    pub(crate) model_seq_id: u64,
    pub(crate) base_model: String,
    #[serde(default)]
    pub(crate) lora_config: LoraRequest,
    #[serde(rename = "optimizer_config")]
    _optimizer: Option<OptimizerConfig>,
}

#[derive(Deserialize)]
#[serde(default)]
pub(crate) struct LoraRequest {
    pub(crate) rank: usize,
    pub(crate) seed: Option<u64>,
    pub(crate) train_mlp: bool,
    pub(crate) train_attn: bool,
}

impl Default for LoraRequest {
    fn default() -> Self {
        Self {
            rank: 32,
            seed: None,
            train_mlp: true,
            train_attn: true,
        }
    }
}

/// The model that a call is for, and the call's sequence number within that model.
#[derive(Deserialize)]
pub(crate) struct ModelCall {
    pub(crate) model_id: String,
    pub(crate) seq_id: u64,
}

/// The request body of `load_weights`. The call either creates a new model from a checkpoint, or
/// replaces the weights of the existing model that the body's [`ModelCall`] fields identify.
#[derive(Deserialize)]
pub(crate) struct LoadWeights {
    pub(crate) session_id: Option<String>,
    pub(crate) model_seq_id: Option<u64>,
    pub(crate) path: String,
    #[serde(default)]
    pub(crate) optimizer: bool,
    pub(crate) base_model: Option<String>,
    #[serde(rename = "optimizer_config")]
    _optimizer: Option<OptimizerConfig>,
}

#[derive(Deserialize)]
pub(crate) struct Save {
    pub(crate) path: Option<String>,
    pub(crate) sampling_session_seq_id: Option<u64>,
    #[serde(default)]
    pub(crate) overwrite: bool,
    pub(crate) ttl_seconds: Option<u64>,
    pub(crate) user_metadata: Option<Value>,
    pub(crate) age_encryption_recipients: Option<Value>,
    #[serde(rename = "kind")]
    _kind: Option<SamplerKind>,
}

#[derive(Deserialize)]
pub(crate) struct Step {
    #[serde(default)]
    pub(crate) adam_params: AdamParams,
}

#[derive(Deserialize)]
pub(crate) struct CreateSampler {
    pub(crate) session_id: String,
    pub(crate) sampling_session_seq_id: u64,
    pub(crate) base_model: Option<String>,
    pub(crate) model_path: Option<String>,
}

/// The body of a long-poll request that asks which of a sampling client's requests have finished.
#[derive(Deserialize)]
pub(crate) struct EndedSamples {
    pub(crate) target: Sampler,
    #[serde(default)]
    pub(crate) prev_cursor: u64,
    /// How many seconds to wait for the next request to finish.
    pub(crate) timeout: Option<f64>,
}

#[derive(Deserialize)]
pub(crate) struct Sampler {
    pub(crate) sampling_session_id: String,
    #[serde(default)]
    pub(crate) cloned_sampler_id: u64,
}

pub(crate) fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, HttpError> {
    serde_json::from_slice(body).map_err(|error| HttpError::new(422, error.to_string()))
}

/// Parses a request that trains, samples or saves. It fails if the request has a field that `T`
/// lacks, unless the field is empty or zero, as an SDK sends the options that aren't used.
pub(crate) fn read_whole<T: DeserializeOwned>(body: &[u8]) -> Result<T, HttpError> {
    let value: Value = read(body)?;
    let mut unknown = Vec::new();
    let note = |path: serde_ignored::Path<'_>| unknown.push(path.to_string().replace(".?", ""));
    let request = serde_ignored::deserialize(&value, note)
        .map_err(|error| HttpError::new(422, format!("not supported by Tina: {error}")))?;
    // The chunks of a prompt are checked by their reader, which knows that they are images or audio.
    unknown
        .retain(|name| !IGNORABLE.contains(&name.as_str()) && !name.starts_with("prompt.chunks."));
    for name in unknown {
        let given = value.pointer(&format!("/{}", name.replace('.', "/")));
        if given.is_some_and(is_unused) {
            continue;
        }
        let remedy = match name.as_str() {
            "optimizer_params" => "its only optimizer is AdamW, so use AdamParams",
            _ => "leave it out",
        };
        return Err(HttpError::bad_request(format!(
            "{name} is not supported by Tina: {remedy}"
        )));
    }
    Ok(request)
}

fn is_unused(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

pub(crate) fn field(body: &[u8], name: &str) -> Result<String, HttpError> {
    let value: Value = read(body)?;
    let text = value[name].as_str().map(str::to_owned);
    text.ok_or_else(|| HttpError::new(422, format!("{name} is missing")))
}

pub(crate) fn unsupported(what: &str) -> HttpError {
    HttpError::new(404, format!("not supported by Tina: {what}"))
}
