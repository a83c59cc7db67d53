//! Notices that a run's reward has collapsed, and suggests the fork that rescues it: from before the
//! collapse, and with a lower learning rate.

use std::fmt::Display;

use tina_config::{CONFIG_FILE, RunConfig};
use tina_proto::v1::{EvalRecord, StepRecord};

use crate::{
    advice::notes::has_completions,
    measure::{Measure, RELATIVE_ROUNDING_ERROR},
    summary::best_step,
    unscored::has_reward,
};

/// The policy change per step, in nats, that a suggested learning rate aims at.
const SAFE_POLICY_CHANGE: f64 = 0.2;
/// The range of the suggested learning rate, relative to the current one.
const MIN_FACTOR: f64 = 0.01;
const MAX_FACTOR: f64 = 1.0 / 3.0;
/// The number of latest steps whose mean reward stands for the collapsed policy.
const LATEST_STEPS: usize = 3;
/// The number of steps up to the highest reward whose mean stands for the policy before the collapse.
const HEALTHY_STEPS: usize = 5;
/// A fall by this many standard errors is a collapse. The test is repeated after every step of a run, so
/// the usual 2 would raise false alarms.
const COLLAPSE_STANDARD_ERRORS: f64 = 3.5;

/// A fall of the mean reward, after the step that had the highest one.
pub(crate) struct RewardFall {
    pub(crate) peak_step: u64,
    /// The mean reward of the recent steps up to and including the peak.
    pub(crate) before: f64,
    pub(crate) now: f64,
    standard_errors: f64,
}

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
    /// Returns the advice to go back to before a collapse, with a lower learning rate.
    pub(crate) fn with_lower_rate(&self) -> String {
        let newest = self.steps.last().map_or(0, |record| record.step);
        if newest <= self.config.sft.steps {
            let step = best_step(self.evals).filter(|best| *best < newest);
            let rate = MAX_FACTOR * self.config.sft_lr();
            return self.fork(step.unwrap_or(0), format!("sft.lr={rate:.0e}"));
        }
        let rate = self.rate_factor() * self.config.learner.lr.unwrap_or(0.0);
        self.fork(self.last_healthy_step(), format!("learner.lr={rate:.0e}"))
    }

    /// Returns the command that forks the run after `step`, with one changed setting.
    pub(crate) fn fork(&self, step: u64, setting: impl Display) -> String {
        // The reward functions of a Python script exist only in that script.
        if self.config.has_caller_rewards() || self.audience == Audience::Public {
            return format!("--set {setting}");
        }

        let run = self.config.run_dir();
        let config = shell_word(&run.join(CONFIG_FILE).to_string_lossy());
        let source = shell_word(&format!("{}@{step}", run.display()));
        format!("tina up {config} --from {source} --set {setting}")
    }

    /// Prefers the best evaluation during RL, then the policy with the highest recent reward, and
    /// otherwise goes back to the start of RL.
    fn last_healthy_step(&self) -> u64 {
        let start = self.config.sft.steps;
        let newest = self.steps.last().map_or(0, |record| record.step);
        let measure = Measure::from_evals(self.evals);
        let score = |step| {
            let eval = self.evals.iter().find(|eval| eval.step == step);
            eval.map_or(f64::NEG_INFINITY, |eval| measure.estimate(eval).mean)
        };
        let best = best_step(self.evals)
            .filter(|best| (start + 1..newest).contains(best))
            .filter(|best| measure.is_below(score(start), score(*best)));
        // A step's completions are sampled by the policy of the step before.
        let before_fall = || Some(self.fall()?.peak_step.saturating_sub(1));
        best.or_else(before_fall).unwrap_or(start)
    }

    /// Returns the fall of the reward if noise can't explain it.
    pub(crate) fn collapse(&self) -> Option<RewardFall> {
        let fall = self.fall()?;
        (fall.standard_errors > COLLAPSE_STANDARD_ERRORS).then_some(fall)
    }

    /// Finds a fall by more than a quarter of the way to the lowest reward, and by more than half a
    /// standard deviation of the completions' rewards.
    fn fall(&self) -> Option<RewardFall> {
        let scored: Vec<&StepRecord> = self.steps.iter().filter(|step| has_reward(step)).collect();
        let (earlier, latest) = scored.split_at(scored.len().checked_sub(LATEST_STEPS)?);
        let peak = (0..earlier.len()).max_by(|one, other| {
            earlier[*one]
                .reward_mean
                .total_cmp(&earlier[*other].reward_mean)
        })?;
        let healthy = &earlier[(peak + 1).saturating_sub(HEALTHY_STEPS)..=peak];

        let [before, now] = [healthy, latest].map(|steps| mean(steps, |step| step.reward_mean));
        let variances = [healthy, latest].map(|steps| mean(steps, |step| step.reward_std.powi(2)));
        let deviation = variances[0].max(variances[1]).sqrt();
        let lowest = scored.iter().map(|step| step.reward_min);
        let height = (before - lowest.fold(f64::INFINITY, f64::min)).abs();
        // The means of a constant reward differ by rounding, which is all of its deviation too.
        let rounding_error = RELATIVE_ROUNDING_ERROR * before.abs();
        if before - now <= (deviation / 2.0).max(height / 4.0).max(rounding_error) {
            return None;
        }

        // The completions of a prompt are correlated, so each prompt counts as one observation.
        let prompts = f64::from(self.config.algorithm.prompts_per_step);
        let weight = 1.0 / healthy.len() as f64 + 1.0 / latest.len() as f64;
        Some(RewardFall {
            peak_step: earlier[peak].step,
            before,
            now,
            standard_errors: (before - now) / (deviation * (weight / prompts).sqrt()),
        })
    }

    /// The policy change is about proportional to the learning rate.
    fn rate_factor(&self) -> f64 {
        let sampled = self.steps.iter().filter(|step| has_completions(step));
        let largest = sampled
            .filter_map(|step| step.policy_change)
            .fold(0.0, f64::max);
        (SAFE_POLICY_CHANGE / largest).clamp(MIN_FACTOR, MAX_FACTOR)
    }
}

fn mean(steps: &[&StepRecord], of: impl Fn(&StepRecord) -> f64) -> f64 {
    steps.iter().map(|step| of(step)).sum::<f64>() / steps.len() as f64
}

/// Quotes `text` for a POSIX shell, unless it needs no quotes.
fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./@".contains(c);
    if text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rand::{Rng as _, SeedableRng as _};
    use rand_chacha::ChaCha8Rng;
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
            reward_mean,
            reward_std: (reward_mean * (1.0 - reward_mean)).sqrt(),
            rewards: vec![RewardRecord::default()],
            policy_change: Some(4.0),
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
        rescue.with_lower_rate()
    }

    fn is_reported(steps: &[StepRecord], config: &RunConfig) -> bool {
        let notes = notes(steps, &[], Some(config));
        notes.iter().any(|note| note.contains("has collapsed"))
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
                step.reward_mean = factor * step.reward_mean + shift;
                step.reward_std *= factor;
                step.reward_min = shift;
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
