//! Converts metrics to and from the messages of `tina.v1`.
//!
//! The metrics that have a field there keep it. Most of those fields can't be unset, so an absent
//! metric holds a placeholder, and is listed in `unmeasured`. All other metrics travel by name, in
//! `other_metrics`, so a new metric needs nothing here.

use tina_proto::v1;

use crate::{InvalidMetric, Metric, Metrics, Source, StepRecord};

/// In SFT there is no sampling policy to compare with, and these fields have always held 1.
const RATIOS: [Metric; 3] = [
    Metric::RatioMean,
    Metric::RatioMax,
    Metric::EffectiveSampleShare,
];

/// A field of a message that holds a metric.
enum Field<'a> {
    Double(&'a mut f64),
    Uint32(&'a mut u32),
    Uint64(&'a mut u64),
    Bool(&'a mut bool),
    Optional(&'a mut Option<f64>),
}

impl Field<'_> {
    fn read(&self) -> Option<f64> {
        match self {
            Self::Double(field) => Some(**field),
            Self::Uint32(field) => Some(f64::from(**field)),
            Self::Uint64(field) => Some(**field as f64),
            Self::Bool(field) => Some(f64::from(**field)),
            Self::Optional(field) => **field,
        }
    }

    fn write(self, value: f64) {
        match self {
            Self::Double(field) => *field = value,
            Self::Uint32(field) => *field = value as u32,
            Self::Uint64(field) => *field = value as u64,
            Self::Bool(field) => *field = value != 0.0,
            Self::Optional(field) => *field = Some(value),
        }
    }
}

/// Returns the fields in the order in which `unmeasured` lists them.
#[rustfmt::skip]
fn step_fields(step: &mut v1::StepRecord) -> Vec<(Metric, Field<'_>)> {
    use Field::{Bool, Double, Optional, Uint32, Uint64};

    let learner = step.learner.get_or_insert_default();
    vec![
        (Metric::RewardMean, Double(&mut step.reward_mean)),
        (Metric::RewardStd, Double(&mut step.reward_std)),
        (Metric::RewardMin, Double(&mut step.reward_min)),
        (Metric::RewardMax, Double(&mut step.reward_max)),
        (Metric::UnscoredShare, Double(&mut step.unscored_share)),
        (Metric::GroupsWithoutSignal, Double(&mut step.groups_without_signal)),
        (Metric::CompletionTokensMean, Double(&mut step.completion_tokens_mean)),
        (Metric::TruncatedShare, Double(&mut step.truncated_share)),
        (Metric::SecondsSample, Double(&mut step.seconds_sample)),
        (Metric::SecondsScore, Double(&mut step.seconds_score)),
        (Metric::StalenessMean, Double(&mut learner.staleness_mean)),
        (Metric::StalenessMax, Uint64(&mut learner.staleness_max)),
        (Metric::RatioMean, Double(&mut learner.ratio_mean)),
        (Metric::RatioMax, Double(&mut learner.ratio_max)),
        (Metric::ClipFraction, Double(&mut learner.clip_fraction)),
        (Metric::EffectiveSampleShare, Double(&mut learner.effective_sample_share)),
        (Metric::CorrectedFraction, Double(&mut learner.corrected_fraction)),
        (Metric::LogprobDiffMean, Double(&mut learner.logprob_diff_mean)),
        (Metric::LogprobDiffMax, Double(&mut learner.logprob_diff_max)),
        (Metric::Entropy, Double(&mut learner.entropy)),
        (Metric::Kl, Double(&mut learner.kl)),
        (Metric::TeacherKl, Double(&mut learner.teacher_kl)),
        (Metric::Loss, Double(&mut learner.loss)),
        (Metric::CompletionsImitated, Uint32(&mut learner.completions_imitated)),
        (Metric::EntropyCoef, Double(&mut learner.entropy_coef)),
        (Metric::CompletionTokensMax, Uint32(&mut step.completion_tokens_max)),
        (Metric::TokensPerSecond, Double(&mut step.tokens_per_second)),
        (Metric::SecondsSampleOwn, Double(&mut step.seconds_sample_own)),
        (Metric::SamplingWithExtraWorker, Double(&mut step.sampling_with_extra_worker)),
        (Metric::SecondsCheckpoint, Double(&mut learner.seconds_checkpoint)),
        (Metric::PeakRssBytes, Uint64(&mut learner.peak_rss_bytes)),
        (Metric::TokensSampled, Uint64(&mut step.tokens_sampled)),
        (Metric::GroupsResampled, Uint32(&mut step.groups_resampled)),
        (Metric::GroupsOutdated, Uint32(&mut step.groups_outdated)),
        (Metric::SecondsLearn, Double(&mut step.seconds_learn)),
        (Metric::SecondsSync, Double(&mut step.seconds_sync)),
        (Metric::SecondsTotal, Double(&mut step.seconds_total)),
        (Metric::SecondsCoordinator, Double(&mut step.seconds_coordinator)),
        (Metric::SecondsLearnerWait, Double(&mut step.seconds_learner_wait)),
        (Metric::SecondsRolloutWait, Double(&mut step.seconds_rollout_wait)),
        (Metric::CostUsd, Double(&mut step.cost_usd)),
        (Metric::GradNorm, Double(&mut learner.grad_norm)),
        (Metric::Lr, Double(&mut learner.lr)),
        (Metric::Skipped, Bool(&mut learner.skipped)),
        (Metric::TokensTrained, Uint64(&mut learner.tokens_trained)),
        (Metric::TokensForwarded, Uint64(&mut learner.tokens_forwarded)),
        (Metric::CompletionsTrained, Uint32(&mut learner.completions_trained)),
        (Metric::SecondsForward, Double(&mut learner.seconds_forward)),
        (Metric::SecondsBackward, Double(&mut learner.seconds_backward)),
        (Metric::SecondsOptimizer, Double(&mut learner.seconds_optimizer)),
        (Metric::SecondsPublish, Double(&mut learner.seconds_publish)),
        (Metric::LearnerSeconds, Double(&mut learner.seconds_total)),
        (Metric::HeldOutLoss, Optional(&mut learner.held_out_loss)),
        (Metric::PolicyChange, Optional(&mut step.policy_change)),
        (Metric::Accuracy, Optional(&mut step.accuracy)),
        (Metric::AccuracyUntruncated, Optional(&mut step.accuracy_untruncated)),
        (Metric::GroupsAllCorrect, Optional(&mut step.groups_all_correct)),
        (Metric::GroupsAllWrong, Optional(&mut step.groups_all_wrong)),
        (Metric::GroupsIdentical, Optional(&mut step.groups_identical)),
        (Metric::BatchRewardMean, Optional(&mut step.batch_reward_mean)),
    ]
}

#[rustfmt::skip]
fn eval_fields(eval: &mut v1::EvalRecord) -> Vec<(Metric, Field<'_>)> {
    use Field::{Double, Uint32, Uint64};

    vec![
        (Metric::EvalAccuracy, Double(&mut eval.accuracy)),
        (Metric::EvalAccuracyLow, Double(&mut eval.accuracy_low)),
        (Metric::EvalAccuracyHigh, Double(&mut eval.accuracy_high)),
        (Metric::EvalCompletionTokensMean, Double(&mut eval.completion_tokens_mean)),
        (Metric::EvalTruncatedShare, Double(&mut eval.truncated_share)),
        (Metric::EvalUnscored, Uint32(&mut eval.not_judged)),
        (Metric::EvalUnscoredShare, Double(&mut eval.unscored_share)),
        (Metric::EvalExamples, Uint32(&mut eval.problems)),
        (Metric::EvalSamples, Uint32(&mut eval.samples)),
        (Metric::EvalSeconds, Double(&mut eval.seconds)),
        (Metric::EvalTokens, Uint64(&mut eval.tokens)),
    ]
}

fn read(fields: Vec<(Metric, Field<'_>)>, others: &[v1::MetricValue]) -> Metrics {
    let mut metrics = Metrics::default();
    for (metric, field) in fields {
        metrics.set(metric, field.read());
    }
    // A later release may have metrics that this one doesn't know.
    for other in others {
        if let Some(metric) = Metric::from_name(&other.name) {
            metrics.set(metric, other.value);
        }
    }
    metrics
}

/// Lists metrics for `other_metrics`.
pub fn by_name(metrics: &Metrics) -> Vec<v1::MetricValue> {
    let values = metrics.iter().map(|(metric, value)| v1::MetricValue {
        name: metric.name().to_owned(),
        value,
    });
    values.collect()
}

/// Returns a step's message with nothing but the metrics.
fn step_message(metrics: &Metrics) -> v1::StepRecord {
    let has_trained = metrics.get(Metric::CompletionsTrained) > Some(0.0);
    let mut message = v1::StepRecord::default();
    let mut others = metrics.clone();
    let mut unmeasured = Vec::new();
    for (metric, field) in step_fields(&mut message) {
        if let Some(value) = others.remove(metric) {
            field.write(value);
        } else if !matches!(field, Field::Optional(_)) {
            unmeasured.push(metric.name().to_owned());
            field.write(f64::from(has_trained && RATIOS.contains(&metric)));
        }
    }

    message.unmeasured = unmeasured;
    message.other_metrics = by_name(&others);
    message
}

impl From<StepRecord> for v1::StepRecord {
    fn from(record: StepRecord) -> Self {
        Self {
            step: record.step,
            version: record.version,
            rewards: record.rewards,
            sources: record.sources,
            reward_range: record.reward_range,
            no_signal: record.no_signal.into(),
            common_answer: record.common_answer,
            workers: record.workers,
            activity: record.activity,
            phases: record.phases,
            timeline: record.timeline,
            precedes_change: record.precedes_change,
            max_tokens_limit: record.max_tokens_limit,
            ..step_message(&record.metrics)
        }
    }
}

impl From<v1::StepRecord> for StepRecord {
    fn from(mut message: v1::StepRecord) -> Self {
        let others = std::mem::take(&mut message.other_metrics);
        let mut metrics = read(step_fields(&mut message), &others);
        for name in &message.unmeasured {
            if let Some(metric) = Metric::from_name(name) {
                metrics.remove(metric);
            }
        }

        Self {
            metrics,
            no_signal: message.no_signal(),
            step: message.step,
            version: message.version,
            rewards: message.rewards,
            sources: message.sources,
            reward_range: message.reward_range,
            common_answer: message.common_answer,
            workers: message.workers,
            activity: message.activity,
            phases: message.phases,
            timeline: message.timeline,
            precedes_change: message.precedes_change,
            max_tokens_limit: message.max_tokens_limit,
        }
    }
}

/// Returns the steps that a status has, oldest first.
pub fn recent_steps(status: &v1::RunStatus) -> impl DoubleEndedIterator<Item = StepRecord> + '_ {
    status.tail.iter().cloned().map(StepRecord::from)
}

fn is_of_learner(name: &str) -> bool {
    Metric::from_name(name).is_some_and(|metric| metric.source() == Source::Learner)
}

/// Returns a step's result with nothing but the learner's metrics.
pub fn step_result(metrics: &Metrics) -> v1::StepResult {
    let mut message = step_message(metrics);
    message.unmeasured.retain(|name| is_of_learner(name));
    v1::StepResult {
        metrics: message.learner,
        unmeasured: message.unmeasured,
        other_metrics: message.other_metrics,
        ..v1::StepResult::default()
    }
}

/// Changes the metrics in a step's result.
pub fn edit_learner_metrics(result: &mut v1::StepResult, edit: impl FnOnce(&mut Metrics)) {
    let mut metrics = learner_metrics(result);
    edit(&mut metrics);

    let edited = step_result(&metrics);
    result.metrics = edited.metrics;
    result.unmeasured = edited.unmeasured;
    result.other_metrics = edited.other_metrics;
}

/// Returns what the learner has measured in a step.
pub fn learner_metrics(result: &v1::StepResult) -> Metrics {
    let record = StepRecord::from(v1::StepRecord {
        learner: result.metrics,
        unmeasured: result.unmeasured.clone(),
        other_metrics: result.other_metrics.clone(),
        ..v1::StepRecord::default()
    });
    let own = record.metrics.iter();

    let mut metrics = Metrics::default();
    metrics.extend(own.filter(|(metric, _)| metric.source() == Source::Learner));
    metrics
}

/// Fails unless a step's result has only metrics of the learner, each within its range.
pub fn check_learner_metrics(result: &v1::StepResult) -> Result<(), InvalidMetric> {
    let others = result.other_metrics.iter().map(|other| &other.name);
    let mut names = others.chain(&result.unmeasured);
    if let Some(name) = names.find(|name| !is_of_learner(name)) {
        return Err(InvalidMetric::NotOfLearner(name.clone()));
    }
    learner_metrics(result).check()
}

/// Whether no completion of the evaluation was scored, so that it has no accuracy and no reward.
pub fn is_unscored_eval(eval: &v1::EvalRecord) -> bool {
    eval.unscored_share >= 1.0
}

/// Returns an evaluation's message with nothing but the metrics.
pub fn eval_message(metrics: &Metrics) -> v1::EvalRecord {
    let mut message = v1::EvalRecord::default();
    let mut others = metrics.clone();
    for (metric, field) in eval_fields(&mut message) {
        field.write(others.remove(metric).unwrap_or(0.0));
    }
    message.other_metrics = by_name(&others);
    message
}

/// Returns what an evaluation has measured on the held-out examples.
pub fn eval_metrics(eval: &v1::EvalRecord) -> Metrics {
    let mut metrics = read(eval_fields(&mut eval.clone()), &eval.other_metrics);
    // Such a reward has never called a completion correct or incorrect.
    let range = eval.reward_range.unwrap_or_default();
    let is_only_graded = range.graded && !range.states_correctness && eval.accuracy == 0.0;
    if is_unscored_eval(eval) || is_only_graded {
        metrics.remove(Metric::EvalAccuracy);
        metrics.remove(Metric::EvalAccuracyLow);
        metrics.remove(Metric::EvalAccuracyHigh);
    }
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measured_zero_and_an_absent_metric_stay_apart() {
        for metric in Metric::ALL {
            if metric.source() == Source::Evaluation {
                continue;
            }
            let record = StepRecord {
                metrics: Metrics::from([(metric, 0.0)]),
                ..StepRecord::default()
            };
            let message = v1::StepRecord::from(record.clone());
            assert_eq!(StepRecord::from(message), record);

            if metric.source() == Source::Learner {
                let result = step_result(&record.metrics);
                assert_eq!(learner_metrics(&result), record.metrics);
            }
        }
    }

    #[test]
    fn every_metric_of_the_learner_is_validated() {
        let all = Metric::ALL.into_iter();
        for metric in all.filter(|metric| metric.source() == Source::Learner) {
            let mut result = step_result(&Metrics::from([(metric, 1.0)]));
            assert_eq!(check_learner_metrics(&result), Ok(()));

            // An integer's field can't hold a NaN, but this list can.
            result.other_metrics = by_name(&Metrics::from([(metric, f64::NAN)]));
            let error = check_learner_metrics(&result).unwrap_err().to_string();
            assert!(error.contains(metric.name()), "{error}");
        }
    }

    #[test]
    fn a_learner_cant_report_the_metrics_of_the_coordinator() {
        let result = step_result(&Metrics::default());
        let forged = v1::StepResult {
            other_metrics: by_name(&Metrics::from([(Metric::RewardMean, 1.0)])),
            ..result
        };
        let error = InvalidMetric::NotOfLearner("reward_mean".to_owned());
        assert_eq!(check_learner_metrics(&forged), Err(error));
    }
}
