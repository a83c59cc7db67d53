//! The scheduler's interface: its plan, the events that go in, the commands that come out.

use std::{sync::Arc, time::Duration};

use tina_proto::v1;
use tina_run_state::{Comparison, Completion, GroupId, SampleId, Version};

use crate::address::{Address, StreamId};

/// The work of a run, and its timeouts.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    pub steps: u64,
    /// How many of the first steps learn from given answers. Nothing is sampled for them.
    pub warmup_steps: u64,
    pub groups_per_step: u32,
    pub samples_per_group: u32,
    /// The number of held-out problems. With 0 there is no evaluation.
    pub eval_problems: u32,
    pub eval_samples: u32,
    pub eval_before: bool,
    pub eval_after: bool,
    /// The number of steps between evaluations. With 0 there are none in between.
    pub eval_every: u64,
    /// Whether an evaluation can be the end of the run. If so, nothing begins after it before [`Event::Evaluated`].
    pub may_end_after_eval: bool,
    /// The most policy versions between sampling a token and training on it. 0 means lock step.
    pub max_staleness: u64,
    /// Whether workers finish their samples before they take a new adapter. Otherwise they take it
    /// between two tokens.
    pub drain: bool,
    /// How often a group whose completions don't differ may be replaced by one for another prompt
    /// (DAPO's dynamic sampling). 0 means never.
    pub max_resamples: u32,
    /// By which value the completions of a group are compared.
    pub comparison: Comparison,
    /// A worker counts as lost after this time without a message.
    pub worker_timeout: Duration,
    /// The learner counts as lost after this time without a message.
    pub learner_timeout: Duration,
    /// How long workers may take to load a new adapter. After that the run goes on without them.
    pub sync_deadline: Duration,
    /// How long the run may wait for a worker that can sample, or a learner that can train, at its
    /// start and later.
    pub start_timeout: Duration,
    /// If a worker makes no progress with its samples for this long, idle workers get the same
    /// samples. The first result counts.
    pub stall_timeout: Duration,
    /// If a role makes no progress with its work for this long, its process is told to end.
    pub progress_timeout: Duration,
    /// How many workers the run starts itself. With 0 the user may start workers at any time.
    pub launched_workers: usize,
    /// Policies to evaluate one after the other, instead of training. The step of each is its place
    /// in this list, `steps` is the step of the last one, and an evaluation follows each. If the
    /// list is empty, a learner makes the policies.
    pub fixed_policies: Vec<Version>,
    /// Whether each sample is an episode. A program of the user plays it, and workers sample its
    /// calls of the model.
    pub episodes: bool,
    /// The largest difference between a worker's and the learner's log-probs of the probe if their
    /// arithmetic differs. On CPUs with the same arithmetic there must be none.
    pub probe_tolerance: f32,
}

impl Plan {
    pub fn groups_of(&self, step: u64) -> u32 {
        if step <= self.warmup_steps {
            0
        } else {
            self.groups_per_step
        }
    }
}

/// Identifies a prompt and its purpose (`prompt_key` in the gRPC API).
pub type PromptKey = [u8; 32];

/// The completions of one prompt, in the order of their samples.
pub type Group = Vec<Arc<Completion>>;

/// An event in a run. Messages come with the number of their stream, and have been checked by the
/// coordinator's services.
#[derive(Clone, Debug)]
pub enum Event {
    WorkerHello {
        stream: StreamId,
        address: Address,
        hello: v1::WorkerHello,
        /// The worker gets no more samples at a time, whatever it offers.
        max_slots: u32,
    },
    WorkerReady(StreamId, v1::WorkerReady),
    AdapterLoaded(StreamId, v1::AdapterLoaded),
    WorkerHeartbeat(StreamId, v1::WorkerHeartbeat),
    Completion(StreamId, Completion),
    /// A worker could not make these samples, or sent invalid completions of them.
    SampleFailed(StreamId, v1::SampleFailed),
    LearnerHello(StreamId, Address, v1::LearnerHello),
    /// The learner has loaded its model, and published its adapter of this version.
    LearnerReady(StreamId, Version, Box<v1::LearnerReady>),
    LearnerHeartbeat(StreamId, v1::LearnerHeartbeat),
    /// The learner finished a step, and published its adapter of this version.
    StepResult(StreamId, Version, Box<v1::StepResult>),
    BatchRefused(StreamId, v1::BatchRefused),
    LearnerFailed(StreamId, String),
    /// A worker or the learner said Goodbye, because its process was asked to exit.
    Left(StreamId),
    /// The stream of a worker or the learner ended, for this reason.
    Lost(StreamId, String),
    /// An episode calls the model with this prompt. The id is the call's (see [`crate::call_ids`]).
    Called(SampleId, PromptKey),
    /// A completion has its rewards, or an episode has ended with its reward.
    Scored(Arc<Completion>),
    /// The evaluation that was recorded last has been judged.
    Evaluated {
        /// Whether the run ends with it.
        is_last: bool,
    },
    /// These completions are in the journal now. They are the same objects as in `Record`.
    Recorded(Vec<Arc<Completion>>),
    Tick,
    Pause,
    Resume,
    /// Finish this step, then end.
    Stop,
}

impl Event {
    /// Whether this event comes regularly while all is well. Such an event never means that a
    /// worker has to load something, or that one came, left or stalled.
    pub(super) fn is_routine(&self) -> bool {
        matches!(
            self,
            Self::Completion(..)
                | Self::Called(..)
                | Self::Scored(_)
                | Self::Recorded(_)
                | Self::AdapterLoaded(..)
                | Self::WorkerHeartbeat(..)
                | Self::LearnerHeartbeat(..)
        )
    }
}

#[derive(Clone, Debug)]
pub struct StepDone {
    pub version: Version,
    /// The part of the step's record that the scheduler knows: times, tokens, groups that were
    /// sampled again, and what the learner reports.
    pub record: v1::StepRecord,
    /// Where the learner's log-probs differ from the sampled ones.
    pub logprob_mismatch: Vec<v1::LogprobsApart>,
    /// The batch, with groups and completions in order.
    pub groups: Vec<Group>,
}

#[derive(Clone, Debug)]
pub struct EvalDone {
    pub version: Version,
    /// The wall time from the first prompt to the last verdict.
    pub seconds: Duration,
    /// The completions, with problems and completions in order.
    pub groups: Vec<Group>,
    pub tokens: u64,
}

/// Samples of one group that a worker is asked to make.
#[derive(Clone, Debug)]
pub struct Assignment {
    pub group: GroupId,
    pub indices: Vec<u32>,
    pub version: Version,
    /// Whether only this version may sample, and not a newer one that the worker takes meanwhile.
    pub exact: bool,
}

#[derive(Clone, Debug)]
pub enum Command {
    LoadAdapter {
        stream: StreamId,
        version: Version,
        /// Whether the learner sends it. Otherwise the worker fetches it.
        by_gpu_link: bool,
    },
    /// Let the learner send its adapter, which is this version, by these links of workers.
    SendAdapter(StreamId, Version, Vec<Vec<u8>>),
    Sample(StreamId, Assignment),
    Cancel(StreamId, GroupId, Vec<u32>),
    /// Acknowledge a completion, because it is in the journal, or because an episode has its
    /// answer.
    Ack(StreamId, SampleId),
    /// Start the episode of this sample.
    Play(SampleId),
    /// Give an episode the answer to one of its calls. The completion has the call's id.
    Answer(Completion),
    /// Close the stream of a worker or a learner, for this reason.
    Close(StreamId, String),
    /// End the process of a worker or a learner, because it is stuck or not needed.
    Stop(StreamId, String),
    /// Welcome a learner, which resumes from the newest recorded version. `None` means a new run.
    WelcomeLearner(StreamId, Option<Version>),
    /// Send a batch to the learner, which holds this version. Groups and completions are in order.
    SendBatch(StreamId, Version, Vec<Group>),
    /// Send the next step's batch from the journal to the learner, which holds this version. Its
    /// checkpoint is older than the journal.
    ReplayBatch(StreamId, Version),
    Score(Completion),
    /// Record a version that no step made, and the base model's digest. It is the version that the
    /// run starts from, or a fixed policy.
    RecordStart(Version, String),
    Record(Arc<Completion>),
    RecordStep(Box<StepDone>),
    RecordEval(Box<EvalDone>),
    /// Forget everything after this version. The learner's adapter of that step differs from the
    /// recorded one, because its arithmetic isn't deterministic, so later steps are void.
    Rollback(Version),
    /// Log a join, departure or loss of a worker or the learner, and show it to the user.
    Announce(String),
    /// Log a warning, and show it to the user.
    Warn(String),
    Finish {
        /// Whether it ended before its last step.
        stopped_early: bool,
    },
    Fail(String),
}

impl Command {
    pub(super) fn cancel(stream: StreamId, id: SampleId) -> Self {
        Self::Cancel(stream, id.group, vec![id.index])
    }
}
