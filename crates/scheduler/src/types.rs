//! The scheduler's interface: its plan, the events that go in, the commands that come out.

use std::{sync::Arc, time::Duration};

use tina_proto::v1;
use tina_run_state::{Comparison, Completion, GroupId, SampleId, Version};

use crate::address::{Address, StreamId};

/// The work of a run, and its timeouts.
#[derive(Clone, Debug, Default)]
pub struct SchedulerPlan {
    pub steps: u64,
    /// The number of initial SFT steps on existing targets. Nothing is sampled for them.
    pub offline_sft_steps: u64,
    pub groups_per_step: u32,
    pub samples_per_group: u32,
    /// The number of held-out examples to evaluate on. 0 disables evaluation.
    pub eval_examples: u32,
    pub eval_samples: u32,
    pub eval_before: bool,
    pub eval_after: bool,
    /// The number of steps between evaluations. With 0 there are none in between.
    pub eval_every: u64,
    /// Whether early stopping is enabled. If so, no step starts after an evaluation until
    /// [`Event::Evaluated`] arrives.
    pub may_end_after_eval: bool,
    /// The maximum number of policy versions between sampling a token and training on it. 0 means
    /// on-policy.
    pub max_staleness: u64,
    /// Whether workers finish their samples before they take a new adapter. Otherwise they take it
    /// between two tokens.
    pub drain: bool,
    /// How many times a group whose rewards are all equal may be replaced by one for another prompt
    /// (DAPO's dynamic sampling). 0 means never.
    pub max_resamples: u32,
    /// How a completion's rewards are combined to compare it with the rest of its group.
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
    /// Policies to evaluate one after the other, instead of training. Each one's step is its index
    /// in this list, and `steps` is the last index. If the list is empty, a learner produces the
    /// policies.
    pub fixed_policies: Vec<Version>,
    /// Whether each sample is a multi-turn episode. An environment program runs it, and workers
    /// serve its model calls.
    pub episodes: bool,
    /// The allowed difference between a worker's and the learner's log-probs of the probe sequence
    /// when their arithmetic differs. CPUs with the same arithmetic must agree exactly.
    pub probe_tolerance: f32,
}

impl SchedulerPlan {
    pub fn groups_of(&self, step: u64) -> u32 {
        if step <= self.offline_sft_steps {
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
        /// The maximum number of samples to assign to the worker at a time, even if it offers more
        /// slots.
        max_slots: u32,
    },
    WorkerReady(StreamId, v1::WorkerReady),
    AdapterLoaded(StreamId, v1::AdapterLoaded),
    WorkerHeartbeat(StreamId, v1::WorkerHeartbeat),
    Completion(StreamId, Completion),
    /// A worker failed to generate these samples, or sent invalid completions for them.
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
    /// The coordinator has decided whether the last evaluation stops the run early.
    Evaluated {
        /// Whether the run ends with this evaluation.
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
    /// Whether this is a frequent event of a healthy run. After such an event the scheduler needn't
    /// check every worker, because none has joined, left, stalled or needs a new adapter.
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
    /// The wall time from sending the first prompt to scoring the last completion.
    pub seconds: Duration,
    /// The completions, grouped by example, in order.
    pub groups: Vec<Group>,
    pub tokens: u64,
}

/// Samples of one group that are assigned to a worker.
#[derive(Clone, Debug)]
pub struct Assignment {
    pub group: GroupId,
    pub indices: Vec<u32>,
    pub version: Version,
    /// Whether every token must be sampled by this version, even if the worker loads a newer one
    /// meanwhile.
    pub exact: bool,
}

#[derive(Clone, Debug)]
pub enum Command {
    LoadAdapter {
        stream: StreamId,
        version: Version,
        /// Whether the learner sends the adapter over NCCL. Otherwise the worker fetches it over
        /// gRPC.
        by_gpu_link: bool,
    },
    /// Tell the learner to send its adapter, which has this version, over these workers' NCCL
    /// links.
    SendAdapter(StreamId, Version, Vec<Vec<u8>>),
    Sample(StreamId, Assignment),
    Cancel(StreamId, GroupId, Vec<u32>),
    /// Acknowledge a completion, because it is in the journal or has been passed to its episode.
    Ack(StreamId, SampleId),
    /// Start the episode of this sample.
    StartEpisode(SampleId),
    /// Give an episode the response to one of its model calls. The completion has the call's id.
    RespondToEpisode(Completion),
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
    /// Record the run's initial version, or a fixed policy, together with the base model's digest.
    RecordStart(Version, String),
    Record(Arc<Completion>),
    RecordStep(Box<StepDone>),
    RecordEval(Box<EvalDone>),
    /// Discard everything after this version. The learner replayed that step and got a different
    /// adapter, because its arithmetic isn't deterministic.
    Rollback(Version),
    /// Log a join, departure or loss of a worker or the learner, and show it to the user.
    Announce(String),
    /// Log a warning, and show it to the user.
    Warn(String),
    Finish {
        /// Whether the run ended before its last step.
        stopped_early: bool,
    },
    Fail(String),
}

impl Command {
    pub(super) fn cancel(stream: StreamId, id: SampleId) -> Self {
        Self::Cancel(stream, id.group, vec![id.index])
    }
}
