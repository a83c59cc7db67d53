//! vLLM's `/inference/v1/generate`, which takes token ids and returns sampled token ids with their
//! log-probs. RL trainers use it to avoid retokenizing text.

use serde_json::{Map, Value, json};
use tina_grammar::Grammar;
use tina_proto::v1::{Completion, FinishReason};

use crate::{
    ApiError, ServedModel, answer,
    engines::EngineHandle,
    grammar,
    reply::usage,
    request::{self, Fields, GenerationRequest},
};

pub(crate) fn plan(
    body: &Map<String, Value>,
    served: &ServedModel,
) -> Result<GenerationRequest, ApiError> {
    let fields = Fields(body);
    fields.refuse("stream", |value| value == false)?;
    fields.refuse("features", |_| false)?;
    let prompt = fields.get("token_ids")?.unwrap_or_default();
    let params: Map<String, Value> = fields.get("sampling_params")?.unwrap_or_default();
    let params = Fields(&params);
    let max_tokens = params.get("max_tokens")?.unwrap_or(u32::MAX);
    if max_tokens == 0 {
        return Err(ApiError::field("max_tokens", "must be 1 or more"));
    }
    let ranked = params.get("logprobs")?;
    if ranked > Some(1) {
        let message = "must be 0 or 1; only the sampled token's log-prob is returned";
        return Err(ApiError::field("logprobs", message));
    }
    let plan = GenerationRequest {
        top_logprobs: ranked,
        ..GenerationRequest::default()
    };
    let prompts = ("token_ids", vec![prompt]);
    let mut plan = request::common(plan, params, &served.format, prompts, max_tokens)?;
    plan.params.form = Grammar::to_wire(grammar::for_response(params)?);
    Ok(plan)
}

pub(crate) async fn answer(
    plan: &GenerationRequest,
    engine: &EngineHandle,
) -> Result<Value, ApiError> {
    let completions = answer::sample(plan, engine).await?.all().await?;
    let prompt = plan.prompts.iter().map(Vec::len).sum::<usize>();
    let sampled: usize = completions.iter().map(|one| one.tokens.len()).sum();
    let choices = completions.iter().map(|one| choice(one, plan));
    Ok(json!({
        "request_id": format!("generate-{}", completions.first().map_or(0, |one| one.group_id)),
        "choices": choices.collect::<Vec<_>>(),
        "usage": usage(prompt, sampled),
    }))
}

/// Serializes one completion. Its log-probs come from the distribution that was actually sampled,
/// after temperature and truncation (such as top-p).
fn choice(completion: &Completion, plan: &GenerationRequest) -> Value {
    let logprobs = plan.top_logprobs.map(|_| {
        let places = completion.tokens.iter().zip(&completion.logprobs);
        let places = places.map(|(token, logprob)| {
            json!({
                "token": format!("token_id:{token}"), "token_id": token, "logprob": logprob,
                "bytes": null, "top_logprobs": [],
            })
        });
        json!({"content": places.collect::<Vec<_>>()})
    });
    let reason = match completion.finish_reason() {
        FinishReason::Length => "length",
        _ => "stop",
    };
    json!({
        "index": completion.sample_index, "token_ids": completion.tokens, "finish_reason": reason,
        "logprobs": logprobs,
    })
}
