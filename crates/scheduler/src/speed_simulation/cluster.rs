//! Runs the scheduler against workers that batch continuously, each at its own speed.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
    time::Duration,
};

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tina_proto::v1;
use tina_run_state::{GroupId, SampleId, Version};

use super::{Device, GROUP_SIZE, PROMPT_TOKENS};
use crate::{
    Command, Event, SchedulerPlan, StreamId,
    tests::{Bench, LEARNER, completion, completion_event, plan, scored},
};

const TICK: Duration = Duration::from_millis(100);
const HEARTBEAT: Duration = Duration::from_secs(1);
const TRAINING: Duration = Duration::from_secs(5);
/// Loading an adapter takes as long as a pass over this many rows.
const LOAD_ROWS: usize = 16;
/// In each step, the speed that a worker reports is wrong by up to this fraction.
const MEASUREMENT_ERROR: f64 = 0.1;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Happening {
    PassEnds(usize),
    /// The worker has loaded the adapter of this step.
    Loaded(usize, u64),
    Trained(u64),
    Heartbeats,
    Tick,
}

struct Sequence {
    id: SampleId,
    version: Version,
    remaining: usize,
    is_in_pass: bool,
}

struct Worker {
    device: Device,
    reported_cost: v1::PassCost,
    sequences: Vec<Sequence>,
    is_computing: bool,
    tokens: u64,
}

struct Cluster<'a> {
    bench: Bench,
    rng: ChaCha8Rng,
    lengths: &'a [Vec<usize>],
    workers: Vec<Worker>,
    queue: BinaryHeap<Reverse<(Duration, Happening)>>,
    sampling_seconds: Vec<f64>,
}

/// Runs a step for each entry of `lengths`, and returns how long each took to sample.
pub(super) fn sampling_seconds(devices: &[Device], lengths: &[Vec<usize>]) -> Vec<f64> {
    let mut bench = Bench::new(SchedulerPlan {
        steps: lengths.len() as u64,
        groups_per_step: (lengths[0].len() / GROUP_SIZE) as u32,
        samples_per_group: GROUP_SIZE as u32,
        prompt_tokens: PROMPT_TOKENS as f64,
        silence_timeout: 2 * HEARTBEAT,
        sync_deadline: Duration::from_secs(120),
        progress_timeout: Duration::from_secs(600),
        ..plan()
    });
    for (stream, device) in (0..).zip(devices) {
        bench.worker_joins(stream, device.slots as u32, "cpu-x");
    }
    bench.learner_joins();
    let worker = |&device: &Device| Worker {
        device,
        reported_cost: device.cost,
        sequences: Vec::new(),
        is_computing: false,
        tokens: 0,
    };
    let mut cluster = Cluster {
        bench,
        rng: ChaCha8Rng::seed_from_u64(1),
        lengths,
        workers: devices.iter().map(worker).collect(),
        queue: BinaryHeap::new(),
        sampling_seconds: Vec::new(),
    };
    cluster.execute_commands();
    cluster.later(TICK, Happening::Tick);
    cluster.later(HEARTBEAT, Happening::Heartbeats);
    while cluster.sampling_seconds.len() < lengths.len() {
        let Reverse((time, happening)) = cluster.queue.pop().unwrap();
        cluster.bench.now = time;
        cluster.happen(happening);
    }
    cluster.sampling_seconds
}

impl Cluster<'_> {
    fn later(&mut self, delay: Duration, happening: Happening) {
        self.queue
            .push(Reverse((self.bench.now + delay, happening)));
    }

    fn send(&mut self, event: Event) {
        self.bench.send(event);
        self.execute_commands();
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Happening::PassEnds(at) => self.end_pass(at),
            Happening::Loaded(at, step) => {
                let worker = &mut self.workers[at];
                let error = self.rng.random_range(-MEASUREMENT_ERROR..MEASUREMENT_ERROR);
                worker.reported_cost = worker.device.with_speed(1.0 + error).cost;
                self.heartbeat(at);
                let version = crate::tests::version(step);
                self.bench.loads(at as StreamId, version, &[-1.0, -2.0]);
                self.execute_commands();
            }
            Happening::Trained(step) => {
                self.bench.step_is_learned(step);
                self.execute_commands();
            }
            Happening::Heartbeats => {
                self.later(HEARTBEAT, Happening::Heartbeats);
                (0..self.workers.len()).for_each(|at| self.heartbeat(at));
                self.send(Event::LearnerHeartbeat(LEARNER, Default::default()));
            }
            Happening::Tick => {
                self.later(TICK, Happening::Tick);
                self.send(Event::Tick);
            }
        }
    }

    fn heartbeat(&mut self, at: usize) {
        let heartbeat = v1::WorkerHeartbeat {
            tokens_total: self.workers[at].tokens,
            pass_cost: Some(self.workers[at].reported_cost),
            ..Default::default()
        };
        self.send(Event::WorkerHeartbeat(at as StreamId, heartbeat));
    }

    fn execute_commands(&mut self) {
        let mut commands: VecDeque<Command> = self.bench.commands.drain(..).collect();
        let mut asked = Vec::new();
        while let Some(command) = commands.pop_front() {
            if let Command::Sample(stream, _) = command {
                asked.push(stream as usize);
            }
            if let Some(event) = self.execute(command) {
                self.bench.send(event);
                commands.extend(self.bench.commands.drain(..));
            }
        }
        asked.into_iter().for_each(|at| self.start_pass(at));
    }

    /// Executes a command, and returns the event that follows at once, if there is one.
    fn execute(&mut self, command: Command) -> Option<Event> {
        match command {
            Command::Sample(stream, assignment) => {
                let group = assignment.group;
                let lengths = &self.lengths[group.round().step() as usize - 1];
                let sequence = |index: u32| Sequence {
                    id: SampleId { group, index },
                    version: assignment.version,
                    remaining: lengths[group.number() as usize * GROUP_SIZE + index as usize],
                    is_in_pass: false,
                };
                let sequences = assignment.indices.iter().copied().map(sequence);
                self.workers[stream as usize].sequences.extend(sequences);
            }
            Command::Cancel(stream, group, indices) => {
                let sequences = &mut self.workers[stream as usize].sequences;
                sequences.retain(|one| one.id.group != group || !indices.contains(&one.id.index));
            }
            Command::LoadAdapter {
                stream, version, ..
            } => {
                let seconds = self.workers[stream as usize].device.pass_seconds(LOAD_ROWS);
                let loaded = Happening::Loaded(stream as usize, version.step);
                self.later(Duration::from_secs_f64(seconds), loaded);
            }
            Command::Score(completion) => {
                return Some(Event::Scored(scored(completion.wire().clone())));
            }
            Command::Record(completion) => return Some(Event::Recorded(vec![completion])),
            Command::SendBatch(_, version, _) => {
                self.later(TRAINING, Happening::Trained(version.step + 1));
            }
            Command::RecordStep(done) => self.sampling_seconds.push(done.record.seconds_sample),
            Command::Warn(text) | Command::Fail(text) => panic!("{text}"),
            _ => {}
        }
        None
    }

    /// Starts a pass that decodes the running sequences, and prefills the prompts of new ones
    /// unless a running sequence has the same prompt.
    fn start_pass(&mut self, at: usize) {
        let worker = &mut self.workers[at];
        if worker.is_computing || worker.sequences.is_empty() {
            return;
        }
        assert!(worker.sequences.len() <= worker.device.slots);
        let mut rows = 0;
        let mut prefilled: Vec<GroupId> = Vec::new();
        for sequence in &mut worker.sequences {
            let group = sequence.id.group;
            if sequence.is_in_pass || prefilled.contains(&group) {
                rows += 1;
            } else {
                rows += PROMPT_TOKENS;
            }
            prefilled.push(group);
            sequence.is_in_pass = true;
        }
        worker.is_computing = true;
        let seconds = worker.device.pass_seconds(rows);
        self.later(Duration::from_secs_f64(seconds), Happening::PassEnds(at));
    }

    fn end_pass(&mut self, at: usize) {
        let worker = &mut self.workers[at];
        for sequence in worker.sequences.iter_mut().filter(|one| one.is_in_pass) {
            sequence.remaining -= 1;
            worker.tokens += 1;
        }
        let sequences = &mut worker.sequences;
        let ended: Vec<Sequence> = sequences.extract_if(.., |one| one.remaining == 0).collect();
        for Sequence { id, version, .. } in ended {
            let lengths = &self.lengths[id.group.round().step() as usize - 1];
            let length = lengths[id.group.number() as usize * GROUP_SIZE + id.index as usize];
            let finished = v1::Completion {
                group_id: id.group.to_wire(),
                tokens: vec![1; length],
                logprobs: vec![0.0; length],
                ..completion(0, id.index, version)
            };
            self.send(completion_event(at as StreamId, finished));
        }
        self.workers[at].is_computing = false;
        self.start_pass(at);
    }
}
