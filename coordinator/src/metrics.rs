//! Computes the metrics of steps and evaluations for the journal, trackers and reports.

#[cfg(test)]
mod properties;
mod sources;
pub(crate) mod suites;

use std::{collections::BTreeMap, sync::Arc};

use tina_config::RunConfig;
use tina_data::Prompt;
use tina_proto::v1::{self, NoSignal};
use tina_reply::ParsedReply;
use tina_results::{
    Comparison, Completion, Group,
    answers::{common_answer, labels},
    measure::{Measure, is_graded_value, restate},
    outcome::Outcome,
    repeats::Repeats,
    statistics::{self, Estimate, Tally},
    summary::since_last_change,
    unscored::short_reason,
};
use tina_reward::{
    ReferenceAnswer,
    task::{Metric, Output, TaskName},
};
use tina_run::journal::Counters;
use tina_scheduler::{EvalDone, StepDone};

/// Returns the mean, or 0 if there are no values.
pub fn mean(values: impl Iterator<Item = f64>) -> f64 {
    let (sum, count) = values.fold((0.0, 0u64), |(sum, count), value| (sum + value, count + 1));
    if count == 0 { 0.0 } else { sum / count as f64 }
}

/// Fills in the metrics of a step. `prompts` has the prompt of each group. `before` and `now` are
/// the run's time and token counters at the end of the previous step and the current step.
pub(crate) fn step_record(
    done: StepDone,
    prompts: &[Arc<Prompt>],
    config: &RunConfig,
    before: &Counters,
    now: &Counters,
) -> v1::StepRecord {
    let since = |of: fn(&Counters) -> f64| (of(now) - of(before)).max(0.0);
    let all = || done.groups.iter().flatten();

    // The reward statistics exclude unscored completions.
    let judged = || all().filter(|scored| scored.judged);
    let rewards = || judged().map(|scored| scored.reward);
    let reward_mean = mean(rewards());
    let variance = mean(judged().map(|scored| (scored.reward - reward_mean).powi(2)));
    let prompt_groups = prompts
        .iter()
        .zip(&done.groups)
        .map(|(prompt, group)| (&*prompt.text, &prompt.reference, &**group));

    // After a resume, some completions were sampled before the restart, and the measured sampling
    // time omits them. Use their recorded decode time as a lower bound.
    let decoded = all()
        .filter(|scored| scored.wire().episode.is_none())
        .map(|scored| scored.wire().decode_seconds);
    let seconds_sample = decoded.fold(done.record.seconds_sample, f64::max);

    let comparison = Comparison::new(config);
    let is_alike = |group: &Group| !comparison.has_nonzero_advantage(group);
    let lengths = all().map(|scored| scored.tokens().len() as u32);

    v1::StepRecord {
        seconds_sample,
        reward_mean,
        reward_std: variance.sqrt(),
        reward_min: rewards().reduce(f64::min).unwrap_or(0.0),
        reward_max: rewards().reduce(f64::max).unwrap_or(0.0),
        unscored_share: mean(all().map(|scored| f64::from(!scored.judged))),
        rewards: reward_records(all()),
        groups_without_signal: mean(done.groups.iter().map(is_alike).map(f64::from)),
        completion_tokens_mean: mean(all().map(|scored| scored.tokens().len() as f64)),
        completion_tokens_max: lengths.max().unwrap_or(0),
        truncated_share: truncated_share(all()),
        tokens_per_second: if seconds_sample > 0.0 {
            done.record.tokens_sampled as f64 / seconds_sample
        } else {
            0.0
        },
        cost_usd: now.cost_usd(config),
        seconds_coordinator: since(|counters| counters.coordinator_seconds),
        seconds_learner_wait: since(|counters| counters.learner_wait_seconds),
        seconds_rollout_wait: since(|counters| counters.rollout_wait_seconds),
        no_signal: no_signal(&done.groups, &comparison, config.algorithm.mask_truncated).into(),
        workers: worker_shares(all()),
        sources: sources::reward_by_source(prompts, &done.groups),
        common_answer: common_answer(prompt_groups),
        ..done.record
    }
}

/// Sums up each worker's completions, tokens and time, sorted by worker name.
fn worker_shares<'a>(all: impl Iterator<Item = &'a Arc<Completion>>) -> Vec<v1::WorkerShare> {
    let mut shares = BTreeMap::<&str, v1::WorkerShare>::new();
    for scored in all {
        let share = shares.entry(&scored.worker).or_default();
        share.completions += 1;
        share.tokens += scored.tokens().len() as u64;
        share.slot_seconds += scored.wire().decode_seconds;
    }
    let named = |(name, share): (&str, _)| v1::WorkerShare {
        worker_id: name.to_owned(),
        ..share
    };
    shares.into_iter().map(named).collect()
}

/// Classifies why a step had no learning signal, or returns `Unspecified` if it had one. With
/// `mask_truncated`, truncated completions are excluded from the loss.
fn no_signal(groups: &[Group], comparison: &Comparison, mask_truncated: bool) -> NoSignal {
    let all = || groups.iter().flatten();
    let judged = |group: &[Arc<Completion>]| group.iter().filter(|scored| scored.judged).count();
    let with_spread = || {
        groups
            .iter()
            .filter(|group| comparison.has_nonzero_advantage(group))
    };
    let teaches =
        |scored: &Arc<Completion>| scored.judged && !(mask_truncated && scored.is_truncated());
    if groups.is_empty() || with_spread().flatten().any(teaches) {
        NoSignal::Unspecified // A step without groups is an SFT step.
    } else if with_spread().next().is_some() {
        NoSignal::CutOff
    } else if all().all(|scored| scored.correct) {
        NoSignal::Solved
    } else if !all().any(|scored| scored.judged) {
        NoSignal::NotJudged
    } else if all().all(|scored| scored.is_truncated()) {
        NoSignal::CutOff
    } else if groups.iter().all(|group| judged(group) < 2) {
        NoSignal::NotJudged
    } else {
        NoSignal::Alike
    }
}

fn truncated_share<'a>(all: impl Iterator<Item = &'a Arc<Completion>>) -> f64 {
    mean(all.map(|scored| f64::from(scored.is_truncated())))
}

fn reward_records<'a>(all: impl Iterator<Item = &'a Arc<Completion>>) -> Vec<v1::RewardRecord> {
    let mut rewards: Vec<(String, Vec<Option<f64>>)> = Vec::new();
    let mut reasons = BTreeMap::<(&str, &str), usize>::new();
    let values = all.flat_map(|scored| &scored.rewards);
    for reward in values.filter(|reward| !reward.is_inapplicable) {
        if let (None, Some(reason)) = (reward.value, &reward.reason) {
            *reasons.entry((&reward.name, reason)).or_default() += 1;
        }
        let metrics = reward
            .named_metrics()
            .map(|(name, value)| (name, Some(value)));
        // Completions may have different metrics.
        for (name, value) in [(reward.name.to_string(), reward.value)]
            .into_iter()
            .chain(metrics)
        {
            match rewards.iter_mut().find(|(other, _)| *other == name) {
                Some((_, values)) => values.push(value),
                None => rewards.push((name, vec![value])),
            }
        }
    }

    let record = |(name, values): &(String, Vec<Option<f64>>)| {
        let scores = || values.iter().flatten().copied();
        let own_reasons = reasons.iter().filter(|((reward, _), _)| reward == name);
        let usual = own_reasons.max_by_key(|(_, count)| **count);
        v1::RewardRecord {
            name: name.to_string(),
            mean: mean(scores()),
            not_judged: (values.len() - scores().count()) as u32,
            scored: Some(scores().count() as u32),
            unscored_reason: usual
                .map_or_else(String::new, |((_, reason), _)| short_reason(reason)),
            graded: scores().any(is_graded_value),
        }
    };
    rewards.iter().map(record).collect()
}

/// Computes the metrics of an evaluation. `prompts` has the prompt of each group. [`add_evaluation`]
/// then gives it the reward under the run's measure.
pub(crate) fn eval_record(
    done: &EvalDone,
    prompts: &[Arc<Prompt>],
    config: &RunConfig,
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
        metrics: task_metrics(task, outputs(done, prompts, config)),
    }
}

fn outputs<'a>(
    done: &'a EvalDone,
    prompts: &'a [Arc<Prompt>],
    config: &RunConfig,
) -> Vec<Output<'a>> {
    let mut outputs = Vec::new();
    for (prompt, group) in prompts.iter().zip(&done.groups) {
        for scored in group {
            let reply = ParsedReply::new(&scored.text, &prompt.text, config.reasoning_mode());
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
pub(crate) fn add_evaluation(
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

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tina_base::Version;
    use tina_results::RewardValue;

    use super::*;

    pub(super) fn scored(
        reward: f64,
        judged: bool,
        tokens: usize,
        reason: v1::FinishReason,
    ) -> Arc<Completion> {
        let span = v1::VersionSpan {
            start: 0,
            version: Some(v1::PolicyVersion::new(0, [0; 32])),
        };
        let completion = v1::Completion {
            tokens: vec![1; tokens],
            logprobs: vec![0.0; tokens],
            finish_reason: reason.into(),
            versions: vec![span],
            decode_seconds: tokens as f64 / 8.0,
            ..Default::default()
        };
        let mut completion = Completion::new(completion).unwrap();
        completion.rewards = vec![RewardValue {
            name: "r".into(),
            value: judged.then_some(reward),
            ..RewardValue::default()
        }];
        (completion.reward, completion.judged) = (reward, judged);
        completion.correct = reward >= 1.0;
        Arc::new(completion)
    }

    #[test]
    fn a_metric_s_mean_is_over_the_episodes_that_have_it() {
        let stop = v1::FinishReason::Stop;
        let with = |metrics: &[(&str, f64)]| {
            let mut one = Arc::unwrap_or_clone(scored(1.0, true, 2, stop));
            one.rewards
                .extend(metrics.iter().map(|(name, value)| RewardValue {
                    name: (*name).into(),
                    value: Some(*value),
                    ..RewardValue::default()
                }));
            Arc::new(one)
        };
        let all = [
            with(&[("guesses", 2.0)]),
            with(&[("hints", 5.0), ("guesses", 4.0)]),
        ];
        let records = reward_records(all.iter());
        let means = records.iter().map(|record| (&*record.name, record.mean));
        let expected = [("r", 1.0), ("guesses", 3.0), ("hints", 5.0)];
        assert_eq!(means.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_step_says_why_there_was_nothing_to_learn() {
        let (stop, cut) = (v1::FinishReason::Stop, v1::FinishReason::Length);
        let group = |rewards: [(f64, bool, v1::FinishReason); 3]| -> Vec<Arc<Completion>> {
            let all = rewards.into_iter();
            all.map(|(reward, judged, reason)| scored(reward, judged, 2, reason))
                .collect()
        };
        let flat = |reward| group([(reward, true, stop); 3]);
        let masked = group([(1.0, true, cut), (0.0, true, cut), (0.0, false, stop)]);
        let half = group([(1.0, true, cut), (0.0, true, stop), (0.0, true, cut)]);
        for (groups, mask, expected) in [
            (vec![flat(0.0), half], true, NoSignal::Unspecified),
            (
                vec![flat(0.0), masked.clone()],
                false,
                NoSignal::Unspecified,
            ),
            (vec![flat(0.0), masked], true, NoSignal::CutOff),
            (vec![group([(0.0, true, cut); 3])], false, NoSignal::CutOff),
            (
                vec![group([(0.0, false, cut); 3])],
                false,
                NoSignal::NotJudged,
            ),
            (
                vec![group([(0.0, false, stop); 3])],
                false,
                NoSignal::NotJudged,
            ),
            (vec![flat(0.0), flat(1.0)], false, NoSignal::Alike),
            (vec![flat(1.0), flat(1.0)], false, NoSignal::Solved),
        ] {
            assert_eq!(
                no_signal(&groups, &Comparison::Sum, mask),
                expected,
                "{groups:?}"
            );
        }
    }

    #[test]
    fn unscored_completions_are_counted_separately() {
        let (stop, cut) = (v1::FinishReason::Stop, v1::FinishReason::Length);
        let done = StepDone {
            version: Version {
                step: 3,
                digest: [0; 32],
            },
            record: v1::StepRecord {
                seconds_sample: 2.0,
                tokens_sampled: 20,
                ..Default::default()
            },
            logprob_mismatch: Vec::new(),
            advantages: Vec::new(),
            groups: vec![
                vec![scored(1.0, true, 4, stop), scored(0.0, true, 6, stop)],
                vec![scored(1.0, true, 5, cut), scored(9.0, false, 5, stop)],
            ],
        };
        let before = Counters {
            coordinator_seconds: 7.0,
            learner_wait_seconds: 9.0,
            ..Counters::default()
        };
        let now = Counters {
            coordinator_seconds: 8.0,
            learner_wait_seconds: 12.0,
            ..Counters::default()
        };
        let text = "[run]\nname = \"t\"\n[model]\nsource = \"m\"\n[data]\nsource = \"p.jsonl\"\n[[reward]]\n\
                    kind = \"numeric\"\n";
        let config = tina_run::open::parse_config(text, "t.toml", Path::new("."), &[]).unwrap();
        // A resumed run found all completions in its journal, so it measured no sampling time.
        let resumed = StepDone {
            version: done.version,
            record: v1::StepRecord::default(),
            logprob_mismatch: Vec::new(),
            advantages: Vec::new(),
            groups: done.groups.clone(),
        };
        assert_eq!(
            step_record(resumed, &[], &config, &before, &now).seconds_sample,
            0.75
        );
        let record = step_record(done, &[], &config, &before, &now);
        assert_eq!(
            (
                record.seconds_coordinator,
                record.seconds_learner_wait,
                record.seconds_rollout_wait
            ),
            (1.0, 3.0, 0.0)
        );
        assert!((record.reward_mean - 2.0 / 3.0).abs() < 1e-12);
        assert!((record.reward_std - (2.0f64 / 9.0).sqrt()).abs() < 1e-12);
        assert_eq!(record.groups_without_signal, 0.5);
        assert_eq!(record.rewards[0].not_judged, 1);
        assert!((record.rewards[0].mean - 2.0 / 3.0).abs() < 1e-12);
        assert_eq!(
            (record.truncated_share, record.completion_tokens_mean),
            (0.25, 5.0)
        );
        assert_eq!(
            (record.tokens_sampled, record.tokens_per_second),
            (20, 10.0)
        );
    }
}
