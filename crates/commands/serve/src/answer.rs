//! Executes a validated request and turns the engine's events into choices or streaming chunks.

use std::{
    hash::{BuildHasher as _, Hasher as _, RandomState},
    time::Duration,
};

use tina_base::digest::sha256;
use tina_model::{PositionLogProbs, Tokenizer};
use tina_proto::v1::FinishReason;
use tokio::{sync::mpsc, time::timeout};

use crate::{
    ApiError,
    choice::Choice,
    engines::{Completions, EngineHandle, SampleEvent},
    logprobs,
    reply::{Reply, ResponseWriter},
    request::GenerationRequest,
};

/// The time without an event after which a server-sent event stream sends a keep-alive comment.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a client may go without reading before its stream is closed. A stalled stream occupies
/// an inference engine that another adapter may need.
const CLIENT_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The server-sent events of one request.
#[derive(Debug)]
pub(crate) struct EventStream {
    pub(crate) writer: Box<dyn ResponseWriter>,
    pub(crate) client: mpsc::Sender<Result<String, std::convert::Infallible>>,
}

impl EventStream {
    async fn send(&mut self, text: String) -> Result<(), ApiError> {
        if text.is_empty() {
            return Ok(());
        }
        let sent = self
            .client
            .send_timeout(Ok(text), CLIENT_READ_TIMEOUT)
            .await;
        sent.map_err(|_| ApiError::new(499, "the client disconnected"))
    }

    /// Streams the response. If the client disconnects, generation is cancelled.
    pub(crate) async fn run(mut self, reply: &Reply, engine: &EngineHandle, tokenizer: &Tokenizer) {
        let client = self.client.clone();
        let last = tokio::select! {
            choices = answer(reply, engine, tokenizer, Some(&mut self)) => choices,
            () = client.closed() => return,
        };
        let last = match last {
            Ok(choices) => self.writer.end(reply, &choices),
            Err(error) => self.writer.fail(reply, &error),
        };
        // Ignore a failed send, because the client may have disconnected.
        let _ = self.send(last).await;
    }
}

/// Generates all choices of a request. If `events` is given, the choices are also streamed to it as
/// tokens arrive.
pub(crate) async fn answer(
    reply: &Reply,
    engine: &EngineHandle,
    tokenizer: &Tokenizer,
    mut events: Option<&mut EventStream>,
) -> Result<Vec<Choice>, ApiError> {
    let plan = &reply.plan;
    let choices =
        (0..plan.prompts.len() * plan.count as usize).map(|at| Choice::new(at, plan, tokenizer));
    let mut choices: Vec<Choice> = choices.collect::<Result<_, _>>()?;
    if only_scores(plan) {
        for choice in &mut choices {
            score(choice, reply, engine, tokenizer).await?;
            stream_choice(reply, choice, events.as_deref_mut()).await?;
        }
        return Ok(choices);
    }
    let mut completions = sample(plan, engine).await?;
    let mut left = choices.len();
    while left > 0 {
        let Ok(event) = timeout(KEEP_ALIVE_INTERVAL, completions.recv()).await else {
            if let Some(events) = &mut events {
                events.send(": wait\n\n".to_owned()).await?;
            }
            continue;
        };
        let (at, event) = event.ok_or_else(|| ApiError::internal("the engine has stopped"))?;
        let choice = &mut choices[at];
        match event {
            SampleEvent::Tokens(tokens) => choice.push(&tokens, tokenizer)?,
            SampleEvent::Completed(completion) => {
                left -= 1;
                choice.finish(completion.finish_reason(), reply, tokenizer)?;
                let prompt = plan.prompt_of(at);
                if let Some(count) = plan.prompt_logprobs {
                    choice.prompt_logprobs = engine.ranked(prompt.to_vec(), 0, count).await?;
                }
                if let Some(count) = plan.top_logprobs {
                    let first = if plan.echo { 0 } else { prompt.len() - 1 };
                    let tokens = [prompt, &choice.tokens[..]].concat();
                    let ranked = engine.ranked(tokens, first, count).await?;
                    add_logprobs(choice, &ranked, plan, tokenizer)?;
                }
            }
            SampleEvent::Failed(error) => return Err(ApiError::internal(error)),
        }
        // Store the conversation before sending the last chunk, because a client may send feedback
        // on it as soon as that chunk arrives.
        if left == 0
            && let Some(feedback) = engine.feedback()
        {
            feedback.remember(reply, &choices);
        }
        stream_choice(reply, &mut choices[at], events.as_deref_mut()).await?;
    }
    Ok(choices)
}

pub(crate) async fn sample(
    plan: &GenerationRequest,
    engine: &EngineHandle,
) -> Result<Completions, ApiError> {
    engine.check_grammar(plan).await?;
    let seed = plan
        .seed
        .unwrap_or_else(|| RandomState::new().build_hasher().finish());
    let key = sha256(&seed.to_le_bytes());
    Ok(engine.sample(&plan.prompts, plan.count, &plan.params, key)?)
}

async fn stream_choice(
    reply: &Reply,
    choice: &mut Choice,
    events: Option<&mut EventStream>,
) -> Result<(), ApiError> {
    let Some(events) = events else { return Ok(()) };
    let text = events.writer.events(reply, choice)?;
    events.send(text).await
}

/// Returns whether the request needs only one forward pass over the prompt. Evaluation harnesses
/// that compute log-likelihoods send thousands of such requests.
fn only_scores(plan: &GenerationRequest) -> bool {
    let params = &plan.params;
    let is_teacher_request =
        plan.prompt_logprobs.is_some() && plan.top_logprobs.is_none() && !plan.has_grammar();
    let samples_nothing =
        params.max_tokens == 0 || (params.max_tokens == 1 && params.temperature == 0.0);
    (plan.echo || is_teacher_request) && samples_nothing
}

async fn score(
    choice: &mut Choice,
    reply: &Reply,
    engine: &EngineHandle,
    tokenizer: &Tokenizer,
) -> Result<(), ApiError> {
    let plan = &reply.plan;
    let count = plan.top_logprobs.unwrap_or(0).max(1);
    let prompt = plan.prompt_of(choice.index).to_vec();
    let prompt_count = plan.prompt_logprobs.unwrap_or(0);
    let mut ranked = engine.ranked(prompt, 0, count.max(prompt_count)).await?;
    if plan.prompt_logprobs.is_some() {
        choice.prompt_logprobs.clone_from(&ranked);
        for position in &mut ranked {
            position.top_tokens.truncate(count);
        }
    }

    let mut reason = FinishReason::Length;
    if plan.params.max_tokens > 0
        && let Some(last) = ranked.last_mut()
        && let Some((token, logprob)) = last.top_tokens.first().copied()
    {
        last.logprob = Some(logprob);
        choice.push(&[token], tokenizer)?;
        if plan.params.stop_token_ids.contains(&token) {
            reason = FinishReason::Stop;
        }
    }
    choice.finish(reason, reply, tokenizer)?;
    if plan.top_logprobs.is_some() {
        add_logprobs(choice, &ranked, plan, tokenizer)?;
    }
    Ok(())
}

/// Sets the choice's log-probs from `ranked`, which has one entry per token. Its first entry is for
/// the first completion token, or for the second prompt token if the prompt is echoed.
fn add_logprobs(
    choice: &mut Choice,
    ranked: &[PositionLogProbs],
    plan: &GenerationRequest,
    tokenizer: &Tokenizer,
) -> Result<(), ApiError> {
    let (echoed, unknown) = if plan.echo {
        (
            plan.prompt_of(choice.index),
            Some(PositionLogProbs::default()),
        )
    } else {
        (&[][..], None)
    };
    let tokens = echoed.iter().chain(&choice.tokens).copied();
    let places: Vec<(u32, &PositionLogProbs)> = tokens.zip(unknown.iter().chain(ranked)).collect();
    choice.logprobs = logprobs::write(plan, tokenizer, &places)?;
    Ok(())
}
