//! Sends recorded steps to a learner whose checkpoint is older than the journal. Nothing is sampled or
//! scored again, and each step has the settings that it was trained with.

use tina_base::{RoundId, Version, threads};
use tina_prepare::replay::{MissingInput, RecordedStep};
use tina_results::Group;
use tina_run::{
    journal::{JournalError, JournalReader, UnrecordedBatch, UpdateRecord},
    settings_history::Stage,
};
use tina_scheduler::StreamId;

use super::{EventLoop, TaskResult};
use crate::driver::batch::{self, StepBatch};

/// A step's batch as the journal has it.
#[derive(Debug)]
pub(in crate::driver) struct StoredBatch {
    /// The recorded version that the step started from.
    version: Version,
    stage: Box<Stage>,
    groups: Vec<Group>,
    record: BatchRecord,
}

#[derive(Debug)]
enum BatchRecord {
    Recorded(UpdateRecord),
    Unrecorded(UnrecordedBatch),
}

impl StoredBatch {
    fn read(journal: &JournalReader, held: Version, stage: Stage) -> Result<Self, JournalError> {
        let step = held.step + 1;
        let digest = journal.adapter_digest(held.step)?.unwrap_or(held.digest);
        let groups = journal.trained_groups(step, &stage.config)?;
        Ok(Self {
            version: Version { digest, ..held },
            stage: Box::new(stage),
            groups: groups.into_iter().map(|group| group.completions).collect(),
            record: match journal.update(step)? {
                Some(record) => BatchRecord::Recorded(record),
                None => BatchRecord::Unrecorded(UnrecordedBatch::read(journal, step)?),
            },
        })
    }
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

    pub(super) fn send_stored_batch(&mut self, stream: StreamId, stored: StoredBatch) {
        let step = stored.version.step + 1;
        let record = match self.record_to_replay(&stored) {
            Ok(record) => record,
            Err(missing) => {
                return self.fail(format!(
                    "step {step} has to be replayed, because the learner has no later checkpoint. That \
                     needs {missing}, which the run no longer has; restore its checkpoints"
                ));
            }
        };

        let (mut begin, groups) = batch::messages(record, &stored.groups, stored.version);
        begin.replay_config = stored.stage.config.to_toml();
        self.send_step(stream, step, begin, groups);
    }

    fn record_to_replay(&mut self, stored: &StoredBatch) -> Result<UpdateRecord, MissingInput> {
        let step = stored.version.step + 1;
        let current = self.settings.stages().last().unwrap_or(&stored.stage);
        let recorded = RecordedStep {
            step,
            stage: &stored.stage,
        };
        recorded.check_teacher(current)?;
        let unrecorded = match &stored.record {
            BatchRecord::Recorded(record) => return Ok(record.clone()),
            BatchRecord::Unrecorded(batch) => batch,
        };

        // A script may resume with other rows. Without recorded SFT targets, those rows are used.
        let config = &stored.stage.config;
        let prompts = if self.caller.is_some() && config.is_offline_sft_step(step) {
            self.add_prompts_to_provenance(step);
            self.prompts.of_round(RoundId::train(step))
        } else {
            let prompts = unrecorded.prompts(&stored.stage, current, self.prompts.dataset());
            prompts.ok_or(MissingInput::Examples)?
        };
        let batch = StepBatch {
            config,
            params: self.prompts.params_of(config),
            sft_schedule: &self.sft_schedule,
            step,
            prompts,
            groups: &stored.groups,
        };
        Ok(batch.record())
    }
}
