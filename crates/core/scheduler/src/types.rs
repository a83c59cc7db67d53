//! The scheduler's interface: its plan, the events that go in, the commands that come out.

use std::{sync::Arc, time::Duration};

use tina_base::{GroupId, Purpose, RoundId, SampleId, Version, device::DeviceName};
use tina_config::StageSchedule;
use tina_metrics::StepRecord;
use tina_proto::v1;
use tina_results::{
    Comparison, Completion, Group,
    end::{EndReason, StopCause},
};

use crate::{
    address::{Address, StreamId},
    scaling::{ScalingCommand, ScalingEvent},
};

/// The work of a run, and its timeouts.
#[derive(Clone, Debug, Default)]
pub struct SchedulerPlan {
    pub steps: u64,
    /// Why the run ends after `steps` steps.
    pub last_step_reason: EndReason,
    pub stages: StageSchedule,
    pub groups_per_step: u32,
    pub samples_per_group: u32,
    /// The mean number of tokens to prefill for a prompt, without the prefix that all prompts share.
    pub prompt_tokens: f64,
    /// The token limit of a completion in training.
    pub max_tokens: u32,
    pub eval_max_tokens: u32,
    /// The number of held-out examples to evaluate on. 0 disables evaluation.
    pub eval_examples: u32,
    pub eval_samples: u32,
    pub eval_before: bool,
    pub eval_after: bool,
    /// The step between SFT and RL, if it is followed by an evaluation.
    pub eval_after_sft: Option<u64>,
    /// The number of steps between evaluations. 0 disables periodic evaluation.
    pub eval_every: u64,
    /// Whether a resumed run starts with an evaluation, because its earlier ones are superseded.
    pub eval_on_resume: bool,
    /// Whether no step starts after an evaluation until [`Event::Evaluated`] arrives.
    pub waits_for_eval_results: bool,
    /// Whether a caller, such as a Python script, requests each step with [`Event::TrainUntil`].
    pub is_paced: bool,
    /// Whether all completions of a step or evaluation are scored together, because a reward
    /// function needs the whole batch.
    pub scores_whole_rounds: bool,
    /// The maximum number of policy versions between sampling a token and training on it. 0 means
    /// on-policy.
    pub max_staleness: u64,
    /// Whether workers finish their running samples before loading a new adapter. Otherwise they
    /// switch adapters in the middle of generation, between two tokens.
    pub drain: bool,
    /// How many times a group whose rewards are all equal may be replaced by a group for a
    /// different prompt (DAPO's dynamic sampling). 0 disables replacement.
    pub max_resamples: u32,
    /// How a completion's rewards are combined to compare it with the rest of its group.
    pub comparison: Comparison,
    /// A worker counts as lost after this time without a message.
    pub worker_timeout: Duration,
    /// The learner counts as lost after this time without a message.
    pub learner_timeout: Duration,
    /// A worker gets no samples after this time without a message, and those that it has are
    /// duplicated on other workers.
    pub silence_timeout: Duration,
    /// A worker that hasn't loaded a new adapter after this time is asked again.
    pub sync_deadline: Duration,
    /// How long the run may wait for a usable worker or learner, both at startup and after losing
    /// one.
    pub start_timeout: Duration,
    /// If a worker makes no progress for this long, its samples are duplicated on other workers.
    pub stall_timeout: Duration,
    /// If a busy worker or learner makes no progress for this long, its process is told to exit.
    pub progress_timeout: Duration,
    /// The GPUs of the learner and its ranks, such as `cuda:0`.
    pub learner_gpus: Vec<DeviceName>,
    /// How many workers the run starts itself. With 0 the user may start workers at any time.
    pub launched_workers: usize,
    /// The policy versions to evaluate in turn in a standalone evaluation. The `step` of each
    /// version is its index in this list, and `steps` is the last index. The list is empty in
    /// training, where the learner produces the policies.
    pub fixed_policies: Vec<Version>,
    /// The digest of the adapter that `adapters/latest` held when the coordinator started. A fork
    /// without steps of its own has none, so that it always rebuilds the checkpoint of its first step.
    pub saved_adapter: Option<[u8; 32]>,
    /// The digest of the newest step's adapter, as the run's folder had it when the coordinator started.
    pub intact_adapter: Option<[u8; 32]>,
    /// The adapter of every n-th step stays on disk. 0 means none.
    pub keep_every: u64,
    /// This is set for a run that may not go on, but lacks the adapter of its last step. It ends for this
    /// reason once the learner has rebuilt that.
    pub ends_after_rebuild: Option<EndReason>,
    /// The number of steps that were done when the run's current settings took effect.
    pub settings_since: Option<u64>,
    /// Whether each sample is a multi-turn episode. An environment program runs it, and workers
    /// serve its model calls.
    pub episodes: bool,
    /// The allowed difference between a worker's and the learner's log-probs of the test sequence
    /// that verifies weight sync. The tolerance applies when their numerics differ. CPUs with the
    /// same numerics must agree exactly.
    pub probe_tolerance: f32,
}

impl SchedulerPlan {
    pub(crate) fn max_tokens_of(&self, purpose: Purpose) -> u32 {
        match purpose {
            Purpose::Train => self.max_tokens,
            Purpose::Eval => self.eval_max_tokens,
        }
    }

    /// Returns the step of the oldest policy version whose samples `step` may train on. SFT changes
    /// the policy far more than a few RL steps do, so RL admits no version from before its end.
    pub(crate) fn oldest_version(&self, step: u64) -> u64 {
        let base = step.saturating_sub(1);
        let oldest = base.saturating_sub(self.max_staleness);
        if self.stages.is_offline(step) {
            base
        } else if self.stages.stage(step).is_rl() {
            oldest.max(self.stages.rl_start_version())
        } else {
            oldest
        }
    }

    pub fn groups_of(&self, step: u64) -> u32 {
        if self.stages.is_offline(step) {
            0
        } else {
            self.groups_per_step
        }
    }
}

/// A hash that identifies a prompt and what it is sampled for (`prompt_key` in the gRPC API).
pub type PromptKey = [u8; 32];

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
    /// A worker failed to generate the listed samples, or sent invalid completions for them.
    SampleFailed(StreamId, v1::SampleFailed),
    LearnerHello(StreamId, Address, v1::LearnerHello),
    /// The learner has loaded its model and published the adapter of the given policy version.
    LearnerReady(StreamId, Version, Box<v1::LearnerReady>),
    LearnerHeartbeat(StreamId, v1::LearnerHeartbeat),
    /// The learner has finished a step, and is uploading its adapter. [`Event::StepResult`] follows.
    EarlyResult(StreamId, Version, Box<v1::StepResult>),
    /// The learner has finished a step and published the adapter of the given policy version.
    StepResult(StreamId, Version, Box<v1::StepResult>),
    BatchRefused(StreamId, v1::BatchRefused),
    LearnerFailed(StreamId, String),
    /// A worker or the learner said Goodbye, because its process was asked to exit.
    Left(StreamId),
    /// The stream of a worker or the learner has ended. The string describes why.
    Lost(StreamId, String),
    /// An episode has called the model. The fields are the id of the call (see [`crate::call_ids`])
    /// and the hash of its prompt.
    Called(SampleId, PromptKey),
    /// A completion has been scored, or an episode has ended and returned its reward.
    Scored(Arc<Completion>),
    /// The last evaluation is recorded, and the stop policy has seen it.
    Evaluated,
    /// The listed completions are now stored in the run's database. They must be the same `Arc`s
    /// that `Command::Record` carried.
    Recorded(Vec<Arc<Completion>>),
    /// LLM judges have started to rank the batch, which reaches the learner only afterwards.
    RankingStarted,
    RankingEnded,
    /// The caller of a paced run allows training up to and including this step.
    TrainUntil(u64),
    /// The caller of a paced run requests an evaluation of the newest policy version.
    Evaluate,
    Scaling(ScalingEvent),
    Tick,
    Pause,
    Resume,
    /// A request to end the run once the current step has finished.
    Stop(StopCause),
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
    pub record: StepRecord,
    /// The per-token differences between the learner's log-probs and the log-probs recorded during
    /// sampling.
    pub logprob_mismatch: Vec<v1::LogprobsApart>,
    /// The learner's advantage of each completion, in the order of the batch.
    pub advantages: Vec<f64>,
    pub arithmetic: Option<v1::StepArithmetic>,
    /// The batch, with groups and completions in order.
    pub groups: Vec<Group>,
    /// The groups that dynamic sampling replaced, which weren't trained on.
    pub replaced: Vec<Group>,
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
    /// Whether every token must be sampled with the assignment's policy version, even if the worker
    /// loads a newer version meanwhile.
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
    /// Tell the learner to send the adapter of the given version to workers over NCCL. The list has
    /// each worker's NCCL unique id.
    SendAdapter(StreamId, Version, Vec<Vec<u8>>),
    Sample(StreamId, Assignment),
    Cancel(StreamId, GroupId, Vec<u32>),
    /// Stop scoring this round and all later ones, and abort their episodes. They won't open again.
    CancelRoundsFrom(RoundId),
    /// Acknowledge a completion, because it is in the journal or has been passed to its episode.
    Ack(StreamId, SampleId),
    /// Start the multi-turn episode with the given id.
    StartEpisode(SampleId),
    /// Give an episode the response to one of its model calls. The completion has the call's id.
    RespondToEpisode(Completion),
    /// Close the stream of a worker or a learner. The string explains why.
    Close(StreamId, String),
    /// Tell a worker that it gets no work, and why.
    Refuse(StreamId, String),
    /// End the process of a worker or a learner, because it is stuck or not needed.
    Stop(StreamId, String),
    /// Accept a learner's connection, and tell it the newest recorded policy version to resume
    /// from. `None` means that the run is new.
    WelcomeLearner(StreamId, Option<Version>),
    /// Send a training batch to the learner. The version is the learner's current policy version.
    /// Groups and completions are in order.
    SendBatch(StreamId, Version, Vec<Group>),
    /// Resend a stored training batch, so that a learner that restarted from an older checkpoint
    /// can repeat a step. The version is the learner's current policy version.
    ReplayBatch(StreamId, Version),
    /// Give the learner the recorded adapter of this version, because its replay has given another one.
    RestoreAdapter(StreamId, Version),
    Score(Completion),
    /// Score all completions of a step or evaluation together. They are ordered by group.
    ScoreRound(Vec<Completion>),
    /// Record the run's initial policy version, or an adapter of a standalone evaluation, together
    /// with the base model's digest.
    RecordStart(Version, String),
    Record(Arc<Completion>),
    RecordStep(Box<StepDone>),
    RecordEval(Box<EvalDone>),
    /// Replace the newest policy version, and cancel and discard all work after it. The learner has refused
    /// the next batch, or has repeated that version's step and got a different adapter while the recorded one
    /// is lost.
    Rollback(Version),
    /// Discard the completions of the steps after this one, because the learner has refused them.
    DiscardOpenSteps(u64),
    Scaling(ScalingCommand),
    /// Log a join or departure of a worker or the learner, and show it to the user.
    Announce(String),
    /// Log a warning, and show it to the user.
    Warn(String),
    /// The run has ended. Read [`crate::Scheduler::end_reason`] after the earlier commands, because the
    /// stop policy has yet to see a step that they record.
    End,
}

impl Command {
    pub(super) fn cancel(stream: StreamId, id: SampleId) -> Self {
        Self::Cancel(stream, id.group, vec![id.index])
    }
}
