//! Fine-tunes an adapter on corrections. To prevent catastrophic forgetting, each batch also
//! replays the original adapter's correct completions of training examples.

use std::{collections::HashSet, sync::Arc};

use tina_base::RoundId;
use tina_config::RunConfig;
use tina_data::{Dataset, Prompt};
use tina_model::{Adapter, Decoder};
use tina_proto::v1::{FinishReason, SamplingParams};
use tina_reply::ParsedReply;
use tina_results::{measure::Measure, outcome::Outcome};
use tina_reward::{CompletionTokens, CompletionView, OutcomeCache};
use tina_sampler::{Engine, EngineOptions, Event, PolicyAdapter, Request};
use tina_scoring::{CompletionToScore, Scorer};
use tina_serve::{ChatFormat, Correction};
use tina_trainer::{AdamW, Loss, Trainer, TrainerOptions, TrainingSequence};

use crate::{
    ImproveError,
    satisfaction::{CheckedResponse, CorrectionCheck},
};

/// The maximum numbers of user corrections and of replayed training examples in one optimizer step.
const CORRECTIONS_PER_STEP: usize = 12;
const REPLAY_PER_STEP: usize = 12;
/// The minimum number of optimizer steps between two evaluations. More steps are taken if needed to
/// make two passes over the corrections.
const STEPS_PER_ROUND: usize = 10;
/// The number of learning rate warm-up steps. Warm-up is needed because the first updates of a
/// newly initialized AdamW move every weight by the full learning rate.
const WARMUP_STEPS: usize = 3;

/// A correction with its tokenized training sequence.
pub(crate) struct TokenizedCorrection {
    pub(crate) correction: Correction,
    sequence: TrainingSequence,
}

impl TokenizedCorrection {
    pub(crate) fn new(correction: Correction, format: &ChatFormat) -> Result<Self, ImproveError> {
        let [prompt, tokens] = correction.tokens(format)?;
        let sequence = TrainingSequence {
            // Rewards from 0 to 1 map to advantages from -1 to 1, so 0.5 gives no gradient.
            advantage: (2.0 * correction.reward - 1.0).into(),
            ..TrainingSequence::new(prompt, tokens)
        };
        Ok(Self {
            correction,
            sequence,
        })
    }
}

/// A completion from greedy decoding.
struct GreedyCompletion {
    tokens: Vec<u32>,
    text: String,
    finish_reason: FinishReason,
}

/// The examples that are replayed, and those that validate the result.
#[derive(Clone, Copy)]
pub(crate) struct Examples<'a> {
    pub(crate) data: &'a Dataset,
    /// The run's own held-out examples. If the dataset has changed, its split may be another one.
    pub(crate) held_out: &'a [Arc<Prompt>],
}

pub(crate) struct Improver<'a> {
    config: &'a RunConfig,
    format: &'a ChatFormat,
    corrections: &'a [TokenizedCorrection],
    checks: Vec<CorrectionCheck<'a>>,
    /// For each correction that rates a model response, the log-prob of that response before
    /// training. The entry is `None` for a correction that gives a reference answer instead.
    first_logprobs: Vec<Option<f32>>,
    held_out: Vec<Arc<Prompt>>,
    examples: Box<dyn Iterator<Item = Arc<Prompt>> + 'a>,
    replayed: Vec<Arc<Prompt>>,
    first: PolicyAdapter,
    engine: Engine,
    trainer: Trainer,
    scorer: Scorer,
    peak_lr: f64,
    steps: usize,
}

impl<'a> Improver<'a> {
    pub(crate) fn new(
        config: &'a RunConfig,
        format: &'a ChatFormat,
        examples: Examples<'a>,
        corrections: &'a [TokenizedCorrection],
        decoder: Decoder,
        adapter: Adapter,
        peak_lr: f64,
    ) -> Result<Self, ImproveError> {
        // Exclude dataset examples whose prompt has a user correction: training on the correction
        // would leak into the evaluation, and the example's old reference answer may be wrong.
        let is_left = move |example: &Arc<Prompt>| {
            corrections
                .iter()
                .all(|tokenized| tokenized.correction.prompt != example.text)
        };
        let Examples { data, held_out } = examples;
        let reserved: HashSet<&str> = held_out.iter().map(|example| &*example.text).collect();
        let can_replay =
            move |example: &Arc<Prompt>| is_left(example) && !reserved.contains(&*example.text);
        let evaluated = held_out.iter().take(config.eval_examples()).cloned();
        let held_out: Vec<_> = evaluated.filter(is_left).collect();
        if held_out.is_empty() || !data.train().any(|example| can_replay(&example)) {
            return Err(ImproveError::NoHeldOut);
        }

        let decoder = Arc::new(decoder);
        let options = EngineOptions {
            max_sequence_tokens: format.text.config.max_positions,
            kv_bytes: decoder.available_bytes().map(|bytes| bytes / 4),
            shares_gpu: true,
            draft_tokens: config.rollout.draft_tokens as usize,
            ..EngineOptions::new(Arc::new(format.text.tokenizer.clone()))
        };
        let first = PolicyAdapter::from_weights(0, adapter.clone())?;
        let trainer = Trainer::new(Arc::clone(&decoder), adapter, TrainerOptions::default())?;

        let examples = data.train_in_order();
        let mut improver = Self {
            config,
            format,
            corrections,
            checks: corrections
                .iter()
                .map(|one| CorrectionCheck::new(&one.correction, config.eval_verifier()))
                .collect(),
            first_logprobs: Vec::new(),
            held_out,
            examples: Box::new(examples.filter(can_replay)),
            replayed: Vec::new(),
            first,
            engine: Engine::new(decoder, options)?,
            trainer,
            scorer: Scorer::start(config, None, None),
            peak_lr,
            steps: 0,
        };
        improver.engine.load_adapter(improver.first.clone());
        improver.first_logprobs = corrections
            .iter()
            .map(|tokenized| improver.rated_logprob(tokenized))
            .collect::<Result<_, _>>()?;
        Ok(improver)
    }

    /// Iterates over the prompts of the corrections, and of the examples drawn for replay so far.
    pub(crate) fn trained_prompts(&self) -> impl Iterator<Item = &str> {
        let corrected = self
            .corrections
            .iter()
            .map(|tokenized| &*tokenized.correction.prompt);
        corrected.chain(self.replayed.iter().map(|example| &*example.text))
    }

    pub(crate) fn adapter_file(&self) -> Result<Arc<Vec<u8>>, ImproveError> {
        Ok(self.trainer.adapter_file()?)
    }

    /// Trains for one round, and tells `show` what it is doing.
    pub(crate) async fn train_round(&mut self, show: impl Fn(&str)) -> Result<(), ImproveError> {
        show("sampling examples to replay");
        let steps =
            STEPS_PER_ROUND.max((2 * self.corrections.len()).div_ceil(CORRECTIONS_PER_STEP));
        let examples: Vec<_> = self
            .examples
            .by_ref()
            .take(steps * REPLAY_PER_STEP)
            .collect();
        self.engine.load_adapter(self.first.clone());
        let replay = self.correct_completions(&examples).await?;
        self.replayed.extend(examples);

        for step in 0..steps {
            show(&format!("step {} of {steps}", step + 1));
            self.train(&replay, step, steps)?;
        }

        let adapter = self.trainer.adapter().clone();
        self.engine
            .load_adapter(PolicyAdapter::from_weights(self.steps as u64, adapter)?);
        Ok(())
    }

    /// Runs one optimizer step on user corrections and some of the `replay` sequences. `step` is
    /// its index among the `steps` steps before the next evaluation. The learning rate decays over
    /// those steps, so that the adapter is stable when it is evaluated.
    fn train(
        &mut self,
        replay: &[TrainingSequence],
        step: usize,
        steps: usize,
    ) -> Result<(), ImproveError> {
        let mut batch: Vec<_> = replay.iter().skip(step).step_by(steps).cloned().collect();
        let count = self.corrections.len().min(CORRECTIONS_PER_STEP);
        for at in (0..count).map(|offset| (self.steps * count + offset) % self.corrections.len()) {
            let tokenized = &self.corrections[at];
            let mut sequence = tokenized.sequence.clone();
            if let Some((now, first)) = self.rated_logprob(tokenized)?.zip(self.first_logprobs[at])
            {
                // The importance sampling ratio weights the policy gradient, so the update fades
                // once a bad response has become unlikely.
                sequence.weight = f64::from(now - first).exp().min(1.0).into();
            }
            batch.push(sequence);
        }

        let tokens: usize = batch.iter().map(TrainingSequence::target_count).sum();
        for sequence in &mut batch {
            sequence.weight = (sequence.weight.same().unwrap_or(1.0) / tokens as f64).into();
        }
        self.trainer
            .forward_backward(&batch, &Loss::CROSS_ENTROPY)?;

        self.steps += 1;
        let warmup = (self.steps as f64 / (WARMUP_STEPS + 1) as f64).min(1.0);
        let decay = (2.0 * (steps - step) as f64 / steps as f64).min(1.0);
        self.trainer.step(&AdamW {
            lr: self.peak_lr * warmup * decay,
            ..AdamW::default()
        })?;
        Ok(())
    }

    /// Returns the current log-prob of the response that a correction rates, or `None` if the
    /// correction gives a reference answer instead of a rating.
    fn rated_logprob(&self, tokenized: &TokenizedCorrection) -> Result<Option<f32>, ImproveError> {
        if tokenized.correction.is_correct() {
            return Ok(None);
        }
        let sequence = TrainingSequence {
            advantage: 1.0.into(),
            ..tokenized.sequence.clone()
        };
        let output = self.trainer.forward(&[sequence], &Loss::CROSS_ENTROPY)?;
        Ok(Some(
            output.logprobs.iter().flat_map(|all| all.iter()).sum(),
        ))
    }

    pub(crate) async fn evaluate_held_out(&mut self) -> Result<Vec<Outcome>, ImproveError> {
        let scored = self.scored_completions(&self.held_out.clone()).await?;
        Ok(scored.into_iter().map(|(_, outcome)| outcome).collect())
    }

    /// Generates a completion for each example, and returns those that the run's rewards score as
    /// correct. If a graded reward doesn't say what is correct, those are the better half.
    async fn correct_completions(
        &mut self,
        examples: &[Arc<Prompt>],
    ) -> Result<Vec<TrainingSequence>, ImproveError> {
        let mut scored = self.scored_completions(examples).await?;
        let outcomes = || scored.iter().map(|(_, outcome)| outcome);
        if Measure::from_outcomes(outcomes()).has_accuracy() {
            scored.retain(|(_, outcome)| outcome.is_correct);
        } else {
            let mut rewards: Vec<f64> = outcomes().filter_map(|outcome| outcome.reward).collect();
            rewards.sort_by(f64::total_cmp);
            let median = rewards.get(rewards.len() / 2).copied();
            scored.retain(|(_, outcome)| !outcome.is_unscored && outcome.reward >= median);
        }
        Ok(scored.into_iter().map(|(sequence, _)| sequence).collect())
    }

    async fn scored_completions(
        &mut self,
        examples: &[Arc<Prompt>],
    ) -> Result<Vec<(TrainingSequence, Outcome)>, ImproveError> {
        let prompts = examples.iter().map(|example| example.tokens.clone());
        let completions = self.complete(prompts.collect(), self.config.eval_max_tokens())?;
        let views =
            examples
                .iter()
                .zip(&completions)
                .zip(0..)
                .map(|((example, completion), number)| {
                    let view = CompletionView {
                        reply: ParsedReply::new(
                            &completion.text,
                            &example.text,
                            self.format.text.tokenizer.reply_format(),
                            self.config.reasoning_mode(),
                        ),
                        tokens: CompletionTokens::Ids(&completion.tokens),
                        reference: &example.reference,
                        truncated: completion.finish_reason == FinishReason::Length,
                        outcomes: OutcomeCache::default(),
                    };
                    CompletionToScore {
                        view,
                        example_id: &example.id,
                        row: example.row.as_deref(),
                        group: RoundId::eval(0).group(number),
                    }
                });
        let rewards = self.scorer.score_all(&views.collect::<Vec<_>>()).await?;

        let mut scored = Vec::new();
        for ((example, answer), rewards) in examples.iter().zip(completions).zip(rewards) {
            let outcome = Outcome::from_rewards(&rewards, Some(self.config));
            let sequence = TrainingSequence::new(example.tokens.clone(), answer.tokens);
            scored.push((sequence, outcome));
        }
        Ok(scored)
    }

    pub(crate) fn answer_corrections(&mut self) -> Result<Vec<CheckedResponse>, ImproveError> {
        let (mut prompts, mut max_tokens) = (Vec::new(), self.config.eval_max_tokens());
        for tokenized in self.corrections {
            prompts.push(tokenized.sequence.prompt.to_vec());
            max_tokens = max_tokens.max(tokenized.sequence.target_count() as u32);
        }
        let completions = self.complete(prompts, max_tokens)?;

        let mut checked = Vec::new();
        for (check, completion) in self.checks.iter_mut().zip(completions) {
            let reply = ParsedReply::new(
                completion.text.trim(),
                &check.correction.prompt,
                self.format.text.tokenizer.reply_format(),
                self.config.reasoning_mode(),
            );
            checked.push(check.check(&reply, completion.finish_reason));
        }
        Ok(checked)
    }

    /// Generates with greedy, unconstrained decoding, as `tina serve` does.
    fn complete(
        &mut self,
        prompts: Vec<Vec<u32>>,
        max_tokens: u32,
    ) -> Result<Vec<GreedyCompletion>, ImproveError> {
        let (text, count) = (&self.format.text, prompts.len());
        for (id, prompt) in (0..).zip(prompts) {
            let room = text.config.max_positions.saturating_sub(prompt.len()) as u32;
            let params = SamplingParams {
                temperature: 0.0,
                max_tokens: max_tokens.min(room),
                ..self.format.sampling.clone()
            };
            let request = Request {
                id,
                prompt,
                params,
                ..Request::default()
            };
            self.engine.submit(&Arc::new(request), &[0]);
        }

        let mut done = Vec::with_capacity(count);
        while !self.engine.is_idle() || done.len() < count {
            for event in self.engine.step() {
                match event {
                    Event::Completed {
                        request,
                        completion,
                    } => done.push((request.id, completion)),
                    Event::Failed { error, .. } => return Err(error.into()),
                    Event::Tokens { .. } | Event::AdapterLoaded { .. } => {}
                }
            }
        }

        done.sort_by_key(|(id, _)| *id);
        let read = done.into_iter().map(|(_, completion)| {
            Ok(GreedyCompletion {
                text: self.scorer.decode(&completion.tokens, &text.tokenizer)?,
                finish_reason: completion.finish_reason(),
                tokens: completion.tokens,
            })
        });
        read.collect()
    }
}
