//! Runs the scheduler against simulated workers and a learner. A worker's passes pause while its GPU
//! trains, and its heartbeats continue.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
    mem::take,
    time::Duration,
};

use tina_base::{SampleId, Version, device::DeviceName};
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1;
use tina_results::Group;

use super::{
    Case,
    gpu::TRANSFER_SECONDS,
    worker::{Sequence, Worker},
};
use crate::{
    Address, Command, Event, SchedulerPlan, StepDone, StreamId,
    tests::{LEARNER, MODEL, SchedulerFixture, completion_event, plan, scored, version},
};

const HEARTBEAT: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(100);
const PROBE: [f32; 2] = [-1.0, -2.0];
const PROBE_ROWS: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Happening {
    PassesEnd(usize),
    /// The worker has fetched the adapter of this step, and computed the probe.
    Prepared(usize, u64),
    Trained(u64),
    Heartbeats,
    Tick,
}

/// A worker's process.
struct Process {
    worker: Worker,
    gpu: usize,
    /// The time for which updates have interrupted the passes that are being computed.
    interrupted: Duration,
    is_loading: bool,
    /// The newest adapter that was announced while another was loading.
    queued_load: Option<Version>,
}

/// A step's record, as the coordinator would store it.
pub(super) struct FinishedStep {
    pub(super) seconds_since_start: f64,
    pub(super) record: StepRecord,
}

struct Cluster<'a> {
    case: &'a Case,
    fixture: SchedulerFixture,
    processes: Vec<Process>,
    is_training: bool,
    queue: BinaryHeap<Reverse<(Duration, Happening)>>,
    events: VecDeque<Event>,
    steps: Vec<FinishedStep>,
}

/// Simulates the first `steps` of an endless run.
pub(super) fn run(case: &Case, steps: usize) -> Vec<FinishedStep> {
    let process = |gpu| Process {
        worker: Worker::new(case),
        gpu,
        interrupted: Duration::ZERO,
        is_loading: false,
        queued_load: None,
    };
    let mut cluster = Cluster {
        case,
        fixture: SchedulerFixture::new(scheduler_plan(case)),
        processes: case.sampling_gpus().map(process).collect(),
        is_training: false,
        queue: BinaryHeap::new(),
        events: VecDeque::new(),
        steps: Vec::new(),
    };
    cluster.connect();
    cluster.later(TICK, Happening::Tick);
    cluster.later(HEARTBEAT, Happening::Heartbeats);

    while cluster.steps.len() < steps {
        cluster.settle();
        let Reverse((time, happening)) = cluster.queue.pop().unwrap();
        let last_step = cluster.steps.last().map(|step| step.seconds_since_start);
        let stuck_for = time.as_secs_f64() - last_step.unwrap_or(0.0);
        assert!(stuck_for < 3600.0, "the run is stuck: {case:?}");
        cluster.fixture.now = time;
        cluster.happen(happening);
    }
    cluster.steps.truncate(steps);
    cluster.steps
}

/// The timeouts are the defaults of a real run.
fn scheduler_plan(case: &Case) -> SchedulerPlan {
    SchedulerPlan {
        steps: 100_000,
        groups_per_step: case.prompts,
        samples_per_group: case.group,
        prompt_tokens: case.prompt_tokens as f64,
        max_tokens: case.lengths.limit as u32,
        eval_max_tokens: case.lengths.limit as u32,
        eval_examples: case.eval_examples,
        eval_every: case.eval_every,
        max_staleness: case.staleness,
        drain: case.staleness == 0,
        learner_gpus: (0..case.ranks()).map(device_name).collect(),
        silence_timeout: 2 * HEARTBEAT + Duration::from_millis(250),
        worker_timeout: Duration::from_secs(30),
        learner_timeout: Duration::from_secs(60),
        sync_deadline: Duration::from_secs(120),
        progress_timeout: Duration::from_secs(600),
        ..plan()
    }
}

fn device_name(gpu: usize) -> DeviceName {
    DeviceName::Cuda(gpu as u16)
}

fn device(gpu: usize) -> Option<v1::DeviceInfo> {
    Some(v1::DeviceInfo {
        device: device_name(gpu).to_string(),
        numerics: "cuda".into(),
        ..Default::default()
    })
}

fn lengths_of(groups: &[Group]) -> Vec<Vec<usize>> {
    let lengths = |group: &Group| group.iter().map(|one| one.tokens().len()).collect();
    groups.iter().map(lengths).collect()
}

impl Cluster<'_> {
    fn later(&mut self, delay: Duration, happening: Happening) {
        let time = self.fixture.now + delay;
        self.queue.push(Reverse((time, happening)));
    }

    fn connect(&mut self) {
        for (stream, process) in (0..).zip(&self.processes) {
            self.events.push_back(Event::WorkerHello {
                stream,
                address: Address::default(),
                hello: v1::WorkerHello {
                    worker_id: format!("w{stream}"),
                    ..Default::default()
                },
                max_slots: self.case.max_slots(),
            });
            let ready = v1::WorkerReady {
                model_digest: MODEL.into(),
                slots: self.case.slots(),
                device: device(process.gpu),
                ..Default::default()
            };
            self.events.push_back(Event::WorkerReady(stream, ready));
        }

        let hello = v1::LearnerHello {
            learner_id: "learner".into(),
            ..Default::default()
        };
        let ready = v1::LearnerReady {
            version: Some(version(0).into()),
            model_digest: MODEL.into(),
            probe_logprobs: PROBE.to_vec(),
            device: device(0),
            ..Default::default()
        };
        self.events.extend([
            Event::LearnerHello(LEARNER, Address::default(), hello),
            Event::LearnerReady(LEARNER, version(0), Box::new(ready)),
        ]);
    }

    /// Does everything that takes no time, and then starts the passes of idle workers.
    fn settle(&mut self) {
        loop {
            (0..self.processes.len()).for_each(|at| self.swap_adapter(at));
            let Some(event) = self.events.pop_front() else {
                break;
            };
            self.fixture.send(event);
            for command in take(&mut self.fixture.commands) {
                self.execute(command);
            }
        }

        for at in 0..self.processes.len() {
            if !self.is_paused(at)
                && !self.processes[at].worker.is_computing()
                && let Some(seconds) = self.processes[at].worker.start_passes()
            {
                self.later(Duration::from_secs_f64(seconds), Happening::PassesEnd(at));
            }
        }
    }

    fn is_paused(&self, at: usize) -> bool {
        self.is_training && self.processes[at].gpu < self.case.ranks()
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Happening::PassesEnd(at) => self.end_passes(at),
            Happening::Prepared(at, step) => {
                self.processes[at].worker.next_version = Some(version(step));
            }
            Happening::Trained(step) => {
                self.is_training = false;
                let result = v1::StepResult {
                    version: Some(version(step).into()),
                    probe_logprobs: PROBE.to_vec(),
                    metrics: Some(v1::StepMetrics {
                        seconds_publish: Some(TRANSFER_SECONDS),
                        ..Default::default()
                    }),
                    ..Default::default()
                };
                let event = Event::StepResult(LEARNER, version(step), Box::new(result));
                self.events.push_back(event);
            }
            Happening::Heartbeats => {
                self.later(HEARTBEAT, Happening::Heartbeats);
                (0..self.processes.len()).for_each(|at| self.heartbeat(at));
                let heartbeat = v1::LearnerHeartbeat {
                    operations_total: self.fixture.now.as_secs(),
                    ..Default::default()
                };
                let event = Event::LearnerHeartbeat(LEARNER, heartbeat);
                self.events.push_back(event);
            }
            Happening::Tick => {
                self.later(TICK, Happening::Tick);
                self.events.push_back(Event::Tick);
            }
        }
    }

    fn heartbeat(&mut self, at: usize) {
        let heartbeat = self.processes[at].worker.heartbeat();
        let event = Event::WorkerHeartbeat(at as StreamId, heartbeat);
        self.events.push_back(event);
    }

    fn end_passes(&mut self, at: usize) {
        let interrupted = take(&mut self.processes[at].interrupted);
        if !interrupted.is_zero() {
            return self.later(interrupted, Happening::PassesEnd(at));
        }
        for completion in self.processes[at].worker.end_passes() {
            let event = completion_event(at as StreamId, completion);
            self.events.push_back(event);
        }
    }

    fn execute(&mut self, command: Command) {
        match command {
            Command::Sample(stream, assignment) => {
                let exact = assignment.exact.then_some(assignment.version);
                let group = assignment.group;
                for index in assignment.indices {
                    let id = SampleId { group, index };
                    let sequence = Sequence::new(id, self.case.length_of(id), exact);
                    self.processes[stream as usize].worker.submit(sequence);
                }
            }
            Command::Cancel(stream, group, indices) => {
                self.processes[stream as usize]
                    .worker
                    .cancel(group, &indices);
                // A real worker also reports at once that it has freed its GPU's memory.
                self.heartbeat(stream as usize);
            }
            Command::LoadAdapter {
                stream, version, ..
            } => self.load_adapter(stream as usize, version),
            Command::Score(completion) => {
                let event = Event::Scored(scored(completion.wire().clone()));
                self.events.push_back(event);
            }
            Command::Record(completion) => self.events.push_back(Event::Recorded(vec![completion])),
            Command::SendBatch(_, version, groups) => self.train(version.step + 1, &groups),
            Command::RecordStep(done) => self.record_step(*done),
            Command::Warn(text) => panic!("{text}: {:?}", self.case),
            Command::End => assert_eq!(self.fixture.failure(), None, "{:?}", self.case),
            _ => {}
        }
    }

    fn load_adapter(&mut self, at: usize, version: Version) {
        let process = &mut self.processes[at];
        if process.is_loading {
            process.queued_load = Some(version);
            return;
        }
        process.is_loading = true;
        // The worker in the learner's process needs no transfer.
        let transfer = f64::from(process.gpu > 0) * TRANSFER_SECONDS;
        let seconds = transfer + self.case.gpu.pass_seconds(PROBE_ROWS, 0);
        let prepared = Happening::Prepared(at, version.step);
        self.later(Duration::from_secs_f64(seconds), prepared);
    }

    fn swap_adapter(&mut self, at: usize) {
        // A paused engine still carries out commands.
        if self.processes[at].worker.is_computing() && !self.is_paused(at) {
            return;
        }
        let process = &mut self.processes[at];
        let Some(version) = process.worker.swap_adapter() else {
            return;
        };
        process.is_loading = false;
        let loaded = v1::AdapterLoaded {
            version: Some(version.into()),
            probe_logprobs: PROBE.to_vec(),
            seconds: self.case.gpu.pass_seconds(PROBE_ROWS, 0),
            ..Default::default()
        };
        self.events
            .push_back(Event::AdapterLoaded(at as StreamId, loaded));
        if let Some(next) = process.queued_load.take() {
            self.load_adapter(at, next);
        }
    }

    fn train(&mut self, step: u64, groups: &[Group]) {
        let case = self.case;
        let lengths = lengths_of(groups);
        let seconds = case
            .gpu
            .update_seconds(case.prompt_tokens, &lengths, case.ranks());
        let update = Duration::from_secs_f64(seconds);

        self.is_training = true;
        for process in &mut self.processes {
            if process.gpu < case.ranks() && process.worker.is_computing() {
                process.interrupted += update;
            }
        }
        self.later(update, Happening::Trained(step));
    }

    fn record_step(&mut self, done: StepDone) {
        let lengths = lengths_of(&done.groups).concat();
        let tokens: usize = lengths.iter().sum();
        let mut record = done.record;
        record.rewards = vec![v1::RewardRecord::default()];
        let forwarded = tokens + done.groups.len() * self.case.prompt_tokens;
        record.metrics.extend([
            (
                Metric::CompletionTokensMean,
                tokens as f64 / lengths.len() as f64,
            ),
            (
                Metric::CompletionTokensMax,
                lengths.into_iter().max().unwrap() as f64,
            ),
            (Metric::TokensTrained, tokens as f64),
            (Metric::TokensForwarded, forwarded as f64),
        ]);
        self.steps.push(FinishedStep {
            seconds_since_start: self.fixture.now.as_secs_f64(),
            record,
        });
    }
}
