//! Scores each completion on its own: first with the built-in rewards, then with the external ones.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{
    future::{join_all, try_join_all},
    stream::{self, StreamExt as _, TryStreamExt as _},
};
use tina_base::threads;
use tina_chat::KeptMarkers;
use tina_data::Prompt;
use tina_model_files::{ModelError, Tokenizer};
use tina_reply::ParsedReply;
use tina_results::{Completion, RewardValue};
use tina_reward::{
    CompletionTokens, CompletionView, OutcomeCache, ReferenceAnswer, RewardScore, Verifier,
};

use super::{
    CompletionToScore, Scorer,
    input::{ScoringInput, plain_prompt},
};
use crate::ScoringError;

/// The maximum number of completions that [`Scorer::score_all`] scores concurrently.
const MAX_PENDING_REQUESTS: usize = 512;

/// Completions to which the built-in rewards have been applied.
struct ScoredBatch {
    ready: Vec<Completion>,
    /// Completions that still need a reward program or an LLM judge.
    pending: Vec<(Completion, ScoringInput)>,
    elapsed: Duration,
}

impl Scorer {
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
    ) -> Result<(), ScoringError> {
        let scorer = self.clone();
        let mut batch =
            threads::run_blocking(move || scorer.score_batch(&tokenizer, arrived)).await?;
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

    /// Scores completions outside a training run and returns the rewards in the same order. A
    /// reward that scores whole steps receives them all in one request.
    ///
    /// # Errors
    /// Fails if a reward program or LLM judge is unusable, or if this process is shutting down.
    pub async fn score_all(
        &self,
        completions: &[CompletionToScore<'_>],
    ) -> Result<Vec<Vec<RewardValue>>, ScoringError> {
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
            Ok::<_, ScoringError>((rewards, input))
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

    /// Computes the external rewards of a whole step or evaluation.
    async fn score_together(
        &self,
        mut pending: Vec<(Completion, ScoringInput)>,
    ) -> Result<Vec<Completion>, ScoringError> {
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
    pub fn decode(&self, tokens: &[u32], tokenizer: &Tokenizer) -> Result<String, ModelError> {
        let mut rules = self.rules.iter().map(|rule| rule.reward.kind.rule());
        let tool_calls = rules.any(|rule| rule.verifier() == Some(Verifier::ToolCalls));
        // Without its tags, a thought would be joined to the answer.
        let kept = KeptMarkers {
            reasoning: true,
            tool_calls,
        };
        kept.decode(tokens, tokenizer)
    }

    /// Decodes a completion and applies the built-in rewards. Returns the input for external
    /// scorers, unless there are none or decoding failed.
    pub(super) fn score_text(
        &self,
        tokenizer: &Tokenizer,
        completion: &mut Completion,
        prompt: Option<&Prompt>,
    ) -> Option<ScoringInput> {
        let text = match self.decode(completion.tokens(), tokenizer) {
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
                tokenizer.reply_format(),
                self.reasoning,
            ),
            tokens: CompletionTokens::Ids(completion.tokens()),
            reference: prompt.map_or(&no_reference, |prompt| &prompt.reference),
            truncated: completion.is_truncated(),
            outcomes: OutcomeCache::default(),
        };
        if prompt.is_some_and(|prompt| prompt.is_benchmark) {
            completion.rewards = self.score_benchmark(&view);
            completion.text = text;
            return None;
        }

        let to_score = CompletionToScore {
            view,
            example_id: prompt.map_or("", |prompt| &prompt.id),
            row: prompt.and_then(|prompt| prompt.row.as_deref()),
            group: completion.id().group,
        };

        let input = self
            .has_external_scorers()
            .then(|| ScoringInput::new(&to_score, plain_prompt(tokenizer, prompt)));
        let verifier = self.config.eval_verifier();
        let rewards = self.score_builtin(&to_score);
        let answer = verifier.and_then(|verifier| to_score.view.answer(verifier));

        completion.rewards = rewards;
        completion.answer = answer;
        completion.text = text;
        input
    }

    /// Applies the built-in rewards to one completion. External rewards have no value until
    /// [`Scorer::score_externally`] has run.
    pub(super) fn score_builtin(&self, completion: &CompletionToScore<'_>) -> Vec<RewardValue> {
        let mut applies: Vec<bool> = self
            .rules
            .iter()
            .map(|rule| rule.applies_to(completion))
            .collect();
        // A test set may lack the field by which the rewards share out the training rows.
        if !applies.contains(&true) {
            match self.config.eval_reward_index() {
                Some(own) => applies[own] = true,
                None => applies.fill(true),
            }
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
    ) -> Result<(), ScoringError> {
        let requests = self
            .rules
            .iter()
            .zip(rewards)
            .map(|(rule, reward)| rule.score_externally(reward, input));
        join_all(requests).await.into_iter().collect()
    }
}

fn log_unscored(completion: &Completion) {
    for reward in &completion.rewards {
        if let (None, Some(reason)) = (reward.value, &reward.reason) {
            let sample = completion.id();
            tracing::debug!(reward = %reward.name, ?sample, "unscored: {reason}");
        }
    }
}
