//! Suggests the fork that rescues a run: from before it went wrong, and with one changed setting.

use std::fmt::Display;

use tina_base::shell;
use tina_config::{CONFIG_FILE, RunConfig};
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::EvalRecord;

use crate::{
    advice::{notes::reward_mean, trend::Curve},
    measure::Measure,
    outcome::{ACCURACY_METRIC, is_penalty},
    summary::best_step,
};

/// The policy change per step, in nats, that a suggested learning rate aims at.
const SAFE_POLICY_CHANGE: f64 = 0.2;
/// The range of the suggested learning rate, relative to the current one.
const MIN_FACTOR: f64 = 0.01;
const MAX_FACTOR: f64 = 1.0 / 3.0;

/// Who reads a note.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// The user who has the run's folder, and can run a command on it.
    Operator,
    /// The readers of a model card, who must not see local paths.
    Public,
}

/// The recent history of a run, from which forks are suggested.
#[derive(Clone, Copy)]
pub(crate) struct Rescue<'a> {
    pub(crate) steps: &'a [StepRecord],
    pub(crate) evals: &'a [EvalRecord],
    pub(crate) config: &'a RunConfig,
    pub(crate) audience: Audience,
}

impl Rescue<'_> {
    /// Returns the step before a collapse.
    pub(super) fn before_collapse(&self) -> u64 {
        let newest = self.steps.last().map_or(0, |record| record.step);
        if self.config.stage(newest).is_supervised() {
            let step = best_step(self.evals).filter(|best| *best < newest);
            return step.unwrap_or(0);
        }
        self.last_healthy_step()
    }

    pub(crate) fn with_lower_rate_from(&self, step: u64) -> String {
        if self
            .config
            .stage_schedule()
            .stage_after(step)
            .is_supervised()
        {
            let rate = MAX_FACTOR * self.config.sft_lr();
            return self.fork(step, format!("sft.lr={rate:.0e}"));
        }
        let rate = self.rate_factor() * self.config.learner.lr.unwrap_or(0.0);
        self.fork(step, format!("learner.lr={rate:.0e}"))
    }

    /// Returns the command that forks the run after `step`, with one changed setting.
    pub(crate) fn fork(&self, step: u64, setting: impl Display) -> String {
        // The reward functions of a Python script exist only in that script.
        if self.config.has_caller_rewards() || self.audience == Audience::Public {
            return format!("--set {setting}");
        }

        let run = self.config.run_dir();
        let config = shell::argument(&run.join(CONFIG_FILE).to_string_lossy());
        let source = shell::argument(&format!("{}@{step}", run.display()));
        format!("tina up {config} --from {source} --set {setting}")
    }

    /// Returns the earliest step worth going back to: the start of RL, or of the present settings.
    pub(crate) fn start(&self) -> u64 {
        let first = self.steps.first().map_or(0, |record| record.step);
        let rl_start = self.config.stage_schedule().rl_start_version();
        rl_start.max(first.saturating_sub(1))
    }

    /// Prefers the best evaluation during RL, then the policy before the reward fell, and otherwise
    /// goes back to the start.
    fn last_healthy_step(&self) -> u64 {
        let start = self.start();
        let newest = self.steps.last().map_or(0, |record| record.step);
        let measure = Measure::from_evals(self.evals);
        let score = |step| {
            let eval = self.evals.iter().rfind(|eval| eval.step <= step);
            eval.map_or(f64::NEG_INFINITY, |eval| measure.estimate(eval).mean)
        };
        let best = best_step(self.evals)
            .filter(|best| (start + 1..newest).contains(best))
            .filter(|best| measure.is_below(score(start), score(*best)));
        let before_fall = || Some(self.task_curve().likely_fall()?.policy);
        best.or_else(before_fall).unwrap_or(start)
    }

    /// Returns the name of the reward or metric that measures the task itself.
    pub(super) fn task_reward(&self) -> Option<String> {
        let name = match self.config.eval_reward() {
            Some(reward) if is_penalty(reward) => return None,
            Some(reward) => &reward.name,
            None if self.config.has_rival_rewards() => return None,
            // An environment's score is its first reward.
            None => &self.steps.last()?.rewards.first()?.name,
        };
        let accuracy = format!("{name}/{ACCURACY_METRIC}");
        let has_accuracy = reward_mean(self.steps.last()?, &accuracy).is_some();
        Some(if has_accuracy { accuracy } else { name.clone() })
    }

    /// The sum of the rewards stands in if no step has the spread of the task's reward.
    pub(super) fn task_curve(&self) -> Curve {
        let own = self
            .task_reward()
            .map(|name| Curve::from_reward(self.steps, &name));
        own.filter(|curve| curve.groups() > 0.0)
            .unwrap_or_else(|| Curve::from_total(self.steps, self.config))
    }

    /// The policy change is about proportional to the learning rate.
    fn rate_factor(&self) -> f64 {
        let sampled = self.steps.iter().filter(|step| step.has_completions());
        let largest = sampled
            .filter_map(|step| step.get(Metric::PolicyChange))
            .fold(0.0, f64::max);
        (SAFE_POLICY_CHANGE / largest).clamp(MIN_FACTOR, MAX_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rand::{RngExt as _, SeedableRng as _};
    use rand_chacha::ChaCha8Rng;
    use tina_metrics::Metrics;
    use tina_proto::v1::RewardRecord;

    use super::*;
    use crate::advice::notes::notes;

    fn config(sets: &[&str]) -> RunConfig {
        let text = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                    learner.lr = 1e-2\nreward = [{kind = 'numeric'}]";
        let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
        RunConfig::parse(text, "t", Path::new("/"), &sets, |_, _| ()).unwrap()
    }

    /// Returns steps with these means of rewards that are 0 or 1.
    fn steps(rewards: &[f64]) -> Vec<StepRecord> {
        let step = |(step, &reward_mean): (u64, &f64)| StepRecord {
            step,
            metrics: Metrics::from([
                (Metric::RewardMean, reward_mean),
                (
                    Metric::RewardStd,
                    (reward_mean * (1.0 - reward_mean)).sqrt(),
                ),
                (Metric::RewardMin, 0.0),
                (Metric::PolicyChange, 4.0),
            ]),
            rewards: vec![RewardRecord::default()],
            ..Default::default()
        };
        (1..).zip(rewards).map(step).collect()
    }

    /// Returns the advice after steps with these mean rewards, and evaluations of `(step, accuracy)`.
    fn advice(rewards: &[f64], evals: &[(u64, f64)], sets: &[&str], audience: Audience) -> String {
        let eval = |&(step, accuracy): &(u64, f64)| EvalRecord {
            step,
            accuracy,
            accuracy_low: accuracy,
            ..Default::default()
        };
        let rescue = Rescue {
            steps: &steps(rewards),
            evals: &evals.iter().map(eval).collect::<Vec<_>>(),
            config: &config(sets),
            audience,
        };
        rescue.with_lower_rate_from(rescue.before_collapse())
    }

    fn is_reported(steps: &[StepRecord], config: &RunConfig) -> bool {
        let notes = notes(steps, &[], Some(config));
        notes.iter().any(|note| note.contains("reward fell from"))
    }

    #[test]
    fn a_collapse_is_reported_unless_a_fork_has_changed_the_reward() {
        let config = config(&[]);
        let mut collapse = steps(&[0.328, 0.797, 0.031, 0.0, 0.0]);
        assert!(is_reported(&collapse, &config));
        assert!(!is_reported(&collapse[..4], &config));
        collapse[1].precedes_change = true;
        assert!(!is_reported(&collapse, &config));
    }

    #[test]
    fn a_collapse_is_reported_on_any_scale() {
        for (factor, shift) in [(1.0, 100.0), (1e-6, 0.0), (5.0, -1000.0)] {
            let mut collapse = steps(&[0.328, 0.797, 0.031, 0.0, 0.0]);
            for step in &mut collapse {
                let [mean, std] =
                    [Metric::RewardMean, Metric::RewardStd].map(|one| step.get(one).unwrap());
                step.metrics.set(Metric::RewardMean, factor * mean + shift);
                step.metrics.set(Metric::RewardStd, factor * std);
                step.metrics.set(Metric::RewardMin, shift);
            }
            assert!(is_reported(&collapse, &config(&[])), "{factor} {shift}");
        }
    }

    /// Each prompt is solved with its own probability, in 8 of 8 completions as often as in none.
    #[test]
    fn the_noise_of_a_long_run_is_no_collapse() {
        let config = config(&[]);
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut reward = |_| f64::from((0..8).map(|_| rng.random_range(0..=8)).sum::<u32>()) / 64.0;
        let rewards: Vec<f64> = (0..3000).map(&mut reward).collect();
        let steps = steps(&rewards);
        assert!(!steps.windows(32).any(|tail| is_reported(tail, &config)));
    }

    #[test]
    fn the_fork_starts_before_the_collapse() {
        let step = |rewards: &[f64], evals: &[(u64, f64)], sets: &[&str]| {
            let advice = advice(rewards, evals, sets, Audience::Operator);
            let (_, rest) = advice.split_once('@').unwrap();
            rest.split_once(' ').unwrap().0.to_owned()
        };
        let collapse = [0.2, 0.4, 0.5, 0.7, 0.1, 0.0, 0.0];
        assert_eq!(step(&collapse, &[], &[]), "3");
        assert_eq!(step(&collapse, &[(0, 0.2), (2, 0.5), (6, 0.0)], &[]), "2");
        // An evaluation that is no better than the start comes from after the collapse.
        assert_eq!(step(&collapse, &[(0, 0.2), (6, 0.0)], &[]), "3");
        // The highest of several rewards that are all low is only noise.
        let noise = [0.0, 0.0, 0.0, 0.03, 0.0, 0.0, 0.0];
        assert_eq!(step(&noise, &[], &[]), "0");
        assert_eq!(step(&noise, &[], &["sft.steps=2"]), "2");
    }

    #[test]
    fn the_command_is_quoted_and_stays_out_of_public_texts() {
        let text = |audience| advice(&[0.0], &[], &["run.dir=my runs"], audience);
        assert_eq!(
            text(Audience::Operator),
            "tina up 'my runs/t/config.toml' --from 'my runs/t@0' --set learner.lr=5e-4"
        );
        assert_eq!(text(Audience::Public), "--set learner.lr=5e-4");
    }
}
