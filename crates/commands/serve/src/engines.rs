//! Runs one inference engine per requested LoRA adapter, each on its own thread. An engine serves
//! all requests for its adapter with continuous batching.

use std::{
    collections::{BTreeMap, HashMap},
    error::Error,
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use tina_base::{digest::Digest, threads};
use tina_grammar::{Grammar, GrammarCompiler};
use tina_model::{AdapterFolder, Decoder, PositionLogProbs};
use tina_net::http::HttpError;
use tina_proto::v1::{Completion, PolicyVersion, SamplingParams};
use tina_run::adapters::AdapterLease;
use tina_sampler::{
    Engine, EngineCommand, EngineOptions, EngineThread, Event, PolicyAdapter, Request,
};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, mpsc};

use crate::{ApiError, ServedModel, adapters::AdapterKey, request::GenerationRequest};

const MAX_ENGINES: usize = 4;
/// An engine's initial limit on concurrent sequences.
const SLOTS: usize = 64;
/// The upper bound to which an engine's limit on concurrent sequences can grow if there is enough
/// memory.
const MAX_SLOTS: usize = 256;

#[derive(Debug)]
pub enum SampleEvent {
    Tokens(Vec<u32>),
    Completed(Completion),
    Failed(String),
}

/// Sends events to a caller, each with the index of its completion.
type EventSender = mpsc::UnboundedSender<(usize, SampleEvent)>;

enum EngineCall {
    /// Sample the completions of one prompt.
    Sample(Arc<Request>, InFlight),
    /// Cancel the unfinished completions of the request with the given id.
    Cancel(u64),
}

type EngineCalls = mpsc::UnboundedSender<EngineCall>;

/// The event stream of a caller's completions. Dropping it cancels unfinished completions,
/// including those that are still in prefill.
pub struct Completions {
    events: mpsc::UnboundedReceiver<(usize, SampleEvent)>,
    count: usize,
    requests: Vec<u64>,
    calls: EngineCalls,
}

impl Completions {
    /// Returns the next event and the index of its completion, or `None` once all completions have
    /// finished or the engine has stopped.
    pub async fn recv(&mut self) -> Option<(usize, SampleEvent)> {
        self.events.recv().await
    }

    /// Waits for all completions and returns them in index order.
    pub async fn all(mut self) -> Result<Vec<Completion>, HttpError> {
        let mut completions = BTreeMap::new();
        while completions.len() < self.count {
            match self.recv().await {
                Some((_, SampleEvent::Tokens(_))) => {}
                Some((number, SampleEvent::Completed(completion))) => {
                    completions.insert(number, completion);
                }
                Some((_, SampleEvent::Failed(error))) => return Err(HttpError::internal(error)),
                None => return Err(HttpError::internal("the engine has stopped")),
            }
        }
        Ok(completions.into_values().collect())
    }
}

impl Drop for Completions {
    fn drop(&mut self) {
        for id in &self.requests {
            // If the engine has stopped, there is nothing to cancel.
            let _ = self.calls.send(EngineCall::Cancel(*id));
        }
    }
}

struct InFlight {
    events: EventSender,
    first: usize,
    /// The number of unfinished completions.
    left: u32,
}

/// A handle to an engine and its adapter. The engine stops when all its handles are dropped.
#[derive(Clone)]
pub struct EngineHandle {
    calls: EngineCalls,
    adapter: PolicyAdapter,
    decoder: Arc<Decoder>,
    _lease: Option<Arc<AdapterLease>>,
    served: Arc<ServedModel>,
    grammars: Arc<GrammarCompiler>,
    scoring: Arc<Semaphore>,
}

/// An entry of the engine pool: the adapter (`None` for the base model), and its engine once it is
/// loaded.
type Entry = (Option<AdapterKey>, Arc<OnceCell<EngineHandle>>);

pub struct Engines {
    served: Arc<ServedModel>,
    /// Compiles grammars for constrained decoding. All engines share it.
    grammars: Arc<GrammarCompiler>,
    /// The pool of engines, ordered from least to most recently used.
    engines: Mutex<Vec<Entry>>,
    /// Limits how many engines run at the same time, with one permit per engine.
    running: Arc<Semaphore>,
    /// Limits log-prob scoring to one sequence at a time.
    scoring: Arc<Semaphore>,
    low_latency: bool,
}

impl Engines {
    /// Creates an empty pool; engines start on demand. `low_latency` is passed to
    /// [`EngineOptions`].
    pub fn new(served: Arc<ServedModel>, low_latency: bool) -> Self {
        Self {
            grammars: Arc::new(GrammarCompiler::new(&served.format.text)),
            served,
            low_latency,
            engines: Mutex::default(),
            running: Arc::new(Semaphore::new(MAX_ENGINES)),
            scoring: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns the engine for an adapter folder, or for the base model. If the pool is full, the
    /// least recently used engine is evicted, and the new engine starts after the evicted one has
    /// finished its completions.
    pub async fn get(&self, adapter: Option<PathBuf>) -> Result<EngineHandle, HttpError> {
        let wanted = adapter.as_deref().map(AdapterKey::new);
        let cell = {
            let mut engines = self.engines.lock().unwrap_or_else(PoisonError::into_inner);
            engines.retain(|(_, cell)| cell.get().is_none_or(|engine| !engine.calls.is_closed()));
            let known = engines.iter().position(|(key, _)| match (key, &wanted) {
                (Some(key), Some(wanted)) => key.serves(wanted),
                (key, wanted) => key.is_none() && wanted.is_none(),
            });
            let (key, cell) =
                known.map_or_else(|| (wanted, Arc::default()), |at| engines.remove(at));
            engines.push((key, Arc::clone(&cell)));
            if engines.len() > MAX_ENGINES {
                engines.remove(0);
            }
            cell
        };
        let engine = cell.get_or_try_init(|| self.start(adapter)).await;
        engine.cloned()
    }

    async fn start(&self, folder: Option<PathBuf>) -> Result<EngineHandle, HttpError> {
        let permit = Arc::clone(&self.running).acquire_owned().await;
        let permit = permit.map_err(HttpError::internal)?;
        let (served, low_latency) = (Arc::clone(&self.served), self.low_latency);
        let grammars = Arc::clone(&self.grammars);
        let lease = folder.as_deref().and_then(AdapterLease::take);
        let loaded = threads::run_blocking(move || load(&served, grammars, folder, low_latency));
        let loaded = loaded.await.map_err(HttpError::internal)?;
        let LoadedEngine {
            engine,
            adapter,
            decoder,
        } = loaded.map_err(HttpError::internal)?;
        let engine = EngineThread::start(engine).map_err(HttpError::internal)?;
        let (calls, inbox) = mpsc::unbounded_channel();
        threads::spawn(drive(engine, inbox, permit));
        Ok(EngineHandle {
            calls,
            adapter,
            decoder,
            _lease: lease.map(Arc::new),
            served: Arc::clone(&self.served),
            grammars: Arc::clone(&self.grammars),
            scoring: Arc::clone(&self.scoring),
        })
    }
}

struct LoadedEngine {
    engine: Engine,
    adapter: PolicyAdapter,
    decoder: Arc<Decoder>,
}

/// Loads an engine with the adapter in this folder. This blocks.
fn load(
    served: &ServedModel,
    grammars: Arc<GrammarCompiler>,
    folder: Option<PathBuf>,
    low_latency: bool,
) -> Result<LoadedEngine, Box<dyn Error + Send + Sync>> {
    let mut decoder = Arc::clone(&served.decoder);
    let adapter = match folder {
        None => PolicyAdapter::base(),
        Some(path) => {
            let folder = AdapterFolder::open(&path)?;
            if let Some(run) = &served.run
                && let Some(own) = run.open_adapter(&path, &folder.weights)?
            {
                decoder = own;
            }
            let weights = folder.load(decoder.config(), decoder.device())?;
            PolicyAdapter::new(PolicyVersion::from_bytes(0, &folder.weights), weights)?
        }
    };
    let tokenizer = Arc::new(served.format.text.tokenizer.clone());
    let options = EngineOptions {
        max_sequence_tokens: decoder.config().max_positions,
        slots: SLOTS,
        max_slots: MAX_SLOTS,
        kv_bytes: decoder.available_bytes().map(|bytes| bytes / 2),
        low_latency,
        draft_tokens: served.draft_tokens,
        // Otherwise the speed of a response would reveal the text of other clients' responses.
        draft_scope: tina_sampler::speculation::DraftScope::Prompt,
        grammars: Some(grammars),
        ..EngineOptions::new(tokenizer)
    };
    let mut engine = Engine::new(Arc::clone(&decoder), options)?.with_token_events();
    engine.load_adapter(adapter.clone());
    Ok(LoadedEngine {
        engine,
        adapter,
        decoder,
    })
}

/// Forwards requests to the engine, and the engine's events to the callers, until all handles to
/// the engine are dropped.
async fn drive(
    mut engine: EngineThread,
    mut inbox: mpsc::UnboundedReceiver<EngineCall>,
    _permit: OwnedSemaphorePermit,
) {
    let mut in_flight = HashMap::new();
    loop {
        let event = tokio::select! {
            biased;
            call = inbox.recv() => {
                let command = match call {
                    Some(EngineCall::Sample(request, new)) => {
                        let indices = (0..new.left).collect();
                        in_flight.insert(request.id, new);
                        EngineCommand::Submit { request, indices }
                    }
                    Some(EngineCall::Cancel(id)) if in_flight.remove(&id).is_some() => {
                        EngineCommand::Cancel { id, indices: Vec::new() }
                    }
                    // The request has already finished, so there is nothing to cancel.
                    Some(EngineCall::Cancel(_)) => continue,
                    None => return,
                };
                if !engine.send(command) {
                    return;
                }
                continue;
            }
            event = engine.event() => event,
        };
        let Some(event) = event else { return };
        forward_event(event, &mut in_flight);
    }
}

/// Forwards an event to the caller, unless the request has been cancelled.
fn forward_event(event: Event, in_flight: &mut HashMap<u64, InFlight>) {
    let (id, events) = match event {
        Event::Tokens { id, index, tokens } => (id, vec![(index, SampleEvent::Tokens(tokens))]),
        Event::Completed {
            request,
            completion,
        } => {
            let index = completion.sample_index;
            let completed = SampleEvent::Completed(completion);
            (request.id, vec![(index, completed)])
        }
        Event::Failed {
            request,
            indices,
            error,
        } => {
            let failed = |index| (index, SampleEvent::Failed(error.to_string()));
            (request.id, indices.into_iter().map(failed).collect())
        }
        Event::AdapterLoaded { .. } => return,
    };
    let Some(request) = in_flight.get_mut(&id) else {
        return;
    };
    for (index, event) in events {
        request.left -= u32::from(!matches!(event, SampleEvent::Tokens(_)));
        let number = request.first + index as usize;
        // Ignore a failed send: a caller that dropped its receiver has also cancelled the request.
        let _ = request.events.send((number, event));
    }
    if request.left == 0 {
        in_flight.remove(&id);
    }
}

impl EngineHandle {
    pub(crate) fn feedback(&self) -> Option<&crate::Feedback> {
        self.served.feedback.as_ref()
    }

    /// Compiles the request's grammar before sampling. This fills the engine's grammar cache, and
    /// reports an invalid grammar as a 400 error.
    pub(crate) async fn check_grammar(&self, plan: &GenerationRequest) -> Result<(), ApiError> {
        let Some(grammar) = Grammar::from_wire(&plan.params.form) else {
            return Ok(());
        };
        let (grammars, prompts) = (Arc::clone(&self.grammars), plan.prompts.clone());
        let compiled = threads::run_blocking(move || {
            let mut compiled = prompts
                .iter()
                .map(|prompt| grammars.start(&grammar, prompt));
            compiled.try_for_each(|state| state?.allowed().map(drop))
        });
        let compiled = compiled.await.map_err(ApiError::internal)?;
        compiled.map_err(|error| {
            ApiError::new(
                400,
                format!("can't compile the grammar for constrained decoding: {error}"),
            )
        })
    }

    /// Samples `count` completions for each prompt, with `key` as the random seed. Events identify
    /// a completion by its index: the first prompt's completions are 0 to `count-1`, the second
    /// prompt's come next, and so on.
    pub fn sample(
        &self,
        prompts: &[Vec<u32>],
        count: u32,
        params: &SamplingParams,
        key: Digest,
    ) -> Result<Completions, HttpError> {
        static REQUESTS: AtomicU64 = AtomicU64::new(0);
        let (sender, events) = mpsc::unbounded_channel();
        let mut completions = Completions {
            events,
            count: prompts.len() * count as usize,
            requests: Vec::with_capacity(prompts.len()),
            calls: self.calls.clone(),
        };
        for (at, prompt) in prompts.iter().enumerate() {
            let request = Request {
                id: REQUESTS.fetch_add(1, Ordering::Relaxed),
                prompt: prompt.clone(),
                prompt_key: key,
                params: params.clone(),
                ..Request::default()
            };
            completions.requests.push(request.id);
            let in_flight = InFlight {
                events: sender.clone(),
                first: at * count as usize,
                left: count,
            };
            let call = EngineCall::Sample(Arc::new(request), in_flight);
            let sent = self.calls.send(call);
            sent.map_err(|_| HttpError::internal("the engine has stopped; see the log"))?;
        }
        Ok(completions)
    }

    /// Returns each token's log-prob and the top log-probs at each position
    /// ([`tina_model::Decoder::top_log_probs`]). Only one sequence is scored at a time.
    pub async fn ranked(
        &self,
        tokens: Vec<u32>,
        first: usize,
        count: usize,
    ) -> Result<Vec<PositionLogProbs>, HttpError> {
        let permit = Arc::clone(&self.scoring).acquire_owned().await;
        let permit = permit.map_err(HttpError::internal)?;
        let (decoder, adapter) = (Arc::clone(&self.decoder), self.adapter.clone());
        let ranked = threads::run_blocking(move || {
            let _permit = permit;
            decoder.top_log_probs(&tokens, first, count, adapter.weights())
        });
        let ranked = ranked.await.map_err(HttpError::internal)?;
        ranked.map_err(HttpError::internal)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;
    use crate::{
        answer::EventStream,
        reply::{CompletionWriter, Reply},
        request::GenerationRequest,
        testing::served,
    };

    fn tokens(id: u64, index: u32) -> Event {
        Event::Tokens {
            id,
            index,
            tokens: vec![1],
        }
    }

    #[test]
    fn events_go_to_their_caller_until_its_completions_have_ended() {
        let (events, mut receiver) = mpsc::unbounded_channel();
        let request = InFlight {
            events,
            first: 4,
            left: 2,
        };
        let mut requests = HashMap::from([(1, request)]);
        forward_event(tokens(2, 0), &mut requests);
        forward_event(tokens(1, 1), &mut requests);
        let first = receiver.try_recv();
        assert!(matches!(first, Ok((5, SampleEvent::Tokens(tokens))) if tokens == [1]));
        for sample_index in 0..2 {
            assert!(requests.contains_key(&1));
            let request = Request {
                id: 1,
                ..Request::default()
            };
            let event = Event::Completed {
                request: Arc::new(request),
                completion: Completion {
                    group_id: 1,
                    sample_index,
                    ..Completion::default()
                },
            };
            forward_event(event, &mut requests);
        }
        assert!(requests.is_empty());
    }

    /// Returns an engine that never responds, the receiver of its calls, and a streaming request.
    fn silent_engine() -> (EngineHandle, mpsc::UnboundedReceiver<EngineCall>, Reply) {
        let served = Arc::new(served());
        let (calls, inbox) = mpsc::unbounded_channel();
        let engine = EngineHandle {
            calls,
            adapter: PolicyAdapter::base(),
            decoder: Arc::clone(&served.decoder),
            _lease: None,
            grammars: Arc::new(GrammarCompiler::new(&served.format.text)),
            served,
            scoring: Arc::new(Semaphore::new(1)),
        };
        let reply = Reply {
            id: 0,
            created: 0,
            model: "base".to_owned(),
            plan: GenerationRequest {
                prompts: vec![vec![1, 2, 3]],
                count: 1,
                stream: true,
                params: SamplingParams {
                    max_tokens: 5,
                    ..SamplingParams::default()
                },
                ..GenerationRequest::default()
            },
        };
        (engine, inbox, reply)
    }

    /// Checks that a stream sends a keep-alive comment while it waits for the first token, because
    /// proxies close idle connections.
    #[tokio::test(start_paused = true)]
    async fn a_stream_that_waits_for_its_first_token_sends_a_comment() {
        let (engine, _inbox, reply) = silent_engine();
        let (events, mut client) = mpsc::channel(1);
        let stream = EventStream {
            writer: Box::new(CompletionWriter),
            client: events,
        };
        let first = tokio::select! {
            () = stream.run(&reply, &engine, &engine.served.format.text.tokenizer) => None,
            first = client.recv() => first,
        };
        assert_eq!(first, Some(Ok(": wait\n\n".to_owned())));
    }

    /// Checks that a client's disconnect cancels its request during prefill, when there are no
    /// events whose failed send would reveal the disconnect.
    #[tokio::test]
    async fn a_stream_whose_client_has_gone_is_cancelled_before_its_first_token() {
        let (engine, mut inbox, reply) = silent_engine();
        let (events, client) = mpsc::channel(1);
        let stream = EventStream {
            writer: Box::new(CompletionWriter),
            client: events,
        };
        let by = &engine.served.format.text.tokenizer;
        let gone = async {
            let Some(EngineCall::Sample(request, _in_flight)) = inbox.recv().await else {
                panic!("it samples first");
            };
            drop(client);
            let next = inbox.recv().await;
            assert!(matches!(next, Some(EngineCall::Cancel(id)) if id == request.id));
        };
        let both = async { tokio::join!(stream.run(&reply, &engine, by), gone) };
        // The timeout is shorter than the stream's keep-alive interval.
        assert!(timeout(Duration::from_secs(5), both).await.is_ok());
    }
}
