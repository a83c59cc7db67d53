//! Previews a run (`tina try`) by sampling the initial policy on a few training examples, as in step 1.
//!
//! `signal` forecasts the fraction of groups with a nonzero advantage, and `advice` recommends a
//! config change. `teacher` compares a teacher with the student, and advises on distillation.

mod advice;
mod signal;
mod teacher;

use std::sync::Arc;

use serde::Serialize;
use tina_config::{RunConfig, Shares};
use tina_coordinator::{
    CoordinatorError, RunEvent, StopRequests,
    evaluation::{TrialInputs, TrialSamples, WorkerSettings},
};
use tina_data::{Prompt, ReferenceReport};
use tina_detect::TargetKind;
use tina_model::TextModel;
use tina_prepare::{PrepareError, initial_policy::PASS_RATE_SAMPLES};
use tina_reply::{ParsedReply, ReplyFormat};
use tina_results::{
    Completion,
    outcome::Outcome,
    statistics::{Estimate, Tally, mean_share, pass_at_1},
};
use tina_reward::ReferenceAnswer;
use tina_scoring::{TestCheck, check_tests};
use tokio::sync::{mpsc, watch};

pub use self::{
    advice::Advice,
    teacher::{TeacherTrial, TeacherVerdict},
};
use self::{
    advice::{ReferenceProfile, TrialMetrics, advise},
    signal::{RL_STEP_GAIN, SFT_STEP_GAIN, ScoredCompletions, SignalForecast},
};
use crate::EvalError;

/// The number of reference answers that are tokenized to find the maximum length in tokens. The
/// answers with the most bytes are chosen.
const LONGEST: usize = 50;

/// The number of initial RL steps for which the fraction of groups with a nonzero advantage is
/// forecast.
const FIRST_STEPS: u64 = 10;

#[derive(Clone, Debug)]
pub struct TrialOptions {
    pub config: RunConfig,
    /// Whether to start the local workers listed in the config.
    pub launch: bool,
}

/// The initial policy's results, and the learning signal that a run can expect from them.
#[derive(Clone, Debug, Serialize)]
pub struct Trial {
    #[serde(skip)]
    pub examples: Vec<TrialExample>,
    pub samples: u32,
    pub right: Estimate,
    /// This is false if pure distillation has no reference answers, so that `right` says nothing.
    pub is_measured: bool,
    /// This is false if several rewards could mean correctness. `right` then says nothing either.
    pub has_accuracy: bool,
    /// The fraction of completions truncated at `sampling.max_tokens`.
    pub truncated_share: f64,
    pub max_tokens: u32,
    /// The fraction of completions from which no answer could be extracted.
    pub unreadable_share: f64,
    /// Without a verifier, `unreadable_share` counts only the completions that have no score.
    #[serde(skip)]
    pub has_verifier: bool,
    /// The group size, `algorithm.completions_per_prompt`.
    pub completions_per_prompt: u32,
    /// The forecast fraction of groups with a nonzero advantage in the first ten RL steps. It is
    /// `None` if `data.pass_rate` would filter out every example that was tried, without an accuracy, and in
    /// pure distillation.
    pub groups_with_signal: Option<Estimate>,
    /// The number of SFT steps before RL starts.
    pub warmup_steps: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub teacher: Option<TeacherTrial>,
    pub advice: Advice,
    /// The check of the dataset's tests, if a reward runs code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tests: Option<TestCheck>,
}

#[derive(Clone, Debug)]
pub struct TrialExample {
    /// The rendered prompt that the model received.
    pub prompt: Arc<Prompt>,
    pub answers: Vec<TrialCompletion>,
}

#[derive(Clone, Debug)]
pub struct TrialCompletion {
    pub completion: Arc<Completion>,
    /// Whether an answer could be extracted from the completion.
    pub readable: bool,
}

/// Samples the initial policy, unless the results are cached. Repeating a stopped command resumes it.
/// `events` and `shutdown` work as in [`tina_coordinator::run()`].
pub async fn try_out(
    options: TrialOptions,
    events: mpsc::UnboundedSender<RunEvent>,
    mut shutdown: watch::Receiver<StopRequests>,
) -> Result<Trial, EvalError> {
    let workers = WorkerSettings {
        launch: options.launch,
        run_follows: false,
    };
    let inputs = TrialInputs::load(options.config, workers, &events, &mut shutdown).await?;

    // A run of this config would fail at the same checks, with the same errors.
    if let Some(report) = ReferenceReport::new(&inputs.config, &inputs.data, false).error_message()
    {
        return Err(PrepareError::UnusableReferences { report }.into());
    }
    let tests = tokio::select! {
        tests = check_tests(&inputs.config, &inputs.data) => tests.map_err(CoordinatorError::Tests)?,
        // Sampling notices the request to stop, too.
        Ok(_) = shutdown.wait_for(StopRequests::any) => None,
    };

    let notify = |event| drop(events.send(without_evaluations(event)));
    let samples = inputs.sample(notify, &mut shutdown).await?;
    Ok(Trial {
        tests,
        ..Trial::new(&inputs, &samples)
    })
}

/// Removes the evaluation results from a status, because the final report shows them.
fn without_evaluations(mut event: RunEvent) -> RunEvent {
    if let RunEvent::Status(status) = &mut event {
        Arc::make_mut(status).evals.clear();
    }
    event
}

impl Trial {
    fn new(inputs: &TrialInputs, samples: &TrialSamples) -> Self {
        let TrialInputs {
            config, text, data, ..
        } = inputs;
        let all: Vec<Arc<Prompt>> = data.train().collect();
        let given = ReferenceProfile::from_prompts(&all);
        let labels = labels(&given.kind);
        let format = text.tokenizer.reply_format();
        let grouped =
            |completions| examples(config, &samples.prompts, completions, &labels, format);
        let of_teacher = samples.teacher_completions.as_deref().map(grouped);
        let examples = grouped(&samples.completions);
        let teacher = TeacherTrial::new(config, &examples, of_teacher);

        let tallies = examples.iter().map(|example| tally(&example.answers));
        let right = pass_at_1(&tallies.collect::<Vec<_>>());
        let size = config.algorithm.completions_per_prompt;
        let has_accuracy = has_accuracy(config, &examples);
        let forecast = has_accuracy.then(|| forecast(config, &examples)).flatten();
        let signal = |size| {
            let chances = forecast
                .as_ref()
                .map(|one| one.signal_probabilities(size, 0.0));
            chances.map_or(0.0, |chances| mean_share(&chances).mean)
        };

        let findings = TrialMetrics {
            accuracy: right.mean,
            truncated: share(&examples, |one| {
                one.completion.is_truncated() && !one.completion.correct
            }),
            unreadable: share(&examples, |one| !one.readable),
            signal: signal(size),
            signal_if_doubled: signal(2 * size),
            longest_reference: longest_reference(text, &all),
            references: given,
            verifier: config.eval_verifier(),
            is_small: text.config.is_small(),
        };
        Self {
            samples: samples.completions_per_example,
            right,
            is_measured: is_measured(config, &examples),
            has_accuracy,
            max_tokens: config.max_tokens(),
            truncated_share: share(&examples, |one| one.completion.is_truncated()),
            unreadable_share: findings.unreadable,
            has_verifier: findings.verifier.is_some(),
            completions_per_prompt: size,
            warmup_steps: config.sft.steps,
            groups_with_signal: forecast.map(|one| one.in_steps(size, &learned(config, text))),
            advice: match teacher.as_ref().map(|teacher| teacher.advise(config)) {
                Some(advice) if advice.key.is_some() || config.is_pure_distillation() => advice,
                _ if !has_accuracy && let Some(question) = config.eval_reward_question() => {
                    let reason =
                        format!("accuracy and the learning signal are unknown, so {question}");
                    Advice::change("eval.reward", None, reason)
                }
                // Rewards that train need their own advice too.
                _ => advise(config, &findings),
            },
            teacher,
            tests: None,
            examples,
        }
    }
}

/// Groups the sampled completions by their prompts.
fn examples(
    config: &RunConfig,
    prompts: &[Arc<Prompt>],
    completions: &[Arc<Completion>],
    labels: &[ReferenceAnswer],
    format: &ReplyFormat,
) -> Vec<TrialExample> {
    let mut examples = Vec::new();
    for (prompt, number) in prompts.iter().zip(0_u32..) {
        let answers = completions
            .iter()
            .filter(|completion| completion.id().group.number() == number)
            .map(|completion| TrialCompletion {
                readable: is_readable(completion, prompt, config, labels, format),
                completion: completion.clone(),
            })
            .collect();
        examples.push(TrialExample {
            answers,
            prompt: prompt.clone(),
        });
    }
    examples
}

fn is_measured(config: &RunConfig, examples: &[TrialExample]) -> bool {
    let mut prompts = examples.iter().map(|example| &example.prompt);
    prompts.all(|prompt| config.can_measure(prompt.reference.text()))
}

fn has_accuracy(config: &RunConfig, examples: &[TrialExample]) -> bool {
    let mut answers = examples.iter().flat_map(|example| &example.answers);
    answers.any(|one| Outcome::from_completion(&one.completion, Some(config)).has_correctness())
}

/// Returns the fraction of all completions that satisfy `predicate`.
fn share(examples: &[TrialExample], predicate: impl Fn(&TrialCompletion) -> bool) -> f64 {
    let all = examples.iter().flat_map(|example| &example.answers);
    let count = all.clone().filter(|answer| predicate(answer)).count();
    count as f64 / all.count().max(1) as f64
}

/// Returns the labels of a classification task. Other tasks have none.
fn labels(kind: &TargetKind) -> Vec<ReferenceAnswer> {
    match kind {
        TargetKind::Label(labels) => labels
            .iter()
            .map(|label| ReferenceAnswer::read(label))
            .collect(),
        _ => Vec::new(),
    }
}

fn tally(answers: &[TrialCompletion]) -> Tally {
    Tally::from_outcomes(answers.iter().map(|one| one.completion.correct))
}

/// Fits the signal forecast to the examples that `data.pass_rate` would keep, or returns `None` if
/// it keeps none or no reward has a weight. Only the correctness reward counts, because others, such as a length penalty,
/// vary in every group without teaching the task.
fn forecast(config: &RunConfig, examples: &[TrialExample]) -> Option<SignalForecast> {
    if config.is_pure_distillation() {
        return None;
    }

    let all = examples.iter().map(|example| &*example.answers);
    let kept: Vec<&[TrialCompletion]> = match config.data.pass_rate {
        None => all.collect(),
        // The pass-rate filter selects examples by their first few completions, so fit the forecast
        // only to the remaining completions to avoid selection bias.
        Some(Shares([from, to])) => all
            .map(|answers| answers.split_at(answers.len().min(PASS_RATE_SAMPLES as usize)))
            .filter(|(first, _)| (from..=to).contains(&tally(first).accuracy()))
            .map(|(_, others)| others)
            .collect(),
    };

    let scored: Vec<ScoredCompletions> =
        kept.iter().map(|answers| scored(config, answers)).collect();
    (!scored.is_empty()).then(|| SignalForecast::fit(&scored))
}

/// Returns the correctness and the reward of each answer that the evaluation's reward has scored.
fn scored(config: &RunConfig, answers: &[TrialCompletion]) -> ScoredCompletions {
    answers
        .iter()
        .filter_map(|one| {
            let outcome = Outcome::from_completion(&one.completion, Some(config));
            if outcome.is_unscored {
                return None;
            }
            Some((outcome.is_correct, outcome.reward?))
        })
        .collect()
}

/// Estimates the cumulative increase in the log-odds of a correct answer before each of the first
/// RL steps, including the effect of the preceding SFT steps.
fn learned(config: &RunConfig, text: &TextModel) -> Vec<f64> {
    let usual = config.base_lr(text.config.hidden_size);
    let by_examples = SFT_STEP_GAIN * config.sft.steps as f64 * config.sft_lr() / usual;
    let by_rewards = RL_STEP_GAIN * config.learner.lr.unwrap_or(usual) / usual;
    let steps = config.run.steps.saturating_sub(config.sft.steps);
    (0..steps.clamp(1, FIRST_STEPS))
        .map(|step| by_examples + by_rewards * step as f64)
        .collect()
}

/// Whether an answer can be extracted from a completion. For classification, it must be one of the
/// labels.
fn is_readable(
    completion: &Completion,
    prompt: &Prompt,
    config: &RunConfig,
    labels: &[ReferenceAnswer],
    format: &ReplyFormat,
) -> bool {
    if completion.correct {
        return completion.is_scored;
    }
    let Some(judge) = config.eval_verifier() else {
        return completion.is_scored;
    };
    let reply = ParsedReply::new(
        &completion.text,
        &prompt.text,
        format,
        config.reasoning_mode(),
    );
    let explain = |reference| judge.verify(reference, &reply);
    if labels.is_empty() {
        return explain(&prompt.reference).answer.is_some();
    }
    let mut labels = labels.iter();
    labels.any(|label| explain(label).outcome.reason().is_none())
}

fn longest_reference(text: &TextModel, prompts: &[Arc<Prompt>]) -> u32 {
    let mut references: Vec<&str> = prompts
        .iter()
        .map(|prompt| prompt.reference.text())
        .collect();
    references.sort_by_key(|reference| std::cmp::Reverse(reference.len()));
    let lengths = references.into_iter().take(LONGEST).map(|reference| {
        text.tokenizer
            .encode(reference)
            .map_or(0, |tokens| tokens.len() as u32)
    });
    lengths.max().unwrap_or(0)
}
