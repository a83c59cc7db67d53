//! Computes all rewards of a config.
//!
//! 1. [`Scorer::score`] scores each completion individually, as it arrives (`completions`). If a
//!    reward needs a whole step (`whole_step`), the scheduler passes all of its completions at once.
//! 2. [`Scorer::rank_group`] lets LLM judges rank a group once it is complete (`groups`).
//! 3. [`Scorer::finish_round`] computes the remaining group-level rewards. For the groups that dynamic
//!    sampling replaced, [`Scorer::finish_replaced`] takes the place of steps 2 and 3.
//!
//! `configured` is a single reward, `program` runs its processes, and `input` is what they receive.
//! `total` adds the rewards up, and `retry` computes a missing score again, and `rescore` a recorded step.
//! `reload` starts edited programs, and `benchmark` replaces the rewards for the prompts of a benchmark.

mod benchmark;
mod completions;
mod configured;
mod groups;
mod input;
mod program;
mod reload;
mod rescore;
mod retry;
mod total;
mod whole_step;

use std::{path::Path, sync::Arc};

use futures::future::try_join_all;
use tina_config::RunConfig;
use tina_reply::ReasoningMode;
use tina_reward::TokenNeeds;

pub(crate) use self::program::start_timeout;
use self::{configured::ConfiguredReward, program::RewardProgram};
pub use self::{
    input::CompletionToScore,
    rescore::RecordedGroup,
    retry::{Controls, PromptedCompletion},
    total::RewardTotal,
};
use crate::{ProgramSnapshot, RewardCaller, ScoringError, judge::JudgeClient};

/// The rewards of a config. Clones share their processes and connections.
#[derive(Clone)]
pub struct Scorer {
    rules: Arc<[ConfiguredReward]>,
    config: Arc<RunConfig>,
    reasoning: ReasoningMode,
    caller: Option<Arc<dyn RewardCaller>>,
}

impl Scorer {
    /// Creates a scorer for the config's rewards. Reward programs start immediately, so this needs
    /// a Tokio runtime. Their stderr goes to `reward-N.log` in `logs`, where N is the reward's
    /// index in the config, or is inherited if `logs` is `None`. `caller` computes the rewards
    /// that are Python functions.
    pub fn start(
        config: &RunConfig,
        logs: Option<&Path>,
        caller: Option<Arc<dyn RewardCaller>>,
    ) -> Self {
        Self::start_with_code(config, &ProgramSnapshot::default(), logs, caller)
    }

    /// Works like [`Self::start`], and no process ever runs other code than that of `snapshot`.
    pub fn start_with_code(
        config: &RunConfig,
        snapshot: &ProgramSnapshot,
        logs: Option<&Path>,
        caller: Option<Arc<dyn RewardCaller>>,
    ) -> Self {
        let rules = (0..config.reward.len())
            .map(|index| ConfiguredReward::start(config, snapshot, index, logs))
            .collect();
        Self {
            rules,
            config: Arc::new(config.clone()),
            reasoning: config.reasoning_mode(),
            caller,
        }
    }

    /// Waits until the `python` rewards have imported their files.
    ///
    /// # Errors
    /// Fails if a function can't be loaded, or doesn't suit the config.
    pub async fn load_functions(&self) -> Result<(), ScoringError> {
        let programs = self.rules.iter().filter_map(ConfiguredReward::program);
        try_join_all(programs.map(RewardProgram::load)).await?;

        let mut rules = self.rules.iter();
        if self.config.algorithm.max_resamples > 0
            && let Some(rule) = rules.find(|rule| rule.step_program().is_some())
        {
            let reward = rule.name.clone();
            return Err(ScoringError::WholeStepWithDynamicSampling { reward });
        }
        Ok(())
    }

    /// Whether a reward needs all completions of a step at once. [`Self::load_functions`] must come first.
    pub fn scores_whole_steps(&self) -> bool {
        let mut rules = self.rules.iter();
        rules.any(|rule| rule.is_computed_by_caller() || rule.step_program().is_some())
    }

    pub fn end_of_log(&self, reward: usize) -> Option<String> {
        Some(self.rules.get(reward)?.program()?.pool.end_of_log())
    }

    /// Returns the most detailed per-token data that any reward function requires, together with
    /// the name of that reward function.
    pub fn needs(&self) -> Option<(TokenNeeds, &str)> {
        let rules = self.rules.iter();
        rules
            .map(|rule| (rule.reward.kind.rule().needs(), &*rule.name))
            .max_by_key(|(needs, _)| *needs)
    }

    /// Whether any reward is computed outside this process.
    fn has_external_scorers(&self) -> bool {
        self.scores_whole_steps() || self.rules.iter().any(|rule| rule.external.is_some())
    }

    /// Returns the cost of LLM judges since this scorer was created, in dollars.
    pub fn judge_usd(&self) -> f64 {
        let judges = self.rules.iter().filter_map(ConfiguredReward::judge);
        judges.map(JudgeClient::usd).sum()
    }
}

#[cfg(test)]
mod tests;
