//! Tells a metric that wasn't measured from one that is 0. The fields of `tina.v1` keep their types, so
//! both hold a 0, and `StepRecord.unmeasured` lists the former by their paths in JSON.

use tina_config::RunConfig;
use tina_proto::v1::{StepMetrics, StepRecord};

use crate::{advice::notes::has_completions, unscored::has_reward};

const OF_SCORES: [&str; 4] = ["reward_mean", "reward_std", "reward_min", "reward_max"];
const OF_SAMPLING: [&str; 8] = [
    "unscored_share",
    "groups_without_signal",
    "completion_tokens_mean",
    "truncated_share",
    "seconds_sample",
    "seconds_score",
    "learner.staleness_mean",
    "learner.staleness_max",
];

/// Lists a step's unmeasured fields. Without the config, a KL divergence of exactly 0 counts as one.
pub fn find(step: &StepRecord, config: Option<&RunConfig>) -> Vec<String> {
    let mut learner = step.learner.unwrap_or_default();
    let mut fields = Vec::new();
    if !has_reward(step) {
        fields.extend(OF_SCORES);
    }
    if !has_completions(step) {
        fields.extend(OF_SAMPLING);
    }

    let is_sft = config.is_some_and(|config| config.stage(step.step).is_supervised());
    let is_rl_update = has_completions(step) && !is_sft && learner.tokens_trained > 0;
    for (field, value) in sampler_comparisons(&mut learner) {
        if is_sft || !is_rl_update && *value == 0.0 {
            fields.push(field);
        }
    }

    let has_kl = config.is_some_and(|config| config.algorithm.kl_beta > 0.0);
    let has_teacher = config.is_some_and(RunConfig::has_teacher);
    for (field, value, may_be_zero) in [
        ("learner.entropy", learner.entropy, is_rl_update),
        ("learner.kl", learner.kl, is_rl_update && has_kl),
        (
            "learner.teacher_kl",
            learner.teacher_kl,
            is_rl_update && has_teacher,
        ),
        (
            "learner.loss",
            learner.loss,
            !is_sft || learner.tokens_trained > 0,
        ),
    ] {
        if value == 0.0 && !may_be_zero {
            fields.push(field);
        }
    }

    if !config.is_some_and(RunConfig::explores) || is_sft {
        fields.extend(["learner.completions_imitated", "learner.entropy_coef"]);
    }

    // A measurement of these is never 0.
    for (field, value) in [
        ("completion_tokens_max", step.completion_tokens_max.into()),
        ("tokens_per_second", step.tokens_per_second),
        ("seconds_sample_own", step.seconds_sample_own),
        (
            "sampling_with_extra_worker",
            step.sampling_with_extra_worker,
        ),
        ("learner.seconds_checkpoint", learner.seconds_checkpoint),
        ("learner.peak_rss_bytes", learner.peak_rss_bytes as f64),
    ] {
        if value == 0.0 {
            fields.push(field);
        }
    }
    fields.into_iter().map(str::to_owned).collect()
}

/// Returns the metrics that compare the learner's log-probs with those at sampling.
fn sampler_comparisons(learner: &mut StepMetrics) -> [(&'static str, &mut f64); 7] {
    [
        ("learner.ratio_mean", &mut learner.ratio_mean),
        ("learner.ratio_max", &mut learner.ratio_max),
        ("learner.clip_fraction", &mut learner.clip_fraction),
        (
            "learner.effective_sample_share",
            &mut learner.effective_sample_share,
        ),
        (
            "learner.corrected_fraction",
            &mut learner.corrected_fraction,
        ),
        ("learner.logprob_diff_mean", &mut learner.logprob_diff_mean),
        ("learner.logprob_diff_max", &mut learner.logprob_diff_max),
    ]
}

/// Returns a step's unmeasured fields, also if its release didn't record them.
pub(crate) fn recorded(step: &StepRecord) -> Vec<String> {
    if step.unmeasured.is_empty() && step.reward_range.is_none() {
        return find(step, None);
    }
    step.unmeasured.clone()
}

/// Replaces averages over no tokens by NaN, because `tina status --json` has always had null for them.
/// Other JSON keeps the 0, because scripts may rely on a number.
pub fn blank_empty_averages(step: &mut StepRecord) {
    let entropy = MainMetrics::new(step).entropy;
    if let Some(learner) = &mut step.learner
        && learner.tokens_trained == 0
    {
        learner.entropy = entropy.unwrap_or(f64::NAN);
        for (_, value) in sampler_comparisons(learner) {
            *value = f64::NAN;
        }
    }
}

/// The metrics that the terminal, the summary status and Prometheus show.
#[derive(Clone, Copy, Debug, Default)]
pub struct MainMetrics {
    pub reward_mean: Option<f64>,
    pub groups_without_signal: Option<f64>,
    pub completion_tokens_mean: Option<f64>,
    pub truncated_share: Option<f64>,
    pub tokens_per_second: Option<f64>,
    pub loss: Option<f64>,
    pub entropy: Option<f64>,
    pub kl: Option<f64>,
    pub teacher_kl: Option<f64>,
}

impl MainMetrics {
    pub fn new(step: &StepRecord) -> Self {
        let unmeasured = recorded(step);
        let measured =
            |field: &str, value| unmeasured.iter().all(|one| one != field).then_some(value);
        let learner = step.learner.unwrap_or_default();
        Self {
            reward_mean: measured("reward_mean", step.reward_mean),
            groups_without_signal: measured("groups_without_signal", step.groups_without_signal),
            completion_tokens_mean: measured("completion_tokens_mean", step.completion_tokens_mean),
            truncated_share: measured("truncated_share", step.truncated_share),
            tokens_per_second: measured("tokens_per_second", step.tokens_per_second),
            loss: measured("learner.loss", learner.loss),
            entropy: measured("learner.entropy", learner.entropy),
            kl: measured("learner.kl", learner.kl),
            teacher_kl: measured("learner.teacher_kl", learner.teacher_kl),
        }
    }
}
