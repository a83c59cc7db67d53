//! One episode: a program's calls of the model, until it gives its reward.
//!
//! A request is checked and becomes a [`Question`]. The model answers it in a [`ModelCall`]. The
//! answer is recorded in the episode's [`Calls`], and goes to the client as a [`Reply`].

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use serde_json::{Map, Value};
use tina_net::platform::run_blocking;
use tina_proto::{
    v1::{self, SamplingParams},
    version::{Digest, Sha256, sha256},
};
use tina_reward::Verdict;
use tina_run_state::{Completion, GroupId};
use tina_serve::{ApiError, ChatApi, ChatFormat, ChatRequest, ChatResponse};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::{
    Played,
    conversation::{Calls, Prompt},
};
use crate::programs::ProgramAnswer;

/// Says which sample of a run an episode is, and how the model answers in it.
#[derive(Clone, Debug, Default)]
pub struct EpisodeSpec {
    /// The group's id in the gRPC API. A group has several episodes of one task.
    pub group_id: u64,
    pub sample_index: u32,
    /// The task: a row of the data, unchanged.
    pub task: Value,
    /// The program may seed its random numbers with this. All episodes of a group have the same
    /// seed.
    pub seed: u64,
    pub evaluation: bool,
    /// Identifies the group. Random numbers follow from it.
    pub key: Digest,
    pub params: SamplingParams,
    /// How many times the run had given up all episodes before.
    pub generation: u64,
}

#[derive(Debug)]
pub struct ModelCall {
    pub group_id: u64,
    pub sample_index: u32,
    /// The episode's [`EpisodeSpec::generation`].
    pub generation: u64,
    pub prompt: Vec<u32>,
    /// Identifies the prompt, and seeds the answer.
    pub key: Digest,
    pub params: SamplingParams,
    /// Takes the answer. If it is dropped, the episode ends.
    pub answer: oneshot::Sender<Completion>,
}

/// The model as all episodes of an environment see it.
pub(super) struct Model {
    pub(super) format: ChatFormat,
    pub(super) calls: mpsc::UnboundedSender<ModelCall>,
    pub(super) max_calls: u32,
    /// The longest conversation in tokens, answers included.
    pub(super) max_tokens: usize,
}

/// Equal requests have the same key, by which a repeated one is recognised.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct RequestKey {
    api: ChatApi,
    body: Digest,
}

/// A checked request, which the model is answering.
struct Question {
    request: ChatRequest,
    prompt: Prompt,
    /// Identifies the prompt, and seeds the answer.
    prompt_key: Digest,
    /// The id that the response will have. It is unique in the episode.
    response_id: u64,
}

#[derive(Clone)]
struct Reply {
    response: ChatResponse,
    /// Where the answer is in [`Calls`].
    call_index: usize,
}

/// It holds `None` while the model is writing.
type PendingReply = watch::Receiver<Option<Result<Reply, ApiError>>>;

pub(super) struct Episode {
    spec: EpisodeSpec,
    model: Arc<Model>,
    /// Has a permit for each call that may be answered at the same time.
    room: Semaphore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    calls: Calls,
    /// Has an id for each call that was begun.
    response_ids: HashSet<u64>,
    times_asked: HashMap<Digest, u32>,
    /// The text that the model wrote, by the id of the tool call that was read from it.
    tool_calls: HashMap<String, String>,
    /// The newest reply to each request.
    replies: HashMap<RequestKey, PendingReply>,
    /// The replies whose clients hung up before they got them, oldest first.
    abandoned: HashMap<RequestKey, VecDeque<PendingReply>>,
    /// Whether a request was refused because of `max_calls` or `max_tokens`.
    hit_limit: bool,
    last_worker: Arc<str>,
    /// Whether the program has given its reward.
    over: bool,
}

/// A client that waits for a reply. If it hangs up, the reply is kept for its next try: Claude Code and Codex repeat a
/// request without saying so.
struct Waiting<'a> {
    episode: &'a Episode,
    key: RequestKey,
    reply: PendingReply,
    is_answered: bool,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            let mut state = self.episode.state();
            let abandoned = state.abandoned.entry(self.key).or_default();
            abandoned.push_back(self.reply.clone());
        }
    }
}

/// The error of a call that comes after the end of the episode.
pub(super) fn over() -> ApiError {
    ApiError {
        code: Some("episode_over"),
        ..ApiError::new(409, "the episode is over: the program has answered")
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
    pub(super) fn new(spec: EpisodeSpec, model: Arc<Model>) -> Self {
        Self {
            spec,
            model,
            room: Semaphore::new(usize::from(GroupId::MAX_CALLS)),
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state, or fails if the episode is over.
    fn open_state(&self) -> Result<MutexGuard<'_, State>, ApiError> {
        let state = self.state();
        if state.over { Err(over()) } else { Ok(state) }
    }

    /// Answers a request. With `is_retry` the client repeats a request because the reply didn't reach
    /// it. It gets the same reply instead of a second turn, and so does one that hung up on the same request.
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
            let abandoned = state.abandoned.get_mut(&key).and_then(VecDeque::pop_front);
            let known = abandoned.or_else(|| state.replies.get(&key).filter(|_| is_retry).cloned());
            known.unwrap_or_else(|| {
                let (sender, reply) = watch::channel(None);
                let call = Arc::clone(self).call(api, body);
                // This is a task of its own, so that the call goes on when its client hangs up.
                tokio::spawn(async move { drop(sender.send_replace(Some(call.await))) });
                state.replies.insert(key, reply.clone());
                reply
            })
        };
        let mut waiting = Waiting {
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

    /// Lets the model continue the conversation of a request.
    async fn call(self: Arc<Self>, api: ChatApi, body: Vec<u8>) -> Result<Reply, ApiError> {
        let _room = self.room.acquire().await.map_err(|_| over())?;
        let episode = Arc::clone(&self);
        let question = run_blocking(move || {
            let body = parse(&body)?;
            let admitted = episode.admit(&*api.to_chat(&body)?);
            let mut question = admitted.map_err(|error| api.error(error))?;
            let tokenizer = &episode.model.format.text.tokenizer;
            question.request.answer_by(api, &body, tokenizer)?;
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
        let completion = answered.await.map_err(|_| over())?;
        let episode = Arc::clone(&self);
        let recorded = run_blocking(move || episode.record(question, &completion));
        recorded.await.map_err(ApiError::internal)?
    }

    /// How many tokens the model would read for a request in Anthropic's API.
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

    /// Checks a request for chat completions, and counts it as a call of the episode.
    fn admit(&self, body: &Map<String, Value>) -> Result<Question, ApiError> {
        let mut state = self.open_state()?;
        let most = self.model.max_calls;
        if state.response_ids.len() >= most as usize {
            state.hit_limit = true;
            return Err(limit(format!(
                "an episode has {most} calls of the model at most (environment.max_calls)"
            )));
        }
        let as_written = state.with_written_answers(body);
        match self.read(&mut state, &as_written) {
            // Mistral's templates accept answers that end in calls only if these are written as calls.
            Err(error) if error.param.as_deref() == Some("messages") => self.read(&mut state, body),
            question => question,
        }
    }

    /// Makes the prompt of a request, with the tokens of the earlier calls that it continues.
    fn read(&self, state: &mut State, body: &Map<String, Value>) -> Result<Question, ApiError> {
        let (format, most) = (&self.model.format, self.model.max_tokens);
        let mut prompt = None;
        let request = ChatRequest::read(body, format, |text| {
            let tokenizer = &format.text.tokenizer;
            let mut too_long = |count: usize| {
                state.hit_limit = true;
                limit(format!(
                    "the conversation has {count} tokens; the limit is {most} with the answer (environment.max_tokens)"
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
        Ok(Question {
            request,
            prompt,
            prompt_key,
            response_id: state.new_response_id(&prompt_key),
        })
    }

    /// The run's sampling parameters, because the learner must know the distribution. A client may
    /// only ask for an earlier end, and for a form of the answer.
    fn params(&self, request: &ChatRequest) -> SamplingParams {
        let (own, wanted) = (&self.spec.params, request.params());
        let room = self.model.max_tokens - request.prompt().len();
        if wanted.temperature != own.temperature || wanted.top_p != own.top_p {
            tracing::debug!("a client's temperature or top_p is ignored: those of the run apply");
        }
        SamplingParams {
            form: self.grammar(wanted).to_owned(),
            max_tokens: wanted.max_tokens.min(own.max_tokens).min(room as u32),
            stop: wanted.stop.clone(),
            stop_token_ids: wanted.stop_token_ids.clone(),
            ..own.clone()
        }
    }

    /// The form that an answer must have: the client's, or else the run's.
    fn grammar<'a>(&'a self, wanted: &'a SamplingParams) -> &'a str {
        match &*wanted.form {
            "" => &self.spec.params.form,
            grammar => grammar,
        }
    }

    fn record(&self, mut question: Question, completion: &Completion) -> Result<Reply, ApiError> {
        let (answer, tokenizer) = (completion.wire(), &self.model.format.text.tokenizer);
        let text = tokenizer.decode(&answer.tokens, false)?;
        let mut state = self.open_state()?;
        let request = &mut question.request;
        let response = request.response(question.response_id, answer, tokenizer)?;
        for id in &response.call_ids {
            let written = tina_chat::text_with_marks(&answer.tokens, tokenizer)?;
            state.tool_calls.insert(id.clone(), written);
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

    /// Ends the episode with its program's answer.
    pub(super) fn end(&self, mut answer: ProgramAnswer) -> Played {
        let mut state = self.state();
        state.over = true;
        let mut completion = std::mem::take(&mut state.calls).into_completion();
        if state.hit_limit {
            completion.finish_reason = v1::FinishReason::Length.into();
        }
        completion.group_id = self.spec.group_id;
        completion.sample_index = self.spec.sample_index;
        if completion.tokens.is_empty() && matches!(answer.verdict, Verdict::Scored(_)) {
            let reason =
                "its program never asked the model: it finds it at base_url, or OPENAI_BASE_URL";
            answer.verdict = Verdict::NotJudged(reason.to_owned());
        }
        let reason = match &answer.verdict {
            Verdict::NotJudged(reason) => Some(reason),
            Verdict::Scored(_) => answer.reason.as_ref(),
        };
        if let (Some(episode), Some(reason)) = (&mut completion.episode, reason) {
            episode.reason.clone_from(reason);
        }
        Played {
            answer,
            completion,
            worker: state.last_worker.clone(),
        }
    }
}

impl State {
    /// Makes the key of a prompt. A prompt that is asked again gets another key, and so perhaps
    /// another answer.
    fn new_prompt_key(&mut self, group: &Digest, prompt: &[u32]) -> Digest {
        let mut hash = Sha256::default();
        hash.update(b"tina call ");
        hash.update(group);
        for token in prompt {
            hash.update(token.to_le_bytes());
        }
        let name = hash.finish();
        let times = self.times_asked.entry(name).or_default();
        *times += 1;
        let mut hash = Sha256::default();
        hash.update(name);
        hash.update((*times - 1).to_le_bytes());
        hash.finish()
    }

    /// Chooses the id of a response. The ids of its tool calls follow from it, and some templates
    /// write those, so it must not depend on which of several calls at once came first.
    fn new_response_id(&mut self, prompt_key: &Digest) -> u64 {
        // The ids of tool calls have six digits of it.
        const IDS: u64 = 1_000_000;
        let hash = prompt_key.first_chunk().copied().unwrap_or_default();
        let mut id = u64::from_le_bytes(hash) % IDS;
        while !self.response_ids.insert(id) {
            id = (id + 1) % IDS;
        }
        id
    }

    /// The same request, but with the text that the model wrote in place of the tool calls that
    /// were read from it. A template would write them differently.
    fn with_written_answers(&self, body: &Map<String, Value>) -> Map<String, Value> {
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
