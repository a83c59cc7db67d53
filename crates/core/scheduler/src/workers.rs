//! Tracks the connected rollout workers, including the adapter that each has loaded and the samples
//! that it is generating.
//!
//! A worker says Hello, loads the model, loads every new policy version, and samples what it is assigned.
//! This module never decides what is sampled (`dispatch`), nor whether a completion counts (`arrivals`).
//!
//! - `health` handles workers that fail, and `probe_history` those that ignore updates.
//! - `membership` announces joins and departures, and `condition` is a worker's state in reports.
//! - `activity` measures how a worker spends its time, and `duty` drains it.

pub(crate) mod activity;
pub(crate) mod condition;
pub(crate) mod duty;
pub(crate) mod health;
pub(crate) mod membership;
pub(crate) mod probe_history;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tina_base::{SampleId, Version};
use tina_proto::v1::{self, SpanKind};

use crate::{
    Address, Command, Scheduler, StreamId,
    dispatch::speed::{Speed, cost_from_probe},
    numerics::Numerics,
    workers::{
        activity::Activity,
        duty::Duty,
        health::Health,
        membership::{Departure, describe_join},
        probe_history::ProbeHistory,
    },
};

/// The number of failed attempts to load an adapter after which a worker is left unused until the
/// next policy version.
const MAX_LOAD_FAILURES: u32 = 3;

/// The pause before a worker is asked again to load an adapter.
const LOAD_RETRY: Duration = Duration::from_secs(1);

/// A worker that is heard this long after another process has claimed its id is alive. Earlier messages
/// may have been under way when it died.
const PROOF_OF_LIFE: Duration = Duration::from_secs(1);

const MAX_DEPARTED: usize = 64;

const MAX_WORKERS: usize = 1 << 14;

#[derive(Debug, Default)]
pub(super) struct Workers {
    pub(super) open: BTreeMap<StreamId, Worker>,
    pub(super) draining: BTreeSet<StreamId>,
    /// The workers that have ended a sample or loaded an adapter since the last dispatch.
    pub(super) changed: BTreeSet<StreamId>,
    /// Whether a worker has become idle since outstanding samples were last duplicated.
    pub(super) has_new_idle: bool,
    /// The newest `probe_cost` of any worker.
    pub(super) last_probe_cost: Option<v1::PassCost>,
    /// The speed of the fastest worker at the last forecast.
    pub(super) fastest: Option<Speed>,
    /// Whether the next dispatch has to examine every worker, which is needed after a timer tick or
    /// an event such as a worker joining or leaving.
    pub(super) needs_dispatch: bool,
    /// Workers that have left or were lost. Status reports still list them.
    pub(super) departed: BTreeMap<Arc<str>, (Worker, Departure)>,
}

#[derive(Debug, Default)]
pub(super) struct Worker {
    pub(super) stream: StreamId,
    pub(super) id: Arc<str>,
    pub(super) address: Address,
    pub(super) device: Option<v1::DeviceInfo>,
    pub(super) slots: u32,
    max_slots: u32,
    /// The NCCL unique id that a learner on the same machine can use to send adapters to this
    /// worker. The id is empty if the worker can't receive over NCCL.
    pub(super) gpu_link: Vec<u8>,
    /// The digest of the worker's base model, or `None` while the model is loading.
    pub(super) model_digest: Option<String>,
    /// The reason why the scheduler rejected the worker, if it did. A rejected worker gets no work
    /// until it reconnects.
    pub(super) refused: Option<String>,
    /// The policy version that the worker last reported as loaded.
    pub(super) loaded: Option<Version>,
    /// Whether the worker took that version from a learner in its process.
    pub(super) has_shared_adapter: bool,
    /// When the worker was told to load the current policy version.
    pub(super) load_requested_at: Option<Duration>,
    load_failures: u32,
    pub(super) load_error: Option<String>,
    /// Since when the worker has been loading an adapter, which may be an outdated one by now.
    pub(super) loading_since: Option<Duration>,
    /// How long the worker took to load its last adapter.
    pub(super) load_time: Duration,
    /// The same for the loads before that one, the latest first.
    pub(super) earlier_load_times: [Duration; 3],
    /// Whether the last adapter was already too old to sample with when the worker had loaded it.
    pub(super) is_behind: bool,
    /// The speed that the last probe suggests. It is used until the worker has measured its own.
    pub(super) probe_cost: Option<v1::PassCost>,
    pub(super) in_flight: BTreeSet<SampleId>,
    /// Whether the samples were last added as duplicates, because the worker was idle.
    has_duplicates: bool,
    /// Whether the worker may still be computing samples that were cancelled.
    pub(super) is_cancelling: bool,
    /// The token count of the last heartbeat on this connection.
    reported_tokens: Option<u64>,
    pub(super) activity: Activity,
    pub(super) last_seen: Duration,
    /// When the worker last made progress, or was last idle.
    pub(super) progress: Duration,
    pub(super) heartbeat: v1::WorkerHeartbeat,
    pub(super) probe_diff: f32,
    pub(super) probe_history: ProbeHistory,
    pub(super) health: Health,
    pub(super) duty: Duty,
    /// Since when another process has been trying to connect with this worker's id.
    contested_since: Option<Duration>,
}

impl Worker {
    pub(super) fn is_usable(&self) -> bool {
        self.model_digest.is_some() && self.refused.is_none() && self.duty != Duty::Standby
    }

    /// Whether the worker may get new samples and adapters.
    pub(super) fn takes_work(&self) -> bool {
        self.is_usable() && self.duty == Duty::Active
    }

    pub(super) fn gave_up_loading(&self) -> bool {
        self.load_failures >= MAX_LOAD_FAILURES
    }

    /// Whether the worker must be told, for the first time or again, to load the policy version.
    /// `deadline` is how long loading may take.
    pub(super) fn is_due_to_load(
        &self,
        policy: Version,
        deadline: Duration,
        now: Duration,
    ) -> bool {
        let retries = self.load_error.is_some() && !self.gave_up_loading();
        let patience = if retries { LOAD_RETRY } else { deadline };
        let lacks_it = self.takes_work() && self.loaded != Some(policy);
        lacks_it
            && self
                .load_requested_at
                .is_none_or(|asked| now >= asked + patience)
    }

    /// Whether the worker has samples in flight, or is loading this version.
    pub(super) fn has_work(&self, policy: Option<Version>) -> bool {
        let owes_load = self.is_usable()
            && self.load_requested_at.is_some()
            && self.loaded != policy
            && self.load_error.is_none();
        owes_load || !self.in_flight.is_empty()
    }

    /// How many samples the worker may have at a time.
    pub(super) fn usable_slots(&self) -> u32 {
        if self.health.on_probation() {
            self.slots.min(1)
        } else {
            self.slots
        }
    }

    /// How many more samples may be assigned to the worker.
    pub(super) fn free_slots(&self) -> usize {
        (self.usable_slots() as usize).saturating_sub(self.own_samples())
    }

    /// Whether all of the worker's samples are duplicates that it started because it was idle.
    pub(super) fn is_duplicating(&self) -> bool {
        self.has_duplicates && !self.in_flight.is_empty()
    }

    /// The number of the worker's samples, without duplicates that would give way to others.
    pub(super) fn own_samples(&self) -> usize {
        if self.is_duplicating() {
            0
        } else {
            self.in_flight.len()
        }
    }

    pub(super) fn start_sample(&mut self, id: SampleId, kind: SpanKind, now: Duration) {
        if self.in_flight.is_empty() {
            self.progress = now;
        }
        self.in_flight.insert(id);
        self.has_duplicates = kind == SpanKind::Duplicate;
        self.activity.set_sampling(Some(kind), now);
    }

    pub(super) fn request_load(&mut self, now: Duration) {
        self.load_requested_at = Some(now);
        self.loading_since.get_or_insert(now);
        self.activity.loading.set(Some(SpanKind::Load), now);
    }

    /// Records the end of an adapter load, whether it succeeded or not.
    fn end_load(&mut self, now: Duration) {
        if let Some(since) = self.loading_since.take() {
            self.earlier_load_times.rotate_right(1);
            self.earlier_load_times[0] = self.load_time;
            self.load_time = now - since;
        }
        self.activity.loading.set(None, now);
    }

    pub(super) fn numerics(&self) -> Numerics {
        Numerics::from_device(self.device.as_ref())
    }
}

impl Workers {
    /// Returns the worker of this stream, and records that it is alive.
    pub(super) fn alive(&mut self, stream: StreamId, now: Duration) -> Option<&mut Worker> {
        let worker = self.open.get_mut(&stream)?;
        worker.last_seen = now;
        Some(worker)
    }

    /// Returns the worker of this stream, and records that it is alive and making progress.
    fn progressing(&mut self, stream: StreamId, now: Duration) -> Option<&mut Worker> {
        let worker = self.alive(stream, now)?;
        worker.progress = now;
        Some(worker)
    }

    pub(super) fn with_id(&self, id: &str) -> Option<&Worker> {
        self.open.values().find(|worker| *worker.id == *id)
    }

    /// The connected workers, except for those on standby.
    pub(crate) fn on_duty(&self) -> impl Iterator<Item = &Worker> {
        let workers = self.open.values();
        workers.filter(|worker| worker.duty != Duty::Standby)
    }

    /// The workers that can sample once they have an adapter.
    pub(super) fn usable(&self) -> impl Iterator<Item = &Worker> {
        self.open.values().filter(|worker| worker.is_usable())
    }

    pub(super) fn connected_and_departed(&mut self) -> impl Iterator<Item = &mut Worker> {
        let departed = self.departed.values_mut().map(|(worker, _)| worker);
        self.open.values_mut().chain(departed)
    }

    /// Takes a sample off a worker, so that it can take another. Returns whether the worker had it.
    pub(super) fn end_sample(&mut self, stream: StreamId, id: SampleId, now: Duration) -> bool {
        let Some(worker) = self.open.get_mut(&stream) else {
            return false;
        };
        if !worker.in_flight.remove(&id) {
            return false;
        }
        if worker.in_flight.is_empty() {
            worker.activity.set_sampling(None, now);
            self.has_new_idle = true;
        }
        self.changed.insert(stream);
        true
    }

    /// Takes a sample off a worker that is being told to drop it.
    pub(super) fn cancel_sample(&mut self, stream: StreamId, id: SampleId, now: Duration) {
        self.end_sample(stream, id, now);
        if let Some(worker) = self.open.get_mut(&stream) {
            worker.is_cancelling = true;
        }
    }

    pub(super) fn heartbeat(
        &mut self,
        stream: StreamId,
        beat: v1::WorkerHeartbeat,
        prompt_tokens: f64,
        now: Duration,
    ) {
        let Some(worker) = self.alive(stream, now) else {
            return;
        };
        if beat.tokens_total != worker.heartbeat.tokens_total
            || beat.operations_total != worker.heartbeat.operations_total
        {
            worker.progress = now;
        }
        if beat.slots_used == 0 && beat.queued == 0 {
            worker.is_cancelling = false;
        }
        // A worker that reconnects starts with the tokens of its earlier connections.
        if let Some(before) = worker.reported_tokens.replace(beat.tokens_total) {
            let tokens = beat.tokens_total.saturating_sub(before);
            worker.activity.add_tokens(tokens);
            let batching = &mut worker.activity.batching;
            batching.observe(&worker.heartbeat, &beat, prompt_tokens);
            worker.activity.gpu.observe(&worker.heartbeat, &beat);
        }
        // If the worker's capacity has grown, more samples are assigned at once. If the capacity
        // has shrunk, the running samples still finish.
        let slots = beat.slots.min(worker.max_slots);
        let grown = worker.model_digest.is_some() && slots > worker.slots;
        if worker.model_digest.is_some() && slots > 0 {
            worker.slots = slots;
        }
        worker.heartbeat = beat;
        self.needs_dispatch |= grown;
    }

    /// Prepares for a new policy version that workers have to load.
    pub(super) fn new_policy(&mut self) {
        self.needs_dispatch = true;
        for worker in self.open.values_mut() {
            worker.load_requested_at = None;
            worker.load_failures = 0;
            worker.load_error = None;
        }
    }

    /// Keeps a departed worker for status reports. If the list is full, the worker that departed
    /// first is dropped.
    fn remember(&mut self, mut worker: Worker, departure: &Departure) {
        worker.slots = 0;
        worker.loaded = None;
        worker.heartbeat = v1::WorkerHeartbeat {
            tokens_total: worker.heartbeat.tokens_total,
            ..Default::default()
        };
        self.departed
            .insert(worker.id.clone(), (worker, departure.clone()));
        if self.departed.len() > MAX_DEPARTED {
            let oldest = self
                .departed
                .iter()
                .min_by_key(|(_, (worker, _))| worker.last_seen);
            if let Some(oldest) = oldest.map(|(id, _)| id.clone()) {
                self.departed.remove(&oldest);
            }
        }
    }
}

impl Scheduler {
    pub(super) fn worker_hello(
        &mut self,
        stream: StreamId,
        address: Address,
        hello: v1::WorkerHello,
        max_slots: u32,
    ) {
        let id: Arc<str> = hello.worker_id.into();
        if let Some(same) = self.workers.with_id(&id) {
            if !same.address.is_same_process(&address) {
                return self.turn_away_duplicate(stream, same.stream);
            }
            self.close(same.stream, "the same worker connected again".to_owned());
        } else if self.workers.open.len() >= MAX_WORKERS {
            let reason =
                format!("this run has {MAX_WORKERS} workers already, which is the maximum");
            return self.out.push(Command::Close(stream, reason));
        }
        let before = self.workers.departed.remove(&id);
        let before = before.map(|(worker, _)| worker).unwrap_or_default();
        let is_drained = self.was_drained(&id, &address, &before);
        let joined = describe_join(hello.device.as_ref(), &address);
        let worker = Worker {
            stream,
            id: id.clone(),
            address,
            device: hello.device,
            max_slots,
            last_seen: self.now,
            progress: self.now,
            health: before.health,
            activity: before.activity,
            ..Worker::default()
        };
        self.workers.open.insert(stream, worker);
        let line = self.describe_worker(&id, &joined);
        self.out.push(Command::Announce(line));
        if is_drained {
            self.start_draining(stream);
        }
    }

    /// Closes the stream of a process that has the id of the worker on the stream `holder`. Two workers
    /// that kept replacing each other would make no progress. The newcomer may retry for as long as the
    /// holder may be dead, because the holder's timeout would then free the id.
    fn turn_away_duplicate(&mut self, stream: StreamId, holder: StreamId) {
        let Some(holder) = self.workers.open.get_mut(&holder) else {
            return;
        };
        let is_outdated = |since: &mut Duration| self.now > *since + self.plan.worker_timeout;
        holder.contested_since.take_if(is_outdated);
        let since = *holder.contested_since.get_or_insert(self.now);

        let (id, process) = (&holder.id, &holder.address.process);
        let reason = format!(
            "this run has a worker {id} already, in process {process}: give each its own --id"
        );
        if holder.last_seen > since + PROOF_OF_LIFE {
            self.out.push(Command::Refuse(stream, reason.clone()));
        }
        self.out.push(Command::Close(stream, reason));
    }

    pub(super) fn worker_heartbeat(&mut self, stream: StreamId, beat: v1::WorkerHeartbeat) {
        if let Some(worker) = self.workers.open.get(&stream) {
            for warning in &beat.warnings {
                let text = format!("worker {}: {warning}", worker.id);
                self.out.push(Command::Warn(text));
            }
        }
        self.workers
            .heartbeat(stream, beat, self.plan.prompt_tokens, self.now);
    }

    pub(super) fn worker_ready(&mut self, stream: StreamId, ready: v1::WorkerReady) {
        let Some(worker) = self.workers.progressing(stream, self.now) else {
            return;
        };
        worker.slots = ready.slots.min(worker.max_slots);
        worker.device = ready.device.or(worker.device.take());
        worker.gpu_link = ready.gpu_link;
        if worker.duty != Duty::Standby {
            worker.activity.arrive(self.now);
        }
        if !ready.warning.is_empty() {
            let text = format!("worker {}: {}", worker.id, ready.warning);
            self.out.push(Command::Warn(text));
        }
        worker.model_digest = Some(ready.model_digest.clone());
        if ready.slots == 0 {
            let reason = "the worker offers no slots, so it can't sample any sequences";
            self.refuse(stream, reason.to_owned());
        } else if self.has_fixed_policies() {
            // Without a learner, the first worker's model is the one that all others must match.
            self.model_digest.get_or_insert(ready.model_digest);
        }
        self.check_models();
    }

    /// Refuses the workers whose model differs from the run's.
    pub(super) fn check_models(&mut self) {
        let Some(expected) = &self.model_digest else {
            return;
        };
        let mut refusals = Vec::new();
        for worker in self.workers.usable() {
            if let Some(digest) = worker.model_digest.as_ref().filter(|own| *own != expected) {
                let reason = format!(
                    "the worker's model has digest {digest}, but the run's has {expected}: the model's files \
                     differ between the machines. A worker that is started now without --model gets the run's \
                     model from the coordinator"
                );
                refusals.push((worker.stream, reason));
            }
        }
        for (stream, reason) in refusals {
            self.refuse(stream, reason);
        }
    }

    /// Leaves a worker unused, and tells both the worker and the user why.
    fn refuse(&mut self, stream: StreamId, reason: String) {
        let Some(worker) = self.workers.open.get_mut(&stream) else {
            return;
        };
        let text = format!("worker {} is refused: {reason}", worker.id);
        self.out.push(Command::Warn(text));
        self.out.push(Command::Refuse(stream, reason.clone()));
        worker.refused = Some(reason);
        worker.loaded = None;
    }

    pub(super) fn adapter_loaded(&mut self, stream: StreamId, loaded: &v1::AdapterLoaded) {
        let version = loaded.version.as_ref().and_then(v1::PolicyVersion::id);
        let current = self.policy();
        let Some(worker) = self.workers.progressing(stream, self.now) else {
            return;
        };
        worker.end_load(self.now);
        let is_current = version == current;
        if !is_current && worker.load_requested_at.is_some() && worker.loaded != current {
            // The worker only now starts on the current version.
            worker.request_load(self.now);
        }
        let mut usable = self.policy.iter_mut().chain(&mut self.earlier_policies);
        let policy = usable.find(|policy| Some(policy.version) == version);
        worker.is_behind = policy.is_none();
        let Some(policy) = policy else { return };
        if !is_current && (!loaded.error.is_empty() || worker.loaded == current) {
            return;
        }
        let (id, error) = (&worker.id, &loaded.error);
        if !error.is_empty() {
            worker.load_failures += 1;
            worker.load_error = Some(error.clone());
            let version = policy.version;
            self.out.push(Command::Warn(format!(
                "worker {id} could not load the adapter {version}: {error}"
            )));
            return;
        }
        let tolerance = self.plan.probe_tolerance;
        let difference = match policy.compare(worker, &loaded.probe_logprobs, tolerance) {
            Ok(difference) => difference,
            Err(error) => return self.refuse(stream, error.to_string()),
        };
        if worker.loaded.is_none() {
            self.out
                .extend(policy.numerics_warning(worker).map(Command::Warn));
        }
        worker.probe_diff = difference;
        worker.loaded = version;
        worker.has_shared_adapter = loaded.is_shared;
        worker.load_error = None;
        worker.probe_cost = Some(cost_from_probe(loaded));
        self.workers.last_probe_cost = worker.probe_cost;
        self.workers.changed.insert(stream);
        self.workers.has_new_idle = true;
    }

    /// Removes a worker, and frees its samples for others.
    pub(super) fn remove_worker(&mut self, stream: StreamId, departure: &Departure) {
        let Some(mut worker) = self.workers.open.remove(&stream) else {
            return;
        };
        self.workers.draining.remove(&stream);
        for id in std::mem::take(&mut worker.in_flight) {
            if let Some(round) = self.rounds.for_group(id.group) {
                round.take_from(id, stream);
            }
        }
        worker.activity.depart(self.now);
        // A refused worker exits, and that isn't a second fault.
        let departure = match &worker.refused {
            Some(reason) => Departure::Refused(reason.clone()),
            None => departure.clone(),
        };
        self.announce_worker_departure(&worker.id, &departure);
        self.workers.remember(worker, &departure);
    }

    pub(super) fn cancel_all(&mut self) {
        for worker in self.workers.open.values_mut() {
            let samples = std::mem::take(&mut worker.in_flight);
            let samples: Vec<SampleId> = samples.into_iter().collect();
            worker.activity.set_sampling(None, self.now);
            for group in samples.chunk_by(|one, next| one.group == next.group) {
                let indices = group.iter().map(|sample| sample.index).collect();
                self.out
                    .push(Command::Cancel(worker.stream, group[0].group, indices));
            }
        }
    }
}
