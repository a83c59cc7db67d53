//! Has completions scored, and executes the decisions of the failure tracker on missing scores.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    sync::Arc,
    time::Duration,
};

use futures::future::OptionFuture;
use tina_base::{Purpose, RoundId};
use tina_config::{ENVIRONMENT_REWARD, RunConfig};
use tina_results::Completion;
use tina_reward::RequestScope;
use tina_run::journal::{JournalError, JournalReader, PromptRow};
use tina_scheduler::Event;
use tina_scoring::{
    PromptedCompletion, ScoringError,
    failures::{Action, Cause, Failure, RetryPolicy},
};
use tokio::{sync::watch, time::sleep};

use super::EventLoop;
use crate::StopRequests;

/// Why a run can't begin to score.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Rewards(#[from] ScoringError),
    #[error(transparent)]
    Journal(#[from] JournalError),
}

/// The completions of a step or evaluation as the journal has them.
struct StoredRound {
    id: RoundId,
    completions: Vec<Arc<Completion>>,
    prompts: Vec<PromptRow>,
}

impl StoredRound {
    fn read(journal: &JournalReader, id: RoundId) -> Result<Self, JournalError> {
        Ok(Self {
            id,
            completions: journal.batch(id)?,
            prompts: journal.prompts(id)?,
        })
    }

    /// Reads the newest completions of a run that has done `steps` steps.
    fn read_newest(journal: &JournalReader, steps: u64) -> Result<Vec<Self>, JournalError> {
        let mut rounds = vec![Self::read(journal, RoundId::train(steps + 1))?];
        if steps > 0 {
            rounds.push(Self::read(journal, RoundId::train(steps))?);
        }
        // An evaluation may be large, so it is only read if there is nothing else.
        if rounds.iter().all(|round| round.completions.is_empty()) {
            rounds.push(Self::read(journal, RoundId::eval(steps))?);
        }
        Ok(rounds)
    }
}

fn has_rewards_of(config: &RunConfig, completion: &Completion) -> bool {
    let names = config.reward.iter().map(|reward| &*reward.name);
    names.eq(completion.rewards.iter().map(|value| &*value.name))
}

impl EventLoop {
    /// This must precede the scheduler's first event. A reward's imports may take minutes, so a second
    /// request to stop ends the wait, and so does the run's time limit.
    pub(super) async fn prepare_scoring(&mut self, mut stop: watch::Receiver<StopRequests>) {
        let budget = self.reporter.budget(&self.scheduler);
        let seconds = budget.map(|budget| budget.seconds_until_halt());
        let time_left = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());

        tokio::select! {
            biased;
            loaded = self.load_rewards() => {
                if let Err(error) = loaded {
                    self.fail(error.to_string());
                }
            }
            Ok(requests) = stop.wait_for(StopRequests::is_immediate) => {
                self.interrupt(requests.first_cause());
            }
            Some(()) = OptionFuture::from(time_left.map(sleep)) => self.enforce_limit(),
        }
    }

    /// Loads the Python rewards, and recalls which rewards have worked before a resume.
    async fn load_rewards(&mut self) -> Result<(), LoadError> {
        self.scoring.scorer.load_functions().await?;
        self.follow_scorer();

        let is_retried = |policy: &RetryPolicy| *policy != RetryPolicy::Never;
        if self.scoring.failures.policies().iter().any(is_retried) {
            let steps = self.scheduler.steps_done();
            let journal = &self.shared.journal;
            let stored = journal.read(move |reader| StoredRound::read_newest(reader, steps));
            for round in stored.await? {
                self.recall_scores(round);
            }

            // A new control could hide an outage that is still going on, so the old ones stay unless
            // the rewards may have changed.
            let newest = self
                .shared
                .journal
                .read(move |reader| reader.steps(steps.saturating_sub(1)));
            if newest.await?.last().is_none_or(|step| step.precedes_change) {
                self.scoring.controls.mark_outdated();
            }
        }
        Ok(())
    }

    /// Adapts to what the loaded rewards need. A function may take one completion, or a whole step.
    pub(super) fn follow_scorer(&mut self) {
        if self.config.scores_whole_steps() || self.scoring.scorer.scores_whole_steps() {
            self.scheduler.set_scoring_scope(RequestScope::Step);
        } else {
            self.scheduler.set_scoring_scope(RequestScope::Completion);
        }

        self.scoring.renew_failures(&self.config);
    }

    fn recall_scores(&mut self, stored: StoredRound) {
        if stored.completions.is_empty() {
            return;
        }
        let prompts = self.prompts.planned(stored.id);
        let mut scored = Vec::new();
        for completion in stored.completions {
            // A fork may have other rewards than its parent.
            if !self.config.has_environment() && !has_rewards_of(&self.config, &completion) {
                continue;
            }
            self.scoring.mark_working(&completion);

            // The journal lacks the dataset's rows, and a fork may have another dataset.
            let group = completion.id().group;
            let recorded = stored.prompts.iter().find(|row| row.group == group);
            if let (Some(prompt), Some(recorded)) = (prompts.get(group.number() as usize), recorded)
                && prompt.tokens == recorded.tokens
            {
                let prompt = Some(prompt.clone());
                scored.push(PromptedCompletion { completion, prompt });
            }
        }

        if let Some(episodes) = &self.episodes
            && self.scoring.failures.is_working(0)
        {
            episodes.mark_working();
        }
        self.scoring.offer_controls(&scored);
    }

    /// Starts to score the completions that have arrived, and retries missing scores.
    pub(super) fn score(&mut self) {
        let arrived = take(&mut self.scoring.unscored);
        self.start_scoring(arrived);

        let progress = |round| self.scheduler.round_progress(round);
        self.scoring.failures.advance(self.reporter.now(), progress);
        self.execute_failure_actions();
        // The current step can't be finished, so a request to stop after it would be ignored.
        if self.scoring.failures.is_down()
            && let Some(cause) = self.scheduler.stop_cause()
        {
            self.interrupt(cause);
        }
    }

    pub(super) fn start_scoring(&mut self, completions: Vec<Completion>) {
        let mut by_round = BTreeMap::<RoundId, Vec<_>>::new();
        for completion in completions {
            let group = completion.id().group;
            let unscored = by_round.entry(group.round()).or_default();
            unscored.push((completion, self.prompts.get(group)));
        }

        for (round, unscored) in by_round {
            let task = self.scoring.score(unscored, self.results.clone());
            self.tasks.spawn(round, task);
        }
    }

    /// Passes completions that were scored together to the tracker, round by round.
    pub(super) fn scored(&mut self, mut completions: Vec<Completion>) {
        completions.retain(|completion| self.scheduler.awaits_score(completion));
        let completions: Vec<_> = completions.into_iter().map(Arc::new).collect();
        let round_of = |completion: &Arc<Completion>| completion.id().group.round();

        for same_round in completions.chunk_by(|one, next| round_of(one) == round_of(next)) {
            let Some(progress) = self.scheduler.round_progress(round_of(&same_round[0])) else {
                continue;
            };
            let prompted = self.with_prompts(same_round);
            self.scoring.offer_controls(&prompted);
            self.scoring
                .failures
                .scored(self.reporter.now(), same_round, progress);
        }
        self.execute_failure_actions();
    }

    pub(super) fn health_checked(&mut self, round: RoundId, result: Result<(), Failure>) {
        if let Some(progress) = self.scheduler.round_progress(round) {
            self.scoring.failures.health_checked(
                self.reporter.now(),
                round,
                progress.total,
                result,
            );
            self.execute_failure_actions();
        }
    }

    fn with_prompts(&mut self, completions: &[Arc<Completion>]) -> Vec<PromptedCompletion> {
        let with_prompt = |completion: &Arc<Completion>| PromptedCompletion {
            completion: completion.clone(),
            prompt: self.prompts.get(completion.id().group),
        };
        completions.iter().map(with_prompt).collect()
    }

    fn execute_failure_actions(&mut self) {
        // An error that a pause may have caused mustn't use up the reward's only report.
        if !self.stalls.failed_rewards.is_empty() && !self.has_just_stalled() {
            for reward in std::mem::take(&mut self.stalls.failed_rewards) {
                self.scoring.failures.report_next_error(reward);
            }
        }

        for action in self.scoring.failures.take_actions() {
            match action {
                Action::Release(completion) => self.release(completion),
                Action::Retry(completions, rewards) => self.retry(&completions, rewards),
                Action::CheckHealth(round, rewards) => {
                    self.spawn_task(round, self.scoring.check_health(round, rewards));
                }
                Action::ReportFirstError(failure) => self.report_first_error(&failure),
                Action::ReportOutage(failure) => self.report_outage(&failure),
                Action::ReportRecovery => {
                    let text = "scoring works again, and the run continues";
                    self.reporter.announce(text.to_owned());
                }
                Action::ReportUnreliableControl(failure) => {
                    self.report_unreliable_control(&failure)
                }
                Action::GiveUp(round, failure, cause) => self.give_up(round, &failure, cause),
            }
        }
    }

    fn release(&mut self, completion: Arc<Completion>) {
        if let Some(episodes) = &mut self.episodes {
            episodes.finish(&completion, &self.reporter);
        }
        self.report_completion(&completion);
        self.handle(Event::Scored(completion));
    }

    /// Offers a scored completion to the status. Only the first sample of a group is shown, because
    /// the one that arrives last would always be the longest.
    pub(super) fn report_completion(&mut self, completion: &Arc<Completion>) {
        let id = completion.id();
        let is_open = self.scheduler.round_progress(id.group.round()).is_some();
        if id.index == 0
            && is_open
            && let Some(prompt) = self.prompts.get(id.group)
        {
            self.reporter.record_completion(completion.clone(), prompt);
        }
    }

    fn retry(&mut self, completions: &[Arc<Completion>], rewards: BTreeSet<usize>) {
        if self.episodes.is_some() {
            for episode in completions {
                self.play(episode.id());
            }
            return;
        }

        let Some(round) = completions.first().map(|one| one.id().group.round()) else {
            return;
        };
        let held = self.with_prompts(completions);
        self.spawn_task(round, self.scoring.retry(held, rewards));
    }

    fn report_first_error(&mut self, failure: &Failure) {
        if self.has_just_stalled() {
            self.stalls.failed_rewards.push(failure.reward);
            return self.reporter.warn(format!(
                "a call of {} failed right after the coordinator's pause, which may be the cause: {}{}",
                self.reward_name(failure),
                failure.reason,
                self.end_of_log(failure)
            ));
        }
        self.reporter.warn(format!(
            "{} failed on a completion: {}. Further failures are only counted{}",
            self.reward_name(failure),
            failure.reason,
            self.end_of_log(failure)
        ));
    }

    fn report_outage(&mut self, failure: &Failure) {
        self.reporter.warn(format!(
            "{} keeps failing: {}. The run waits for it for up to {} s (run.max_reward_outage_s)",
            self.reward_name(failure),
            failure.reason,
            self.config.run.max_reward_outage_s
        ));
    }

    fn report_unreliable_control(&mut self, failure: &Failure) {
        self.reporter.warn(format!(
            "{} still returns null for a completion that it has scored before. The run continues, and \
             from now on only waits if a whole step has no score",
            self.reward_name(failure)
        ));
    }

    fn give_up(&mut self, round: RoundId, failure: &Failure, cause: Cause) {
        let waited = format!(
            "for {} s (run.max_reward_outage_s)",
            self.config.run.max_reward_outage_s
        );
        let fix = if self.scoring.scorer.retry_policies().get(failure.reward)
            == Some(&RetryPolicy::PerStep)
        {
            "It gets whole steps, so one crash or timeout costs all their scores. Fix it, or set its per = \"completion\""
        } else {
            "Fix it, or let it return None (null) for what it can't score"
        };
        let (problem, remedy) = match cause {
            Cause::Down => (format!("has been down {waited}"), "Make it work again"),
            Cause::WholeStep => (format!("has failed on every completion {waited}"), fix),
            Cause::NeverScored => ("has not scored any completion".to_owned(), fix),
        };
        let loss = match round.purpose() {
            Purpose::Train => format!("Step {} has not been trained", round.step()),
            Purpose::Eval => "The evaluation has not been recorded".to_owned(),
        };

        // `tina eval` and a measurement of pass rates have no run that `--resume` could continue.
        let next = if self.scheduler.has_fixed_policies() {
            "repeat the command"
        } else {
            "continue with --resume"
        };

        self.fail(format!(
            "{} {problem}: {}. {loss}. {remedy}, and then {next}{}",
            self.reward_name(failure),
            failure.reason,
            self.end_of_log(failure)
        ));
    }

    fn reward_name(&self, failure: &Failure) -> String {
        match self.config.reward.get(failure.reward) {
            Some(reward) => format!("reward {:?}", reward.name),
            None => format!("the {ENVIRONMENT_REWARD}"),
        }
    }

    /// Returns the end of the reward's log, which has the traceback, as an addition to a message.
    fn end_of_log(&self, failure: &Failure) -> String {
        let end = match &self.episodes {
            Some(episodes) => episodes.end_of_log(),
            None => self.scoring.scorer.end_of_log(failure.reward),
        };
        end.unwrap_or_default()
    }
}
