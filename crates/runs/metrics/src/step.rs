//! The record of a training step.

use tina_proto::v1;

use crate::{Metric, Metrics};

/// All that is recorded of a step. `proto/tina/v1/status.proto` describes the fields other than `metrics`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StepRecord {
    /// Steps count from 1.
    pub step: u64,
    pub version: Option<v1::PolicyVersion>,
    /// The coordinator's metrics and the learner's.
    pub metrics: Metrics,
    pub rewards: Vec<v1::RewardRecord>,
    pub sources: Vec<v1::SourceReward>,
    pub reward_range: Option<v1::RewardRange>,
    pub no_signal: v1::NoSignal,
    pub common_answer: Option<v1::CommonAnswer>,
    pub workers: Vec<v1::WorkerShare>,
    pub activity: Vec<v1::WorkerActivity>,
    pub phases: Option<v1::PhaseTimes>,
    pub timeline: Option<v1::Timeline>,
    pub precedes_change: bool,
    pub max_tokens_limit: u32,
}

impl StepRecord {
    /// Returns a metric, unless it wasn't measured in this step.
    pub fn get(&self, metric: Metric) -> Option<f64> {
        self.metrics.get(metric)
    }

    /// Returns what the step contributes to a total of times, tokens or costs, which is 0 if it wasn't measured.
    pub fn amount(&self, metric: Metric) -> f64 {
        self.get(metric).unwrap_or(0.0)
    }

    /// Whether completions were sampled. This is false for SFT on a dataset, and for the Tinker API.
    pub fn has_completions(&self) -> bool {
        !self.rewards.is_empty()
    }

    /// Whether the step has completions, and none of them was scored.
    pub fn is_unscored(&self) -> bool {
        self.has_completions()
            && self.get(Metric::RewardMean).is_none()
            && !self.is_pure_distillation()
    }

    /// Whether the step's completions were usable without a reward, because the teacher is the only signal.
    pub fn is_pure_distillation(&self) -> bool {
        let is_usable = self.get(Metric::UnscoredShare) == Some(0.0)
            && self.no_signal != v1::NoSignal::NotJudged;
        self.has_completions() && is_usable && self.get(Metric::RewardMean).is_none()
    }

    /// Whether the adapter is unchanged because the gradient wasn't finite.
    pub fn is_skipped(&self) -> bool {
        self.get(Metric::Skipped) == Some(1.0)
    }
}
