//! Sends recorded steps to a learner whose checkpoint is older than the journal. Nothing is sampled or
//! scored again, and each step has the settings that it was trained with.

use tina_base::{RoundId, Version, threads};
use tina_batch::{Exploration, ScoringInputs, StepInputs, StepMessages};
use tina_prepare::{
    TeacherError,
    replay::{MissingInput, RecordedStep},
};
use tina_proto::v1::{self, learner_command::Command as ToLearner};
use tina_results::Group;
use tina_run::{
    journal::{JournalError, JournalReader, UnrecordedBatch, UpdateRecord},
    settings_history::Stage,
};
use tina_scheduler::StreamId;

use super::{EventLoop, TaskResult};

/// A step's batch as the journal has it.
#[derive(Debug)]
pub(in crate::driver) struct StoredBatch {
    /// The recorded version that the step started from.
    version: Version,
    /// The recorded version that the step gave.
    result: Option<Version>,
    stage: Box<Stage>,
    groups: Vec<Group>,
    record: Option<UpdateRecord>,
    /// This is set if the record is missing or incomplete.
    unrecorded: Option<UnrecordedBatch>,
}

impl StoredBatch {
    fn read(journal: &JournalReader, held: Version, stage: Stage) -> Result<Self, JournalError> {
        let step = held.step + 1;
        let digest = journal.adapter_digest(held.step)?.unwrap_or(held.digest);
        let result = journal.adapter_digest(step)?;
        let groups = journal.trained_groups(step, &stage.config)?;
        let record = journal.update(step)?;
        Ok(Self {
            version: Version { digest, ..held },
            result: result.map(|digest| Version { step, digest }),
            groups: groups.into_iter().map(|group| group.completions).collect(),
            unrecorded: UnrecordedBatch::read(journal, step, &stage.config, record.as_ref())?,
            stage: Box::new(stage),
            record,
        })
    }
}

#[derive(Debug, thiserror::Error)]
enum ReplayError {
    #[error("That needs {0}, which the run no longer has; restore its checkpoints")]
    Missing(MissingInput),
    #[error("That fails: {0}")]
    Teacher(#[from] TeacherError),
}

impl EventLoop {
    /// Reads the batch of the step after `held`, the learner's version, in the background.
    pub(super) fn replay_batch(&mut self, stream: StreamId, held: Version) {
        let step = held.step + 1;
        let Some(stage) = self.settings.stage_of(step).cloned() else {
            return self.fail(format!("the journal has no settings for step {step}"));
        };

        let journal = self.shared.journal.clone();
        let results = self.results.clone();
        threads::spawn(async move {
            let stored = journal.read(move |reader| StoredBatch::read(reader, held, stage));
            let _ = results.send(match stored.await {
                Ok(batch) => TaskResult::Replay(stream, batch),
                Err(error) => TaskResult::Failed(error.into()),
            });
        });
    }

    pub(super) fn send_stored_batch(&mut self, stream: StreamId, mut stored: StoredBatch) {
        let record = match self.record_to_replay(&mut stored) {
            Ok(record) => record,
            Err(error) => {
                let step = stored.version.step + 1;
                return self.fail(format!(
                    "step {step} has to be replayed, because the learner has no later checkpoint. {error}"
                ));
            }
        };

        let mut messages = StepMessages::new(&record, &stored.groups, stored.version);
        messages.begin.replay_config = stored.stage.config.to_toml();
        messages.begin.replay_probe_tokens = record.probe_tokens;
        messages.begin.replay_result = stored.result.map(Into::into);
        messages.begin.replay_arithmetic = record.arithmetic.map(|arithmetic| *arithmetic);
        self.send_step(stream, messages);
    }

    /// Takes the step's record, and supplies what its release didn't store.
    fn record_to_replay(&mut self, stored: &mut StoredBatch) -> Result<UpdateRecord, ReplayError> {
        let step = stored.version.step + 1;
        let current = self.settings.stages().last().unwrap_or(&stored.stage);
        let recorded = RecordedStep {
            step,
            stage: &stored.stage,
        };
        recorded
            .check_teacher(current)
            .map_err(ReplayError::Missing)?;
        let Some(unrecorded) = &stored.unrecorded else {
            return Ok(stored.record.take().unwrap_or_default());
        };

        // A script may resume with other rows. Without recorded SFT targets, those rows are used.
        let config = &stored.stage.config;
        let prompts = if self.caller.is_some() && config.is_offline_sft_step(step) {
            self.add_prompts_to_provenance(step);
            self.prompts.of_round(RoundId::train(step))
        } else {
            let prompts = unrecorded.prompts(&stored.stage, current, self.prompts.dataset());
            prompts.ok_or(ReplayError::Missing(MissingInput::Examples))?
        };
        let inputs = StepInputs {
            step,
            config,
            params: self.prompts.params_of(config),
            prompts,
            groups: &stored.groups,
            sft_schedule: &self.sft_schedule,
            teacher_prompts: self.teacher_prompts.as_ref(),
            exploration: &Exploration::default(),
            scoring: &ScoringInputs::default(),
            probe_tokens: &self.shared.spec.probe_tokens,
        };
        let Some(mut record) = stored.record.take() else {
            return Ok(tina_batch::build(&inputs).map_err(TeacherError::from)?);
        };
        tina_batch::add_teacher_prompts(&inputs, &mut record).map_err(TeacherError::from)?;
        Ok(record)
    }

    /// Has the learner fetch the recorded adapter, in place of the one that its replay gave.
    pub(super) fn restore_adapter(&mut self, stream: StreamId, version: Version) {
        if let Err(error) = self.policies.offer(version) {
            return self.fail(error.to_string());
        }
        let version = Some(version.into());
        let restore = v1::RestoreAdapter { version };
        self.send_to_learner(stream, ToLearner::RestoreAdapter(restore));
    }
}
