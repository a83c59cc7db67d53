//! Executes `tina control update`. The new settings apply to every step that the learner doesn't have
//! yet, so nothing is sampled again, and a pipeline stays full.

use std::{io, path::Path, sync::Arc};

use tina_base::{atomic_file::replace_file, threads};
use tina_config::{CONFIG_FILE, RunConfig, SettingChange, Settings};
use tina_run::{
    StopCause,
    fork::ForkPoint,
    journal::{Journal, JournalWrite},
    settings_history::Stage,
};
use tina_scheduler::{Event, StopPolicy};
use tokio::task::JoinHandle;

use super::{EventLoop, TaskResult, reload::Reload};
use crate::{
    driver::plan,
    services::{Change, ChangeOrder, ChangeRefusal, ChangeReply},
};

/// What the event loop keeps for updates and reloads.
#[derive(Default)]
pub(super) struct LiveChanges {
    pub(super) stop_after: Option<u64>,
    pub(super) forks: Vec<ForkPoint>,
    /// Whether the settings differ from those that the learner gets when it connects.
    pub(super) is_updated: bool,
    /// This task stores the newest update.
    pub(super) saving: Option<JoinHandle<()>>,
    pub(super) reload: Option<Reload>,
}

impl EventLoop {
    pub(super) fn obey_change(&mut self, order: ChangeOrder) {
        let ChangeOrder {
            change,
            operator,
            reply,
        } = order;
        // An operator whose call has timed out believes that nothing has changed.
        if reply.is_closed() {
            return;
        }
        if let Err(refusal) = self.check_changeable() {
            let _ = reply.send(Err(refusal));
            return;
        }

        match change {
            Change::Reload => self.start_reload(operator, reply),
            Change::Update(sets) => match self.updated_settings(&sets) {
                Ok(settings) => self.update(settings, operator, reply),
                Err(refusal) => drop(reply.send(Err(refusal))),
            },
        }
    }

    pub(super) fn check_changeable(&self) -> Result<(), ChangeRefusal> {
        if self.scheduler.has_fixed_policies() {
            return Err(ChangeRefusal::Evaluation);
        }
        if self.scheduler.stop_cause().is_some() || self.scheduler.end_reason().is_some() {
            return Err(ChangeRefusal::Ending);
        }
        // The learner may yet report a step that it has trained before a crash.
        if self.scheduler.policy().is_none() {
            return Err(ChangeRefusal::Starting);
        }
        Ok(())
    }

    fn updated_settings(&self, sets: &[String]) -> Result<Settings, ChangeRefusal> {
        if self.stop_policy.has_nothing_to_learn() {
            return Err(ChangeRefusal::Ending);
        }
        let current = Settings {
            config: RunConfig::clone(&self.config),
            choices: self.settings.choices.clone(),
        };
        let updated = current.updated(sets, self.scheduler.step_counts().committed)?;

        let (was, is) = (&current.config, &updated.config);
        if self.caller.is_some() && has_other_schedule(was, is) {
            return Err(ChangeRefusal::StepsOfScript);
        }
        let counters = self.reporter.counters(&self.scheduler);
        if has_other_limits(was, is)
            && let Some((seconds, key)) = counters.time_limit(is)
            && counters.elapsed_seconds >= seconds
        {
            let hours = counters.elapsed_seconds / 3600.0;
            return Err(ChangeRefusal::LimitReached { key, hours });
        }
        Ok(updated)
    }

    fn update(&mut self, settings: Settings, operator: StopCause, reply: ChangeReply) {
        let changes = SettingChange::live_between(&self.config, &settings.config);
        if changes.is_empty() {
            let _ = reply.send(Ok("the run already has these values".to_owned()));
            return;
        }

        let step = self.scheduler.step_counts().committed;
        let was = std::mem::replace(&mut self.config, Arc::new(settings.config));
        self.settings.choices = settings.choices;
        self.settings.continue_with(self.stage_after(step));
        self.write(self.settings.update_write());
        self.changes.is_updated = true;

        self.reporter.set_config(self.config.clone());
        self.stop_policy.set_config(self.config.clone());
        self.policies.set_last_step(self.config.run.steps);
        // As after a fork, the notes mustn't blame the new rate for what the old one has done.
        if was.learner.lr != self.config.learner.lr || was.sft.lr != self.config.sft.lr {
            self.mark_change_after(step);
        }

        let changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
        let changes = changes.join("; ");
        let text = format!("update ordered by {operator} applies after step {step}: {changes}");
        self.reporter.announce(text);
        if has_other_schedule(&was, &self.config) || has_other_limits(&was, &self.config) {
            self.reschedule();
        }
        self.list_changes();
        self.reporter.report_now(&self.scheduler);
        self.save_config(format!("updated after step {step}: {changes}"), reply);
        self.handle(Event::Tick);
    }

    /// Returns the current config and inputs, for the steps after `step`.
    pub(super) fn stage_after(&self, step: u64) -> Stage {
        let latest = self.settings.stages().last();
        Stage {
            after_step: step,
            config: RunConfig::clone(&self.config),
            digests: latest.map(|one| one.digests.clone()).unwrap_or_default(),
            is_reloaded: false,
        }
    }

    pub(super) fn mark_change_after(&mut self, step: u64) {
        self.write(JournalWrite::MarkChangeAfter(step));
        self.reporter.mark_change_after(step);
        self.stop_policy.forget_steps_without_signal();
    }

    /// Plans the run's end anew, also if a limit has already shortened it.
    pub(super) fn reschedule(&mut self) {
        let done = self.scheduler.steps_done();
        let schedule = plan::schedule(&self.config, self.changes.stop_after, done);
        self.scheduler.reschedule(schedule);
        self.consult_stop_policy(StopPolicy::after_rescheduling);
    }

    pub(super) fn list_changes(&mut self) {
        let changes = tina_run::changes::list(&self.settings, &self.changes.forks);
        self.reporter.set_changes(changes);
    }

    /// Returns the config with which the learner has to train `step`, as TOML, or nothing if it has that.
    pub(super) fn updated_config_of(&self, step: u64) -> String {
        match self.settings.config_of(step) {
            Some(config) if self.changes.is_updated => config.to_toml(),
            _ => String::new(),
        }
    }

    /// Answers the operator once the update is on disk, so that it survives any later crash.
    fn save_config(&mut self, message: String, reply: ChangeReply) {
        let earlier = self.changes.saving.take();
        let shared = self.shared.clone();
        let config = self.config.clone();
        let results = self.results.clone();
        self.changes.saving = Some(threads::spawn(async move {
            if let Some(earlier) = earlier {
                let _ = earlier.await;
            }
            let run_dir = Path::new(&shared.spec.run_dir);
            let result = match write_config(&shared.journal, run_dir, &config).await {
                Ok(()) => {
                    let _ = reply.send(Ok(message));
                    TaskResult::ConfigSaved
                }
                Err(error) => {
                    let path = run_dir.join(CONFIG_FILE);
                    let text = format!("{}: can't be written: {error}", path.display());
                    TaskResult::Failed(text.into())
                }
            };
            let _ = results.send(result);
        }));
    }
}

/// The file follows the journal, because what it has in addition counts as the user's edit.
async fn write_config(journal: &Journal, run_dir: &Path, config: &RunConfig) -> io::Result<()> {
    journal.flush().await.map_err(io::Error::other)?;
    let (path, text) = (run_dir.join(CONFIG_FILE), config.to_toml());
    threads::run_blocking(move || replace_file(&path, &text)).await?
}

fn has_other_schedule(was: &RunConfig, is: &RunConfig) -> bool {
    was.run.steps != is.run.steps || was.eval.every != is.eval.every
}

fn has_other_limits(was: &RunConfig, is: &RunConfig) -> bool {
    was.run.max_hours != is.run.max_hours || was.cost.budget_usd != is.cost.budget_usd
}
