//! Decides what still fits into `run.max_hours` and `cost.budget_usd`. Both are a time limit here.
//!
//! After each step, the run is shortened so that its steps and evaluations end in time. That rests on
//! estimates, and a run may not reach another step at all, so the limit is also a deadline.

use tina_config::{RunConfig, RunLimit};
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1;

/// Work that is under way at the limit gets this long, so that a nearly complete step or evaluation
/// isn't given up to save a few cents.
const GRACE_SECONDS: f64 = 30.0;

/// Completions tend to grow during RL, and an evaluation that is cut off is paid for in vain.
const EVAL_MARGIN: f64 = 1.5;
/// An evaluation that a resumed run only completed looks too short, so the longest of a few counts.
const RECENT_EVALS: usize = 3;

#[derive(Clone, Copy, Debug)]
pub struct Budget {
    pub limit: RunLimit,
    /// This is negative after the limit.
    pub seconds_left: f64,
    pub step_seconds: f64,
    pub eval_seconds: f64,
    pub eval_every: u64,
}

impl Budget {
    /// Returns the step at which the run must end, or `None` if it can afford to begin another one.
    /// The steps after `done` and up to `begun` are open.
    pub fn last_step(&self, done: u64, begun: u64) -> Option<u64> {
        // The last evaluation is reserved, and so is one step, because the next ones may be slower.
        let mut needed = self.eval_seconds + self.step_seconds;
        // The first steps of a pipeline include filling it, so they don't predict many further ones.
        for last in done..=begun.min(2 * done) {
            needed += self.step_seconds;
            if last.is_multiple_of(self.eval_every) {
                needed += self.eval_seconds;
            }
            if needed > self.seconds_left {
                return Some(last);
            }
        }
        None
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.seconds_left <= 0.0
    }

    pub(crate) fn is_grace_over(&self) -> bool {
        self.seconds_until_halt() == 0.0
    }

    /// Returns the time after which the run ends whatever it is doing.
    pub fn seconds_until_halt(&self) -> f64 {
        (self.seconds_left + GRACE_SECONDS).max(0.0)
    }
}

/// Returns the time to reserve for an evaluation, from the recent ones or else from the newest step.
/// `suite_prompts` is the number of prompts in `eval.suites`.
pub fn eval_seconds(
    config: &RunConfig,
    suite_prompts: usize,
    steps: &[StepRecord],
    evals: &[v1::EvalRecord],
) -> f64 {
    if !config.eval.after && config.eval.every == 0 {
        return 0.0;
    }
    let recent = evals.iter().rev().take(RECENT_EVALS);
    let seconds = recent.map(|eval| seconds_with_suites(eval, suite_prompts));
    if let Some(longest) = seconds.reduce(f64::max) {
        return EVAL_MARGIN * longest;
    }

    let algorithm = &config.algorithm;
    let batch = f64::from(algorithm.prompts_per_step) * f64::from(algorithm.completions_per_prompt);

    let evaluated =
        (config.eval_examples() + suite_prompts) as f64 * f64::from(config.eval.samples);
    steps.last().map_or(0.0, |step| {
        EVAL_MARGIN * step.amount(Metric::SecondsTotal) * evaluated / batch
    })
}

/// Estimates how long an evaluation would take with the present suites, which a resume may have changed.
pub fn seconds_with_suites(eval: &v1::EvalRecord, suite_prompts: usize) -> f64 {
    let held_out = f64::from(eval.problems.max(1));
    let earlier: u32 = eval.suites.iter().map(|suite| suite.groups).sum();
    eval.seconds * (held_out + suite_prompts as f64) / (held_out + f64::from(earlier))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(seconds_left: f64, eval_every: u64) -> Budget {
        Budget {
            limit: RunLimit::Time,
            seconds_left,
            step_seconds: 10.0,
            eval_seconds: 25.0,
            eval_every,
        }
    }

    /// Returns how many seconds of `limit` a run leaves unused, if all estimates are correct.
    fn simulate(limit: f64, open_steps: u64, eval_every: u64) -> f64 {
        let mut budget = budget(limit, eval_every);
        let mut last = u64::MAX;
        for done in 1.. {
            budget.seconds_left -= budget.step_seconds;
            last = last.min(budget.last_step(done, done + open_steps).unwrap_or(last));
            if done == last {
                break;
            }
            if done.is_multiple_of(eval_every) {
                budget.seconds_left -= budget.eval_seconds;
            }
        }
        budget.seconds_left - budget.eval_seconds
    }

    #[test]
    fn a_run_ends_within_its_limit_and_at_the_same_step_with_any_number_of_open_steps() {
        for limit in (35..400).map(f64::from) {
            for eval_every in [0, 1, 3] {
                let unused = simulate(limit, 0, eval_every);
                assert!((0.0..45.0).contains(&unused), "{limit}: {unused}");
                for open_steps in [1, 5, 9] {
                    assert_eq!(simulate(limit, open_steps, eval_every), unused);
                }
            }
        }
    }

    #[test]
    fn an_evaluation_takes_longer_once_suites_are_added() {
        let suite = v1::SuiteRecord {
            groups: 20,
            ..Default::default()
        };
        let eval = v1::EvalRecord {
            seconds: 60.0,
            problems: 100,
            suites: vec![suite],
            ..Default::default()
        };
        let seconds = [0, 20, 500].map(|prompts| seconds_with_suites(&eval, prompts));
        assert_eq!(seconds, [50.0, 60.0, 300.0]);
    }

    #[test]
    fn work_gets_half_a_minute_after_the_limit() {
        assert!(!budget(1.0, 0).is_spent());
        assert!(budget(-29.0, 0).is_spent() && !budget(-29.0, 0).is_grace_over());
        assert!(budget(-30.0, 0).is_grace_over());
    }
}
