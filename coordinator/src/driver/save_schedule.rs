//! Decides when trained adapters are written to the run's folder.
//!
//! Most adapters would be deleted two steps after they were written. The newest ones therefore wait
//! in memory until they are needed, or until `latest` is due to be refreshed. A run that ends leaves
//! the same files as if each had been written at once.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tina_base::{Version, save_interval};
use tina_config::RunConfig;
use tina_run::adapters::AdapterChange;

/// The coordinator has the adapters of this many steps in memory anyway, for weight sync.
const MAX_WAITING: u64 = 2;

/// Returns the interval of the steps whose adapters must stay on disk when newer ones have come.
pub(super) fn kept_interval(config: &RunConfig) -> u64 {
    if config.run.keep_last > MAX_WAITING {
        return 1;
    }
    config.run.keep_every
}

pub(super) struct SaveSchedule {
    keep_every: u64,
    keep_last: u64,
    checkpoint_every: Option<u64>,
    pub(super) last_step: u64,
    /// The unwritten adapters among those of the newest `keep_last` steps.
    waiting: BTreeMap<u64, (Version, Arc<Vec<u8>>)>,
    newest_step: u64,
    /// When `latest` is next refreshed, on the run's clock.
    due_at: Duration,
}

impl SaveSchedule {
    pub(super) fn new(config: &RunConfig) -> Self {
        Self {
            keep_every: kept_interval(config),
            keep_last: config.run.keep_last,
            checkpoint_every: config.learner.checkpoint_every,
            last_step: config.run.steps,
            waiting: BTreeMap::new(),
            newest_step: 0,
            due_at: Duration::ZERO,
        }
    }

    /// Adds the newest adapter. After a rollback, it replaces those of the same and later steps.
    pub(super) fn add(&mut self, version: Version, file: Arc<Vec<u8>>) {
        let step = version.step;
        let replaces_another = step <= self.newest_step;
        if replaces_another || self.is_needed_at_once(step) {
            self.due_at = Duration::ZERO;
        }
        self.newest_step = step;
        self.waiting
            .retain(|other, _| *other < step && step - other < self.keep_last);
        self.waiting.insert(step, (version, file));
    }

    fn is_needed_at_once(&self, step: u64) -> bool {
        step.is_multiple_of(self.keep_every)
            || step >= self.last_step
            || self
                .checkpoint_every
                .is_some_and(|every| step.is_multiple_of(every))
    }

    /// Returns the write of the newest adapter, if it is due.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<AdapterChange> {
        if now < self.due_at {
            return None;
        }
        let (version, file) = self.waiting.remove(&self.newest_step)?;
        self.due_at = now + save_interval(file.len() as u64);
        Some(AdapterChange::Save(version, file))
    }

    /// Returns the write of this step's adapter, if that is waiting.
    pub(super) fn take(&mut self, step: u64) -> Option<AdapterChange> {
        let (version, file) = self.waiting.remove(&step)?;
        Some(AdapterChange::Save(version, file))
    }

    /// Returns the writes of all waiting adapters, the newest first.
    pub(super) fn into_writes(self) -> impl Iterator<Item = AdapterChange> {
        let waiting = self.waiting.into_values().rev();
        waiting.map(|(version, file)| AdapterChange::Save(version, file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(change: fn(&mut RunConfig)) -> SaveSchedule {
        let text = "run = { name = 'r', steps = 100, keep_every = 50 }\nmodel.source = 'm'";
        let mut config = RunConfig::from_toml(text).unwrap();
        change(&mut config);
        SaveSchedule::new(&config)
    }

    fn steps(writes: impl IntoIterator<Item = AdapterChange>) -> Vec<u64> {
        let step = |change| match change {
            AdapterChange::Save(version, _) => version.step,
            _ => panic!("the change is no write"),
        };
        writes.into_iter().map(step).collect()
    }

    /// Adds an adapter of the paper's size every 15 seconds, and returns the steps that are written.
    fn train(schedule: &mut SaveSchedule, trained: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let file = Arc::new(vec![0; 148_000_000]);
        steps(trained.into_iter().filter_map(|step| {
            schedule.add(
                Version {
                    step,
                    digest: [0; 32],
                },
                file.clone(),
            );
            schedule.take_due(Duration::from_secs(15 * step))
        }))
    }

    #[test]
    fn large_adapters_are_written_every_few_minutes_and_when_they_are_kept() {
        let mut schedule = schedule(|_| {});
        assert_eq!(train(&mut schedule, 1..=75), [1, 21, 41, 50, 70]);
        assert_eq!(steps(schedule.into_writes()), [75, 74]);
    }

    #[test]
    fn latest_catches_up_while_no_step_is_trained() {
        let mut schedule = schedule(|_| {});
        train(&mut schedule, 1..=5);
        assert_eq!(steps(schedule.take_due(Duration::from_secs(320))), [5]);
        assert!(schedule.take_due(Duration::from_secs(3600)).is_none());
    }

    #[test]
    fn an_adapter_that_a_replay_has_changed_is_replaced_at_once() {
        assert_eq!(train(&mut schedule(|_| {}), [1, 1, 2]), [1, 1]);
    }

    #[test]
    fn the_user_s_settings_take_precedence() {
        let written = |change| train(&mut schedule(change), 1..=4);
        assert_eq!(written(|config| config.run.keep_every = 0), [1]);
        assert_eq!(written(|config| config.run.steps = 4), [1, 4]);
        assert_eq!(written(|config| config.run.keep_last = 3), [1, 2, 3, 4]);
        assert_eq!(
            written(|config| config.learner.checkpoint_every = Some(3)),
            [1, 3]
        );
    }
}
