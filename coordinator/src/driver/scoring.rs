//! The run's rewards and the state of their scoring. The event loop runs the tasks that are made here.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::try_join_all;
use tina_base::{RoundId, Version};
use tina_batch::ScoringInputs;
use tina_config::RunConfig;
use tina_data::Prompt;
use tina_model::Tokenizer;
use tina_results::{Completion, Group};
use tina_scheduler::StreamId;
use tina_scoring::{
    Controls, PromptedCompletion, Scorer, ScoringError,
    advantage::AdvantageFunction,
    failures::{FailureTracker, RetryPolicy},
};
use tokio::sync::mpsc::UnboundedSender;

use super::event_loop::TaskResult;

type ScoringResult = Result<TaskResult, ScoringError>;

pub(super) struct Scoring {
    pub(super) scorer: Scorer,
    pub(super) advantage_function: Option<AdvantageFunction>,
    pub(super) inputs: ScoringInputs,
    pub(super) tokenizer: Arc<Tokenizer>,
    pub(super) failures: FailureTracker,
    pub(super) controls: Controls,
    pub(super) unscored: Vec<Completion>,
}

impl Scoring {
    /// Gives the failure tracker the retry policies of the loaded rewards. Those that have worked stay
    /// marked.
    pub(super) fn renew_failures(&mut self, config: &RunConfig) {
        let policies = if config.has_environment() {
            vec![RetryPolicy::Episodes]
        } else {
            self.scorer.retry_policies()
        };
        let max_outage = Duration::from_secs_f64(config.run.max_reward_outage_s);
        let mut failures = FailureTracker::new(policies, max_outage);
        for reward in 0..failures.policies().len() {
            if self.failures.is_working(reward) {
                failures.mark_working(reward);
            }
        }
        self.failures = failures;
    }

    /// Marks the rewards that have scored `completion`.
    pub(super) fn mark_working(&mut self, completion: &Completion) {
        for (reward, value) in completion.rewards.iter().enumerate() {
            if value.value.is_some() {
                self.failures.mark_working(reward);
                self.scorer.mark_working(reward);
            }
        }
    }

    pub(super) fn offer_controls(&mut self, scored: &[PromptedCompletion]) {
        self.controls.offer(self.failures.policies(), scored);
    }

    /// The task sends completions to `results` as soon as they are scored.
    pub(super) fn score(
        &self,
        unscored: Vec<(Completion, Option<Arc<Prompt>>)>,
        results: UnboundedSender<TaskResult>,
    ) -> impl Future<Output = ()> + use<> {
        let scorer = self.scorer.clone();
        let tokenizer = self.tokenizer.clone();
        async move {
            let done = |all, took| drop(results.send(TaskResult::Scored(all, took)));
            if let Err(error) = scorer.score(tokenizer, unscored, done).await {
                let _ = results.send(TaskResult::Failed(error.into()));
            }
        }
    }

    pub(super) fn retry(
        &self,
        held: Vec<PromptedCompletion>,
        rewards: BTreeSet<usize>,
    ) -> impl Future<Output = ScoringResult> + use<> {
        let scorer = self.scorer.clone();
        let tokenizer = self.tokenizer.clone();
        async move {
            let scored = scorer.retry(tokenizer, held, &rewards).await?;
            Ok(TaskResult::Scored(scored, Duration::ZERO))
        }
    }

    pub(super) fn check_health(
        &self,
        round: RoundId,
        rewards: BTreeSet<usize>,
    ) -> impl Future<Output = ScoringResult> + use<> {
        let controls = self.controls.clone();
        let scorer = self.scorer.clone();
        let tokenizer = self.tokenizer.clone();
        async move {
            let result = scorer.check_health(tokenizer, &controls, &rewards).await?;
            Ok(TaskResult::HealthChecked(round, result))
        }
    }

    pub(super) fn rank(
        &self,
        stream: StreamId,
        version: Version,
        groups: Vec<(Option<Arc<Prompt>>, Group)>,
    ) -> impl Future<Output = ScoringResult> + use<> {
        let scorer = self.scorer.clone();
        let tokenizer = self.tokenizer.clone();
        async move {
            let rankings = groups
                .into_iter()
                .map(|(prompt, group)| scorer.rank_group(&tokenizer, prompt, group));
            let ranked = try_join_all(rankings).await?;
            scorer.check_rankings(&ranked)?;
            Ok(TaskResult::Ranked(stream, version, ranked))
        }
    }
}
