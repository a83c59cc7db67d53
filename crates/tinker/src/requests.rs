//! The JSON bodies of requests. Other fields that a client sends are ignored.

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use tina_http::HttpError;

use crate::training::AdamParams;

#[derive(Deserialize)]
pub(crate) struct CreateModel {
    pub(crate) session_id: String,
    pub(crate) model_seq_id: u64,
    pub(crate) base_model: String,
    #[serde(default)]
    pub(crate) lora_config: LoraRequest,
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

pub(crate) fn field(body: &[u8], name: &str) -> Result<String, HttpError> {
    let value: Value = read(body)?;
    let text = value[name].as_str().map(str::to_owned);
    text.ok_or_else(|| HttpError::new(422, format!("{name} is missing")))
}

pub(crate) fn unsupported(what: &str) -> HttpError {
    HttpError::new(404, format!("not supported by Tina: {what}"))
}
