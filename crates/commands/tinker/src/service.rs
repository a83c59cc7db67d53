//! The API's operations on sessions, models, samplers and checkpoints. Long-running operations
//! return a request id, and the client polls for the result.

use std::{
    collections::{HashMap, VecDeque},
    fs,
    hash::{BuildHasher as _, Hasher as _, RandomState},
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use prost::Message as _;
use serde_json::{Value, json};
use tina_base::threads;
use tina_model::{LoraConfig, LoraModule, ModelSource};
use tina_net::http::{HttpError, now};
use tina_serve::{ServedModel, engines::Engines};
use tokio::{
    sync::{Semaphore, mpsc},
    time::Instant,
};

use crate::{
    calls::{Futures, Reply},
    download::Signer,
    models::{self, Operation, QueuedCall},
    requests::{
        CreateModel, CreateSampler, LoadWeights, ModelCall, Save, Step, read, read_whole,
        unsupported,
    },
    samplers::{MAX_SAMPLES, SampleRequest},
    store::{CheckpointInfo, Checkpoints, SaveKind, TinkerPath, expiry},
    training::TrainingRun,
    wire,
};

/// A session ends after this time without a request.
const SESSION_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum number of adapter snapshots that a session keeps for sampling. Named checkpoints
/// don't count.
pub(crate) const SNAPSHOTS: usize = 16;
/// The timeout of a long poll, after which the client has to poll again.
pub(crate) const POLL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct TinkerOptions {
    /// The base model. The adapters and sampling parameters in this `ServedModel` are ignored.
    pub served: ServedModel,
    /// The model's source, which is recorded as the base model of saved adapters.
    pub source: ModelSource,
    /// The `base_model` names that clients may use.
    pub names: Vec<String>,
    pub folder: PathBuf,
}

struct Session {
    last_seen: Instant,
    /// The ids of the temporary adapter snapshots that the session saved for sampling, oldest
    /// first.
    snapshots: VecDeque<String>,
}

struct ModelHandle {
    calls: mpsc::UnboundedSender<QueuedCall>,
    lora: LoraConfig,
}

#[derive(Default)]
pub(crate) struct Sampler {
    /// The folder of the adapter, or `None` for the base model.
    pub(crate) folder: Option<PathBuf>,
    pub(crate) path: Option<String>,
    /// How many additional clients have joined this sampler.
    pub(crate) clones: u64,
}

#[derive(Default)]
pub(crate) struct ServiceState {
    sessions: HashMap<String, Session>,
    models: HashMap<String, ModelHandle>,
    pub(crate) samplers: HashMap<String, Sampler>,
}

pub(crate) struct Service {
    pub(crate) served: Arc<ServedModel>,
    pub(crate) engines: Engines,
    pub(crate) store: Checkpoints,
    /// The semaphore that lets only one forward or backward pass run at a time.
    pub(crate) training: Semaphore,
    pub(crate) signer: Signer,
    pub(crate) futures: Arc<Futures>,
    pub(crate) names: Vec<String>,
    /// The URL scheme with which clients reach this server: `http` or `https`.
    pub(crate) scheme: &'static str,
    state: Mutex<ServiceState>,
}

impl Service {
    pub(crate) fn new(host: TinkerOptions, scheme: &'static str) -> std::io::Result<Arc<Self>> {
        let served = Arc::new(host.served);
        let model = served.decoder.config().clone();
        Ok(Arc::new(Self {
            engines: Engines::new(Arc::clone(&served), false),
            store: Checkpoints::open(&host.folder, host.source, model)?,
            served,
            training: Semaphore::new(1),
            signer: Signer::new()?,
            futures: Arc::default(),
            names: host.names,
            scheme,
            state: Mutex::default(),
        }))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, ServiceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn retrieve(&self, id: &str) -> Result<Reply, HttpError> {
        match self.futures.wait(id, POLL).await {
            Ok(Some(reply)) => Ok((*reply).clone()),
            Ok(None) => Ok(Reply::Json(
                json!({"type": "try_again", "request_id": id, "queue_state": "active"}),
            )),
            Err(()) => Err(HttpError::new(
                410,
                format!("there is no call {id}, or its result has been evicted"),
            )),
        }
    }

    pub(crate) fn capabilities(&self) -> Value {
        let model = |name: &String| {
            json!({
                "model_name": name, "max_context_length": self.served.format.text.config.max_positions,
                "trainable": true, "sampleable": true,
            })
        };
        json!({"supported_models": self.names.iter().map(model).collect::<Vec<_>>()})
    }

    pub(crate) fn create_session(&self) -> Value {
        let id = format!("s{:016x}", RandomState::new().build_hasher().finish());
        let session = Session {
            last_seen: Instant::now(),
            snapshots: VecDeque::new(),
        };
        self.state().sessions.insert(id.clone(), session);
        json!({
            "type": "create_session", "session_id": id,
            "info_message": "Tina trains adapters on attention and feed-forward layers; train_unembed is taken as False",
        })
    }

    pub(crate) fn heartbeat(&self, id: &str) -> Result<Value, HttpError> {
        match self.state().sessions.get_mut(id) {
            Some(session) => session.last_seen = Instant::now(),
            None => return Err(HttpError::new(410, format!("session {id} has ended"))),
        }
        Ok(json!({"type": "session_heartbeat"}))
    }

    pub(crate) fn end_idle_sessions(&self) {
        let mut state = self.state();
        let is_silent = |session: &Session| session.last_seen.elapsed() > SESSION_TIMEOUT;
        let silent = state.sessions.iter().filter(|(_, one)| is_silent(one));
        let silent: Vec<String> = silent.map(|(id, _)| id.clone()).collect();
        silent.iter().for_each(|id| self.end(&mut state, id));
    }

    pub(crate) fn finish_session(&self, id: &str) {
        self.end(&mut self.state(), id);
    }

    /// Frees a session's models and samplers. Its checkpoints stay on disk.
    fn end(&self, state: &mut ServiceState, id: &str) {
        let Some(session) = state.sessions.remove(id) else {
            return;
        };
        let prefix = format!("{id}:");
        state.models.retain(|name, _| !name.starts_with(&prefix));
        for name in &session.snapshots {
            drop_snapshot(state, name);
        }
        state.samplers.retain(|name, _| !name.starts_with(&prefix));
    }

    fn check_base_model(&self, base_model: &str) -> Result<(), HttpError> {
        if self.names.iter().any(|name| name == base_model) {
            return Ok(());
        }
        let names = self.names.join(", ");
        Err(HttpError::bad_request(format!(
            "there is no model {base_model:?}; this server has {names} (--name adds one more accepted model name when the server starts)"
        )))
    }

    pub(crate) fn create_model(
        self: &Arc<Self>,
        request: &CreateModel,
    ) -> Result<Value, HttpError> {
        self.check_base_model(&request.base_model)?;
        let wanted = &request.lora_config;
        let module = |module: &LoraModule| match module {
            LoraModule::Gate | LoraModule::Up | LoraModule::Down => wanted.train_mlp,
            _ => wanted.train_attn,
        };
        let lora = LoraConfig {
            rank: wanted.rank,
            alpha: 32.0,
            dropout: 0.0,
            rslora: false,
            target_modules: LoraModule::ALL.into_iter().filter(module).collect(),
        };
        let seed = wanted.seed.unwrap_or(request.model_seq_id);
        let (shape, decoder) = (lora.clone(), Arc::clone(&self.served.decoder));
        let make = move || TrainingRun::new(decoder, &shape, seed);
        self.begin(&request.session_id, request.model_seq_id, lora, None, make)
    }

    pub(crate) fn load_weights(self: &Arc<Self>, body: &[u8]) -> Result<Value, HttpError> {
        let request: LoadWeights = read_whole(body)?;
        if let Some(name) = &request.base_model {
            self.check_base_model(name)?;
        }
        let place = request.path.parse::<TinkerPath>();
        let (Some(session), Some(number)) = (&request.session_id, request.model_seq_id) else {
            let optimizer = request.optimizer;
            let work = place.map(|place| Operation::Load { place, optimizer });
            return self.send(&read(body)?, work);
        };
        let (weights, _) = self.store.read(&place?, request.optimizer)?;
        let (lora, decoder) = (weights.lora.clone(), Arc::clone(&self.served.decoder));
        let make = move || TrainingRun::load(decoder, &weights);
        self.begin(session, number, lora, Some(&request.path), make)
    }

    /// Starts the task of a new model. The model id has the format that the SDK expects.
    fn begin(
        self: &Arc<Self>,
        session: &str,
        number: u64,
        lora: LoraConfig,
        path: Option<&str>,
        make: impl FnOnce() -> Result<TrainingRun, HttpError> + Send + 'static,
    ) -> Result<Value, HttpError> {
        self.heartbeat(session)?;
        let id = format!("{session}:train:{number}");
        let call = format!("{id}#0");
        if let Some(promise) = self.futures.begin(&call) {
            let (calls, inbox) = mpsc::unbounded_channel();
            let model = ModelHandle { calls, lora };
            self.state().models.insert(id.clone(), model);
            let reply = match path {
                Some(path) => json!({"type": "load_weights", "model_id": id, "path": path}),
                None => json!({"type": "create_model", "model_id": id}),
            };
            let (service, id) = (Arc::clone(self), id.clone());
            threads::spawn(models::train(service, id, make, (promise, reply), inbox));
        }
        Ok(json!({"request_id": call, "model_id": id}))
    }

    pub(crate) fn forget_model(&self, id: &str) {
        self.state().models.remove(id);
    }

    pub(crate) fn model_info(&self, id: &str) -> Result<Value, HttpError> {
        let state = self.state();
        let model = state.models.get(id).ok_or_else(|| no_model(id))?;
        let name = self.names.first();
        let arch = format!("{:?}", self.served.format.text.config.architecture).to_lowercase();
        Ok(json!({
            "type": "get_info", "model_id": id, "is_lora": true, "lora_rank": model.lora.rank, "model_name": name,
            "model_data": {"model_name": name, "arch": arch, "tokenizer_id": name},
        }))
    }

    /// Forwards a call to its model's task, unless it is a duplicate. Rejected calls are forwarded
    /// too, because later calls would otherwise wait for their sequence number.
    fn send(
        &self,
        call: &ModelCall,
        work: Result<Operation, HttpError>,
    ) -> Result<Value, HttpError> {
        let (model, number) = (&*call.model_id, call.seq_id);
        let call = format!("{model}#{number}");
        let refusal = work.as_ref().err().cloned();
        let work = work.unwrap_or_else(Operation::Refused);
        let calls = match self.state().models.get(model) {
            Some(model) => model.calls.clone(),
            None => return Err(no_model(model)),
        };
        if let Some(promise) = self.futures.begin(&call) {
            calls
                .send((number, work, promise))
                .map_err(|_| no_model(model))?;
        }
        match refusal {
            Some(refusal) => Err(refusal),
            None => Ok(json!({"request_id": call, "model_id": model})),
        }
    }

    pub(crate) fn forward_backward(&self, body: &[u8]) -> Result<Value, HttpError> {
        let request = wire::ForwardBackwardRequest::decode(body);
        let request = request.map_err(|error| HttpError::new(422, error.to_string()))?;
        let call = ModelCall {
            model_id: request.model_id.clone(),
            seq_id: request.seq_id.max(0) as u64,
        };
        let work = request.loss().map(|loss| Operation::Pass {
            loss,
            data: request.data,
            forward_only: request.forward_only,
        });
        self.send(&call, work)
    }

    pub(crate) fn optim_step(&self, body: &[u8]) -> Result<Value, HttpError> {
        let work = read_whole::<Step>(body).map(|step| Operation::Step(step.adam_params));
        self.send(&read(body)?, work)
    }

    pub(crate) fn save(&self, body: &[u8], kind: SaveKind) -> Result<Value, HttpError> {
        let call: ModelCall = read(body)?;
        let work = read_whole(body).and_then(|request| self.saving(&call.model_id, request, kind));
        self.send(&call, work)
    }

    fn saving(&self, model: &str, request: Save, kind: SaveKind) -> Result<Operation, HttpError> {
        if request.age_encryption_recipients.is_some() {
            return Err(unsupported("encrypted files"));
        }
        let created = now();
        let about = CheckpointInfo {
            base_model: self.names.first().cloned().unwrap_or_default(),
            updates: 0,
            created,
            expires: request.ttl_seconds.map(|ttl| expiry(created, ttl)),
            user_metadata: request.user_metadata,
        };
        match (&request.path, request.sampling_session_seq_id) {
            (Some(name), _) => Ok(Operation::Save {
                place: TinkerPath::checked(model, kind.folder(), name)?,
                about,
                overwrite: request.overwrite,
            }),
            (None, Some(number)) if kind == SaveKind::Sampler => {
                let (session, _) = model.split_once(":train:").ok_or_else(|| no_model(model))?;
                Ok(Operation::Snapshot {
                    sampler: format!("{session}:sample:{number}"),
                    about,
                })
            }
            _ => Err(HttpError::new(422, "path is missing")),
        }
    }

    /// Creates a sampler from a snapshot, replacing any sampler with the same name.
    pub(crate) fn add_snapshot(&self, name: &str, folder: PathBuf) {
        let state = &mut *self.state();
        let sampler = Sampler {
            folder: Some(folder),
            ..Sampler::default()
        };
        state.samplers.insert(name.to_owned(), sampler);
        let session = name
            .split_once(":sample:")
            .map_or(name, |(session, _)| session);
        let Some(session) = state.sessions.get_mut(session) else {
            return;
        };
        session.snapshots.retain(|other| other != name);
        session.snapshots.push_back(name.to_owned());
        if session.snapshots.len() > SNAPSHOTS
            && let Some(oldest) = session.snapshots.pop_front()
        {
            drop_snapshot(state, &oldest);
        }
    }

    pub(crate) fn create_sampler(&self, request: CreateSampler) -> Result<Value, HttpError> {
        self.heartbeat(&request.session_id)?;
        let folder = match (&request.model_path, &request.base_model) {
            (Some(path), _) => {
                let place: TinkerPath = path.parse()?;
                self.store.checkpoint_info(&place)?;
                Some(self.store.folder(&place))
            }
            (None, Some(name)) => {
                self.check_base_model(name)?;
                None
            }
            (None, None) => return Err(HttpError::new(422, "base_model or model_path is missing")),
        };
        let (session, number) = (&request.session_id, request.sampling_session_seq_id);
        let id = format!("{session}:sample:{number}");
        let sampler = Sampler {
            folder,
            path: request.model_path,
            clones: 0,
        };
        self.state().samplers.insert(id.clone(), sampler);
        Ok(json!({"type": "create_sampling_session", "sampling_session_id": id}))
    }

    pub(crate) fn sample(self: &Arc<Self>, ask: SampleRequest) -> Result<Value, HttpError> {
        let call = format!("{}#{}", ask.sampling_session_id, ask.seq_id);
        // An excessive `num_samples` is only rejected later, so cap it here to bound the
        // allocation.
        let samples = (0..ask.num_samples.min(MAX_SAMPLES)).map(|at| format!("{call}-{at}"));
        let reply = json!({"request_id": call, "sample_sequence_ids": samples.collect::<Vec<_>>()});
        self.adapter_of(&ask.sampling_session_id)?;
        if let Some(promise) = self.futures.begin(&call) {
            let service = Arc::clone(self);
            threads::spawn(async move {
                let sampled = async { ask.reply(&service, ask.plan(&service)?).await };
                promise.fulfil(sampled.await);
            });
        }
        Ok(reply)
    }
}

fn no_model(id: &str) -> HttpError {
    let why = "its session has ended, or it failed; resume from a checkpoint with load_weights";
    HttpError::new(404, format!("there is no model {id}: {why}"))
}

fn drop_snapshot(state: &mut ServiceState, name: &str) {
    let sampler = state.samplers.remove(name);
    let folder = sampler.and_then(|sampler| sampler.folder);
    let is_used = state.samplers.values().any(|other| other.folder == folder);
    if !is_used && let Some(folder) = folder {
        // Engines have already loaded the adapter into memory, so the folder can be deleted.
        let _ = fs::remove_dir_all(folder);
    }
}
