//! Defaults and checks of `[[reward]]` that depend on other sections.

use tina_config_schema::ConfigReader;
use tina_reward::{
    Accuracy, Metric, Reward, RewardKind, Verifier,
    task::{MetricName, TaskName},
};

use super::{RewardAggregation, RunConfig, correctness};

/// The name of the reward that an environment returns.
pub const ENVIRONMENT_REWARD: &str = "environment";

impl RunConfig {
    /// Whether a Python script computes some of the rewards, so that the run can't do without it.
    pub fn has_caller_rewards(&self) -> bool {
        let mut kinds = self.reward.iter().map(|reward| &reward.kind);
        kinds.any(|kind| matches!(kind, RewardKind::Caller(_)))
    }

    /// Chooses the task and the reward of a config that leaves them open, and passes the task to
    /// the rewards that measure it.
    pub(super) fn apply_task(&mut self) {
        let needs_reward = self.reward.is_empty() && !self.has_environment() && !self.has_teacher();
        // SFT needs no verifier, so its evaluations fall back to metrics that suit any text.
        if needs_reward && self.is_sft_only() && self.eval_examples() > 0 && !self.data.tokenized {
            self.data.task.get_or_insert(TaskName::Text);
        }
        let task = self.data.task;
        let metric = |metric| RewardKind::Metric(Metric { metric, task: None });
        if needs_reward && task.is_some() {
            self.reward.push(metric(None).into());
        }
        for reward in &mut self.reward {
            // The answer verifier would misjudge the targets of a task that has its own metrics.
            if reward.kind == RewardKind::Accuracy(plain_accuracy())
                && task.is_some_and(TaskName::has_own_metrics)
            {
                reward.kind = metric(Some(MetricName::ExactMatch));
            }
            let has_default_name = reward.name == reward.kind.as_str();
            if let RewardKind::Metric(rule) = &mut reward.kind {
                rule.apply_task(task);
                if has_default_name && let Some(metric) = rule.metric {
                    metric.as_str().clone_into(&mut reward.name);
                }
            }
        }
    }

    /// Adds a reward with weight 0 to a distillation run that has no rewards. Training doesn't need
    /// a reward then, but evaluation needs one to measure accuracy.
    pub(super) fn add_eval_reward(&mut self) {
        if self.has_teacher() && self.reward.is_empty() && !self.has_environment() {
            self.reward.push(Reward {
                weight: 0.0,
                ..RewardKind::Accuracy(plain_accuracy()).into()
            });
        }
    }

    /// The verifier of the evaluation's reward, if that reward compares with a reference answer.
    pub fn eval_verifier(&self) -> Option<Verifier> {
        self.eval_reward()?.kind.rule().verifier()
    }
}

fn plain_accuracy() -> Accuracy {
    Accuracy {
        verifier: None,
        after: Vec::new(),
        compat: None,
    }
}

/// Reports invalid combinations in `[[reward]]` and `eval.reward`.
pub(super) fn check(config: &RunConfig, reader: &mut ConfigReader) {
    let rewards = &config.reward;
    if config.has_environment() {
        return check_environment(config, reader);
    }
    if rewards.is_empty() && config.is_sft_only() && config.eval_examples() == 0 {
        return;
    }
    if rewards.is_empty() {
        reader.error_at(
            "reward",
            "missing: training needs a reward or a [teacher]; add [[reward]] with kind = \"accuracy\", \
             \"numeric\", \"boxed\", ...",
        );
        return;
    }
    for (at, reward) in rewards.iter().enumerate() {
        let (path, name) = (format!("reward.{at}"), &reward.name);
        if rewards.iter().filter(|other| other.name == *name).count() > 1 {
            let message = format!("two rewards are called {name:?}: give each a different `name`");
            reader.error_at(&format!("{path}.name"), message);
        }
        if let Some((key, message)) = reward.kind.rule().validate() {
            reader.error_at(&format!("{path}.{key}"), message);
        }
    }
    if !config.has_teacher() && rewards.iter().all(|reward| reward.weight == 0.0) {
        let message = "all weights are 0, so there is no learning signal; give a reward a weight, or add a [teacher]";
        reader.error_at("reward.0.weight", message);
    }
    let has_spread = |reward: &Reward| reward.weight != 0.0 && !reward.kind.rule().is_relative();
    if config.algorithm.max_resamples > 0 && config.is_pure_distillation() {
        let message = "replaces groups with equal rewards, but the teacher gives a signal on all of them; set it to 0";
        reader.error_at("algorithm.max_resamples", message);
    } else if config.algorithm.max_resamples > 0 && !rewards.iter().any(has_spread) {
        let message = "needs a reward that scores each completion on its own; group-relative rewards are computed too late for resampling";
        reader.error_at("algorithm.max_resamples", message);
    }
    if config.algorithm.max_resamples > 0 && config.scores_whole_steps() {
        let message = "can't be used with a reward that scores a whole step at once, because it replaces groups while the step is being sampled";
        reader.error_at("algorithm.max_resamples", message);
    }
    correctness::check(config, reader);
    let Some(name) = &config.eval.reward else {
        return;
    };
    match rewards.iter().find(|reward| reward.name == *name) {
        None => {
            let names: Vec<&str> = rewards.iter().map(|reward| &*reward.name).collect();
            let names = names.join(", ");
            let message =
                format!("no reward is called {name:?}; the configured rewards are {names}");
            reader.error_at("eval.reward", message);
        }
        Some(reward) if reward.kind.rule().is_relative() => {
            let message = format!(
                "the reward {name:?} compares the completions of a group, so it can't score a single one; \
                 name another reward, or add one of kind \"accuracy\" or \"judge\" with weight = 0"
            );
            reader.error_at("eval.reward", message);
        }
        Some(_) => {}
    }
}

/// Rejects settings that conflict with an `[environment]`, which computes its own reward and has no
/// reference answers.
fn check_environment(config: &RunConfig, reader: &mut ConfigReader) {
    if !config.reward.is_empty() {
        let message =
            "the [environment] returns its own reward; remove either [[reward]] or [environment]";
        reader.error_at("reward", message);
    }
    if config.eval.reward.as_deref() != Some(ENVIRONMENT_REWARD) {
        let message =
            format!("must be {ENVIRONMENT_REWARD:?} or unset when the config has an [environment]");
        reader.error_at("eval.reward", message);
    }
    if config.algorithm.multi_objective_aggregation != RewardAggregation::SumThenNormalize {
        let message = "needs several rewards, but an [environment] returns only one";
        reader.error_at("algorithm.multi_objective_aggregation", message);
    }
    if config.data.pass_rate.is_some() {
        reader.error_at(
            "data.pass_rate",
            "difficulty filtering isn't possible with an [environment]; remove this key",
        );
    }
}
