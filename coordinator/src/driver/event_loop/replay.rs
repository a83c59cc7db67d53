//! Sends recorded steps to a learner whose checkpoint is older than the journal. Nothing is sampled or
//! scored again, and each step has the settings that it was trained with.

use std::sync::Arc;

use tina_base::{RoundId, Version};
use tina_results::Completion;
use tina_run::journal::{JournalError, JournalReader, PromptRow};
use tina_scheduler::StreamId;

use super::{EventLoop, TaskResult};
use crate::{
    driver::batch::{StepBatch, trained_on},
    replay::RecordedStep,
};

/// A step's batch as the journal has it.
#[derive(Debug)]
pub(in crate::driver) struct StoredBatch {
    /// The recorded version that the step started from.
    version: Version,
    completions: Vec<Arc<Completion>>,
    prompts: Vec<PromptRow>,
}

impl StoredBatch {
    fn read(journal: &JournalReader, held: Version) -> Result<Self, JournalError> {
        let round = RoundId::train(held.step + 1);
        let digest = journal.adapter_digest(held.step)?.unwrap_or(held.digest);
        Ok(Self {
            version: Version { digest, ..held },
            completions: journal.batch(round)?,
            prompts: journal.prompts(round)?,
        })
    }
}

impl EventLoop {
    /// Reads the batch of the step after `held`, the learner's version, in the background.
    pub(super) fn replay_batch(&self, stream: StreamId, held: Version) {
        let journal = self.shared.journal.clone();
        let results = self.results.clone();
        tokio::spawn(async move {
            let stored = journal.read(move |reader| StoredBatch::read(reader, held));
            let _ = results.send(match stored.await {
                Ok(batch) => TaskResult::Replay(stream, batch),
                Err(error) => TaskResult::Failed(error.into()),
            });
        });
    }

    pub(super) fn send_stored_batch(&mut self, stream: StreamId, stored: StoredBatch) {
        let step = stored.version.step + 1;
        let settings = self.settings.clone();
        let (Some(stage), Some(current)) = (settings.stage_of(step), settings.stages().last())
        else {
            return self.fail(format!("the journal has no settings for step {step}"));
        };
        let config = &stage.config;

        // A script may resume with other rows. The journal has no SFT targets, so those rows are used.
        let prompts = if self.caller.is_some() && config.is_offline_sft_step(step) {
            Ok(self.current_prompts(step, &[]))
        } else {
            let recorded = RecordedStep {
                step,
                stage,
                prompts: stored.prompts,
            };
            recorded.into_prompts(current, self.prompts.dataset())
        };
        let prompts = match prompts {
            Ok(prompts) => prompts,
            Err(missing) => {
                return self.fail(format!(
                    "step {step} has to be replayed, because the learner has no later checkpoint. That \
                     needs {missing}, which the run no longer has; restore its checkpoints"
                ));
            }
        };

        let batch = StepBatch {
            config,
            params: self.prompts.params_of(config),
            sft_schedule: &self.sft_schedule,
            version: stored.version,
            prompts,
            groups: &trained_on(config, stored.completions),
        };
        let (mut begin, groups) = batch.messages();
        begin.replay_config = config.to_toml();
        self.send_step(stream, step, begin, groups);
    }
}
