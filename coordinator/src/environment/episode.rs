//! One episode: a program's calls of the model, until it gives its reward.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use serde_json::{Map, Value};
use tina_net::platform::run_blocking;
use tina_proto::{
    v1::{self, SamplingParams},
    version::{Digest, Sha256, sha256},
};
use tina_record::{Completion, GroupId};
use tina_serve::{ApiError, ChatApi, ChatFormat, ChatRequest, ChatResponse};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::conversation::{Calls, Prompt};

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

#[derive(Clone, Copy, Debug)]
pub struct EpisodeLimits {
    pub max_calls: u32,
    /// The longest conversation in tokens, answers included.
    pub max_tokens: usize,
}

type Answered = Result<(ChatResponse, usize), ApiError>;
/// An answer that the model may still be writing.
type PendingAnswer = watch::Receiver<Option<Answered>>;

/// A checked request, which the model is answering.
struct Question {
    request: ChatRequest,
    prompt: Prompt,
    /// Unique in the episode.
    number: u64,
}

pub(super) struct Episode {
    spec: EpisodeSpec,
    limits: EpisodeLimits,
    format: Arc<ChatFormat>,
    model: mpsc::UnboundedSender<ModelCall>,
    /// Has a permit for each call that may be answered at the same time.
    room: Semaphore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    calls: Calls,
    /// The numbers of the calls that were begun.
    numbers: HashSet<u64>,
    /// How often each prompt was asked.
    asked: HashMap<Digest, u32>,
    /// The text that the model wrote, by the id of the tool call that was read from it.
    tool_calls: HashMap<String, String>,
    /// The answers to requests, by the hash of their bodies.
    requests: HashMap<(ChatApi, Digest), PendingAnswer>,
    /// The answers to requests whose clients hung up before they got them.
    abandoned: Vec<((ChatApi, Digest), PendingAnswer)>,
    limited: bool,
    worker: Arc<str>,
    /// Whether the program has given its reward.
    over: bool,
}

/// A client that waits for an answer. If it hangs up, the answer is kept for its next try: Claude Code and Codex repeat a
/// request without saying so.
struct Waiting<'a> {
    episode: &'a Episode,
    asked: (ChatApi, Digest),
    answer: PendingAnswer,
    is_answered: bool,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            let abandoned = (self.asked, self.answer.clone());
            self.episode.state().abandoned.push(abandoned);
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

fn read(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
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
    pub(super) fn new(
        spec: EpisodeSpec,
        limits: EpisodeLimits,
        format: Arc<ChatFormat>,
        model: mpsc::UnboundedSender<ModelCall>,
    ) -> Self {
        Self {
            spec,
            limits,
            format,
            model,
            room: Semaphore::new(usize::from(GroupId::MAX_CALLS)),
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers a request. With `again` the client repeats a request because the answer didn't reach
    /// it. It gets the same answer instead of a second turn, and so does one that hung up on the same request.
    pub(super) async fn chat(
        self: &Arc<Self>,
        api: ChatApi,
        body: Vec<u8>,
        again: bool,
    ) -> Result<ChatResponse, ApiError> {
        let asked = (api, sha256(&body));
        let answer = {
            let mut state = self.state();
            if state.over {
                return Err(over());
            }
            let abandoned = state.abandoned.iter().position(|(one, _)| *one == asked);
            let abandoned = abandoned.map(|at| state.abandoned.remove(at).1);
            let known = abandoned.or_else(|| state.requests.get(&asked).filter(|_| again).cloned());
            known.unwrap_or_else(|| {
                let (answered, answer) = watch::channel(None);
                let episode = Arc::clone(self);
                // This is a task of its own, so that the call goes on when its client hangs up.
                tokio::spawn(async move {
                    let answer = episode.call(api, body).await;
                    answered.send_replace(Some(answer));
                });
                state.requests.insert(asked, answer.clone());
                answer
            })
        };
        let mut waiting = Waiting {
            episode: self,
            asked,
            answer,
            is_answered: false,
        };
        let answer = waiting.answer.wait_for(Option::is_some).await;
        let answer = answer.map_err(|_| over())?.clone();
        waiting.is_answered = true;
        let (response, number) = answer.unwrap_or_else(|| Err(over()))?;
        self.state().calls.deliver(number);
        Ok(response)
    }

    /// Lets the model continue the conversation of a request.
    async fn call(self: Arc<Self>, api: ChatApi, body: Vec<u8>) -> Answered {
        let _room = self.room.acquire().await.map_err(|_| over())?;
        let (reply, answer) = oneshot::channel();
        let episode = Arc::clone(&self);
        let prepared = run_blocking(move || {
            let body = read(&body)?;
            let prepared = episode.prepare(&*api.to_chat(&body)?, reply);
            let (mut question, call) = prepared.map_err(|error| api.error(error))?;
            question
                .request
                .answer_by(api, &body, &episode.format.text.tokenizer)?;
            Ok::<_, ApiError>((question, call))
        });
        let (question, call) = prepared.await.map_err(ApiError::internal)??;
        self.model.send(call).map_err(|_| over())?;
        let completion = answer.await.map_err(|_| over())?;
        let episode = Arc::clone(&self);
        let recorded = run_blocking(move || episode.record(question, &completion));
        recorded.await.map_err(ApiError::internal)?
    }

    /// How many tokens the model would read for a request.
    pub(super) async fn count(
        self: Arc<Self>,
        api: ChatApi,
        body: Vec<u8>,
    ) -> Result<usize, ApiError> {
        let counted = run_blocking(move || {
            let body = read(&body)?;
            let request = ChatRequest::read(&*api.to_chat(&body)?, &self.format, |text| {
                let tokens = self.format.text.tokenizer.encode(text);
                tokens.map_err(|error| ApiError::field("messages", error))
            });
            Ok(request.map_err(|error| api.error(error))?.prompt().len())
        });
        counted.await.map_err(ApiError::internal)?
    }

    /// Checks a request, and makes the call of the model that answers it on `reply`.
    fn prepare(
        &self,
        body: &Map<String, Value>,
        reply: oneshot::Sender<Completion>,
    ) -> Result<(Question, ModelCall), ApiError> {
        let mut state = self.state();
        if state.over {
            return Err(over());
        }
        if state.numbers.len() >= self.limits.max_calls as usize {
            state.limited = true;
            let most = self.limits.max_calls;
            return Err(limit(format!(
                "an episode has {most} calls of the model at most (environment.max_calls)"
            )));
        }
        let most = self.limits.max_tokens;
        let (mut prompt, mut is_too_long) = (None, false);
        let mut read = |body: &Map<String, Value>| {
            ChatRequest::read(body, &self.format, |text| {
                let tokenizer = &self.format.text.tokenizer;
                let mut too_long = |count: usize| {
                    is_too_long = true;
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
            })
        };
        // Mistral's templates accept answers that end in calls only if these are written as calls.
        let request = read(&state.with_written_answers(body)).or_else(|error| {
            let is_refused = error.param.as_deref() == Some("messages");
            if is_refused { read(body) } else { Err(error) }
        });
        state.limited |= is_too_long;
        let request = request?;
        let (Some(prompt), tokens) = (prompt, request.prompt().to_vec()) else {
            return Err(ApiError::internal("a request without a prompt"));
        };
        let room = most - tokens.len();
        let key = state.key(&self.spec.key, &tokens);
        let number = state.number(&key);
        let call = ModelCall {
            group_id: self.spec.group_id,
            sample_index: self.spec.sample_index,
            generation: self.spec.generation,
            key,
            params: self.params(request.params(), room),
            prompt: tokens,
            answer: reply,
        };
        let question = Question {
            request,
            prompt,
            number,
        };
        Ok((question, call))
    }

    /// The run's sampling parameters, because the learner must know the distribution. A client may
    /// only ask for an earlier end, and for a form of the answer.
    fn params(&self, wanted: &SamplingParams, room: usize) -> SamplingParams {
        let own = &self.spec.params;
        if wanted.temperature != own.temperature || wanted.top_p != own.top_p {
            tracing::debug!("a client's temperature or top_p is ignored: those of the run apply");
        }
        SamplingParams {
            form: self.form(wanted).to_owned(),
            max_tokens: wanted.max_tokens.min(own.max_tokens).min(room as u32),
            stop: wanted.stop.clone(),
            stop_token_ids: wanted.stop_token_ids.clone(),
            ..own.clone()
        }
    }

    /// The form that an answer must have: the client's, or else the run's.
    fn form<'a>(&'a self, wanted: &'a SamplingParams) -> &'a str {
        match &*wanted.form {
            "" => &self.spec.params.form,
            form => form,
        }
    }

    fn record(&self, mut question: Question, completion: &Completion) -> Answered {
        let (wire, tokenizer) = (completion.wire(), &self.format.text.tokenizer);
        let text = tokenizer.decode(&wire.tokens, false)?;
        let mut state = self.state();
        if state.over {
            return Err(over());
        }
        let response = question
            .request
            .response(question.number, wire, tokenizer)?;
        for id in &response.call_ids {
            let written = tina_chat::text_with_marks(&wire.tokens, tokenizer)?;
            state.tool_calls.insert(id.clone(), written);
        }
        state.worker = completion.worker.clone();
        let form = self.form(question.request.params());
        let answer = wire.clone();
        let number = state.calls.add(question.prompt, answer, &text, form);
        Ok((response, number))
    }

    /// Ends the episode. Returns everything that the model said in it, and the worker that answered
    /// last.
    pub(super) fn end(&self) -> (v1::Completion, Arc<str>) {
        let mut state = self.state();
        state.over = true;
        let calls = std::mem::take(&mut state.calls);
        let mut completion = calls.into_completion();
        if state.limited {
            completion.finish_reason = v1::FinishReason::Length.into();
        }
        completion.group_id = self.spec.group_id;
        completion.sample_index = self.spec.sample_index;
        (completion, state.worker.clone())
    }
}

impl State {
    /// Makes the key of a prompt. A prompt that is asked again gets another key, and so perhaps
    /// another answer.
    fn key(&mut self, group: &Digest, prompt: &[u32]) -> Digest {
        let mut hash = Sha256::default();
        hash.update(b"tina call ");
        hash.update(group);
        for token in prompt {
            hash.update(token.to_le_bytes());
        }
        let name = hash.finish();
        let times = self.asked.entry(name).or_default();
        *times += 1;
        let mut hash = Sha256::default();
        hash.update(name);
        hash.update((*times - 1).to_le_bytes());
        hash.finish()
    }

    /// Numbers a call. Some templates write the ids of tool calls, which follow from this number, so
    /// it must not depend on which of several calls at once came first.
    fn number(&mut self, key: &Digest) -> u64 {
        // The ids have six digits of the number.
        const NUMBERS: u64 = 1_000_000;
        let hash = key.first_chunk().copied().unwrap_or_default();
        let mut number = u64::from_le_bytes(hash) % NUMBERS;
        while !self.numbers.insert(number) {
            number = (number + 1) % NUMBERS;
        }
        number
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
