//! Computes the metrics of a training step from its completions.

use std::{collections::BTreeMap, sync::Arc};

use tina_config::RunConfig;
use tina_data::Prompt;
use tina_metrics::{Metric, Metrics, StepRecord};
use tina_proto::v1::{self, NoSignal};
use tina_results::{
    Comparison, Completion, Group,
    advice::notes::SOLVED,
    answers::common_answer,
    measure::{Measure, is_graded_value},
    outcome::Outcome,
    statistics::{mean, mean_if_any},
    unscored::short_reason,
};
use tina_run::journal::Counters;
use tina_scheduler::StepDone;

use super::{distillation, sources::reward_by_source};

/// What a step's metrics depend on besides the step.
pub struct StepContext<'a> {
    pub config: &'a RunConfig,
    /// The run's counters at the end of the previous step, and of this one.
    pub before: Counters,
    pub now: Counters,
    /// What earlier steps and evaluations have shown of the scale of `eval.reward`.
    pub measure: Measure,
}

/// Fills in the metrics of a step. `prompts` has the prompt of each group of the batch, and then
/// those of the replaced groups.
pub fn step_record(
    done: StepDone,
    prompts: &[Arc<Prompt>],
    context: &StepContext<'_>,
) -> StepRecord {
    let mut record = done.record;
    add_counters(&mut record.metrics, context);
    add_batch(&mut record, &done.groups, prompts, context.config);

    // Dynamic sampling selects groups by their rewards, so only all groups together describe the policy.
    let sampled = [done.groups, done.replaced].concat();
    record.rewards = reward_records(&sampled);
    record.sources = reward_by_source(prompts, &sampled);
    add_rewards(&mut record.metrics, &sampled);
    add_completions(&mut record.metrics, &sampled);
    if context.config.is_pure_distillation() {
        distillation::restate(&mut record, prompts, &sampled, context);
    } else {
        add_correctness(&mut record, &sampled, context);
    }
    record
}

fn add_counters(metrics: &mut Metrics, context: &StepContext<'_>) {
    let since = |of: fn(&Counters) -> f64| (of(&context.now) - of(&context.before)).max(0.0);
    metrics.extend([
        (Metric::CostUsd, context.now.cost_usd(context.config)),
        (
            Metric::SecondsCoordinator,
            since(|all| all.coordinator_seconds),
        ),
        (
            Metric::SecondsLearnerWait,
            since(|all| all.learner_wait_seconds),
        ),
        (
            Metric::SecondsRolloutWait,
            since(|all| all.rollout_wait_seconds),
        ),
    ]);
}

fn add_batch(
    record: &mut StepRecord,
    batch: &[Group],
    prompts: &[Arc<Prompt>],
    config: &RunConfig,
) {
    let comparison = Comparison::new(config);
    let is_alike = |group: &Group| !comparison.has_nonzero_advantage(group);
    let without_signal = share(batch.iter().map(is_alike));
    record
        .metrics
        .set(Metric::GroupsWithoutSignal, without_signal);
    record.no_signal = no_signal(batch, &comparison, config.algorithm.mask_truncated);
    record.workers = worker_shares(batch.iter().flatten());

    let with_prompts = prompts
        .iter()
        .zip(batch)
        .map(|(prompt, group)| (&*prompt.text, &prompt.reference, &**group));
    record.common_answer = common_answer(with_prompts);

    if config.algorithm.max_resamples > 0 {
        let rewards = scored_completions(batch).map(|one| one.reward);
        record
            .metrics
            .set(Metric::BatchRewardMean, mean_if_any(rewards));
    }
}

fn add_rewards(metrics: &mut Metrics, groups: &[Group]) {
    let unscored = groups.iter().flatten().map(|one| !one.is_scored);
    metrics.set(Metric::UnscoredShare, share(unscored));

    let rewards: Vec<f64> = scored_completions(groups).map(|one| one.reward).collect();
    if rewards.is_empty() {
        return;
    }
    metrics.set(Metric::RewardMean, mean(rewards.iter().copied()));
    metrics.set(Metric::RewardStd, variance(&rewards).sqrt());
    metrics.set(Metric::RewardMin, rewards.iter().copied().reduce(f64::min));
    metrics.set(Metric::RewardMax, rewards.iter().copied().reduce(f64::max));
}

fn add_completions(metrics: &mut Metrics, groups: &[Group]) {
    let all = || groups.iter().flatten();
    let lengths = || all().map(|one| one.tokens().len() as f64);
    metrics.set(Metric::CompletionTokensMean, mean_if_any(lengths()));
    metrics.set(Metric::CompletionTokensMax, lengths().reduce(f64::max));
    let truncated = all().map(|one| one.is_truncated());
    metrics.set(Metric::TruncatedShare, share(truncated));

    let is_identical = |group: &Group| group.iter().all(|one| one.tokens() == group[0].tokens());
    let identical = share(groups.iter().map(is_identical));
    metrics.set(Metric::GroupsIdentical, identical);

    // After a resume, some completions were sampled before the restart, and the measured sampling
    // time omits them. Their recorded decode time is a lower bound.
    let decoded = all()
        .filter(|one| one.wire().episode.is_none())
        .map(|one| one.wire().decode_seconds);
    let bounds = decoded.chain(metrics.get(Metric::SecondsSample));
    metrics.set(Metric::SecondsSample, bounds.reduce(f64::max));
}

/// Every reward of at least 1 is flagged as correct, which means nothing on a scale such as 5 to 14.
pub(super) fn add_correctness(
    record: &mut StepRecord,
    groups: &[Group],
    context: &StepContext<'_>,
) {
    let outcomes: Vec<Outcome> = scored_completions(groups)
        .map(|one| Outcome::from_completion(one, Some(context.config)))
        .collect();
    let measure = context.measure.merge(Measure::from_outcomes(&outcomes));
    record.reward_range = Some(measure.range());

    if !measure.has_accuracy() {
        let top = measure.floor() + SOLVED * measure.span();
        if record.no_signal == NoSignal::Solved && !measure.is_below(top, measure.score(&outcomes))
        {
            record.no_signal = NoSignal::Alike;
        }
        return;
    }

    let metrics = &mut record.metrics;
    let correct = scored_completions(groups).map(|one| one.correct);
    metrics.set(Metric::Accuracy, share(correct));
    let untruncated = scored_completions(groups).filter(|one| !one.is_truncated());
    let accuracy = share(untruncated.map(|one| one.correct));
    metrics.set(Metric::AccuracyUntruncated, accuracy);

    let pass_rates: Vec<f64> = groups
        .chunks(1)
        .filter_map(|group| share(scored_completions(group).map(|one| one.correct)))
        .collect();
    let with_rate = |rate: f64| share(pass_rates.iter().map(|own| *own == rate));
    metrics.set(Metric::GroupsAllCorrect, with_rate(1.0));
    metrics.set(Metric::GroupsAllWrong, with_rate(0.0));
}

pub(super) fn scored_completions(groups: &[Group]) -> impl Iterator<Item = &Arc<Completion>> {
    groups.iter().flatten().filter(|one| one.is_scored)
}

/// Returns the fraction of flags that are set, unless there are none.
fn share(flags: impl Iterator<Item = bool>) -> Option<f64> {
    mean_if_any(flags.map(f64::from))
}

fn variance(values: &[f64]) -> f64 {
    let center = mean(values.iter().copied());
    mean(values.iter().map(|value| (value - center).powi(2)))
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
    let scored_count =
        |group: &[Arc<Completion>]| group.iter().filter(|scored| scored.is_scored).count();
    let with_spread = || {
        groups
            .iter()
            .filter(|group| comparison.has_nonzero_advantage(group))
    };
    let teaches =
        |scored: &Arc<Completion>| scored.is_scored && !(mask_truncated && scored.is_truncated());
    if groups.is_empty() || with_spread().flatten().any(teaches) {
        NoSignal::Unspecified // A step without groups is an SFT step.
    } else if with_spread().next().is_some() {
        NoSignal::CutOff
    } else if all().all(|scored| scored.correct) {
        NoSignal::Solved
    } else if !all().any(|scored| scored.is_scored) {
        NoSignal::NotJudged
    } else if all().all(|scored| scored.is_truncated()) {
        NoSignal::CutOff
    } else if groups.iter().all(|group| scored_count(group) < 2) {
        NoSignal::NotJudged
    } else {
        NoSignal::Alike
    }
}

/// What one reward function, or one of its metrics, returned in a step.
#[derive(Default)]
struct RewardTally<'a> {
    name: String,
    scores_by_group: BTreeMap<usize, Vec<f64>>,
    unscored: u32,
    reasons: BTreeMap<&'a str, usize>,
}

impl RewardTally<'_> {
    /// Completions may have different metrics, so a name is added when it first occurs.
    fn entry<'t>(tallies: &'t mut Vec<Self>, name: &str) -> &'t mut Self {
        let known = tallies.iter().position(|tally| tally.name == name);
        let index = known.unwrap_or(tallies.len());
        if known.is_none() {
            tallies.push(Self {
                name: name.to_owned(),
                ..Self::default()
            });
        }
        &mut tallies[index]
    }

    fn add_score(&mut self, group: usize, score: f64) {
        self.scores_by_group.entry(group).or_default().push(score);
    }

    fn into_record(self) -> v1::RewardRecord {
        let groups = || self.scores_by_group.values();
        let scores: Vec<f64> = groups().flatten().copied().collect();
        let means: Vec<f64> = groups().map(|group| mean(group.iter().copied())).collect();
        let spread = (!scores.is_empty()).then(|| v1::RewardSpread {
            lowest: scores.iter().copied().fold(f64::INFINITY, f64::min),
            highest: scores.iter().copied().fold(f64::NEG_INFINITY, f64::max),
            groups: means.len() as u32,
            group_variance: variance(&means)
                .max(variance(&scores) * means.len() as f64 / scores.len() as f64),
        });

        let usual = self.reasons.iter().max_by_key(|(_, count)| **count);
        v1::RewardRecord {
            name: self.name,
            mean: mean(scores.iter().copied()),
            not_judged: self.unscored,
            scored: Some(scores.len() as u32),
            unscored_reason: usual.map_or_else(String::new, |(reason, _)| short_reason(reason)),
            graded: scores.iter().copied().any(is_graded_value),
            spread,
        }
    }
}

pub(super) fn reward_records(groups: &[Group]) -> Vec<v1::RewardRecord> {
    let mut tallies = Vec::new();
    for (index, group) in groups.iter().enumerate() {
        let values = group.iter().flat_map(|one| &one.rewards);
        for reward in values.filter(|reward| !reward.is_inapplicable) {
            let tally = RewardTally::entry(&mut tallies, &reward.name);
            if let Some(score) = reward.value {
                tally.add_score(index, score);
            } else {
                tally.unscored += 1;
                if let Some(reason) = &reward.reason {
                    *tally.reasons.entry(reason.as_str()).or_default() += 1;
                }
            }

            for (name, value) in reward.named_metrics() {
                RewardTally::entry(&mut tallies, &name).add_score(index, value);
            }
        }
    }
    tallies.into_iter().map(RewardTally::into_record).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;

    use tina_base::Version;
    use tina_results::RewardValue;

    use super::*;

    pub(crate) fn scored(
        reward: f64,
        is_scored: bool,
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
            value: is_scored.then_some(reward),
            ..RewardValue::default()
        }];
        (completion.reward, completion.is_scored) = (reward, is_scored);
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
        let records = reward_records(&[all.to_vec()]);
        let means = records.iter().map(|record| (&*record.name, record.mean));
        let expected = [("r", 1.0), ("guesses", 3.0), ("hints", 5.0)];
        assert_eq!(means.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_step_says_why_there_was_nothing_to_learn() {
        let (stop, cut) = (v1::FinishReason::Stop, v1::FinishReason::Length);
        let group = |rewards: [(f64, bool, v1::FinishReason); 3]| -> Vec<Arc<Completion>> {
            let all = rewards.into_iter();
            all.map(|(reward, is_scored, reason)| scored(reward, is_scored, 2, reason))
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
            record: StepRecord {
                metrics: Metrics::from([(Metric::SecondsSample, 2.0)]),
                ..Default::default()
            },
            logprob_mismatch: Vec::new(),
            replaced: Vec::new(),
            advantages: Vec::new(),
            arithmetic: None,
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
        let context = StepContext {
            config: &config,
            before,
            now,
            measure: Measure::default(),
        };
        // A resumed run found all completions in its journal, so it measured no sampling time.
        let resumed = StepDone {
            version: done.version,
            record: StepRecord::default(),
            logprob_mismatch: Vec::new(),
            replaced: Vec::new(),
            advantages: Vec::new(),
            arithmetic: None,
            groups: done.groups.clone(),
        };
        let resumed = step_record(resumed, &[], &context);
        assert_eq!(resumed.get(Metric::SecondsSample), Some(0.75));

        let record = step_record(done, &[], &context);
        for (metric, expected) in [
            (Metric::SecondsSample, 2.0),
            (Metric::SecondsCoordinator, 1.0),
            (Metric::SecondsLearnerWait, 3.0),
            (Metric::SecondsRolloutWait, 0.0),
            (Metric::RewardMean, 2.0 / 3.0),
            (Metric::RewardStd, (2.0f64 / 9.0).sqrt()),
            (Metric::GroupsWithoutSignal, 0.5),
            (Metric::TruncatedShare, 0.25),
            (Metric::CompletionTokensMean, 5.0),
            (Metric::GroupsAllCorrect, 0.5),
            (Metric::GroupsAllWrong, 0.0),
        ] {
            let value = record.get(metric).unwrap();
            assert!((value - expected).abs() < 1e-12, "{metric:?}: {value}");
        }
        assert_eq!(record.rewards[0].not_judged, 1);
        assert!((record.rewards[0].mean - 2.0 / 3.0).abs() < 1e-12);
    }
}
