//! What the driver is given: a run's loaded inputs, and its mode.

use std::sync::Arc;

use tina_config::RunConfig;
use tina_data::{Dataset, SftSchedule};
use tina_model::TextModel;
use tina_prepare::{Fallbacks, RunHistory};
use tina_remote_store::SnapshotWriter;
use tina_run::open::RunRecord;

use super::{
    caller::Caller,
    policies::{FixedPolicies, FixedPolicy},
};

/// A training run or standalone evaluation whose tokenizer and dataset are loaded.
pub(crate) struct PreparedRun {
    pub(crate) config: Arc<RunConfig>,
    /// The part of the config that determines the results, from
    /// [`tina_run::journal::fingerprint`]. Evaluations compute their own fingerprint.
    pub(crate) fingerprint: String,
    pub(crate) text: TextModel,
    pub(crate) data: Dataset,
    /// Whether to delete what a previous run left in the folder.
    pub(crate) discard_previous: bool,
    /// Whether to start the local processes listed in the config.
    pub(crate) launch: bool,
    pub(crate) fallbacks: Fallbacks,
    pub(crate) mode: RunMode,
}

pub(crate) enum RunMode {
    /// A learner produces the policies.
    Training(Box<Training>),
    /// The policies are given, and there is no learner.
    Evaluation(Evaluation),
}

pub(crate) struct Training {
    pub(crate) sft_schedule: SftSchedule,
    /// What the run stores about its inputs.
    pub(crate) record: RunRecord,
    pub(crate) history: RunHistory,
    /// This is set if the config has a `run.store`.
    pub(crate) saver: Option<SnapshotWriter>,
    /// The Python script that requests each step, if the run doesn't proceed by itself.
    pub(crate) caller: Option<Caller>,
    /// A step after which the run ends, before its last one.
    pub(crate) stop_after: Option<u64>,
}

pub(crate) struct Evaluation {
    pub(crate) policies: FixedPolicies,
    /// Whether another run follows on the same address. Manually started workers are then told to
    /// reconnect instead of exiting.
    pub(crate) keep_workers: bool,
    /// The base model that the workers must have, if a run's adapters are evaluated.
    pub(crate) required_model_digest: Option<String>,
}

impl PreparedRun {
    /// Returns the config with the backends that this start has chosen.
    pub(super) fn config_of_processes(&self) -> RunConfig {
        self.fallbacks.apply(&self.config)
    }

    pub(crate) fn training(&self) -> Option<&Training> {
        match &self.mode {
            RunMode::Training(training) => Some(training),
            RunMode::Evaluation(_) => None,
        }
    }

    pub(super) fn trains(&self) -> bool {
        matches!(self.mode, RunMode::Training(_))
    }

    /// Returns the number of prompts in an evaluation: the held-out ones, and those of the suites.
    pub(super) fn eval_groups(&self) -> usize {
        self.config.eval_examples() + self.data.suites_len()
    }

    pub(super) fn launches(&self) -> bool {
        self.launch && self.config.cluster.launch
    }

    pub(super) fn keeps_workers(&self) -> bool {
        matches!(&self.mode, RunMode::Evaluation(evaluation) if evaluation.keep_workers)
    }

    pub(super) fn fixed_policies(&self) -> &[FixedPolicy] {
        match &self.mode {
            RunMode::Training(_) => &[],
            RunMode::Evaluation(evaluation) => evaluation.policies.as_slice(),
        }
    }

    pub(super) fn caller(&self) -> Option<&Caller> {
        self.training()?.caller.as_ref()
    }

    /// Returns the maximum length of a conversation, if the caller runs the episodes.
    pub(super) fn caller_episode_tokens(&self) -> Option<u32> {
        self.caller()?.options.episode_tokens
    }
}
