//! vLLM's `prompt_logprobs`: the top tokens at each position of a prompt, by their ids. Distillation
//! requests them from its teacher.

use std::collections::{HashMap, hash_map::Entry};

use serde::{Serialize, Serializer};
use serde_json::{Map, Value};
use tina_model::{ModelError, PositionLogProbs, Tokenizer};

use crate::{ApiError, choice::Choice, request::GenerationRequest};

const FIELD: &str = "prompt_logprobs";
const MAX_TOP_TOKENS: usize = 256;
/// The maximum number of log-probs in a response. Each takes about 65 bytes.
const MAX_LOGPROBS: usize = 1 << 23;
/// JSON has no minus infinity, for which vLLM writes this number.
const IMPOSSIBLE_LOGPROB: f32 = -9999.0;

/// Refuses a request whose response would be too large, or couldn't hold the log-probs.
pub(crate) fn check(plan: &GenerationRequest) -> Result<(), ApiError> {
    let Some(count) = plan.prompt_logprobs else {
        return Ok(());
    };
    if count > MAX_TOP_TOKENS {
        let problem = format!("must be from 0 to {MAX_TOP_TOKENS}");
        return Err(ApiError::field(FIELD, problem));
    }
    if plan.stream {
        return Err(ApiError::field(FIELD, "needs stream: false"));
    }

    let tokens: usize = plan.prompts.iter().map(Vec::len).sum();
    let logprobs = tokens * plan.count as usize * (count + 1);
    if logprobs > MAX_LOGPROBS {
        let problem = format!(
            "the response would have {logprobs} log-probs, and the limit is {MAX_LOGPROBS}; send fewer prompts, \
             or ask for fewer top tokens"
        );
        return Err(ApiError::field(FIELD, problem));
    }
    Ok(())
}

#[derive(Serialize)]
struct Response<'a> {
    #[serde(flatten)]
    other_fields: &'a Map<String, Value>,
    choices: Vec<ScoredChoice<'a>>,
}

#[derive(Serialize)]
struct ScoredChoice<'a> {
    #[serde(flatten)]
    other_fields: &'a Value,
    /// The first token has no context, and so no log-probs.
    prompt_logprobs: Vec<Option<Position<'a>>>,
}

/// The top tokens at a position, and the prompt's own token if it isn't among them.
#[derive(Clone, Copy)]
struct Position<'a> {
    token: u32,
    logprobs: &'a PositionLogProbs,
    count: usize,
    texts: &'a HashMap<u32, String>,
}

#[derive(Serialize)]
struct RankedToken<'a> {
    logprob: Option<f32>,
    rank: Option<usize>,
    decoded_token: Option<&'a String>,
}

impl<'a> Position<'a> {
    fn entry(self, id: u32, logprob: Option<f32>, rank: Option<usize>) -> (u32, RankedToken<'a>) {
        // Unlike `max`, `clamp` keeps NaN, which is written as null.
        let token = RankedToken {
            logprob: logprob.map(|logprob| logprob.clamp(IMPOSSIBLE_LOGPROB, f32::INFINITY)),
            rank,
            decoded_token: self.texts.get(&id),
        };
        (id, token)
    }
}

impl Serialize for Position<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let top = self.logprobs.top_tokens.iter().take(self.count).zip(1..);
        let top = top.map(|((id, logprob), rank)| self.entry(*id, Some(*logprob), Some(rank)));
        let mut entries = Vec::from_iter(top);
        if entries.iter().all(|(id, _)| *id != self.token) {
            entries.push(self.entry(self.token, self.logprobs.logprob, self.logprobs.rank));
        }
        serializer.collect_map(entries)
    }
}

/// Writes the response `whole` as text, with the log-probs added to its choices. They never become a
/// [`Value`], which would take ten times the memory of the text.
pub(crate) fn write(
    mut whole: Value,
    plan: &GenerationRequest,
    choices: &[Choice],
    tokenizer: &Tokenizer,
) -> Result<String, ApiError> {
    let texts = token_texts(plan, choices, tokenizer)?;
    let Some(other_fields) = whole.as_object_mut() else {
        return Err(ApiError::internal("the response is not an object"));
    };
    let written = other_fields.shift_remove("choices").unwrap_or_default();

    let mut scored = Vec::with_capacity(choices.len());
    for choice in choices {
        let tokens = plan.prompt_of(choice.index).iter().skip(1);
        let mut positions = vec![None];
        for (token, logprobs) in tokens.zip(&choice.prompt_logprobs) {
            positions.push(Some(Position {
                token: *token,
                logprobs,
                count: plan.prompt_logprobs.unwrap_or(0),
                texts: &texts,
            }));
        }
        scored.push(ScoredChoice {
            other_fields: &written[choice.index],
            prompt_logprobs: positions,
        });
    }

    let response = Response {
        other_fields,
        choices: scored,
    };
    serde_json::to_string(&response).map_err(ApiError::internal)
}

/// Decodes each token of the response once.
fn token_texts(
    plan: &GenerationRequest,
    choices: &[Choice],
    tokenizer: &Tokenizer,
) -> Result<HashMap<u32, String>, ModelError> {
    let positions = choices.iter().flat_map(|choice| &choice.prompt_logprobs);
    let top_tokens = positions.flat_map(|position| &position.top_tokens);
    let prompt_tokens = plan.prompts.iter().flatten();

    let mut texts = HashMap::new();
    for id in top_tokens.map(|(id, _)| id).chain(prompt_tokens) {
        if let Entry::Vacant(entry) = texts.entry(*id) {
            entry.insert(tokenizer.decode(&[*id], false)?);
        }
    }
    Ok(texts)
}
