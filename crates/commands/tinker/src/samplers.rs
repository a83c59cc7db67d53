//! Samples from adapter snapshots. Each snapshot has its own inference engine, the same kind that
//! generates rollouts in training.

use std::{path::PathBuf, sync::Arc, time::Duration};

use prost::Message as _;
use serde::Deserialize;
use serde_json::{Value, json};
use tina_base::digest::Sha256;
use tina_config::MAX_STOPS;
use tina_model::{Distribution, ModelError, PositionLogProbs};
use tina_net::http::HttpError;
use tina_proto::v1::{Completion, FinishReason, SamplingParams};
use tina_serve::engines::EngineHandle;

use crate::{
    calls::Reply,
    requests::EndedSamples,
    service::{POLL, SNAPSHOTS, Service},
    wire,
};

/// The limit of `num_samples` in one call.
pub(crate) const MAX_SAMPLES: u32 = 1024;

/// The size of each client's range of sequence numbers when several clients use the same sampler.
/// The first client numbers its calls from 0, and the n-th additional client from `n*CLONE`.
const CLONE: u64 = 1_000_000_000;

/// The request body of `asample`, the Tinker API's sampling call.
#[derive(Debug, Deserialize)]
pub(crate) struct SampleRequest {
    pub(crate) sampling_session_id: String,
    pub(crate) seq_id: u64,
    pub(crate) num_samples: u32,
    prompt: ModelInput,
    #[serde(default)]
    sampling_params: Params,
    #[serde(default)]
    prompt_logprobs: Option<bool>,
    /// If set, only this many tokens at the end of the prompt get log-probs.
    prompt_logprobs_last_n: Option<usize>,
    #[serde(default)]
    topk_prompt_logprobs: usize,
    #[serde(default)]
    topk_sample_logprobs: usize,
}

#[derive(Debug, Deserialize)]
struct ModelInput {
    chunks: Vec<Chunk>,
}

#[derive(Debug, Deserialize)]
struct Chunk {
    /// The token ids of this chunk of the prompt, or `None` if the chunk is an image or audio.
    #[serde(default)]
    tokens: Option<Vec<u32>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Params {
    max_tokens: Option<u32>,
    seed: Option<u64>,
    temperature: Option<f32>,
    top_k: Option<i64>,
    top_p: Option<f32>,
    stop: Option<Stop>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Stop {
    Text(String),
    Ids(Vec<u32>),
    Texts(Vec<String>),
}

impl SampleRequest {
    /// Validates the request, and returns the prompt and the sampling parameters.
    pub(crate) fn plan(&self, service: &Service) -> Result<(Vec<u32>, SamplingParams), HttpError> {
        let refuse = |problem: String| Err(HttpError::bad_request(problem));
        let samples = self.num_samples;
        if !(1..=MAX_SAMPLES).contains(&samples) {
            return refuse(format!(
                "num_samples is {samples}, expected 1 to {MAX_SAMPLES}"
            ));
        }
        let mut prompt = Vec::new();
        for chunk in &self.prompt.chunks {
            match &chunk.tokens {
                Some(tokens) => prompt.extend(tokens),
                None => return refuse("images and audio are not supported by Tina".to_owned()),
            }
        }
        let config = &service.served.format.text.config;
        let room = config.max_positions.saturating_sub(prompt.len()) as u32;
        if prompt.is_empty() || room == 0 {
            return refuse(format!(
                "the prompt has {} tokens; it must be non-empty and shorter than the model's \
                 context of {} tokens",
                prompt.len(),
                config.max_positions
            ));
        }
        let vocabulary = config.vocab_size;
        if let Some(id) = prompt.iter().find(|id| **id as usize >= vocabulary) {
            return refuse(format!(
                "token id {id} is outside the vocabulary of {vocabulary} tokens"
            ));
        }
        let request = &self.sampling_params;
        let ends = || service.served.format.text.stop_token_ids.clone();
        let (stop_token_ids, stop) = match &request.stop {
            None => (ends(), Vec::new()),
            Some(Stop::Ids(ids)) => (ids.clone(), Vec::new()),
            Some(Stop::Text(text)) => (ends(), vec![text.clone()]),
            Some(Stop::Texts(texts)) => (ends(), texts.clone()),
        };
        if stop.len() > MAX_STOPS
            || stop_token_ids.len() > MAX_STOPS
            || stop.iter().any(String::is_empty)
        {
            return refuse(format!(
                "the sampling parameter stop may have at most {MAX_STOPS} entries, and none may be empty"
            ));
        }
        let distribution = Distribution {
            temperature: request.temperature.unwrap_or(1.0),
            top_p: request.top_p.unwrap_or(1.0),
            top_k: request.top_k.unwrap_or(-1).max(0) as u32,
            min_p: 0.0,
        };
        let checked = distribution.check().map_err(ModelError::from);
        checked.map_err(|error| HttpError::bad_request(error.to_string()))?;
        let params = SamplingParams {
            temperature: distribution.temperature,
            top_p: distribution.top_p,
            top_k: distribution.top_k,
            min_p: distribution.min_p,
            max_tokens: request.max_tokens.unwrap_or(room).clamp(1, room),
            stop_token_ids,
            stop,
            form: String::new(),
        };
        Ok((prompt, params))
    }

    /// Derives the sampling RNG key. Even without a seed, the same call on the same weights gives
    /// the same completions.
    fn key(&self, prompt: &[u32]) -> [u8; 32] {
        let mut key = Sha256::default();
        match self.sampling_params.seed {
            Some(seed) => key.update(seed.to_le_bytes()),
            None => {
                key.update(self.seq_id.to_be_bytes());
                key.update(wire::token_bytes(prompt));
            }
        }
        key.finish()
    }

    /// Samples completions, and computes the prompt's log-probs if the client wants them.
    pub(crate) async fn reply(
        &self,
        service: &Arc<Service>,
        (prompt, params): (Vec<u32>, SamplingParams),
    ) -> Result<Reply, HttpError> {
        let adapter = service.adapter_of(&self.sampling_session_id)?;
        let engine = service.engines.get(adapter).await?;
        let (prompts, key) = (std::slice::from_ref(&prompt), self.key(&prompt));
        let completions = engine.sample(prompts, self.num_samples, &params, key)?;
        let mut response = wire::SampleResponse::default();
        for completion in completions.all().await? {
            let ranked = match self.topk_sample_logprobs {
                0 => None,
                k => {
                    let all = [&prompt[..], &completion.tokens].concat();
                    let mut places = engine.ranked(all, prompt.len() - 1, k).await?;
                    places.truncate(completion.tokens.len());
                    Some(topk(&places, k))
                }
            };
            response.sequences.push(sequence(&completion, ranked));
        }
        if self.prompt_logprobs == Some(true) || self.topk_prompt_logprobs > 0 {
            self.add_prompt_logprobs(&prompt, &engine, &mut response)
                .await?;
        }
        Ok(Reply::Proto(response.encode_to_vec()))
    }

    async fn add_prompt_logprobs(
        &self,
        prompt: &[u32],
        engine: &EngineHandle,
        response: &mut wire::SampleResponse,
    ) -> Result<(), HttpError> {
        let k = self.topk_prompt_logprobs;
        let mut places = engine.ranked(prompt.to_vec(), 0, k).await?;
        places.pop();
        // The first token has no log-prob, because nothing comes before it.
        places.insert(0, PositionLogProbs::default());
        let scored = self.prompt_logprobs_last_n.unwrap_or(places.len());
        let skipped = places.len().saturating_sub(scored);
        places[..skipped].fill_with(PositionLogProbs::default);
        let logprobs = places.iter().map(|place| place.logprob.unwrap_or(f32::NAN));
        response.prompt_logprobs = Some(wire::f32_bytes(&logprobs.collect::<Vec<_>>()));
        response.topk_prompt_logprobs = (k > 0).then(|| topk(&places, k));
        Ok(())
    }
}

impl Service {
    /// The folder of a sampler's adapter, or `None` for the base model.
    pub(crate) fn adapter_of(&self, sampler: &str) -> Result<Option<PathBuf>, HttpError> {
        let state = self.state();
        let found = state.samplers.get(sampler);
        let folder = found.map(|sampler| sampler.folder.clone());
        folder.ok_or_else(|| {
            HttpError::bad_request(format!(
                "there is no sampler {sampler}: its session has ended, or {SNAPSHOTS} newer \
                 snapshots replaced it (save with a name to keep one)"
            ))
        })
    }

    pub(crate) fn sampler(&self, id: &str) -> Result<Value, HttpError> {
        let state = self.state();
        let sampler = state.samplers.get(id).ok_or_else(|| no_sampler(id))?;
        Ok(json!({"sampler_id": id, "base_model": self.names.first(), "model_path": sampler.path}))
    }

    /// Registers an additional client of a sampler, and returns the client's index n. That client
    /// numbers its calls from `n*CLONE`, so they don't collide with those of other clients.
    pub(crate) fn join(&self, id: &str) -> Result<Value, HttpError> {
        let mut state = self.state();
        let sampler = state.samplers.get_mut(id).ok_or_else(|| no_sampler(id))?;
        sampler.clones += 1;
        Ok(json!({"type": "join_sampling_session", "client_counter": sampler.clones}))
    }

    /// Lists the sample requests that have finished since the client's last poll, so that it
    /// needn't poll each one.
    pub(crate) async fn ended_samples(&self, request: EndedSamples) -> Value {
        let prefix = format!("{}#", request.target.sampling_session_id);
        let is_its = |call: &str| {
            let number = call.strip_prefix(&prefix).map(str::parse::<u64>);
            matches!(number, Some(Ok(number)) if number / CLONE == request.target.cloned_sampler_id)
        };
        let most = match request.timeout.map(Duration::try_from_secs_f64) {
            Some(Ok(most)) => most.min(POLL),
            _ => POLL,
        };
        let (ended, cursor) = self.futures.ended(request.prev_cursor, most, is_its).await;
        let completion = |(id, bytes)| json!({"state": "finished", "request_id": id, "response_payload_uncompressed_size": bytes});
        json!({"completions": ended.into_iter().map(completion).collect::<Vec<_>>(), "cursor": cursor})
    }
}

fn no_sampler(id: &str) -> HttpError {
    HttpError::new(404, format!("there is no sampler {id}"))
}

fn sequence(completion: &Completion, ranked: Option<wire::TopkLogprobs>) -> wire::SampledSequence {
    wire::SampledSequence {
        stop_reason: i32::from(completion.finish_reason() == FinishReason::Length),
        tokens: wire::token_bytes(&completion.tokens),
        logprobs: Some(wire::f32_bytes(&completion.logprobs)),
        topk_sampled_logprobs: ranked,
    }
}

fn topk(places: &[PositionLogProbs], k: usize) -> wire::TopkLogprobs {
    let cell = |place: &PositionLogProbs, at: usize| {
        place.top_tokens.get(at).copied().unwrap_or((0, -99_999.0))
    };
    let cells = places
        .iter()
        .flat_map(|place| (0..k).map(move |at| cell(place, at)));
    let (ids, logprobs): (Vec<u32>, Vec<f32>) = cells.unzip();
    wire::TopkLogprobs {
        token_ids: wire::token_bytes(&ids),
        logprobs: wire::f32_bytes(&logprobs),
        k: k as u32,
        length: places.len() as u32,
    }
}
