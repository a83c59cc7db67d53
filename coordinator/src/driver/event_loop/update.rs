//! Executes `tina control update`. The new settings apply to every step that the learner doesn't have
//! yet, so nothing is sampled again, and a pipeline stays full.

use std::{
    error::Error,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use tina_base::{atomic_file::replace_file, threads};
use tina_config::{CONFIG_FILE, RunConfig, SettingChange, Settings};
use tina_run::{
    StopCause, folder::is_sweep_member, fork::ForkPoint, journal::JournalWrite,
    settings_history::Stage,
};
use tina_scheduler::{Event, StopPolicy};
use tokio::task::JoinHandle;

use super::{EventLoop, TaskResult};
use crate::{
    driver::plan,
    services::{Change, ChangeOrder, ChangeRefusal, ChangeReply},
};

type SaveError = Box<dyn Error + Send + Sync>;

/// What the event loop keeps for updates and reloads.
#[derive(Default)]
pub(super) struct LiveChanges {
    pub(super) stop_after: Option<u64>,
    pub(super) forks: Vec<ForkPoint>,
    /// Whether the settings differ from those that the learner gets when it connects.
    pub(super) is_updated: bool,
    /// This task stores the newest change.
    pub(super) saving: Option<JoinHandle<()>>,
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
        if (has_other_rates(was, is) || has_other_schedule(was, is))
            && is_sweep_member(Path::new(&self.shared.spec.run_dir))
        {
            return Err(ChangeRefusal::SweepMember);
        }
        let counters = self.reporter.counters(&self.scheduler);
        if has_other_limits(was, is)
            && let Some((seconds, key)) = counters.time_limit(is)
            && counters.elapsed_seconds >= seconds
        {
            let hours = counters.elapsed_seconds / 3600.0;
            return Err(ChangeRefusal::LimitReached { key, hours });
        }
        self.check_no_edit_is_lost(is)?;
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
        if has_other_rates(&was, &self.config) {
            self.mark_change_after(step);
        }

        let changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
        let mut changes = changes.join("; ");
        if let Some(last) = self.changes.stop_after
            && self.config.run.steps > last.max(was.run.steps)
        {
            changes += &format!(
                ". This start still ends at --stop-after {last}; resume the run for the rest"
            );
        }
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

    fn config_path(&self) -> PathBuf {
        Path::new(&self.shared.spec.run_dir).join(CONFIG_FILE)
    }

    /// Refuses to overwrite what the user has edited in the run's config file, for its next start.
    fn check_no_edit_is_lost(&self, updated: &RunConfig) -> Result<(), ChangeRefusal> {
        // The file is still behind an earlier update, which has just checked it.
        if self
            .changes
            .saving
            .as_ref()
            .is_some_and(|task| !task.is_finished())
        {
            return Ok(());
        }
        let path = self.config_path();
        let edited = match fs::read_to_string(&path) {
            Ok(text) => RunConfig::from_toml(&text).map_err(|error| error.to_string()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            // An editor may have saved it in another encoding.
            Err(error) => Err(error.to_string()),
        };

        let edits = match edited {
            Ok(edited) => {
                let lost = SettingChange::lost_edits(&self.config, &edited, updated);
                Vec::from_iter(lost.iter().map(ToString::to_string))
            }
            Err(problem) => vec![problem],
        };
        if edits.is_empty() {
            return Ok(());
        }
        Err(ChangeRefusal::EditedConfig { path, edits })
    }

    /// The file follows the journal, because what it has in addition counts as the user's edit.
    fn save_config(&mut self, message: String, reply: ChangeReply) {
        let (path, text) = (self.config_path(), self.config.to_toml());
        self.answer_once_stored(message, reply, async move {
            let writing = threads::run_blocking(move || {
                replace_file(&path, &text)
                    .map_err(|error| format!("{}: can't be written: {error}", path.display()))
            });
            Ok(writing.await??)
        });
    }

    /// Answers the operator once the journal is on disk and `save_rest` has ended, so that the change
    /// survives any later crash.
    pub(super) fn answer_once_stored(
        &mut self,
        message: String,
        reply: ChangeReply,
        save_rest: impl Future<Output = Result<(), SaveError>> + Send + 'static,
    ) {
        let earlier = self.changes.saving.take();
        let journal = self.shared.journal.clone();
        let results = self.results.clone();
        self.changes.saving = Some(threads::spawn(async move {
            if let Some(earlier) = earlier {
                let _ = earlier.await;
            }
            let saving = async {
                journal.flush().await?;
                save_rest.await
            };
            let result = match saving.await {
                Ok(()) => {
                    let _ = reply.send(Ok(message));
                    TaskResult::ChangeSaved
                }
                Err(error) => TaskResult::Failed(error),
            };
            let _ = results.send(result);
        }));
    }
}

fn has_other_rates(was: &RunConfig, is: &RunConfig) -> bool {
    was.learner.lr != is.learner.lr || was.sft.lr != is.sft.lr
}

fn has_other_schedule(was: &RunConfig, is: &RunConfig) -> bool {
    was.run.steps != is.run.steps || was.eval.every != is.eval.every
}

fn has_other_limits(was: &RunConfig, is: &RunConfig) -> bool {
    was.run.max_hours != is.run.max_hours || was.cost.budget_usd != is.cost.budget_usd
}
