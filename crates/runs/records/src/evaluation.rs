//! Computes the figures of an evaluation, during training and for `tina eval`.

use std::collections::BTreeMap;

use tina_config::RunConfig;
use tina_data::Prompt;
use tina_metrics::{Metric, Metrics, wire};
use tina_proto::v1;
use tina_reply::{ParsedReply, ReplyFormat};
use tina_results::{
    answers::labels,
    measure::Measure,
    outcome::Outcome,
    repeats::Repeats,
    statistics::{self, Estimate, Tally, mean},
};
use tina_reward::task::{Output, TaskName};

/// What an evaluation's figures need of a completion.
#[derive(Clone, Copy, Debug)]
pub struct EvaluatedCompletion<'a> {
    pub text: &'a str,
    pub tokens: u32,
    pub is_truncated: bool,
    pub outcome: Outcome,
}

/// A row of a dataset with its completions.
#[derive(Clone, Debug)]
pub struct EvaluatedRow<'a> {
    /// Without its prompt, a row is an example of its own.
    pub prompt: Option<&'a Prompt>,
    pub completions: Vec<EvaluatedCompletion<'a>>,
}

/// The results on a set of rows. Rows that repeat a question are merged into one example.
#[derive(Debug)]
pub struct Evaluation<'a> {
    config: &'a RunConfig,
    rows: Vec<EvaluatedRow<'a>>,
    pub repeats: Repeats,
    /// The counts of each example.
    pub tallies: Vec<Tally>,
    /// The outcomes of each example's completions.
    pub outcomes: Vec<Vec<Outcome>>,
}

impl<'a> Evaluation<'a> {
    pub fn new(rows: Vec<EvaluatedRow<'a>>, config: &'a RunConfig) -> Self {
        let repeats = find_repeats(config, &rows);
        let mut tallies = Vec::new();
        for row in &rows {
            let are_correct = row.completions.iter().map(|one| one.outcome.is_correct);
            tallies.push(Tally::from_outcomes(are_correct));
        }
        let mut outcomes = Vec::new();
        for example in repeats.examples() {
            let completions = example.iter().flat_map(|row| &rows[*row].completions);
            outcomes.push(completions.map(|one| one.outcome).collect());
        }

        Self {
            tallies: repeats.merge(&tallies, config.eval.temperature),
            config,
            rows,
            repeats,
            outcomes,
        }
    }

    /// Returns what these rows alone show of the reward's scale.
    pub fn measure(&self) -> Measure {
        Measure::from_outcomes(self.outcomes.iter().flatten())
    }

    /// Returns the record, without its step and its duration. [`crate::add_evaluation`] then gives it the
    /// reward under the run's measure.
    pub fn record(&self, task: Option<TaskName>, format: &ReplyFormat) -> v1::EvalRecord {
        let measure = self.measure();
        let Estimate { mean, low, high } = measure.mean_reward(&self.outcomes);
        v1::EvalRecord {
            reward_range: Some(measure.range()),
            own_reward: Some(v1::MeanReward { mean, low, high }),
            pass_at_k: statistics::pass_at_powers(&self.tallies),
            sources: self.accuracy_by_source(),
            labels: self.labels(task),
            metrics: self.task_metrics(task, format),
            ..wire::eval_message(&self.metrics())
        }
    }

    fn metrics(&self) -> Metrics {
        let accuracy = statistics::pass_at_1(&self.tallies);
        let samples = self.tallies.iter().map(|tally| tally.samples).min();
        let lengths = || self.completions().map(|one| f64::from(one.tokens));
        let truncated = self.completions().map(|one| f64::from(one.is_truncated));
        let unscored = self.completions().filter(|one| one.outcome.is_unscored);
        let unscored_shares = self.outcomes.iter().map(|own| unscored_share(own));

        Metrics::from([
            (Metric::EvalExamples, self.tallies.len() as f64),
            (Metric::EvalSamples, f64::from(samples.unwrap_or(0))),
            (Metric::EvalAccuracy, accuracy.mean),
            (Metric::EvalAccuracyLow, accuracy.low),
            (Metric::EvalAccuracyHigh, accuracy.high),
            (Metric::EvalTokens, lengths().sum()),
            (Metric::EvalCompletionTokensMean, mean(lengths())),
            (Metric::EvalTruncatedShare, mean(truncated)),
            (Metric::EvalUnscored, unscored.count() as f64),
            (Metric::EvalUnscoredShare, mean(unscored_shares)),
        ])
    }

    fn completions(&self) -> impl Iterator<Item = &EvaluatedCompletion<'a>> {
        self.rows.iter().flat_map(|row| &row.completions)
    }

    fn examples(&self) -> impl Iterator<Item = (&'a Prompt, Tally)> {
        let examples = self.repeats.examples().zip(&self.tallies);
        examples.filter_map(|(rows, tally)| Some((self.rows[rows[0]].prompt?, *tally)))
    }

    /// Computes the accuracy on each dataset of a mixture, in the order of their names.
    fn accuracy_by_source(&self) -> Vec<v1::SourceAccuracy> {
        let mut sources = BTreeMap::<&str, Vec<Tally>>::new();
        for (prompt, tally) in self.examples() {
            if let Some(source) = &prompt.source {
                sources.entry(source).or_default().push(tally);
            }
        }

        let mut records = Vec::new();
        for (source, tallies) in sources {
            let Estimate { mean, low, high } = statistics::pass_at_1(&tallies);
            records.push(v1::SourceAccuracy {
                source: source.to_owned(),
                examples: tallies.len() as u32,
                accuracy: mean,
                low,
                high,
            });
        }
        records
    }

    /// Counts the correct completions per label, unless the task measures its targets in another way.
    fn labels(&self, task: Option<TaskName>) -> Vec<v1::LabelRecord> {
        if task.is_some_and(TaskName::has_own_metrics) {
            return Vec::new();
        }
        let examples = self.examples();
        labels(examples.map(|(prompt, tally)| (prompt.reference.clone(), tally)))
    }

    fn task_metrics(&self, task: Option<TaskName>, format: &ReplyFormat) -> Vec<v1::TaskMetric> {
        let Some(task) = task else {
            return Vec::new();
        };

        let reasoning = self.config.reasoning_mode();
        let mut outputs = Vec::new();
        for row in &self.rows {
            let Some(prompt) = row.prompt else { continue };
            for completion in &row.completions {
                let reply = ParsedReply::new(completion.text, &prompt.text, format, reasoning);
                outputs.push(Output {
                    input: &prompt.input,
                    is_correct: completion.outcome.is_correct,
                    ..Output::new(&reply, &prompt.reference)
                });
            }
        }

        let metrics = task.task().metrics(&outputs).into_iter();
        let records = metrics.map(|metric| v1::TaskMetric {
            name: metric.name,
            value: metric.value,
        });
        records.collect()
    }
}

/// Returns the fraction of an example's completions that have no reward.
fn unscored_share(outcomes: &[Outcome]) -> f64 {
    mean(outcomes.iter().map(|one| f64::from(one.reward.is_none())))
}

/// Finds the rows that the model can't tell apart, and that have the same reference answer.
fn find_repeats(config: &RunConfig, rows: &[EvaluatedRow<'_>]) -> Repeats {
    let keys = rows
        .iter()
        .enumerate()
        .map(|(index, row)| match row.prompt {
            // An environment writes its own prompts, which may differ even for equal tasks.
            Some(prompt) if !config.has_environment() => {
                Ok((&prompt.tokens, prompt.reference.text()))
            }
            _ => Err(index),
        });
    Repeats::new(keys)
}
