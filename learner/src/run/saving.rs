//! Decides when a run needs a checkpoint, and takes a snapshot that another thread can write.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tina_base::save_interval;
use tina_trainer::{AdapterFile, OptimizerState};

use super::LearnerRun;
use crate::{
    checkpoint::{Checkpoint, CheckpointStore, Retention},
    error::LearnerError,
};

/// A checkpoint that has yet to be written. It doesn't borrow the run, which can train meanwhile.
pub(crate) struct PendingCheckpoint {
    /// Its adapter and optimizer state are still empty, because serializing them takes time.
    checkpoint: Checkpoint,
    adapter: AdapterFile,
    optimizer: OptimizerState,
    store: CheckpointStore,
    retention: Retention,
    recorded_step: u64,
}

impl PendingCheckpoint {
    /// Writes the checkpoint, deletes those that are no longer kept, and returns how long that took.
    /// Only one checkpoint of a run may be written at a time.
    pub(crate) fn write(mut self) -> Result<Duration, LearnerError> {
        let started = Instant::now();
        self.checkpoint.adapter = self.adapter.into_bytes()?;
        self.checkpoint.optimizer = self.optimizer.into_safetensors()?;
        self.store.save(&self.checkpoint)?;

        let step = self.checkpoint.version.step;
        self.store.remove_after(step.max(self.recorded_step))?;
        self.store.thin(step, self.retention)?;
        Ok(started.elapsed())
    }
}

impl LearnerRun {
    /// Returns whether the current version must get a checkpoint.
    pub(crate) fn is_checkpoint_due(&self, now: Instant) -> bool {
        let step = self.version.step;
        let train = &self.model.settings.train;
        let is_on_interval = step.is_multiple_of(train.checkpoint_every(step));
        if step == train.stages.rl_start_version() {
            return true;
        }
        if train.learner.checkpoint_every.is_some() {
            return is_on_interval;
        }
        // Without a checkpoint at the end of a replay, a learner that is preempted more often than
        // it saves would have more to replay each time.
        if step == self.recorded_step {
            return true;
        }

        // Users fork from evaluated steps. An early checkpoint shows at once whether they can be written.
        let is_wanted = self.saved.is_none() || step.is_multiple_of(train.eval_every);
        let is_overdue = now - self.saved_at >= save_interval(self.checkpoint_bytes());
        step == train.last_step || (is_on_interval && (is_wanted || is_overdue))
    }

    fn checkpoint_bytes(&self) -> u64 {
        // The optimizer has two moments for each parameter.
        let copies = 3 + u64::from(self.reference.is_some());
        copies * self.trainer.adapter().parameter_count() * size_of::<f32>() as u64
    }

    /// Takes a checkpoint, which the caller must write, unless the current version has one. Version
    /// 0 needs none, unless it came from `lora.init_from`, whose folder may be gone when the run
    /// resumes.
    pub(crate) fn take_checkpoint(&mut self) -> Option<PendingCheckpoint> {
        let train = &self.model.settings.train;
        let from_seed = self.version.step == 0 && train.init_from.is_none();
        if from_seed || self.is_unconfirmed || self.saved.as_ref() == Some(&self.version) {
            return None;
        }

        let checkpoint = Checkpoint {
            model_digest: self.model.digest.clone(),
            version: self.version.clone(),
            parent: self.history.last().cloned(),
            updates: self.trainer.updates(),
            adapter: Arc::default(),
            optimizer: Vec::new(),
            reference: self.reference.as_ref().map(|one| one.file.clone()),
            result: self.result.clone(),
        };
        self.saved = Some(self.version.clone());
        self.saved_at = Instant::now();
        Some(PendingCheckpoint {
            checkpoint,
            adapter: self.trainer.lazy_adapter_file(),
            optimizer: self.trainer.optimizer_state(),
            store: self.checkpoints.clone(),
            retention: Retention {
                count: train.learner.keep_checkpoints as usize,
                end_of_sft: train.stages.rl_start_version(),
            },
            recorded_step: self.recorded_step,
        })
    }

    /// Takes a checkpoint, and writes it on this thread.
    pub(crate) fn save(&mut self) -> Result<(), LearnerError> {
        if let Some(pending) = self.take_checkpoint() {
            pending.write()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tina_trainer::Progress;

    use super::*;
    use crate::testing;

    #[test]
    fn large_checkpoints_are_spaced_by_time_unless_the_user_sets_an_interval() {
        let mut settings = testing::settings();
        // A checkpoint then has 5.7 MB, which gives an interval of 11 seconds.
        settings.lora.rank = 512;
        settings.stages.sft_steps = 2;
        settings.last_step = 100;
        settings.eval_every = 0;
        let mut run = testing::trainer(settings);
        run.recorded_step = 5;
        run.saved = Some(run.version.clone());
        let mut due_steps = |every, seconds| {
            run.model.settings.train.learner.checkpoint_every = every;
            let now = run.saved_at + Duration::from_secs(seconds);
            let due = (1..=6).filter(|step| {
                run.version.step = *step;
                run.is_checkpoint_due(now)
            });
            due.collect::<Vec<u64>>()
        };
        assert_eq!(due_steps(None, 10), [2, 5]);
        assert_eq!(due_steps(None, 11), [2, 3, 4, 5, 6]);
        assert_eq!(due_steps(Some(1), 0), [2, 3, 4, 5, 6]);
        assert_eq!(due_steps(Some(3), 3600), [2, 3, 6]);
    }

    #[test]
    fn the_first_step_the_last_and_the_evaluated_ones_get_a_checkpoint() {
        let mut settings = testing::settings();
        settings.lora.rank = 512;
        settings.learner.checkpoint_every = None;
        settings.last_step = 10;
        settings.eval_every = 4;
        let mut run = testing::trainer(settings);

        let mut saved = Vec::new();
        for step in 1..=10 {
            run.version.step = step;
            if run.is_checkpoint_due(run.saved_at) {
                run.take_checkpoint().unwrap();
                saved.push(step);
            }
        }
        assert_eq!(saved, [1, 4, 8, 10]);
    }

    #[test]
    fn a_checkpoint_that_is_written_during_later_steps_has_the_state_of_its_own() {
        fn train(run: &mut LearnerRun) {
            let batch = testing::batch(run.trainer.decoder(), run.trainer.adapter(), &run.version);
            run.step(&batch, &Progress::default()).unwrap();
        }

        let folder = tempfile::tempdir().unwrap();
        let store = CheckpointStore::new(folder.path(), "run");
        let model = testing::model(testing::settings());
        let mut run = LearnerRun::open(model.clone(), store.clone(), None).unwrap();
        train(&mut run);
        let pending = run.take_checkpoint().unwrap();
        train(&mut run);
        pending.write().unwrap();

        let mut resumed = LearnerRun::open(model, store, Some(&run.version)).unwrap();
        train(&mut resumed);
        assert_eq!(resumed.version, run.version);
    }
}
