//! The records from which a run is diagnosed.

use tina_config::RunConfig;
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::EvalRecord;

use crate::{
    advice::{
        notes::LOOK_BACK,
        rescue::{Audience, Rescue},
    },
    statistics::mean_if_any,
    summary::{comparable, since_last_change},
    words,
};

/// Fractions of fewer steps or groups are too noisy to report.
pub(super) const MIN_STEPS: usize = 3;
const MIN_GROUPS: usize = 24;
/// The recent steps are the last fifth of the run up to this number, but enough for `RECENT_GROUPS`.
const MAX_RECENT_STEPS: usize = 20;
const RECENT_GROUPS: usize = 48;

pub(super) struct History<'a> {
    /// The steps since the settings last changed.
    pub(super) steps: &'a [StepRecord],
    /// The latest steps with completions, which stand for the present policy.
    pub(super) recent: &'a [StepRecord],
    pub(super) evals: &'a [EvalRecord],
    pub(super) config: Option<&'a RunConfig>,
    /// Suggests forks, which needs the config.
    pub(super) rescue: Option<Rescue<'a>>,
}

impl<'a> History<'a> {
    pub(super) fn new(
        audience: Audience,
        steps: &'a [StepRecord],
        evals: &'a [EvalRecord],
        config: Option<&'a RunConfig>,
    ) -> Self {
        let steps = since_last_change(last(steps, LOOK_BACK));
        let evals = comparable(evals);
        let count = (steps.len() / 5)
            .clamp(MIN_STEPS, MAX_RECENT_STEPS)
            .max(RECENT_GROUPS.div_ceil(groups_per_step(config)));
        let mut sampled = last(steps, count).rsplit(|step| !step.has_completions());
        Self {
            steps,
            recent: sampled.next().unwrap_or_default(),
            evals,
            config,
            rescue: config.map(|config| Rescue {
                steps,
                evals,
                config,
                audience,
            }),
        }
    }

    pub(super) fn has_enough_groups(&self) -> bool {
        let steps = self.recent.len();
        steps >= MIN_STEPS && steps * groups_per_step(self.config) >= MIN_GROUPS
    }

    /// Averages a metric over the recent steps that have it.
    pub(super) fn mean(&self, metric: Metric) -> Option<f64> {
        mean_over(self.recent, metric)
    }

    /// Works like [`Self::mean`], for a figure that is derived from a step.
    pub(super) fn mean_of(&self, of: impl Fn(&StepRecord) -> Option<f64>) -> Option<f64> {
        mean_if_any(self.recent.iter().filter_map(of))
    }

    /// Returns a phrase such as `in the last 5 steps`.
    pub(super) fn lately(&self) -> String {
        format!("in the last {}", words::steps(self.recent.len() as u64))
    }

    /// Returns the step before the recent ones. A fork from there has steps left, even if the run is over.
    pub(super) fn before_recent(&self) -> u64 {
        self.recent
            .first()
            .map_or(0, |first| first.step.saturating_sub(1))
    }

    pub(super) fn has_environment(&self) -> bool {
        self.config.is_some_and(RunConfig::has_environment)
    }

    /// Returns the word for what the run samples.
    pub(super) fn rollouts(&self) -> &'static str {
        if self.has_environment() {
            "episodes"
        } else {
            "completions"
        }
    }
}

/// Averages a metric over the steps that have it.
pub(super) fn mean_over(steps: &[StepRecord], metric: Metric) -> Option<f64> {
    mean_if_any(steps.iter().filter_map(|step| step.get(metric)))
}

fn groups_per_step(config: Option<&RunConfig>) -> usize {
    config.map_or(1, |config| {
        config.algorithm.prompts_per_step.max(1) as usize
    })
}

pub(super) fn last<T>(items: &[T], count: usize) -> &[T] {
    &items[items.len().saturating_sub(count)..]
}
