//! One episode: the model calls that a program makes until it returns a reward.
//!
//! A request is validated and becomes an [`AdmittedRequest`], which is sampled through a
//! [`ModelCall`]. The response is recorded in the episode's [`CallTree`] and sent to the client as
//! a [`Reply`].

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use serde_json::{Map, Value};
use tina_base::{
    GroupId,
    digest::{Digest, Sha256, sha256},
    threads::{self, run_blocking},
};
use tina_proto::v1::{self, SamplingParams};
use tina_results::Completion;
use tina_reward::RewardScore;
use tina_scoring::programs::{ProgramClock, ProgramResponse};
use tina_serve::{ApiError, ChatApi, ChatFormat, ChatRequest, ChatResponse, warn_once};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::{
    FinishedEpisode,
    conversation::{CallPrompt, CallTree},
    model_names,
};

/// The position of an episode in the run, its task and its sampling parameters.
#[derive(Clone, Debug, Default)]
pub struct EpisodeSpec {
    /// The group's id in the gRPC API. A group consists of several episodes of the same task.
    pub group_id: u64,
    pub sample_index: u32,
    /// The task, which is an unmodified dataset row.
    pub task: Value,
    /// A seed for the program's random number generator. All episodes of a group share it.
    pub seed: u64,
    pub evaluation: bool,
    /// Identifies the group. Sampling seeds are derived from it.
    pub key: Digest,
    pub params: SamplingParams,
    /// The number of times that the run had aborted all episodes when this one started.
    pub generation: u64,
}

#[derive(Debug)]
pub struct ModelCall {
    pub group_id: u64,
    pub sample_index: u32,
    /// The episode's [`EpisodeSpec::generation`].
    pub generation: u64,
    pub prompt: Vec<u32>,
    /// Identifies the prompt and seeds the sampling of its response.
    pub key: Digest,
    pub params: SamplingParams,
    /// Receives the completion. Dropping the sender ends the episode.
    pub answer: oneshot::Sender<Completion>,
}

/// The connection to the model and the limits that all episodes of an environment share.
pub(super) struct EpisodeModel {
    pub(super) format: ChatFormat,
    pub(super) calls: mpsc::UnboundedSender<ModelCall>,
    pub(super) max_calls: u32,
    /// The maximum conversation length in tokens, including responses.
    pub(super) max_tokens: usize,
    /// The configured names of the policy.
    pub(super) names: Vec<String>,
}

/// Identifies a request by its content, so that retries can be recognized.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct RequestKey {
    api: ChatApi,
    body: Digest,
}

/// A validated request whose response is being sampled.
struct AdmittedRequest {
    request: ChatRequest,
    prompt: CallPrompt,
    /// Identifies the prompt and seeds the sampling of its response.
    prompt_key: Digest,
    /// The id that the response will have, which is unique within the episode.
    response_id: u64,
}

#[derive(Clone)]
struct Reply {
    response: ChatResponse,
    /// The index of the call in the [`CallTree`].
    call_index: usize,
}

/// A channel that delivers the reply to a request. The value is `None` while the response is being
/// generated.
type PendingReply = watch::Receiver<Option<Result<Reply, ApiError>>>;

pub(super) struct Episode {
    spec: EpisodeSpec,
    model: Arc<EpisodeModel>,
    clock: ProgramClock,
    /// Limits the number of concurrent model calls.
    call_permits: Semaphore,
    state: Mutex<EpisodeState>,
}

#[derive(Default)]
struct EpisodeState {
    calls: CallTree,
    /// The response ids of all calls started so far.
    response_ids: HashSet<u64>,
    prompt_counts: HashMap<Digest, u32>,
    /// Maps the id of a tool call to the raw model output that it was parsed from.
    tool_calls: HashMap<String, String>,
    /// The latest reply to each request.
    replies: HashMap<RequestKey, PendingReply>,
    /// Replies whose clients disconnected before receiving them, oldest first.
    abandoned: HashMap<RequestKey, VecDeque<PendingReply>>,
    /// Whether a request was refused because of `max_calls` or `max_tokens`.
    hit_limit: bool,
    last_worker: Arc<str>,
    /// Whether the program has returned its reward.
    over: bool,
}

/// A client that is waiting for a reply. If it disconnects, the reply is kept for its next attempt,
/// because Claude Code and Codex retry requests without marking them as retries.
struct WaitingClient<'a> {
    episode: &'a Episode,
    key: RequestKey,
    reply: PendingReply,
    is_answered: bool,
}

impl Drop for WaitingClient<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            let mut state = self.episode.state();
            let abandoned = state.abandoned.entry(self.key).or_default();
            abandoned.push_back(self.reply.clone());
        }
    }
}

/// Returns the error for a call that arrives after the episode has ended.
pub(super) fn over() -> ApiError {
    ApiError {
        code: Some("episode_over"),
        ..ApiError::new(
            409,
            "the episode is over: the program has already returned its reward",
        )
    }
}

fn parse(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
    let body = serde_json::from_slice(body);
    body.map_err(|error| ApiError::new(400, format!("not a JSON object: {error}")))
}

fn limit(message: String) -> ApiError {
    ApiError {
        code: Some("episode_limit"),
        ..ApiError::new(400, message)
    }
}

impl Episode {
    pub(super) fn new(spec: EpisodeSpec, model: Arc<EpisodeModel>, clock: ProgramClock) -> Self {
        Self {
            spec,
            model,
            clock,
            call_permits: Semaphore::new(usize::from(GroupId::MAX_CALLS)),
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, EpisodeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state, or fails if the episode is over.
    fn open_state(&self) -> Result<MutexGuard<'_, EpisodeState>, ApiError> {
        let state = self.state();
        if state.over { Err(over()) } else { Ok(state) }
    }

    /// Handles a chat request. A retry (`is_retry`), or a repeat of a request whose client
    /// disconnected, gets the original reply instead of starting a second turn.
    pub(super) async fn chat(
        self: &Arc<Self>,
        api: ChatApi,
        body: Vec<u8>,
        is_retry: bool,
    ) -> Result<ChatResponse, ApiError> {
        let key = RequestKey {
            api,
            body: sha256(&body),
        };
        let reply = {
            let mut state = self.open_state()?;
            let mut known = state.abandoned.get_mut(&key).and_then(VecDeque::pop_front);
            if known.is_none() && is_retry {
                known = state.replies.get(&key).cloned();
            }
            known.unwrap_or_else(|| {
                let (sender, reply) = watch::channel(None);
                let call = Arc::clone(self).call(api, body);
                // Spawn a task so that the call continues if the client disconnects.
                threads::spawn(async move { drop(sender.send_replace(Some(call.await))) });
                state.replies.insert(key, reply.clone());
                reply
            })
        };

        let mut waiting = WaitingClient {
            episode: self,
            key,
            reply,
            is_answered: false,
        };
        let reply = waiting.reply.wait_for(Option::is_some).await;
        let reply = reply.map_err(|_| over())?.clone();
        waiting.is_answered = true;
        let reply = reply.ok_or_else(over)??;

        self.state().calls.deliver(reply.call_index);
        Ok(reply.response)
    }

    /// Samples the model's next turn for a request.
    async fn call(self: Arc<Self>, api: ChatApi, body: Vec<u8>) -> Result<Reply, ApiError> {
        let _room = self.call_permits.acquire().await.map_err(|_| over())?;
        let episode = Arc::clone(&self);
        let question = run_blocking(move || {
            let body = parse(&body)?;
            let admitted = episode.admit(&*api.to_chat(&body)?);
            let mut question = admitted.map_err(|error| api.error(error))?;
            let tokenizer = &episode.model.format.text.tokenizer;
            question.request.set_response_api(api, &body, tokenizer)?;
            Ok::<_, ApiError>(question)
        });
        let question = question.await.map_err(ApiError::internal)??;
        let (answer, answered) = oneshot::channel();
        let call = ModelCall {
            group_id: self.spec.group_id,
            sample_index: self.spec.sample_index,
            generation: self.spec.generation,
            prompt: question.request.prompt().to_vec(),
            key: question.prompt_key,
            params: self.params(&question.request),
            answer,
        };
        self.model.calls.send(call).map_err(|_| over())?;
        let _pause = self.clock.pause();
        let completion = answered.await.map_err(|_| over())?;
        let episode = Arc::clone(&self);
        let recorded = run_blocking(move || episode.record(question, &completion));
        recorded.await.map_err(ApiError::internal)?
    }

    /// Counts the prompt tokens of a request to the Anthropic Messages API.
    pub(super) async fn count(self: Arc<Self>, body: Vec<u8>) -> Result<usize, ApiError> {
        let counted = run_blocking(move || {
            let (api, format) = (ChatApi::Messages, &self.model.format);
            let body = parse(&body)?;
            let request = ChatRequest::read(&*api.to_chat(&body)?, format, |text| {
                let tokens = format.text.tokenizer.encode(text);
                tokens.map_err(|error| ApiError::field("messages", error))
            });
            Ok(request.map_err(|error| api.error(error))?.prompt().len())
        });
        counted.await.map_err(ApiError::internal)?
    }

    /// Validates a chat completions request and counts it toward `environment.max_calls`.
    fn admit(&self, body: &Map<String, Value>) -> Result<AdmittedRequest, ApiError> {
        let mut state = self.open_state()?;
        let name = body.get("model").and_then(Value::as_str);
        model_names::check(name.unwrap_or_default(), &self.model.names)?;
        self.warn_of_sampling_fields(body);

        let most = self.model.max_calls;
        if state.response_ids.len() >= most as usize {
            state.hit_limit = true;
            return Err(limit(format!(
                "an episode is limited to {most} model calls (environment.max_calls)"
            )));
        }
        let as_written = state.with_raw_tool_calls(body);
        match self.read(&mut state, &as_written) {
            // Mistral's templates accept a turn that ends in tool calls only in structured form, so
            // fall back to the original request.
            Err(error) if error.param.as_deref() == Some("messages") => self.read(&mut state, body),
            question => question,
        }
    }

    /// Warns of fields that the run's sampling parameters override. They aren't refused, because
    /// most agents send one.
    fn warn_of_sampling_fields(&self, body: &Map<String, Value>) {
        let run = &self.model.format.sampling;
        for (name, own) in [
            ("temperature", run.temperature),
            ("top_p", run.top_p),
            ("top_k", run.top_k as f32),
            ("min_p", run.min_p),
        ] {
            // A `top_k` of -1 is the same as 0.
            let wanted = body.get(name).and_then(Value::as_f64);
            if wanted.is_some_and(|wanted| (wanted as f32).max(0.0) != own) {
                warn_once(&format!(
                    "the {name} of the environment's requests is ignored, because the learner must \
                     know the sampling distribution; set sampling.{name} instead"
                ));
            }
        }
        if body.get("seed").is_some_and(|seed| !seed.is_null()) {
            warn_once(
                "the seed of the environment's requests is ignored, because the episodes of a group \
                 must differ; set run.seed instead",
            );
        }
    }

    /// Builds the prompt tokens for a request. If the request continues an earlier conversation,
    /// that conversation's tokens are reused.
    fn read(
        &self,
        state: &mut EpisodeState,
        body: &Map<String, Value>,
    ) -> Result<AdmittedRequest, ApiError> {
        let (format, most) = (&self.model.format, self.model.max_tokens);
        let mut prompt = None;
        let request = ChatRequest::read(body, format, |text| {
            let tokenizer = &format.text.tokenizer;
            let mut too_long = |count: usize| {
                state.hit_limit = true;
                limit(format!(
                    "the conversation has {count} tokens; the limit is {most}, including the \
                     response (environment.max_tokens)"
                ))
            };
            if let Some(count) = tokenizer.tokens_beyond(text, most) {
                return Err(too_long(count));
            }
            let found = state.calls.prompt(text, |text| tokenizer.encode(text));
            let found = found.map_err(|error| ApiError::field("messages", error))?;
            let tokens = state.calls.tokens(&found);
            if tokens.len() >= most {
                return Err(too_long(tokens.len()));
            }
            prompt = Some(found);
            Ok(tokens)
        })?;

        let prompt = prompt.ok_or_else(|| ApiError::internal("a request without a prompt"))?;
        let prompt_key = state.new_prompt_key(&self.spec.key, request.prompt());
        Ok(AdmittedRequest {
            request,
            prompt,
            prompt_key,
            response_id: state.new_response_id(&prompt_key),
        })
    }

    /// Returns the run's sampling parameters, because the learner must know the sampling
    /// distribution. A client can only lower `max_tokens`, set stop sequences and request
    /// structured output.
    fn params(&self, request: &ChatRequest) -> SamplingParams {
        let (own, wanted) = (&self.spec.params, request.params());
        let room = self.model.max_tokens - request.prompt().len();
        SamplingParams {
            form: self.grammar(wanted).to_owned(),
            max_tokens: wanted.max_tokens.min(own.max_tokens).min(room as u32),
            stop: wanted.stop.clone(),
            stop_token_ids: wanted.stop_token_ids.clone(),
            ..own.clone()
        }
    }

    /// Returns the grammar for constrained decoding: the client's if it sent one, otherwise the
    /// run's.
    fn grammar<'a>(&'a self, wanted: &'a SamplingParams) -> &'a str {
        match &*wanted.form {
            "" => &self.spec.params.form,
            grammar => grammar,
        }
    }

    fn record(
        &self,
        mut question: AdmittedRequest,
        completion: &Completion,
    ) -> Result<Reply, ApiError> {
        let (answer, tokenizer) = (completion.wire(), &self.model.format.text.tokenizer);
        let text = tokenizer.decode(&answer.tokens, false)?;
        let mut state = self.open_state()?;
        let request = &mut question.request;
        let response = request.response(question.response_id, answer, tokenizer)?;
        // A template with delimiters of its own would wrap the raw text in those of an answer.
        if !tokenizer.reply_format().has_own_delimiters() {
            for id in &response.call_ids {
                let written = tina_chat::KeptMarkers::ALL.decode(&answer.tokens, tokenizer)?;
                state.tool_calls.insert(id.clone(), written);
            }
        }
        state.last_worker = completion.worker.clone();
        let grammar = self.grammar(request.params());
        Ok(Reply {
            response,
            call_index: state
                .calls
                .add(question.prompt, answer.clone(), &text, grammar),
        })
    }

    /// Ends the episode with the program's result.
    pub(super) fn end(&self, mut answer: ProgramResponse) -> FinishedEpisode {
        let mut state = self.state();
        state.over = true;
        let mut completion = std::mem::take(&mut state.calls).into_completion();
        if state.hit_limit {
            completion.finish_reason = v1::FinishReason::Length.into();
        }
        completion.group_id = self.spec.group_id;
        completion.sample_index = self.spec.sample_index;
        if completion.tokens.is_empty() && matches!(answer.verdict, RewardScore::Scored(_)) {
            let reason = "the program never called the model; point its client at base_url or \
                 OPENAI_BASE_URL, and request `tina` or one of environment.model_names";
            answer.verdict = RewardScore::Unscored(reason.to_owned());
        }
        let reason = match &answer.verdict {
            RewardScore::Unscored(reason) => Some(reason),
            RewardScore::Scored(_) => answer.reason.as_ref(),
        };
        if let (Some(episode), Some(reason)) = (&mut completion.episode, reason) {
            episode.reason.clone_from(reason);
        }
        FinishedEpisode {
            response: answer,
            completion,
            worker: state.last_worker.clone(),
        }
    }
}

impl EpisodeState {
    /// Derives the hash that seeds the sampling of a prompt's response. A prompt that is sent again
    /// gets a different hash, so its response is sampled independently.
    fn new_prompt_key(&mut self, group: &Digest, prompt: &[u32]) -> Digest {
        let mut hash = Sha256::default();
        hash.update(b"tina call ");
        hash.update(group);
        for token in prompt {
            hash.update(token.to_le_bytes());
        }
        let name = hash.finish();
        let times = self.prompt_counts.entry(name).or_default();
        *times += 1;
        let mut hash = Sha256::default();
        hash.update(name);
        hash.update((*times - 1).to_le_bytes());
        hash.finish()
    }

    /// Chooses a response id that doesn't depend on the order in which concurrent calls arrive.
    /// Tool call ids are derived from the response id and some chat templates render them, so the
    /// order would otherwise affect later prompts.
    fn new_response_id(&mut self, prompt_key: &Digest) -> u64 {
        // Tool call ids contain six digits of the response id.
        const IDS: u64 = 1_000_000;
        let hash = prompt_key.first_chunk().copied().unwrap_or_default();
        let mut id = u64::from_le_bytes(hash) % IDS;
        while !self.response_ids.insert(id) {
            id = (id + 1) % IDS;
        }
        id
    }

    /// Returns the request with parsed tool calls replaced by the model's raw output, because the
    /// chat template would render them differently than they were sampled.
    fn with_raw_tool_calls(&self, body: &Map<String, Value>) -> Map<String, Value> {
        let mut body = body.clone();
        let messages = body.get_mut("messages").and_then(Value::as_array_mut);
        for message in messages.into_iter().flatten() {
            let id = message.pointer("/tool_calls/0/id").and_then(Value::as_str);
            if let Some(written) = id.and_then(|id| self.tool_calls.get(id)) {
                *message = serde_json::json!({"role": "assistant", "content": written});
            }
        }
        body
    }
}
