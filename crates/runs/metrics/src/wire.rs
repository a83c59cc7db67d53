//! Converts metrics to and from the messages of `tina.v1`.
//!
//! A metric that has a field there is unset if it wasn't measured. All other metrics travel by name, in
//! `other_metrics`, so a new metric needs nothing here.

use tina_proto::v1;

use crate::{InvalidMetric, Metric, Metrics, Source, StepRecord};

/// A field of a message that holds a metric.
trait Field {
    fn read(&self) -> Option<f64>;
    fn write(&mut self, value: f64);
}

impl Field for f64 {
    fn read(&self) -> Option<f64> {
        Some(*self)
    }

    fn write(&mut self, value: f64) {
        *self = value;
    }
}

impl Field for u32 {
    fn read(&self) -> Option<f64> {
        Some(f64::from(*self))
    }

    fn write(&mut self, value: f64) {
        *self = value as u32;
    }
}

impl Field for u64 {
    fn read(&self) -> Option<f64> {
        Some(*self as f64)
    }

    fn write(&mut self, value: f64) {
        *self = value as u64;
    }
}

impl Field for bool {
    fn read(&self) -> Option<f64> {
        Some(f64::from(*self))
    }

    fn write(&mut self, value: f64) {
        *self = value != 0.0;
    }
}

impl<T: Field + Default> Field for Option<T> {
    fn read(&self) -> Option<f64> {
        self.as_ref()?.read()
    }

    fn write(&mut self, value: f64) {
        self.get_or_insert_default().write(value);
    }
}

type Fields<'a> = Vec<(Metric, &'a mut dyn Field)>;

#[rustfmt::skip]
fn step_fields(step: &mut v1::StepRecord) -> Fields<'_> {
    let learner = step.learner.get_or_insert_default();
    vec![
        (Metric::RewardMean, &mut step.reward_mean),
        (Metric::RewardStd, &mut step.reward_std),
        (Metric::RewardMin, &mut step.reward_min),
        (Metric::RewardMax, &mut step.reward_max),
        (Metric::UnscoredShare, &mut step.unscored_share),
        (Metric::GroupsWithoutSignal, &mut step.groups_without_signal),
        (Metric::CompletionTokensMean, &mut step.completion_tokens_mean),
        (Metric::TruncatedShare, &mut step.truncated_share),
        (Metric::SecondsSample, &mut step.seconds_sample),
        (Metric::SecondsScore, &mut step.seconds_score),
        (Metric::StalenessMean, &mut learner.staleness_mean),
        (Metric::StalenessMax, &mut learner.staleness_max),
        (Metric::RatioMean, &mut learner.ratio_mean),
        (Metric::RatioMax, &mut learner.ratio_max),
        (Metric::ClipFraction, &mut learner.clip_fraction),
        (Metric::EffectiveSampleShare, &mut learner.effective_sample_share),
        (Metric::CorrectedFraction, &mut learner.corrected_fraction),
        (Metric::LogprobDiffMean, &mut learner.logprob_diff_mean),
        (Metric::LogprobDiffMax, &mut learner.logprob_diff_max),
        (Metric::Entropy, &mut learner.entropy),
        (Metric::Kl, &mut learner.kl),
        (Metric::TeacherKl, &mut learner.teacher_kl),
        (Metric::Loss, &mut learner.loss),
        (Metric::CompletionsImitated, &mut learner.completions_imitated),
        (Metric::EntropyCoef, &mut learner.entropy_coef),
        (Metric::CompletionTokensMax, &mut step.completion_tokens_max),
        (Metric::TokensPerSecond, &mut step.tokens_per_second),
        (Metric::SecondsSampleOwn, &mut step.seconds_sample_own),
        (Metric::SamplingWithExtraWorker, &mut step.sampling_with_extra_worker),
        (Metric::SecondsCheckpoint, &mut learner.seconds_checkpoint),
        (Metric::PeakRssBytes, &mut learner.peak_rss_bytes),
        (Metric::TokensSampled, &mut step.tokens_sampled),
        (Metric::GroupsResampled, &mut step.groups_resampled),
        (Metric::GroupsOutdated, &mut step.groups_outdated),
        (Metric::SecondsLearn, &mut step.seconds_learn),
        (Metric::SecondsSync, &mut step.seconds_sync),
        (Metric::SecondsTotal, &mut step.seconds_total),
        (Metric::SecondsCoordinator, &mut step.seconds_coordinator),
        (Metric::SecondsLearnerWait, &mut step.seconds_learner_wait),
        (Metric::SecondsRolloutWait, &mut step.seconds_rollout_wait),
        (Metric::CostUsd, &mut step.cost_usd),
        (Metric::GradNorm, &mut learner.grad_norm),
        (Metric::Lr, &mut learner.lr),
        (Metric::Skipped, &mut learner.skipped),
        (Metric::TokensTrained, &mut learner.tokens_trained),
        (Metric::TokensForwarded, &mut learner.tokens_forwarded),
        (Metric::CompletionsTrained, &mut learner.completions_trained),
        (Metric::SecondsForward, &mut learner.seconds_forward),
        (Metric::SecondsBackward, &mut learner.seconds_backward),
        (Metric::SecondsOptimizer, &mut learner.seconds_optimizer),
        (Metric::SecondsPublish, &mut learner.seconds_publish),
        (Metric::LearnerSeconds, &mut learner.seconds_total),
        (Metric::HeldOutLoss, &mut learner.held_out_loss),
        (Metric::PolicyChange, &mut step.policy_change),
        (Metric::Accuracy, &mut step.accuracy),
        (Metric::AccuracyUntruncated, &mut step.accuracy_untruncated),
        (Metric::GroupsAllCorrect, &mut step.groups_all_correct),
        (Metric::GroupsAllWrong, &mut step.groups_all_wrong),
        (Metric::GroupsIdentical, &mut step.groups_identical),
        (Metric::BatchRewardMean, &mut step.batch_reward_mean),
    ]
}

#[rustfmt::skip]
fn eval_fields(eval: &mut v1::EvalRecord) -> Fields<'_> {
    vec![
        (Metric::EvalAccuracy, &mut eval.accuracy),
        (Metric::EvalAccuracyLow, &mut eval.accuracy_low),
        (Metric::EvalAccuracyHigh, &mut eval.accuracy_high),
        (Metric::EvalCompletionTokensMean, &mut eval.completion_tokens_mean),
        (Metric::EvalTruncatedShare, &mut eval.truncated_share),
        (Metric::EvalUnscored, &mut eval.not_judged),
        (Metric::EvalUnscoredShare, &mut eval.unscored_share),
        (Metric::EvalExamples, &mut eval.problems),
        (Metric::EvalSamples, &mut eval.samples),
        (Metric::EvalSeconds, &mut eval.seconds),
        (Metric::EvalTokens, &mut eval.tokens),
    ]
}

fn read(fields: Fields<'_>, others: &[v1::MetricValue]) -> Metrics {
    let mut metrics = Metrics::default();
    for (metric, field) in fields {
        metrics.set(metric, field.read());
    }
    for other in others {
        if let Some(metric) = Metric::from_name(&other.name) {
            metrics.set(metric, other.value);
        }
    }
    metrics
}

/// Fills in the fields, and returns the metrics that have none.
fn write(fields: Fields<'_>, metrics: &Metrics) -> Vec<v1::MetricValue> {
    let mut others = metrics.clone();
    for (metric, field) in fields {
        if let Some(value) = others.remove(metric) {
            field.write(value);
        }
    }
    by_name(&others)
}

fn by_name(metrics: &Metrics) -> Vec<v1::MetricValue> {
    let values = metrics.iter().map(|(metric, value)| v1::MetricValue {
        name: metric.name().to_owned(),
        value,
    });
    values.collect()
}

/// Returns a step's message with nothing but the metrics.
fn step_message(metrics: &Metrics) -> v1::StepRecord {
    let mut message = v1::StepRecord::default();
    message.other_metrics = write(step_fields(&mut message), metrics);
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
        Self {
            metrics: read(step_fields(&mut message), &others),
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
    let message = step_message(metrics);
    v1::StepResult {
        metrics: message.learner,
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
    result.other_metrics = edited.other_metrics;
}

/// Returns what the learner has measured in a step.
pub fn learner_metrics(result: &v1::StepResult) -> Metrics {
    let record = StepRecord::from(v1::StepRecord {
        learner: result.metrics,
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
    let mut names = result.other_metrics.iter().map(|other| &other.name);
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
    message.other_metrics = write(eval_fields(&mut message), metrics);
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
