//! One `[[reward]]` of the config, with the program, LLM judge or sandbox that computes it.

use std::{path::Path, sync::Arc};

use tina_config::RunConfig;
use tina_data::{RewardScope, rows::Row};
use tina_reply::ParsedReply;
use tina_results::RewardValue;
use tina_reward::{Reward, RewardKind, RewardScore, RuleOutput, code::code_blocks};

use super::{CompletionToScore, input::ScoringInput, program::RewardProgram};
use crate::{
    ProgramSnapshot, ScoringError,
    code::CodeScorer,
    judge::{JudgeClient, JudgeScore},
    programs::ProgramResponse,
};

/// The source of a reward that is computed outside this process.
pub(super) enum ExternalScorer {
    Program(RewardProgram),
    Judge(Arc<JudgeClient>),
    Code(Arc<CodeScorer>),
}

pub(super) struct ConfiguredReward {
    pub(super) name: Arc<str>,
    pub(super) reward: Reward,
    scope: RewardScope,
    pub(super) external: Option<ExternalScorer>,
}

impl ConfiguredReward {
    /// Starts the reward's program or judge client, if it has one. `index` is the reward's position
    /// in the config.
    pub(super) fn start(
        config: &RunConfig,
        snapshot: &ProgramSnapshot,
        index: usize,
        logs: Option<&Path>,
    ) -> Self {
        let reward = &config.reward[index];
        let log = logs.map(|folder| folder.join(format!("reward-{index}.log")));
        let external = match &reward.kind {
            RewardKind::Code(_) => {
                CodeScorer::for_reward(reward).map(|code| ExternalScorer::Code(Arc::new(code)))
            }
            RewardKind::LlmJudge(judge) => {
                let client = JudgeClient::new(&reward.name, judge);
                Some(ExternalScorer::Judge(Arc::new(client)))
            }
            _ => RewardProgram::start(config, snapshot, index, log).map(ExternalScorer::Program),
        };
        Self {
            name: reward.name.as_str().into(),
            reward: reward.clone(),
            scope: RewardScope::new(config, reward),
            external,
        }
    }

    /// Starts the reward's program again, if it has one. A judge or a sandbox is shared.
    pub(super) fn restart(
        &self,
        config: &RunConfig,
        snapshot: &ProgramSnapshot,
        index: usize,
        logs: &Path,
    ) -> Self {
        let external = match &self.external {
            Some(ExternalScorer::Judge(judge)) => ExternalScorer::Judge(judge.clone()),
            Some(ExternalScorer::Code(code)) => ExternalScorer::Code(code.clone()),
            Some(ExternalScorer::Program(_)) | None => {
                return Self::start(config, snapshot, index, Some(logs));
            }
        };
        Self {
            name: self.name.clone(),
            reward: self.reward.clone(),
            scope: RewardScope::new(config, &self.reward),
            external: Some(external),
        }
    }

    pub(super) fn applies_to(&self, completion: &CompletionToScore<'_>) -> bool {
        let row = completion.row.unwrap_or_default();
        self.scope.contains(completion.example_id, row)
    }

    pub(super) fn is_computed_by_caller(&self) -> bool {
        matches!(self.reward.kind, RewardKind::Caller(_))
    }

    pub(super) fn inapplicable(&self) -> RewardValue {
        RewardValue {
            name: self.name.clone(),
            is_inapplicable: true,
            ..RewardValue::default()
        }
    }

    /// Fills in `value` by calling this reward's program or LLM judge. Does nothing for a built-in
    /// reward, or for one that needs a whole group or step.
    pub(super) async fn score_externally(
        &self,
        value: &mut RewardValue,
        input: &ScoringInput,
    ) -> Result<(), ScoringError> {
        match &self.external {
            _ if value.is_inapplicable => {}
            Some(ExternalScorer::Program(program)) if !program.scores_whole_steps() => {
                let request = input.request.clone();
                let response = program.pool.request(Box::new(move |_| request.clone()));
                *value = self.value_from_program(response.await?);
            }
            Some(ExternalScorer::Code(code)) => {
                let blocks = code_blocks(&ParsedReply::answer_only(&input.answer, ""));
                let no_row = Row::new();
                let row = input.request["row"].as_object().unwrap_or(&no_row);
                *value = self.value_from_program(code.score(&blocks, row).await?);
            }
            Some(ExternalScorer::Judge(judge)) if value.share.is_none() => {
                let score = judge.score(input.task(), &input.answer).await?;
                *value = self.value_from_judge(score);
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn value(&self, finding: RuleOutput) -> RewardValue {
        let (value, share, reason) = match finding {
            RuleOutput::Pending(share) => (None, Some(share), None),
            RuleOutput::Score(RewardScore::Scored(value)) if value.is_finite() => {
                (Some(value), None, None)
            }
            RuleOutput::Score(RewardScore::Scored(value)) => (
                None,
                None,
                Some(format!("the reward is not finite: {value}")),
            ),
            RuleOutput::Score(RewardScore::Unscored(reason)) => (None, None, Some(reason)),
        };
        RewardValue {
            name: self.name.clone(),
            value,
            share,
            reason,
            ..RewardValue::default()
        }
    }

    pub(super) fn value_from_program(&self, response: ProgramResponse) -> RewardValue {
        let value = self.value(response.verdict.into());
        RewardValue {
            metrics: response.metrics,
            reason: value.reason.or(response.reason),
            is_error: response.is_error,
            ..value
        }
    }

    pub(super) fn value_from_judge(&self, score: JudgeScore) -> RewardValue {
        RewardValue {
            name: self.name.clone(),
            value: score.value,
            reason: Some(score.reason),
            usd: score.usd,
            is_error: score.is_error,
            ..RewardValue::default()
        }
    }

    pub(super) fn program(&self) -> Option<&RewardProgram> {
        match &self.external {
            Some(ExternalScorer::Program(program)) => Some(program),
            _ => None,
        }
    }

    /// Returns the reward's program if that receives a whole step at once.
    pub(super) fn step_program(&self) -> Option<&RewardProgram> {
        self.program()
            .filter(|program| program.scores_whole_steps())
    }

    pub(super) fn judge(&self) -> Option<&JudgeClient> {
        match &self.external {
            Some(ExternalScorer::Judge(judge)) => Some(judge),
            _ => None,
        }
    }
}
