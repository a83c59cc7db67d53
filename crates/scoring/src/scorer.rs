//! Scores completions with built-in reward functions, external reward programs, LLM judges
//! (`judge`) and the tests of generated code (`code`).
//!
//! 1. [`Scorer::score`] scores each completion individually, as it arrives. If a reward needs a
//!    whole step (`whole_step`), the scheduler passes all of its completions at once.
//! 2. [`Scorer::rank_group`] lets LLM judges rank a group once it is complete.
//! 3. [`Scorer::finish_round`] computes the remaining group-level rewards.
//!
//! `failures` decides whether a missing score is final or due to an outage, and `retry` computes it again.

mod code;
mod failures;
mod input;
mod judge;
mod program;
mod retry;
mod whole_step;

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{
    future::{join_all, try_join_all},
    stream::{self, StreamExt as _, TryStreamExt as _},
};
use tina_base::threads;
use tina_chat::KeptMarkers;
use tina_config::RunConfig;
use tina_data::{Prompt, RewardScope, rows::Row};
use tina_model::{ModelError, Tokenizer};
use tina_reply::{ParsedReply, ReasoningMode};
use tina_results::{Completion, Group, RewardValue, outcome::ACCURACY_METRIC};
use tina_reward::{
    CompletionTokens, CompletionView, OutcomeCache, PendingScore, ReferenceAnswer, Reward,
    RewardKind, RewardScore, RuleOutput, TokenNeeds, UnscoredPolicy, Verifier, code::code_blocks,
    llm_judge::JudgeTask,
};

pub(crate) use self::code::CodeScorer;
pub use self::{
    code::check_sandboxes,
    failures::{Action, Cause, Failure, FailureTracker, RetryPolicy},
    input::{CompletionToScore, DecodedCompletion},
    program::python_reward_notes,
    retry::{Controls, PromptedCompletion},
    whole_step::needs_caller,
};
use self::{
    input::ScoringInput,
    judge::{JudgeClient, JudgeScore},
    program::RewardProgram,
};
use crate::{
    caller::Caller,
    programs::{ProgramFailed, ProgramResponse},
};

/// The maximum number of completions that [`Scorer::score_all`] scores concurrently.
const MAX_PENDING_REQUESTS: usize = 512;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RewardTotal {
    pub reward: f64,
    /// Whether every reward function with a nonzero weight could score the completion. An unscored
    /// completion is excluded from its group's advantages and from the loss.
    pub judged: bool,
    /// Whether the completion counts as correct in evaluations.
    pub correct: bool,
}

/// The source of a reward that is computed outside this process.
enum ExternalScorer {
    Program(RewardProgram),
    Judge(Box<JudgeClient>),
    Code(Box<CodeScorer>),
}

struct ConfiguredReward {
    name: Arc<str>,
    reward: Reward,
    scope: RewardScope,
    external: Option<ExternalScorer>,
}

/// Completions to which the built-in rewards have been applied.
struct ScoredBatch {
    ready: Vec<Completion>,
    /// Completions that still need a reward program or an LLM judge.
    pending: Vec<(Completion, ScoringInput)>,
    elapsed: Duration,
}

impl ConfiguredReward {
    /// Starts the reward's program or judge client, if it has one. `index` is the reward's position
    /// in the config.
    fn start(config: &RunConfig, index: usize, logs: Option<&Path>) -> Self {
        let reward = &config.reward[index];
        let log = logs.map(|folder| folder.join(format!("reward-{index}.log")));
        let external = match &reward.kind {
            _ if let Some(code) = CodeScorer::for_reward(reward) => {
                Some(ExternalScorer::Code(Box::new(code)))
            }
            RewardKind::LlmJudge(judge) => {
                let client = JudgeClient::new(&reward.name, judge);
                Some(ExternalScorer::Judge(Box::new(client)))
            }
            _ => RewardProgram::start(config, reward, log).map(ExternalScorer::Program),
        };
        Self {
            name: reward.name.as_str().into(),
            reward: reward.clone(),
            scope: RewardScope::new(config, reward),
            external,
        }
    }

    fn applies_to(&self, completion: &CompletionToScore<'_>) -> bool {
        let row = completion.row.unwrap_or_default();
        self.scope.contains(completion.example_id, row)
    }

    fn is_computed_by_caller(&self) -> bool {
        matches!(self.reward.kind, RewardKind::Caller(_))
    }

    fn inapplicable(&self) -> RewardValue {
        RewardValue {
            name: self.name.clone(),
            is_inapplicable: true,
            ..RewardValue::default()
        }
    }

    /// Whether this reward's value says that the completion is correct.
    fn is_correct(&self, reward: &RewardValue) -> bool {
        let accuracy = reward
            .metrics
            .iter()
            .find(|(name, _)| name == ACCURACY_METRIC);
        match (&self.reward.kind, accuracy) {
            (RewardKind::Python(_), Some((_, accuracy))) => *accuracy >= 1.0,
            _ => reward.value >= Some(1.0),
        }
    }

    /// Fills in `value` by calling this reward's program or LLM judge. Does nothing for a built-in
    /// reward, or for one that needs a whole group or step.
    async fn score_externally(
        &self,
        value: &mut RewardValue,
        input: &ScoringInput,
    ) -> Result<(), ProgramFailed> {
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

    fn value(&self, finding: RuleOutput) -> RewardValue {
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

    fn value_from_program(&self, response: ProgramResponse) -> RewardValue {
        let value = self.value(response.verdict.into());
        RewardValue {
            metrics: response.metrics,
            reason: value.reason.or(response.reason),
            is_error: response.is_error,
            ..value
        }
    }

    fn value_from_judge(&self, score: JudgeScore) -> RewardValue {
        let (value, reason) = match score.verdict {
            Ok((value, reason)) => (Some(value), reason),
            Err(reason) => (None, reason),
        };
        RewardValue {
            name: self.name.clone(),
            value,
            reason: Some(reason),
            usd: score.usd,
            is_error: score.is_error,
            ..RewardValue::default()
        }
    }

    fn program(&self) -> Option<&RewardProgram> {
        match &self.external {
            Some(ExternalScorer::Program(program)) => Some(program),
            _ => None,
        }
    }

    /// Returns the reward's program if that receives a whole step at once.
    fn step_program(&self) -> Option<&RewardProgram> {
        self.program()
            .filter(|program| program.scores_whole_steps())
    }

    fn judge(&self) -> Option<&JudgeClient> {
        match &self.external {
            Some(ExternalScorer::Judge(judge)) => Some(judge),
            _ => None,
        }
    }
}

#[derive(Clone)]
pub struct Scorer {
    rules: Arc<[ConfiguredReward]>,
    eval: usize,
    /// Whether dynamic sampling replaces groups, which rules out rewards for whole steps.
    has_dynamic_sampling: bool,
    reasoning: ReasoningMode,
    caller: Option<Caller>,
}

impl Scorer {
    /// Creates a scorer for the config's rewards. Reward programs start immediately, so this needs
    /// a Tokio runtime. Their stderr goes to `reward-N.log` in `logs`, where N is the reward's
    /// index in the config, or is inherited if `logs` is `None`. `caller` computes the rewards
    /// that are Python functions.
    pub fn start(config: &RunConfig, logs: Option<&Path>, caller: Option<Caller>) -> Self {
        let rules = (0..config.reward.len())
            .map(|index| ConfiguredReward::start(config, index, logs))
            .collect();
        Self {
            rules,
            eval: config.eval_reward(),
            has_dynamic_sampling: config.algorithm.max_resamples > 0,
            reasoning: config.reasoning_mode(),
            caller,
        }
    }

    /// Waits until the `python` rewards have imported their files.
    ///
    /// # Errors
    /// Fails if a function can't be loaded, or doesn't suit the config.
    pub async fn load_functions(&self) -> Result<(), ProgramFailed> {
        let programs = self.rules.iter().filter_map(ConfiguredReward::program);
        try_join_all(programs.map(RewardProgram::load)).await?;

        let mut rules = self.rules.iter();
        if self.has_dynamic_sampling
            && let Some(rule) = rules.find(|rule| rule.step_program().is_some())
        {
            return Err(ProgramFailed(format!(
                "reward {:?}: its function takes a whole step at once, but algorithm.max_resamples replaces groups \
                 while the step is being sampled. If the function scores each completion on its own, set \
                 per = \"completion\"",
                rule.name
            )));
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

    /// Applies the built-in rewards to one completion. External rewards have no value until
    /// [`Scorer::score_externally`] has run.
    fn score_builtin(&self, completion: &CompletionToScore<'_>) -> Vec<RewardValue> {
        let mut applies: Vec<bool> = self
            .rules
            .iter()
            .map(|rule| rule.applies_to(completion))
            .collect();
        // A test set may lack the field by which the rewards share out the training rows.
        if !applies.contains(&true)
            && let Some(own) = applies.get_mut(self.eval)
        {
            *own = true;
        }
        let mut values = Vec::with_capacity(applies.len());
        for (rule, applies) in self.rules.iter().zip(applies) {
            values.push(if applies {
                rule.value(rule.reward.kind.rule().score(&completion.view))
            } else {
                rule.inapplicable()
            });
        }
        values
    }

    async fn score_externally(
        &self,
        rewards: &mut [RewardValue],
        input: &ScoringInput,
    ) -> Result<(), ProgramFailed> {
        let requests = self
            .rules
            .iter()
            .zip(rewards)
            .map(|(rule, reward)| rule.score_externally(reward, input));
        join_all(requests).await.into_iter().collect()
    }

    /// Scores completions outside a training run and returns the rewards in the same order. A
    /// reward that scores whole steps receives them all in one request.
    ///
    /// # Errors
    /// Fails if a reward program or LLM judge is unusable, or if this process is shutting down.
    pub async fn score_all(
        &self,
        completions: &[CompletionToScore<'_>],
    ) -> Result<Vec<Vec<RewardValue>>, ProgramFailed> {
        self.load_functions().await?;

        let judged = completions.iter().map(|completion| {
            let input = self
                .has_external_scorers()
                .then(|| ScoringInput::new(completion, completion.view.reply.prompt().to_owned()));
            (self.score_builtin(completion), input)
        });
        let requests = stream::iter(judged).map(async |(mut rewards, input)| {
            if let Some(input) = &input {
                self.score_externally(&mut rewards, input).await?;
            }
            Ok((rewards, input))
        });
        let mut scored: Vec<_> = requests
            .buffered(MAX_PENDING_REQUESTS)
            .try_collect()
            .await?;
        let step = scored.iter_mut();
        let step = step.filter_map(|(rewards, input)| Some((rewards, input.as_ref()?)));
        self.score_step(&mut step.collect::<Vec<_>>()).await?;
        Ok(scored.into_iter().map(|(rewards, _)| rewards).collect())
    }

    /// Computes the weighted sum of the rewards. A pending group-level reward counts as 0. A reward
    /// without a value is handled as its `not_judged` says, except that one with weight 0 never
    /// makes the completion unscored.
    pub fn total(&self, rewards: &[RewardValue]) -> RewardTotal {
        let mut sum = 0.0;
        let (mut has_value, mut has_omitted, mut is_skipped) = (false, false, false);
        for (rule, reward) in self.rules.iter().zip(rewards) {
            let Reward {
                weight, not_judged, ..
            } = rule.reward;
            if let Some(value) = reward.value {
                sum += weight * value;
            }
            if reward.value.is_some() || reward.share.is_some() {
                has_value = true;
            } else if !reward.is_inapplicable && weight != 0.0 {
                match not_judged {
                    UnscoredPolicy::Zero => has_value = true,
                    UnscoredPolicy::Omit => has_omitted = true,
                    UnscoredPolicy::Skip => is_skipped = true,
                }
            }
        }
        let deciding = RewardValue::correctness_reward(rewards, self.eval);
        RewardTotal {
            reward: sum,
            judged: !is_skipped && (has_value || !has_omitted),
            correct: deciding.is_some_and(|reward| {
                let mut rules = self.rules.iter();
                rules.any(|rule| rule.name == reward.name && rule.is_correct(reward))
            }),
        }
    }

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
    ) -> Result<(), ProgramFailed> {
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
    ) -> Result<Group, ProgramFailed> {
        let prompt_text = prompt.as_ref().map_or("", |prompt| &prompt.text);
        let replies: Vec<ParsedReply<'_>> = group
            .iter()
            .map(|one| ParsedReply::new(&one.text, prompt_text, self.reasoning))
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
    pub fn check_rankings(&self, groups: &[Group]) -> Result<(), ProgramFailed> {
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
                return Err(ProgramFailed(format!(
                    "reward {:?} could not rank any group: {}. The step has not been trained; once the judge \
                     works, continue with --resume",
                    rule.name,
                    error.reason.as_deref().unwrap_or_default()
                )));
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

    /// Scores completions from the workers, each paired with its prompt. `done` is called as scores
    /// become ready, with the time spent on decoding and built-in rewards.
    ///
    /// # Errors
    /// Fails if a reward program or LLM judge is unusable, or if this process is shutting down.
    pub async fn score(
        &self,
        tokenizer: Arc<Tokenizer>,
        arrived: Vec<(Completion, Option<Arc<Prompt>>)>,
        done: impl Fn(Vec<Completion>, Duration),
    ) -> Result<(), ProgramFailed> {
        let scorer = self.clone();
        let mut batch = threads::run_blocking(move || scorer.score_batch(&tokenizer, arrived))
            .await
            .map_err(|error| ProgramFailed(format!("scoring: {error}")))?;
        for completion in &mut batch.ready {
            self.set_total(completion);
            log_unscored(completion);
        }
        done(batch.ready, batch.elapsed);
        if self.scores_whole_steps() {
            done(self.score_together(batch.pending).await?, Duration::ZERO);
            return Ok(());
        }
        let requests = batch
            .pending
            .into_iter()
            .map(async |(mut completion, input)| {
                self.score_externally(&mut completion.rewards, &input)
                    .await?;
                self.set_total(&mut completion);
                log_unscored(&completion);
                done(vec![completion], Duration::ZERO);
                Ok(())
            });
        join_all(requests).await.into_iter().collect()
    }

    /// Computes the external rewards of a whole step or evaluation.
    async fn score_together(
        &self,
        mut pending: Vec<(Completion, ScoringInput)>,
    ) -> Result<Vec<Completion>, ProgramFailed> {
        let step = pending.iter_mut();
        let mut step: Vec<_> = step
            .map(|(one, input)| (&mut one.rewards, &*input))
            .collect();
        let requests = step.iter_mut();
        try_join_all(requests.map(|(rewards, input)| self.score_externally(rewards, input)))
            .await?;
        self.score_step(&mut step).await?;
        let (mut completions, inputs): (Vec<_>, Vec<_>) = pending.into_iter().unzip();
        completions.iter_mut().for_each(|one| self.set_total(one));
        self.score_by_caller(&mut completions, &inputs).await?;
        completions.iter().for_each(log_unscored);
        Ok(completions)
    }

    /// Decodes the completions and applies the built-in rewards. This is CPU-bound.
    fn score_batch(
        &self,
        tokenizer: &Tokenizer,
        arrived: Vec<(Completion, Option<Arc<Prompt>>)>,
    ) -> ScoredBatch {
        let started = Instant::now();
        let mut ready = Vec::new();
        let mut pending = Vec::new();
        for (mut completion, prompt) in arrived {
            match self.score_text(tokenizer, &mut completion, prompt.as_deref()) {
                Some(input) => pending.push((completion, input)),
                None => ready.push(completion),
            }
        }
        ScoredBatch {
            ready,
            pending,
            elapsed: started.elapsed(),
        }
    }

    /// Decodes a completion with the special tokens that its rewards need.
    pub fn decode(
        &self,
        tokens: &[u32],
        tokenizer: &Tokenizer,
    ) -> Result<DecodedCompletion, ModelError> {
        let mut rules = self.rules.iter().map(|rule| rule.reward.kind.rule());
        let tool_calls = rules.any(|rule| rule.verifier() == Some(Verifier::ToolCalls));
        let with_tags = KeptMarkers {
            reasoning: true,
            tool_calls,
        };
        let without_tags = KeptMarkers {
            reasoning: false,
            tool_calls,
        };
        Ok(DecodedCompletion {
            text: with_tags.decode(tokens, tokenizer)?,
            program_text: without_tags.decode(tokens, tokenizer)?,
        })
    }

    /// Decodes a completion and applies the built-in rewards. Returns the input for external
    /// scorers, unless there are none or decoding failed.
    fn score_text(
        &self,
        tokenizer: &Tokenizer,
        completion: &mut Completion,
        prompt: Option<&Prompt>,
    ) -> Option<ScoringInput> {
        let DecodedCompletion { text, program_text } =
            match self.decode(completion.tokens(), tokenizer) {
                Ok(decoded) => decoded,
                Err(error) => {
                    let verdict = RewardScore::Unscored(error.to_string());
                    completion.rewards = self
                        .rules
                        .iter()
                        .map(|rule| rule.value(verdict.clone().into()))
                        .collect();
                    return None;
                }
            };
        let no_reference = ReferenceAnswer::default();
        let view = CompletionView {
            reply: ParsedReply::new(
                &text,
                prompt.map_or("", |prompt| &prompt.text),
                self.reasoning,
            ),
            tokens: CompletionTokens::Ids(completion.tokens()),
            reference: prompt.map_or(&no_reference, |prompt| &prompt.reference),
            truncated: completion.is_truncated(),
            outcomes: OutcomeCache::default(),
        };
        let to_score = CompletionToScore {
            view,
            program_text: &program_text,
            example_id: prompt.map_or("", |prompt| &prompt.id),
            row: prompt.and_then(|prompt| prompt.row.as_deref()),
            group: completion.id().group,
        };
        let input = self
            .has_external_scorers()
            .then(|| ScoringInput::new(&to_score, plain_prompt(tokenizer, prompt)));
        let verifier = self
            .rules
            .get(self.eval)
            .and_then(|rule| rule.reward.kind.rule().verifier());
        let rewards = self.score_builtin(&to_score);
        let answer = verifier.and_then(|verifier| to_score.view.answer(verifier));
        completion.rewards = rewards;
        completion.answer = answer;
        completion.text = text;
        input
    }

    /// Updates a completion's `reward`, `judged` and `correct` fields from its individual rewards.
    fn set_total(&self, completion: &mut Completion) {
        let total = self.total(&completion.rewards);
        completion.reward = total.reward;
        completion.judged = total.judged;
        completion.correct = total.correct;
    }
}

fn has_pending_rewards(group: &Group) -> bool {
    group
        .iter()
        .flat_map(|completion| &completion.rewards)
        .any(|reward| reward.share.is_some())
}

fn log_unscored(completion: &Completion) {
    for reward in &completion.rewards {
        if let (None, Some(reason)) = (reward.value, &reward.reason) {
            let sample = completion.id();
            tracing::debug!(reward = %reward.name, ?sample, "unscored: {reason}");
        }
    }
}

/// Decodes a prompt without special tokens.
fn plain_prompt(tokenizer: &Tokenizer, prompt: Option<&Prompt>) -> String {
    let text = |prompt: &Prompt| tokenizer.decode(&prompt.tokens, true).ok();
    prompt.and_then(text).unwrap_or_default()
}

#[cfg(test)]
mod tests;
