//! Simulates the scheduler under random faults in any order. Workers come late, hang, die,
//! reconnect, and answer twice or under another version. Learner and coordinator are killed and
//! start again from what was written. Messages are lost with their stream. In some worlds a worker
//! is malicious: it reports progress but sends nothing, fails its samples, and sends those of
//! others. In some, an operator drains workers.
//!
//! In every fifth simulation, the samples are multi-turn episodes. An episode may call the model
//! several times, sequentially or concurrently, or not at all.
//!
//! The following must hold. The run ends with exactly the versions of a run without faults, so
//! every group was trained on exactly once, in the fixed order. Nothing is acknowledged before it
//! is in the journal. No worker samples with an adapter that it doesn't hold. Nothing needs an adapter
//! before it is uploaded. Memory stays bounded.

mod actors;
mod drains;
mod environment;
mod journal;
mod uploads;
mod world;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    sync::Arc,
    time::Duration,
};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tina_base::{SampleId, Version};
use tina_proto::v1;
use tina_results::{Completion, RestoredState, end::EndReason};

use self::{
    actors::{Kind, SimLearner, SimWorker},
    environment::SimEpisode,
    journal::{Journal, Write},
    uploads::Uploads,
    world::{Time, World, expected, first_version, key_of, reward_of},
};
use super::{
    Scheduler,
    address::StreamId,
    types::{Assignment, Command, Event, PromptKey},
};

enum Happening {
    Arrives(StreamId, Event),
    /// A command to a worker, with the prompts of the requested samples.
    ToWorker(StreamId, Command, Vec<PromptKey>),
    ToLearner(StreamId, Command),
    Scored(u64, Arc<Completion>),
    /// A simulated episode takes its next turn. The number is the value of the `generation` counter
    /// when the turn was scheduled.
    Plays(u64, SampleId),
    Commit(u64),
    WorkerDials(usize),
    LearnerDials,
    ModelLoaded(usize, u64),
    AdapterLoaded(usize, u64, Version),
    Decoded(usize, u64, SampleId),
    Trained(u64, Version),
    Uploaded(StreamId, Version),
    Tick,
}

struct Simulation {
    world: World,
    rng: ChaCha8Rng,
    now: Time,
    order: u64,
    queue: BinaryHeap<Reverse<(Time, u64)>>,
    happenings: BTreeMap<u64, Happening>,
    /// The open streams, each with the arrival time of its last message. Later messages must not
    /// arrive before that time, because a stream preserves order.
    streams: BTreeMap<StreamId, Time>,
    next_stream: StreamId,
    /// The streams of the workers that have been drained.
    drained: BTreeSet<StreamId>,
    process: u64,
    started: Time,
    scheduler: Scheduler,
    writes: Vec<Write>,
    journal: Journal,
    workers: Vec<SimWorker>,
    learner: SimLearner,
    uploads: Uploads,
    spoiled: BTreeMap<SampleId, u32>,
    episodes: BTreeMap<SampleId, SimEpisode>,
    /// How many times all running episodes were abandoned.
    generation: u64,
    finished: bool,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let world = World::of(seed, &mut rng);
        let workers = (0..world.workers)
            .map(|index| SimWorker {
                kind: match index {
                    // Without a learner, all workers are checked against the first worker's
                    // log-probs, so the first worker must be honest.
                    _ if index == 0 || !world.plan.fixed_policies.is_empty() => Kind::Honest,
                    _ if world.hostile && index + 1 == world.workers => Kind::Hostile,
                    _ if rng.random_bool(0.05) => Kind::OtherModel,
                    _ if rng.random_bool(0.05) => Kind::OtherArithmetic,
                    _ => Kind::Honest,
                },
                stream: None,
                process: 0,
                has_model: false,
                wanted: None,
                loaded: None,
                decoding: BTreeMap::new(),
                unacked: BTreeMap::new(),
            })
            .collect();
        let scheduler = Scheduler::new(world.plan.clone(), RestoredState::default());
        let mut sim = Self {
            world,
            rng,
            now: 0,
            order: 0,
            queue: BinaryHeap::new(),
            happenings: BTreeMap::new(),
            streams: BTreeMap::new(),
            next_stream: 1,
            drained: BTreeSet::new(),
            process: 0,
            started: 0,
            scheduler,
            writes: Vec::new(),
            journal: Journal::default(),
            workers,
            learner: SimLearner {
                stream: None,
                process: 0,
                training: false,
                held: first_version(),
                checkpoint: first_version(),
            },
            uploads: Uploads::default(),
            spoiled: BTreeMap::new(),
            episodes: BTreeMap::new(),
            generation: 0,
            finished: false,
        };
        for index in 0..sim.workers.len() {
            let delay = sim.rng.random_range(0..3000);
            sim.later(delay, Happening::WorkerDials(index));
        }
        if sim.world.plan.fixed_policies.is_empty() {
            sim.later(100, Happening::LearnerDials);
        }
        sim.later(100, Happening::Tick);
        sim
    }

    fn later(&mut self, delay: Time, happening: Happening) {
        self.at(self.now + delay, happening);
    }

    fn at(&mut self, time: Time, happening: Happening) {
        self.order += 1;
        self.queue.push(Reverse((time, self.order)));
        self.happenings.insert(self.order, happening);
    }

    /// Sends a message on a stream, in order. Sometimes the stream breaks instead.
    fn send(&mut self, stream: StreamId, happening: Happening) {
        let delay = self.rng.random_range(1..20);
        let Some(last) = self.streams.get_mut(&stream) else {
            return;
        };
        *last = (*last).max(self.now + delay);
        let time = *last;
        if self.rng.random_bool(self.world.breaks) {
            self.hang_up(stream);
        } else {
            self.at(time, happening);
        }
    }

    fn report(&mut self, stream: StreamId, event: Event) {
        self.send(stream, Happening::Arrives(stream, event));
    }

    /// Closes a stream. Both ends learn of it, and messages on their way are lost.
    fn hang_up(&mut self, stream: StreamId) {
        if self.streams.remove(&stream).is_none() {
            return;
        }
        let reason = "closed".to_owned();
        let again = self.rng.random_range(50..800);
        if let Some(index) = self.workers.iter().position(|w| w.stream == Some(stream)) {
            self.workers[index].stream = None;
            if self.rng.random_bool(0.3) {
                // The process died, so it loses all its state.
                let worker = &mut self.workers[index];
                worker.process += 1;
                worker.has_model = false;
                worker.loaded = None;
                worker.decoding.clear();
                worker.unacked.clear();
            }
            self.later(again, Happening::WorkerDials(index));
            // Sometimes the coordinator doesn't notice the loss until the timeout.
            if self.rng.random_bool(0.7) {
                self.handle_event(Event::Lost(stream, reason));
            }
        } else if self.learner.stream == Some(stream) {
            self.learner.stream = None;
            self.later(again, Happening::LearnerDials);
            self.handle_event(Event::Lost(stream, reason));
        }
    }

    /// Passes an event to the scheduler, and carries out its commands.
    fn handle_event(&mut self, event: Event) {
        self.uploads.observe(&event);
        let mut commands = Vec::new();
        let now = Duration::from_millis(self.now - self.started);
        self.scheduler.handle(now, event, &mut commands);
        let plan = &self.world.plan;
        // The journal also holds the groups that dynamic sampling replaced.
        let groups = plan.groups_per_step * (1 + plan.max_resamples);
        let samples = groups * plan.samples_per_group;
        let evaluation = plan.eval_examples * plan.eval_samples;
        let bound = match plan.max_staleness {
            0 => 2 * samples.max(evaluation) as usize,
            // The bound allows for the completions being sampled and the batch in training. It is
            // doubled for completions that were restored or arrived early after a coordinator
            // restart.
            n => 2 * (samples * (n as u32 + 2) + evaluation) as usize,
        };
        assert!(
            self.scheduler.held() <= bound,
            "holds {} samples",
            self.scheduler.held()
        );
        for command in commands {
            self.execute(command);
        }
    }

    fn write(&mut self, write: Write) {
        if self.writes.is_empty() {
            let delay = self.rng.random_range(1..15);
            self.later(delay, Happening::Commit(self.process));
        }
        self.writes.push(write);
    }

    fn score(&mut self, mut completion: Completion) {
        let delay = self.rng.random_range(0..10);
        completion.reward = reward_of(completion.tokens());
        (completion.is_scored, completion.correct) = (true, true);
        let scored = Happening::Scored(self.process, Arc::new(completion));
        self.later(delay, scored);
    }

    fn sample_key(&self, id: SampleId) -> PromptKey {
        let episode = self.episodes.get(&id.with_call(0));
        key_of(id, episode.map_or(&[], |episode| &episode.tokens))
    }

    fn execute(&mut self, command: Command) {
        self.check_uploads(&command);
        match command {
            Command::Sample(stream, ref assignment) => {
                let Assignment { group, indices, .. } = assignment;
                let group = *group;
                assert!(
                    !self.drained.contains(&stream),
                    "a drained worker gets samples"
                );
                let keys = indices
                    .iter()
                    .map(|&index| self.sample_key(SampleId { group, index }))
                    .collect();
                self.send(stream, Happening::ToWorker(stream, command, keys));
            }
            Command::LoadAdapter { stream, .. } | Command::Cancel(stream, ..) => {
                self.send(stream, Happening::ToWorker(stream, command, Vec::new()));
            }
            Command::Ack(stream, sample) => {
                let is_durable = self.journal.completions.contains_key(&sample);
                assert!(
                    is_durable || self.world.plan.episodes,
                    "{sample:?} was acknowledged too early"
                );
                self.send(stream, Happening::ToWorker(stream, command, Vec::new()));
            }
            Command::Scaling(command) => self.execute_scaling(&command),
            Command::StartEpisode(id) => self.begin_episode(id),
            Command::RespondToEpisode(completion) => self.answer_episode(completion),
            Command::Close(stream, ..) | Command::Stop(stream, ..) => self.hang_up(stream),
            Command::SendAdapter(..) => unreachable!("no worker has a link"),
            Command::CancelRoundsFrom(_) => unreachable!("no run ends early"),
            Command::WelcomeLearner(stream, ..)
            | Command::SendBatch(stream, ..)
            | Command::ReplayBatch(stream, ..) => {
                self.send(stream, Happening::ToLearner(stream, command));
            }
            Command::RestoreAdapter(stream, _) => {
                assert!(
                    self.world.nondeterministic,
                    "a deterministic replay differs"
                );
                self.send(stream, Happening::ToLearner(stream, command));
            }
            Command::Score(completion) => self.score(completion),
            Command::ScoreRound(batch) => {
                assert!(batch.is_sorted_by(|one, next| one.id() < next.id()));
                batch.into_iter().for_each(|one| self.score(one));
            }
            Command::RecordStart(version, model_digest) => {
                self.write(Write::Start(version, model_digest));
            }
            Command::Record(scored) => self.write(Write::Completion(scored)),
            Command::RecordStep(done) => self.write(Write::Step(done.version, done.groups)),
            Command::RecordEval(done) => {
                self.write(Write::Eval(done.version, done.groups));
            }
            Command::Rollback(version) => {
                assert!(
                    self.world.nondeterministic,
                    "rolled back a deterministic run"
                );
                self.give_up_episodes();
                self.write(Write::Rollback(version));
            }
            Command::DiscardOpenSteps(_) => panic!("the simulated learner refuses no batch"),
            Command::Announce(_) | Command::Warn(_) | Command::Refuse(..) => {}
            Command::End => {
                assert_eq!(self.scheduler.end_reason(), Some(&EndReason::Finished));
                let writes = std::mem::take(&mut self.writes);
                self.journal.commit(writes, &self.world.plan);
                self.finished = true;
            }
        }
    }

    fn restart_coordinator(&mut self) {
        self.process += 1;
        self.started = self.now;
        self.writes.clear();
        self.uploads.restart_coordinator();
        self.give_up_episodes();
        self.journal.restart(&self.world.plan);
        self.scheduler = Scheduler::new(self.world.plan.clone(), self.journal.restored());
        for stream in self.streams.keys().copied().collect::<Vec<_>>() {
            self.hang_up(stream);
        }
    }

    fn tick(&mut self) {
        self.later(100, Happening::Tick);
        self.handle_event(Event::Tick);
        for index in 0..self.workers.len() {
            if let Some(stream) = self.workers[index].stream {
                // Heartbeats are exempt from random faults, because they are so frequent that they
                // would cause nearly all of them.
                let hostile = self.workers[index].kind == Kind::Hostile;
                let heartbeat = v1::WorkerHeartbeat {
                    tokens_total: if hostile { self.now } else { 0 },
                    // The reported speeds are unrelated to the real ones, which must not matter for
                    // the result. The malicious worker claims to be the fastest.
                    pass_cost: Some(v1::PassCost {
                        fixed_seconds: if hostile { 0.0 } else { 0.01 },
                        row_seconds: if hostile {
                            0.0
                        } else {
                            0.001 * (1 + index % 10) as f64
                        },
                    }),
                    ..Default::default()
                };
                self.handle_event(Event::WorkerHeartbeat(stream, heartbeat));
            }
        }
        if let Some(stream) = self.learner.stream {
            let heartbeat = v1::LearnerHeartbeat::default();
            self.handle_event(Event::LearnerHeartbeat(stream, heartbeat));
        }
        if self.finished {
            return;
        }
        self.drain_at_random();
        if self.rng.random_bool(self.world.kills) {
            self.learner.process += 1;
            self.learner.training = false;
            self.learner.held = self.learner.checkpoint;
            if let Some(stream) = self.learner.stream {
                self.hang_up(stream);
            }
        }
        if !self.finished && self.rng.random_bool(self.world.kills) {
            self.restart_coordinator();
        }
    }

    fn step(&mut self, happening: Happening) {
        match happening {
            Happening::Arrives(stream, event) => {
                if self.streams.contains_key(&stream) {
                    self.handle_event(event);
                }
            }
            Happening::ToWorker(stream, command, keys) => {
                if let Some(index) = self.workers.iter().position(|w| w.stream == Some(stream)) {
                    self.worker_executes(index, stream, command, &keys);
                }
            }
            Happening::ToLearner(stream, command) => {
                if self.learner.stream == Some(stream) {
                    self.learner_executes(stream, command);
                }
            }
            Happening::Scored(process, scored) => {
                if process == self.process {
                    self.handle_event(Event::Scored(scored));
                }
            }
            Happening::Plays(generation, id) => {
                if generation == self.generation {
                    self.play(id);
                }
            }
            Happening::Commit(process) => {
                if process == self.process {
                    let writes = std::mem::take(&mut self.writes);
                    let recorded = self.journal.commit(writes, &self.world.plan);
                    self.handle_event(Event::Recorded(recorded));
                }
            }
            Happening::WorkerDials(index) => self.worker_dials(index),
            Happening::LearnerDials => self.learner_dials(),
            Happening::ModelLoaded(index, process) => {
                if self.workers[index].process == process && !self.workers[index].has_model {
                    self.workers[index].has_model = true;
                    self.worker_ready(index);
                }
            }
            Happening::AdapterLoaded(index, process, version) => {
                self.adapter_loaded(index, process, version);
            }
            Happening::Decoded(index, process, id) => {
                if self.workers[index].process == process {
                    self.decoded(index, id);
                }
            }
            Happening::Trained(process, version) => self.trained(process, version),
            Happening::Uploaded(stream, version) => self.uploaded(stream, version),
            Happening::Tick => self.tick(),
        }
    }

    fn run(mut self) -> Self {
        while !self.finished {
            let Some(Reverse((time, order))) = self.queue.pop() else {
                break;
            };
            self.now = time;
            assert!(
                self.now < 3_600_000,
                "no progress: {:?}",
                self.scheduler.snapshot()
            );
            let Some(happening) = self.happenings.remove(&order) else {
                continue;
            };
            self.step(happening);
        }
        self
    }
}

/// Runs and checks the simulation with the given seed. `TINA_SIMULATION_SEED=n` runs only the
/// simulation with seed n.
fn check(seed: u64) -> Uploads {
    let sim = Simulation::new(seed).run();
    let (plan, versions) = (&sim.world.plan, &sim.journal.versions);
    assert_eq!(versions.len() as u64, plan.steps + 1);
    let exact = !sim.world.nondeterministic;
    if exact && plan.max_staleness == 0 {
        assert_eq!(*versions, expected(plan));
    }
    if exact {
        for worker in &sim.workers {
            let known = worker
                .loaded
                .is_none_or(|held| versions[held.step as usize] == held);
            assert!(known, "a worker ends on an adapter that nobody announced");
        }
    }
    if !plan.fixed_policies.is_empty() {
        assert!(sim.journal.evals.iter().copied().eq(0..=plan.steps));
        assert!(sim.learner.stream.is_none());
    }
    if plan.eval_examples > 0 {
        let due = (1..plan.steps).filter(|step| plan.eval_every > 0 && step % plan.eval_every == 0);
        for step in due.chain([0, plan.steps]) {
            assert!(
                sim.journal.evals.contains(&step),
                "no evaluation after step {step}"
            );
        }
    }
    sim.uploads
}

/// `TINA_SIMULATION_SEEDS` sets the number of random simulations, which is 100 by default, and
/// `TINA_FIRST_SEED` the first seed.
#[test]
fn any_order_of_faults_ends_as_a_run_without_faults_would() {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    if let Some(seed) = number("TINA_SIMULATION_SEED") {
        check(seed);
        return;
    }
    // With this seed, the coordinator dies after sending a batch but before recording the preceding
    // evaluation.
    const LOST_EVALUATION: u64 = 9042;
    // With this seed, it dies after storing a part of a batch that is scored as a whole.
    const PARTLY_STORED_BATCH: u64 = 3670;
    // With this seed, a malicious worker withholds a duplicate whose original has failed.
    const WITHHELD_DUPLICATE: u64 = 1483;
    // With this seed, it sends a sample that a finished evaluation never had.
    const INVENTED_SAMPLE: u64 = 3355;
    let first = number("TINA_FIRST_SEED").unwrap_or(0);
    let seeds = first..first + number("TINA_SIMULATION_SEEDS").unwrap_or(100);
    let regressions = [
        LOST_EVALUATION,
        PARTLY_STORED_BATCH,
        WITHHELD_DUPLICATE,
        INVENTED_SAMPLE,
    ];
    for seed in seeds.chain(regressions) {
        if let Err(panic) = std::panic::catch_unwind(|| check(seed)) {
            eprintln!("seed {seed}");
            std::panic::resume_unwind(panic);
        }
    }
}

#[test]
fn some_simulations_record_a_step_early_and_then_lose_its_upload() {
    let colocated = (0..300).filter(|seed| seed % 11 == 1);
    let uploads: Vec<Uploads> = colocated.map(check).collect();
    assert!(uploads.iter().any(|one| one.early_steps > 0));
    assert!(uploads.iter().any(|one| one.lost > 0));
}
