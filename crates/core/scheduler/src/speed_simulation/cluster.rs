//! Runs the scheduler against simulated workers, each of which has its own speed.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
    time::Duration,
};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tina_base::SampleId;
use tina_metrics::StepRecord;
use tina_proto::v1;

use super::{
    Device, GROUP_SIZE,
    worker::{Pass, Sequence, Worker},
};
use crate::{
    Command, Event, SchedulerPlan, StreamId,
    tests::{LEARNER, SchedulerFixture, completion, completion_event, plan, scored, version},
};

const TICK: Duration = Duration::from_millis(100);
const HEARTBEAT: Duration = Duration::from_secs(1);
const PROBE_ROWS: usize = 16;
const PROBE_LOGPROBS: [f32; PROBE_ROWS - 1] = [-1.0; PROBE_ROWS - 1];

/// Where the speed that a worker reports comes from.
#[derive(Clone, Copy, Debug)]
pub(super) enum Measurement {
    /// The worker knows its speed from the start. In each step it is wrong by up to this fraction.
    Given { error: f64 },
    /// The sampler's `PassMeter` times the passes, each of which varies by up to this fraction.
    Metered { jitter: f64 },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Scenario<'a> {
    pub(super) devices: &'a [Device],
    /// The lengths of the completions of each step.
    pub(super) lengths: &'a [Vec<usize>],
    pub(super) max_tokens: usize,
    pub(super) prompt_tokens: usize,
    /// The completions of a prompt start with this many identical tokens, which share their rows.
    pub(super) common_tokens: usize,
    pub(super) training: Duration,
    /// The time to fetch and parse an adapter, as a multiple of the time for the probe.
    pub(super) fetch_probes: f64,
    pub(super) measurement: Measurement,
    pub(super) seed: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Happening {
    PassEnds(usize),
    LoadEnds(usize),
    Trained(u64),
    Heartbeat(usize),
    LearnerHeartbeat,
    Tick,
}

struct Cluster<'a> {
    scenario: Scenario<'a>,
    fixture: SchedulerFixture,
    rng: ChaCha8Rng,
    workers: Vec<Worker>,
    queue: BinaryHeap<Reverse<(Duration, Happening)>>,
    records: Vec<StepRecord>,
}

/// Runs all steps of a scenario, and returns their records.
pub(super) fn run(scenario: Scenario<'_>) -> Vec<StepRecord> {
    let mut fixture = SchedulerFixture::new(SchedulerPlan {
        steps: scenario.lengths.len() as u64,
        groups_per_step: (scenario.lengths[0].len() / GROUP_SIZE) as u32,
        samples_per_group: GROUP_SIZE as u32,
        prompt_tokens: scenario.prompt_tokens as f64,
        max_tokens: scenario.max_tokens as u32,
        silence_timeout: 2 * HEARTBEAT,
        sync_deadline: Duration::from_secs(120),
        progress_timeout: Duration::from_secs(600),
        ..plan()
    });
    for (stream, device) in (0..).zip(scenario.devices) {
        fixture.worker_joins(stream, device.slots as u32, "cpu-x");
    }
    fixture.learner_joins_with(v1::LearnerReady {
        version: Some(version(0).into()),
        probe_logprobs: PROBE_LOGPROBS.to_vec(),
        ..Default::default()
    });

    let devices = (1000 * scenario.seed..).zip(scenario.devices);
    let workers = devices.map(|(seed, &device)| Worker::new(device, seed));
    let mut cluster = Cluster {
        scenario,
        fixture,
        rng: ChaCha8Rng::seed_from_u64(scenario.seed),
        workers: workers.collect(),
        queue: BinaryHeap::new(),
        records: Vec::new(),
    };
    cluster.execute_commands();
    cluster.later(TICK, Happening::Tick);
    cluster.later(HEARTBEAT, Happening::LearnerHeartbeat);
    for at in 0..scenario.devices.len() {
        if let Measurement::Given { .. } = scenario.measurement {
            cluster.workers[at].reported_cost = Some(scenario.devices[at].cost);
        }
        cluster.later(HEARTBEAT, Happening::Heartbeat(at));
    }

    while cluster.records.len() < scenario.lengths.len() {
        let Reverse((time, happening)) = cluster.queue.pop().unwrap();
        cluster.fixture.now = time;
        cluster.happen(happening);
    }
    cluster.records
}

impl Cluster<'_> {
    fn later(&mut self, delay: Duration, happening: Happening) {
        self.queue
            .push(Reverse((self.fixture.now + delay, happening)));
    }

    /// Returns when a worker finishes a computation that takes `seconds` if it isn't suspended.
    fn finish(&self, at: usize, start: Duration, seconds: f64) -> Duration {
        let device = &self.workers[at].device;
        let work = Duration::from_secs_f64(seconds);
        let step = self.records.len() + 1;
        match device.suspension {
            Some(suspension) if (suspension.first_step..=suspension.last_step).contains(&step) => {
                // Each seed meets the suspensions at another point of their period.
                let offset = suspension.period.mul_f64(0.618 * self.scenario.seed as f64);
                suspension.finish(start + offset, work) - offset
            }
            _ => start + work,
        }
    }

    fn pass_seconds(&mut self, at: usize, rows: usize) -> f64 {
        let seconds = self.workers[at].device.pass_seconds(rows);
        match self.scenario.measurement {
            Measurement::Given { .. } => seconds,
            Measurement::Metered { jitter } => {
                seconds * (1.0 + self.workers[at].jitter.random_range(-jitter..jitter))
            }
        }
    }

    fn send(&mut self, event: Event) {
        self.fixture.send(event);
        self.execute_commands();
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Happening::PassEnds(at) => self.end_pass(at),
            Happening::LoadEnds(at) => self.end_load(at),
            Happening::Trained(step) => {
                let result = Box::new(v1::StepResult {
                    version: Some(version(step).into()),
                    probe_logprobs: PROBE_LOGPROBS.to_vec(),
                    ..Default::default()
                });
                self.send(Event::StepResult(LEARNER, version(step), result));
            }
            Happening::Heartbeat(at) => {
                let next = self.finish(at, self.fixture.now + HEARTBEAT, 0.0);
                self.queue.push(Reverse((next, happening)));
                self.heartbeat(at);
            }
            Happening::LearnerHeartbeat => {
                self.later(HEARTBEAT, happening);
                self.send(Event::LearnerHeartbeat(LEARNER, Default::default()));
            }
            Happening::Tick => {
                self.later(TICK, happening);
                self.send(Event::Tick);
            }
        }
    }

    fn heartbeat(&mut self, at: usize) {
        let worker = &self.workers[at];
        let heartbeat = v1::WorkerHeartbeat {
            tokens_total: worker.tokens,
            passes_total: worker.passes,
            pass_cost: worker.reported_cost,
            ..Default::default()
        };
        self.send(Event::WorkerHeartbeat(at as StreamId, heartbeat));
    }

    fn execute_commands(&mut self) {
        let mut commands: VecDeque<Command> = self.fixture.commands.drain(..).collect();
        let mut asked = Vec::new();
        while let Some(command) = commands.pop_front() {
            if let Command::Sample(stream, _) = command {
                asked.push(stream as usize);
            }
            if let Some(event) = self.execute(command) {
                self.fixture.send(event);
                commands.extend(self.fixture.commands.drain(..));
            }
        }
        asked.into_iter().for_each(|at| self.start_pass(at));
    }

    /// Executes a command, and returns the event that follows at once, if there is one.
    fn execute(&mut self, command: Command) -> Option<Event> {
        match command {
            Command::Sample(stream, assignment) => {
                let group = assignment.group;
                let lengths = &self.scenario.lengths[group.round().step() as usize - 1];
                for index in assignment.indices {
                    let length = lengths[group.number() as usize * GROUP_SIZE + index as usize];
                    let id = SampleId { group, index };
                    let sequence = Sequence::new(id, assignment.version, length);
                    self.workers[stream as usize].sequences.push(sequence);
                }
            }
            Command::Cancel(stream, group, indices) => {
                let sequences = &mut self.workers[stream as usize].sequences;
                sequences.retain(|one| one.id.group != group || !indices.contains(&one.id.index));
            }
            Command::LoadAdapter {
                stream, version, ..
            } => {
                self.workers[stream as usize].next_load = Some(version.step);
                self.start_load(stream as usize);
            }
            Command::Score(completion) => {
                return Some(Event::Scored(scored(completion.wire().clone())));
            }
            Command::Record(completion) => return Some(Event::Recorded(vec![completion])),
            Command::SendBatch(_, version, _) => {
                self.later(self.scenario.training, Happening::Trained(version.step + 1));
            }
            Command::RecordStep(done) => self.records.push(done.record),
            Command::Warn(text) => panic!("{text}"),
            Command::End => assert_eq!(self.fixture.failure(), None),
            _ => {}
        }
        None
    }

    fn start_load(&mut self, at: usize) {
        let worker = &mut self.workers[at];
        if worker.loading.is_some() || worker.next_load.is_none() {
            return;
        }
        worker.loading = worker.next_load.take();

        let fetch_seconds = self.scenario.fetch_probes * self.pass_seconds(at, PROBE_ROWS);
        let fetched = self.finish(at, self.fixture.now, fetch_seconds);
        let probe_seconds = self.pass_seconds(at, PROBE_ROWS);
        let loaded = self.finish(at, fetched, probe_seconds);
        self.workers[at].probe_seconds = (loaded - fetched).as_secs_f64();
        self.queue.push(Reverse((loaded, Happening::LoadEnds(at))));
    }

    fn end_load(&mut self, at: usize) {
        let worker = &mut self.workers[at];
        if let Measurement::Given { error } = self.scenario.measurement {
            let speed = 1.0 + self.rng.random_range(-error..error);
            worker.reported_cost = Some(worker.device.with_speed(speed).cost);
        }
        let loaded = v1::AdapterLoaded {
            version: worker.loading.take().map(|step| version(step).into()),
            probe_logprobs: PROBE_LOGPROBS.to_vec(),
            seconds: worker.probe_seconds,
            ..Default::default()
        };
        self.heartbeat(at);
        self.send(Event::AdapterLoaded(at as StreamId, loaded));
        self.start_load(at);
    }

    fn start_pass(&mut self, at: usize) {
        let worker = &mut self.workers[at];
        if worker.pass.is_some() || worker.sequences.is_empty() {
            return;
        }
        let rows = worker.schedule(self.scenario.prompt_tokens, self.scenario.common_tokens);
        // A suspended worker doesn't see the request, so its meter misses that wait.
        let started = self.finish(at, self.fixture.now, 0.0);
        self.workers[at].pass = Some(Pass { rows, started });

        let seconds = self.pass_seconds(at, rows);
        let ends = self.finish(at, started, seconds);
        self.queue.push(Reverse((ends, Happening::PassEnds(at))));
    }

    fn end_pass(&mut self, at: usize) {
        let worker = &mut self.workers[at];
        if let (Measurement::Metered { .. }, Some(pass)) = (self.scenario.measurement, &worker.pass)
        {
            let seconds = (self.fixture.now - pass.started).as_secs_f64();
            worker.meter.record(pass.rows as u64, 0, seconds);
            worker.reported_cost = worker.meter.cost();
        }
        for sequence in worker.decode() {
            let mut tokens = vec![sequence.id.index + 1; sequence.length];
            tokens[..self.scenario.common_tokens.min(sequence.length)].fill(0);
            let finished = v1::Completion {
                group_id: sequence.id.group.to_wire(),
                tokens,
                logprobs: vec![0.0; sequence.length],
                ..completion(0, sequence.id.index, sequence.version)
            };
            self.send(completion_event(at as StreamId, finished));
        }
        self.workers[at].pass = None;
        self.start_pass(at);
    }
}
