//! Runs without a learner, which sample and score given adapters. They use the same workers and
//! journal as training, so they resume after a crash.
//!
//! - [`EvaluationRun`] evaluates [`FixedPolicies`] in an [`EvaluationFolder`], for `tina eval`.
//! - [`TrialInputs`] samples a run's initial policy on a few training examples, for `tina try`.

use std::{path::Path, sync::Arc};

use tina_config::RunConfig;
use tina_data::Dataset;
use tina_model::TextModel;
use tina_prepare::{Fallbacks, LocalDevices};
use tina_run::folder::{FolderError, JOURNAL_FILE, RunFolder};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use crate::{
    CoordinatorError, RunEvent, RunSummary, StopRequests,
    driver::{Evaluation, PreparedRun, RunMode, drive},
};
pub use crate::{
    driver::policies::{FixedPolicies, FixedPolicy, Weights, WeightsError},
    initial_policy::trial::{TrialInputs, TrialSamples},
};

/// Settings for the rollout workers of an evaluation.
#[derive(Clone, Copy, Debug)]
pub struct WorkerSettings {
    /// Whether to start the local workers listed in the config.
    pub launch: bool,
    /// Whether a training run follows on the same address. If so, manually started workers wait for
    /// that run instead of exiting.
    pub run_follows: bool,
}

/// The locked folder of an evaluation, which may contain the results of an earlier attempt.
pub struct EvaluationFolder {
    folder: RunFolder,
    is_begun: bool,
}

impl EvaluationFolder {
    pub fn claim(config: &RunConfig) -> Result<Self, FolderError> {
        let is_begun = config.run_dir().join(JOURNAL_FILE).exists();
        let folder = RunFolder::claim(config, is_begun, false)?;
        Ok(Self { folder, is_begun })
    }

    pub fn path(&self) -> &Path {
        self.folder.path()
    }
}

/// One round of evaluation for each policy, on the held-out examples of `data`.
pub struct EvaluationRun {
    pub config: Arc<RunConfig>,
    /// The settings that determine the results. An earlier attempt must have had the same.
    pub fingerprint: String,
    pub text: TextModel,
    pub data: Dataset,
    pub policies: FixedPolicies,
    pub workers: WorkerSettings,
    /// The base model that the workers must have, if a run's adapters are evaluated.
    pub required_model_digest: Option<String>,
}

impl EvaluationRun {
    /// Samples and scores the completions that the folder's journal lacks. `events` and `shutdown`
    /// work as in [`crate::run()`].
    pub async fn run(
        self,
        folder: EvaluationFolder,
        started: Instant,
        events: mpsc::UnboundedSender<RunEvent>,
        shutdown: watch::Receiver<StopRequests>,
    ) -> Result<RunSummary, CoordinatorError> {
        let mut fallbacks = Fallbacks::default();
        if self.workers.launch {
            let devices = LocalDevices::for_evaluation(&self.config);
            devices.check()?;
            fallbacks = devices.choose_backends(&self.text.config, None)?;
        }
        // A training run has already told the user about its own.
        if !self.workers.run_follows
            && let Some(note) = fallbacks.note()
        {
            let _ = events.send(RunEvent::Note(note));
        }

        let prepared = PreparedRun {
            config: self.config,
            fingerprint: self.fingerprint,
            text: self.text,
            data: self.data,
            discard_previous: !folder.is_begun,
            launch: self.workers.launch,
            fallbacks,
            mode: RunMode::Evaluation(Evaluation {
                policies: self.policies,
                keep_workers: self.workers.run_follows,
                required_model_digest: self.required_model_digest,
            }),
        };
        drive(prepared, folder.folder, started, events, shutdown).await
    }
}
