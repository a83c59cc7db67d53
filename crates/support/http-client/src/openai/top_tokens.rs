//! Requests the ids and log-probs of the likeliest tokens at each position of a given text.
//!
//! OpenAI's `top_logprobs` name tokens by their text, which several tokens can share. vLLM and
//! `tina serve` therefore get `prompt_logprobs`. SGLang ignores that field, and has ids only in its
//! own route `/generate`.

use std::{
    collections::{BTreeMap, HashSet},
    sync::atomic::Ordering::Relaxed,
};

use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::json;

use super::{OpenAiServer, ResponseBody, ServerError, parse_value};
use crate::request::RequestError;

/// vLLM writes minus infinity as this number, and SGLang as null.
const IMPOSSIBLE_LOGPROB: f32 = -9999.0;
/// How far the probabilities at a position may add up to more than 1, if a server rounds them to bf16.
const MAX_ROUNDING: f64 = 0.01;
/// A token beyond the vocabulary that is likelier than this can't be mere padding.
const MAX_PADDING_PROBABILITY: f32 = 1e-3;

/// A prompt and its continuation.
#[derive(Clone, Debug)]
pub struct PromptedText {
    pub tokens: Vec<u32>,
    /// The number of leading tokens that get no top tokens. It is at least 1.
    pub prompt_len: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct TopTokensRequest<'a> {
    pub texts: &'a [PromptedText],
    /// The number of tokens at each position, which is at most `vocab_size`.
    pub k: usize,
    /// The size of the caller's vocabulary.
    pub vocab_size: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TopToken {
    pub id: u32,
    /// The log-prob at temperature 1, which is finite.
    pub logprob: f32,
}

impl TopToken {
    fn new(id: u32, logprob: Option<f32>) -> Self {
        let logprob = logprob
            .unwrap_or(IMPOSSIBLE_LOGPROB)
            .max(IMPOSSIBLE_LOGPROB);
        Self { id, logprob }
    }
}

/// The top tokens at each position after a text's prompt.
type Positions = Vec<Vec<TopToken>>;

/// What a response to a valid request can have wrong.
#[derive(Debug, thiserror::Error)]
enum Defect {
    #[error(
        "the server has neither vLLM's `prompt_logprobs` nor SGLang's `/generate`, so it doesn't return token ids"
    )]
    NoIds,
    #[error("the server returned {found} {what} instead of {expected}")]
    Count {
        what: &'static str,
        found: usize,
        expected: usize,
    },
    #[error("the server returned token {0} twice at one position")]
    Repeated(u32),
    #[error("the server returned token {0}, which the policy's vocabulary lacks")]
    Vocabulary(u32),
    #[error("the server returned no finite log-prob at a position; check its model for overflows")]
    NotFinite,
    #[error(
        "the server's probabilities at a position add up to {0:.3e}; with vLLM, remove `--logprobs-mode`"
    )]
    Sum(f64),
}

#[derive(Deserialize)]
struct VllmResponse {
    choices: Vec<VllmChoice>,
}

#[derive(Deserialize)]
struct VllmChoice {
    index: usize,
    /// The keys are token ids. The text's own token is added to the top tokens.
    prompt_logprobs: Option<Vec<Option<BTreeMap<u32, VllmToken>>>>,
}

#[derive(Deserialize)]
struct VllmToken {
    logprob: Option<f32>,
}

#[derive(Deserialize)]
struct SglangOutput {
    meta_info: SglangMetaInfo,
}

#[derive(Deserialize)]
struct SglangMetaInfo {
    /// The list begins at the token `logprob_start_len`, whose entry is null.
    input_top_logprobs: Vec<Option<Vec<SglangToken>>>,
}

/// A token's log-prob, id and text.
#[derive(Deserialize)]
struct SglangToken(Option<f32>, u32, IgnoredAny);

impl OpenAiServer {
    /// Returns, for each text and each token after its prompt, the `k` tokens that the model finds
    /// likeliest in its place. They are different, in the vocabulary, and in descending order.
    ///
    /// # Errors
    /// Fails like [`OpenAiServer::request`], or if the server doesn't return such tokens.
    pub fn top_tokens(
        &self,
        request: &TopTokensRequest<'_>,
    ) -> Result<Vec<Positions>, ServerError> {
        let mut texts = self.unchecked_top_tokens(request)?;
        check_texts(&mut texts, request).map_err(|defect| self.error(&defect))?;
        Ok(texts)
    }

    fn error(&self, defect: &Defect) -> ServerError {
        RequestError::bad_response(&self.base, defect).into()
    }

    fn unchecked_top_tokens(
        &self,
        request: &TopTokensRequest<'_>,
    ) -> Result<Vec<Positions>, ServerError> {
        if self.is_sglang.load(Relaxed) {
            return self.sglang_top_tokens(request);
        }
        if let Some(texts) = self.vllm_top_tokens(request)? {
            return Ok(texts);
        }

        match self.sglang_top_tokens(request) {
            Ok(texts) => {
                self.is_sglang.store(true, Relaxed);
                Ok(texts)
            }
            Err(error) if matches!(error.status(), Some(404 | 405)) => {
                Err(self.error(&Defect::NoIds))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns `None` if the server ignores `prompt_logprobs`.
    fn vllm_top_tokens(
        &self,
        request: &TopTokensRequest<'_>,
    ) -> Result<Option<Vec<Positions>>, ServerError> {
        let prompts = Vec::from_iter(request.texts.iter().map(|text| &text.tokens));
        // vLLM rejects `max_tokens = 0` without `echo`, so one unused token is generated.
        let body = json!({
            "prompt": prompts, "prompt_logprobs": request.k, "max_tokens": 1, "temperature": 0,
        });
        let url = format!("{}/completions", self.base);
        let VllmResponse { mut choices } = self.request_as(&url, body, parse_typed)?;
        choices.sort_by_key(|choice| choice.index);

        let mut texts = Vec::with_capacity(choices.len());
        for (choice, text) in choices.into_iter().zip(request.texts) {
            let Some(positions) = choice.prompt_logprobs else {
                return Ok(None);
            };
            let positions = positions.into_iter().skip(text.prompt_len).map(|position| {
                let tokens = position.into_iter().flatten();
                Vec::from_iter(tokens.map(|(id, token)| TopToken::new(id, token.logprob)))
            });
            texts.push(positions.collect());
        }
        Ok(Some(texts))
    }

    fn sglang_top_tokens(
        &self,
        request: &TopTokensRequest<'_>,
    ) -> Result<Vec<Positions>, ServerError> {
        let inputs = Vec::from_iter(request.texts.iter().map(|text| &text.tokens));
        let starts = request.texts.iter().map(|text| text.prompt_len - 1);
        let mut body = json!({
            "input_ids": inputs, "sampling_params": {"max_new_tokens": 0, "temperature": 0},
            "return_logprob": true, "logprob_start_len": Vec::from_iter(starts),
            "top_logprobs_num": request.k,
        });
        // Only SGLang's OpenAI routes take the model `BASE:ADAPTER` to mean an adapter.
        if let Some((_, adapter)) = self.model.as_ref().and_then(|name| name.split_once(':')) {
            body["lora_path"] = json!(adapter);
        }
        let root = self.base.strip_suffix("/v1").unwrap_or(&self.base);
        let outputs: Vec<SglangOutput> =
            self.request_as(&format!("{root}/generate"), body, parse_typed)?;

        let mut texts = Vec::with_capacity(outputs.len());
        for output in outputs {
            let positions = output.meta_info.input_top_logprobs.into_iter().skip(1);
            let positions = positions.map(|position| {
                let tokens = position.into_iter().flatten();
                Vec::from_iter(tokens.map(|SglangToken(logprob, id, _)| TopToken::new(id, logprob)))
            });
            texts.push(positions.collect());
        }
        Ok(texts)
    }
}

/// Parses a response without building a `Value`, which would take ten times the memory of its text.
fn parse_typed<T: DeserializeOwned>(response: &ResponseBody<'_>) -> Result<T, RequestError> {
    let ResponseBody { url, text, .. } = response;
    serde_json::from_str(text).or_else(|error| {
        // The body may report an error, or not be JSON at all.
        parse_value(response)?;
        let message = format!("the response has an unknown format: {error}");
        Err(RequestError::bad_response(url, message))
    })
}

fn check_count(what: &'static str, found: usize, expected: usize) -> Result<(), Defect> {
    if found == expected {
        return Ok(());
    }
    Err(Defect::Count {
        what,
        found,
        expected,
    })
}

fn check_texts(texts: &mut [Positions], request: &TopTokensRequest<'_>) -> Result<(), Defect> {
    check_count("texts", texts.len(), request.texts.len())?;
    for (positions, text) in texts.iter_mut().zip(request.texts) {
        let expected = text.tokens.len().saturating_sub(text.prompt_len);
        check_count("positions", positions.len(), expected)?;
        for tokens in positions {
            check_position(tokens, request)?;
        }
    }
    Ok(())
}

/// Reduces a position to its top k tokens in descending order, and checks them.
fn check_position(
    tokens: &mut Vec<TopToken>,
    request: &TopTokensRequest<'_>,
) -> Result<(), Defect> {
    tokens.sort_by(|a, b| b.logprob.total_cmp(&a.logprob).then(a.id.cmp(&b.id)));
    tokens.truncate(request.k);
    check_count("top tokens", tokens.len(), request.k)?;

    // NaN arrives as null too, but it fills a whole position.
    let sum: f64 = tokens.iter().map(|top| f64::from(top.logprob).exp()).sum();
    if sum == 0.0 {
        return Err(Defect::NotFinite);
    }
    if sum > 1.0 + MAX_ROUNDING {
        return Err(Defect::Sum(sum));
    }

    let mut ids = HashSet::with_capacity(tokens.len());
    if let Some(repeated) = tokens.iter().find(|top| !ids.insert(top.id)) {
        return Err(Defect::Repeated(repeated.id));
    }

    // Models of one family pad their vocabulary to different sizes, such as Qwen2.5's 151,936 and
    // 152,064. The caller's last ids, which are then padding too, stand in for those that it lacks.
    let vocab_size = request.vocab_size as u32;
    let mut unused = (0..vocab_size).rev().filter(|id| !ids.contains(id));
    for top in tokens.iter_mut().filter(|top| top.id >= vocab_size) {
        if top.logprob.exp() > MAX_PADDING_PROBABILITY {
            return Err(Defect::Vocabulary(top.id));
        }
        top.id = unused.next().ok_or(Defect::Vocabulary(top.id))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
