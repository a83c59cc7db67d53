//! Computes the metrics of steps and evaluations for the journal, trackers and reports.

#[cfg(test)]
mod properties;
mod sources;
pub mod step;
pub mod suites;

use std::{collections::BTreeMap, sync::Arc};

use tina_config::RunConfig;
use tina_data::Prompt;
use tina_proto::v1;
use tina_reply::{ParsedReply, ReplyFormat};
use tina_results::{
    Completion, Group,
    answers::labels,
    measure::{Measure, restate},
    outcome::Outcome,
    repeats::Repeats,
    statistics::{self, Estimate, Tally, mean},
    summary::since_last_change,
};
use tina_reward::{
    ReferenceAnswer,
    task::{Metric, Output, TaskName},
};
use tina_scheduler::EvalDone;

fn truncated_share<'a>(all: impl Iterator<Item = &'a Arc<Completion>>) -> f64 {
    mean(all.map(|scored| f64::from(scored.is_truncated())))
}

/// Computes the metrics of an evaluation. `prompts` has the prompt of each group. [`add_evaluation`]
/// then gives it the reward under the run's measure.
fn eval_record(
    done: &EvalDone,
    prompts: &[Arc<Prompt>],
    config: &RunConfig,
    format: &ReplyFormat,
) -> v1::EvalRecord {
    let task = config.data.task;
    let all = || done.groups.iter().flatten();
    let tally = |group: &Group| Tally::from_outcomes(group.iter().map(|one| one.correct));
    let rows: Vec<Tally> = done.groups.iter().map(tally).collect();
    let repeats = find_repeats(
        config,
        (0..rows.len()).map(|row| prompts.get(row).map(|one| &**one)),
    );
    let tallies = repeats.merge(&rows, config.eval.temperature);
    let firsts = || repeats.examples().filter_map(|rows| prompts.get(rows[0]));
    let samples = tallies.iter().map(|tally| tally.samples).min().unwrap_or(0);
    let accuracy = statistics::pass_at_1(&tallies);

    let of_example = |rows: &[usize]| -> Vec<Outcome> {
        let completions = rows.iter().flat_map(|row| &done.groups[*row]);
        completions
            .map(|one| Outcome::from_completion(one, Some(config)))
            .collect()
    };
    let examples: Vec<Vec<Outcome>> = repeats.examples().map(of_example).collect();
    let outcomes = || examples.iter().flatten();
    let measure = Measure::from_outcomes(outcomes());
    let reward = measure.mean_reward(&examples);

    let references = firsts().map(|prompt| prompt.reference.clone());
    v1::EvalRecord {
        superseded: false,
        suites: Vec::new(),
        step: done.version.step,
        problems: tallies.len() as u32,
        accuracy: accuracy.mean,
        completion_tokens_mean: mean(all().map(|scored| scored.tokens().len() as f64)),
        seconds: done.seconds.as_secs_f64(),
        truncated_share: truncated_share(all()),
        samples,
        accuracy_low: accuracy.low,
        accuracy_high: accuracy.high,
        not_judged: outcomes().filter(|outcome| outcome.is_unscored).count() as u32,
        unscored_share: mean(examples.iter().map(|outcomes| unscored_share(outcomes))),
        tokens: all().map(|scored| scored.tokens().len() as u64).sum(),
        pass_at_k: statistics::pass_at_powers(&tallies),
        reward: None,
        reward_range: Some(measure.range()),
        own_reward: Some(v1::MeanReward {
            mean: reward.mean,
            low: reward.low,
            high: reward.high,
        }),
        sources: by_source(
            firsts()
                .map(|prompt| &**prompt)
                .zip(tallies.iter().copied()),
        ),
        labels: labels_of(task, references.zip(tallies)),
        metrics: task_metrics(task, outputs(done, prompts, config, format)),
    }
}

fn outputs<'a>(
    done: &'a EvalDone,
    prompts: &'a [Arc<Prompt>],
    config: &RunConfig,
    format: &'a ReplyFormat,
) -> Vec<Output<'a>> {
    let mut outputs = Vec::new();
    for (prompt, group) in prompts.iter().zip(&done.groups) {
        for scored in group {
            let reply =
                ParsedReply::new(&scored.text, &prompt.text, format, config.reasoning_mode());
            outputs.push(Output {
                input: &prompt.input,
                is_correct: scored.correct,
                ..Output::new(&reply, &prompt.reference)
            });
        }
    }
    outputs
}

/// Returns the fraction of an example's completions that have no reward.
pub fn unscored_share(outcomes: &[Outcome]) -> f64 {
    mean(outcomes.iter().map(|one| f64::from(one.reward.is_none())))
}

/// Adds an evaluation to those of a run, in place of any earlier one of its step, and returns it as the
/// run reads it. `steps` are the recent training steps.
pub fn add_evaluation(
    evals: &mut Vec<v1::EvalRecord>,
    mut record: v1::EvalRecord,
    steps: &[v1::StepRecord],
    config: &RunConfig,
) -> v1::EvalRecord {
    // A few greedy completions may all get 0 or 1 from a reward that training has shown to be graded.
    let mut trained = since_last_change(steps)
        .iter()
        .flat_map(|step| &step.rewards);
    if trained.any(|reward| reward.graded && Some(&reward.name) == config.eval.reward.as_ref()) {
        record.reward_range.get_or_insert_default().graded = true;
    }

    // A caller may have the same step evaluated twice.
    evals.retain(|earlier| earlier.step != record.step);
    let index = evals.len();
    evals.push(record);
    restate(evals);
    evals[index].clone()
}

/// Finds the rows that the model can't tell apart, and that have the same reference answer.
pub fn find_repeats<'a>(
    config: &RunConfig,
    prompts: impl Iterator<Item = Option<&'a Prompt>>,
) -> Repeats {
    let key = |(row, prompt): (usize, Option<&'a Prompt>)| match prompt {
        // An environment writes its own prompts, which may differ even for equal tasks.
        Some(prompt) if !config.has_environment() => Ok((&prompt.tokens, prompt.reference.text())),
        _ => Err(row),
    };
    Repeats::new(prompts.enumerate().map(key))
}

/// Computes the accuracy on each dataset of a mixture, in the order of their names.
pub fn by_source<'a>(
    examples: impl Iterator<Item = (&'a Prompt, Tally)>,
) -> Vec<v1::SourceAccuracy> {
    let mut sources = BTreeMap::<&str, Vec<Tally>>::new();
    for (prompt, tally) in examples {
        if let Some(source) = &prompt.source {
            sources.entry(source).or_default().push(tally);
        }
    }
    let record = |(source, tallies): (&str, Vec<Tally>)| {
        let Estimate { mean, low, high } = statistics::pass_at_1(&tallies);
        v1::SourceAccuracy {
            source: source.to_owned(),
            examples: tallies.len() as u32,
            accuracy: mean,
            low,
            high,
        }
    };
    sources.into_iter().map(record).collect()
}

/// Counts the correct completions per label, unless the task measures its targets in another way.
pub fn labels_of(
    task: Option<TaskName>,
    examples: impl IntoIterator<Item = (ReferenceAnswer, Tally)>,
) -> Vec<v1::LabelRecord> {
    if task.is_some_and(TaskName::has_own_metrics) {
        return Vec::new();
    }
    labels(examples)
}

/// Computes the metrics of the run's task, if it has one.
pub fn task_metrics(task: Option<TaskName>, outputs: Vec<Output<'_>>) -> Vec<v1::TaskMetric> {
    let metrics = task
        .map(|task| task.task().metrics(&outputs))
        .unwrap_or_default();
    let to_wire = |Metric { name, value }| v1::TaskMetric { name, value };
    metrics.into_iter().map(to_wire).collect()
}
