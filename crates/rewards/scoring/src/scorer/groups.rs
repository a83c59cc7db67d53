//! Computes the rewards that compare the completions of a group: the rankings of LLM judges, and
//! built-in ones such as `length`.

use std::sync::Arc;

use tina_data::Prompt;
use tina_model_files::Tokenizer;
use tina_reply::ParsedReply;
use tina_results::{Completion, Group, RewardValue};
use tina_reward::{
    PendingScore,
    llm_judge::{JudgeTask, Ranking},
};

use super::{Scorer, input::plain_prompt};
use crate::ScoringError;

const NOT_RANKED: &str =
    "dynamic sampling replaced the group, so it wasn't ranked and counts as a tie";

impl Scorer {
    /// Computes the group-level rewards in place. They depend only on the per-completion results,
    /// so a group read from the journal gets the same values.
    pub fn finish(&self, group: &mut [&mut Vec<RewardValue>]) {
        // Skip LLM judges, whose ranking can't be computed from per-completion values. Their
        // rewards are set by `rank` during training, and not at all in evaluations.
        let rules = self.rules.iter().enumerate();
        for (at, rule) in rules.filter(|(_, rule)| rule.judge().is_none()) {
            let share = |rewards: &Vec<RewardValue>| rewards.get(at).and_then(|r| r.share);
            let shares: Vec<PendingScore> =
                group.iter().filter_map(|rewards| share(rewards)).collect();
            let mut values = rule.reward.kind.rule().finish(&shares).into_iter();
            for rewards in group.iter_mut() {
                if share(rewards).is_some()
                    && let Some(reward) = rewards.get_mut(at)
                {
                    reward.value = values.next();
                    reward.share = None;
                }
            }
        }
    }

    /// Asks the LLM judges that rank whole groups to score one group of completions. `replies` has
    /// one entry for each of them.
    ///
    /// # Errors
    /// Fails if a judge is misconfigured or out of credit.
    pub async fn rank(
        &self,
        task: JudgeTask<'_>,
        replies: &[ParsedReply<'_>],
        group: &mut [&mut Vec<RewardValue>],
    ) -> Result<(), ScoringError> {
        for (at, rule) in self.rules.iter().enumerate() {
            let Some(judge) = rule.judge() else {
                continue;
            };

            let rewards = group.iter_mut().map(|rewards| rewards.get_mut(at));
            let (pending_texts, waiting): (Vec<&str>, Vec<&mut RewardValue>) = replies
                .iter()
                .zip(rewards)
                .filter_map(|(reply, reward)| Some((reply.answer().unwrap_or_default(), reward?)))
                .filter(|(_, reward)| reward.share.is_some())
                .unzip();
            if !pending_texts.is_empty() {
                let scores = judge.rank(task, &pending_texts).await?;
                for (reward, score) in waiting.into_iter().zip(scores) {
                    *reward = rule.value_from_judge(score);
                }
            }
        }
        Ok(())
    }

    /// Whether an LLM judge still has to rank any of these groups before they can be trained on.
    pub fn must_rank(&self, groups: &[Group]) -> bool {
        groups
            .iter()
            .flatten()
            .any(|completion| self.awaits_ranking(completion))
    }

    fn awaits_ranking(&self, completion: &Completion) -> bool {
        self.rules
            .iter()
            .zip(&completion.rewards)
            .any(|(rule, reward)| rule.judge().is_some() && reward.share.is_some())
    }

    /// Applies [`Scorer::rank`] to a training group and updates its total rewards.
    pub async fn rank_group(
        &self,
        tokenizer: &Tokenizer,
        prompt: Option<Arc<Prompt>>,
        group: Group,
    ) -> Result<Group, ScoringError> {
        let prompt_text = prompt.as_ref().map_or("", |prompt| &prompt.text);
        let replies: Vec<ParsedReply<'_>> = group
            .iter()
            .map(|one| {
                ParsedReply::new(
                    &one.text,
                    prompt_text,
                    tokenizer.reply_format(),
                    self.reasoning,
                )
            })
            .collect();

        let mut own: Vec<Completion> = group.iter().map(|one| Completion::clone(one)).collect();
        let mut rewards: Vec<_> = own.iter_mut().map(|one| &mut one.rewards).collect();
        let task = JudgeTask {
            prompt: &plain_prompt(tokenizer, prompt.as_deref()),
            reference: prompt.as_ref().map_or("", |prompt| prompt.reference.text()),
        };
        self.rank(task, &replies, &mut rewards).await?;

        own.iter_mut().for_each(|one| self.set_total(one));
        Ok(own.into_iter().map(Arc::new).collect())
    }

    /// Fails if the judges were asked to rank groups of a step, and could rank none of them. Each
    /// request has already been retried until the judge's `timeout_s`.
    pub fn check_rankings(&self, groups: &[Group]) -> Result<(), ScoringError> {
        for (at, rule) in self.rules.iter().enumerate() {
            if !rule.reward.kind.rule().is_relative() || rule.reward.weight == 0.0 {
                continue;
            }
            // A group of identical completions is ranked without a request.
            let differs = |group: &&Group| group.iter().any(|one| one.text != group[0].text);
            let completions = groups.iter().filter(differs).flatten();
            let values: Vec<_> = completions.filter_map(|one| one.rewards.get(at)).collect();

            if values.iter().all(|value| value.value.is_none())
                && let Some(error) = values.iter().find(|value| value.is_error)
            {
                return Err(ScoringError::NothingRanked {
                    reward: rule.name.clone(),
                    reason: error.reason.clone().unwrap_or_default(),
                });
            }
        }
        Ok(())
    }

    /// Calls [`Scorer::finish`] for each group of a training step or evaluation. Returns all
    /// groups, and the completions whose rewards changed.
    pub fn finish_round(&self, mut groups: Vec<Group>) -> (Vec<Group>, Vec<Arc<Completion>>) {
        let mut changed = Vec::new();
        for group in &mut groups {
            if has_pending_rewards(group) {
                *group = self.finish_group(group);
                changed.extend(group.iter().cloned());
            }
        }
        (groups, changed)
    }

    /// Like [`Scorer::finish_round`], for the groups that dynamic sampling replaced. No judge is paid
    /// to rank them. A tie stands in for the ranking, because every ranking has the same mean.
    pub fn finish_replaced(&self, mut groups: Vec<Group>) -> (Vec<Group>, Vec<Arc<Completion>>) {
        let mut changed = Vec::new();
        for group in &mut groups {
            if has_pending_rewards(group) {
                for completion in group.iter_mut() {
                    self.tie_rankings(Arc::make_mut(completion));
                }
                *group = self.finish_group(group);
                changed.extend(group.iter().cloned());
            }
        }
        (groups, changed)
    }

    fn tie_rankings(&self, completion: &mut Completion) {
        for (rule, reward) in self.rules.iter().zip(&mut completion.rewards) {
            if rule.judge().is_some() && reward.share.take().is_some() {
                reward.value = Some(Ranking::TIE);
                reward.reason = Some(NOT_RANKED.to_owned());
            }
        }
    }

    /// Returns a copy of the group with its group-level rewards and updated totals.
    fn finish_group(&self, group: &Group) -> Group {
        let mut completions: Vec<Completion> = group
            .iter()
            .map(|shared| Completion::clone(shared))
            .collect();
        let mut rewards: Vec<_> = completions
            .iter_mut()
            .map(|completion| &mut completion.rewards)
            .collect();
        self.finish(&mut rewards);

        for completion in &mut completions {
            self.set_total(completion);
        }
        completions.into_iter().map(Arc::new).collect()
    }
}

fn has_pending_rewards(group: &Group) -> bool {
    group
        .iter()
        .flat_map(|completion| &completion.rewards)
        .any(|reward| reward.share.is_some())
}
