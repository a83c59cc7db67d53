//! Adds up the time and the price of a run's steps and evaluations, and finds where a limit ends it.

use serde::Serialize;
use tina_config::RunConfig;
use tina_data::Dataset;
use tina_model::{GpuSpeed, ModelError};
use tina_prepare::initial_policy::PASS_RATE_SAMPLES;
use tina_proto::v1::EvalRecord;
use tina_results::{forecast::LogNormal, statistics::mean};
use tina_scheduler::budget::{self, Budget};

use super::{fit::GpuRun, forecast::SamplingJob};

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Cost {
    pub seconds: f64,
    /// This is `None` if `cost.usd_per_hour` isn't set.
    pub usd: Option<f64>,
}

impl Cost {
    pub(crate) fn new(config: &RunConfig, seconds: f64) -> Self {
        Self {
            seconds,
            usd: usd_per_hour(config).map(|hourly| hourly * seconds / 3600.0),
        }
    }
}

pub fn usd_per_hour(config: &RunConfig) -> Option<f64> {
    let hourly = config.cost.usd_per_hour;
    (hourly > 0.0).then_some(hourly)
}

/// The cost of some equal evaluations together.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct EvaluationCost {
    pub count: u64,
    /// The number of completions in each evaluation.
    pub completions: u64,
    pub max_tokens: u32,
    pub mean_completion_tokens: f64,
    #[serde(flatten)]
    pub cost: Cost,
}

impl EvaluationCost {
    /// Returns `None` if the run doesn't fit in GPUs of `bytes`, or if there is nothing to sample.
    pub fn new(
        run: &GpuRun,
        job: &SamplingJob,
        count: u64,
        bytes: usize,
        speed: GpuSpeed,
    ) -> Result<Option<Self>, ModelError> {
        if count == 0 || job.completions() == 0 {
            return Ok(None);
        }
        let Some(cluster) = run.cluster(bytes)? else {
            return Ok(None);
        };
        let seconds = job.seconds(run, &cluster, speed);
        Ok(Some(Self {
            count,
            completions: job.completions(),
            max_tokens: job.distribution.limit as u32,
            mean_completion_tokens: job.lengths().mean,
            cost: Cost::new(&run.config, count as f64 * seconds),
        }))
    }

    fn seconds_each(&self) -> f64 {
        self.cost.seconds / self.count as f64
    }
}

/// Where `run.max_hours` or `cost.budget_usd` ends a run early.
#[derive(Clone, Debug, Serialize)]
pub struct LimitReached {
    pub key: String,
    /// The last step that is trained.
    pub step: u64,
    #[serde(flatten)]
    pub cost: Cost,
}

/// The seconds of each kind of work in a run.
pub(crate) struct Bill<'a> {
    pub(crate) config: &'a RunConfig,
    pub(crate) sampled_step: f64,
    /// The time of an SFT step whose targets are known in advance.
    pub(crate) offline_step: f64,
    pub(crate) evaluations: Option<EvaluationCost>,
    pub(crate) pass_rates: Option<EvaluationCost>,
}

impl Bill<'_> {
    pub(crate) fn steps_seconds(&self) -> f64 {
        let steps = self.config.run.steps;
        let offline = self.config.stage_schedule().offline_steps().min(steps);
        offline as f64 * self.offline_step + (steps - offline) as f64 * self.sampled_step
    }

    pub(crate) fn total_seconds(&self) -> f64 {
        let others = self.evaluations.iter().chain(&self.pass_rates);
        self.steps_seconds() + others.map(|part| part.cost.seconds).sum::<f64>()
    }

    /// Walks through the run, and lets the scheduler's own rule decide after each step.
    pub(crate) fn limit_reached(&self) -> Option<LimitReached> {
        let config = self.config;
        let (limit_seconds, limit) = config.time_limit(0.0)?;
        let evaluation = self.evaluations.map_or(0.0, |all| all.seconds_each());
        let record = EvalRecord {
            seconds: evaluation,
            ..EvalRecord::default()
        };
        let reserve = budget::eval_seconds(config, 0, &[], &[record]);
        let budget_after = |elapsed: f64, step_seconds: f64| Budget {
            limit,
            seconds_left: limit_seconds - elapsed,
            step_seconds,
            eval_seconds: reserve,
            eval_every: config.eval.every,
        };
        let end = |step: u64, seconds: f64| LimitReached {
            key: limit.to_string(),
            step,
            cost: Cost::new(config, seconds),
        };

        let schedule = EvaluationSchedule::new(config);
        let deadline = budget_after(0.0, 0.0).seconds_until_halt();
        let mut elapsed = self.pass_rates.map_or(0.0, |all| all.cost.seconds);
        for step in 1..=config.run.steps {
            if schedule.contains(step - 1) {
                elapsed += evaluation;
            }
            let step_seconds = self.step_seconds(step);
            elapsed += step_seconds;
            if elapsed > deadline {
                return Some(end(step - 1, deadline));
            }

            let budget = budget_after(elapsed, step_seconds);
            if step < config.run.steps && budget.last_step(step, step).is_some() {
                let last_evaluation = f64::from(schedule.after) * evaluation;
                return Some(end(step, deadline.min(elapsed + last_evaluation)));
            }
        }
        None
    }

    fn step_seconds(&self, step: u64) -> f64 {
        if self.config.stage_schedule().is_offline(step) {
            self.offline_step
        } else {
            self.sampled_step
        }
    }
}

/// The steps after which a run evaluates its adapter.
pub(crate) struct EvaluationSchedule {
    before: bool,
    every: u64,
    /// This is the last SFT step, unless `every` already covers it.
    after_sft: Option<u64>,
    after: bool,
}

impl EvaluationSchedule {
    pub(crate) fn new(config: &RunConfig) -> Self {
        let eval = &config.eval;
        let is_added =
            |step: &u64| config.sft.evaluate && eval.after && !step.is_multiple_of(eval.every);
        Self {
            before: eval.before,
            every: eval.every,
            after_sft: config.end_of_sft().filter(is_added),
            after: eval.after,
        }
    }

    /// Whether a run that goes on evaluates the adapter of `step`.
    fn contains(&self, step: u64) -> bool {
        if step == 0 {
            return self.before;
        }
        step.is_multiple_of(self.every) || self.after_sft == Some(step)
    }

    /// Counts the evaluations of a run that trains `steps` steps.
    pub(crate) fn count(&self, steps: u64) -> u64 {
        if steps == 0 {
            return u64::from(self.before || self.after);
        }
        let periodic = (steps - 1).checked_div(self.every).unwrap_or(0);
        periodic
            + u64::from(self.before)
            + u64::from(self.after_sft.is_some())
            + u64::from(self.after)
    }
}

/// Describes one evaluation. Without the dataset, the suites are unknown.
pub fn evaluation_job(run: &GpuRun, data: Option<&Dataset>) -> SamplingJob {
    let config = &run.config;
    let mut job = SamplingJob {
        prompts: config.eval_examples() as u64,
        samples: config.eval.samples,
        mean_prompt: run.mean_prompt as f64,
        // A higher limit truncates fewer completions, but doesn't make the model write more.
        distribution: LogNormal {
            limit: config.eval_max_tokens().into(),
            ..run.distribution
        },
    };
    if let Some(data) = data {
        let prompts = data.eval_prompts(config.eval_examples());
        job.prompts = prompts.len() as u64;
        job.mean_prompt = mean(prompts.iter().map(|prompt| prompt.tokens.len() as f64));
    }
    job
}

/// Warns if evaluations may write far more than training, because their price assumes that they don't.
pub fn evaluation_length_warning(run: &GpuRun) -> Option<String> {
    const FAR_ABOVE: f64 = 4.0;
    let median = run.distribution.median;
    let limit = f64::from(run.config.eval_max_tokens());
    if limit <= run.distribution.limit || limit <= FAR_ABOVE * median {
        return None;
    }
    Some(format!(
        "evaluations are priced for a median of {median:.0} tokens, but may sample {limit:.0}. Hard \
         benchmarks can cost several times as much; price them with `tina eval --gpu KIND \
         --completion-tokens TOKENS`"
    ))
}

/// Describes the measurement of `data.pass_rate`, if the run has one and the dataset is known.
pub(crate) fn pass_rate_job(run: &GpuRun, data: Option<&Dataset>) -> Option<SamplingJob> {
    run.config.data.pass_rate?;
    Some(SamplingJob {
        prompts: data?.train_len() as u64,
        samples: PASS_RATE_SAMPLES,
        mean_prompt: run.mean_prompt as f64,
        distribution: run.distribution,
    })
}

#[cfg(test)]
mod tests {
    use super::{super::fit::tests::paper, *};

    /// Steps take 10 s, or 1 s in SFT, and evaluations 100 s.
    fn bill(config: &RunConfig) -> Bill<'_> {
        let count = EvaluationSchedule::new(config).count(config.run.steps);
        Bill {
            config,
            sampled_step: 10.0,
            offline_step: 1.0,
            evaluations: Some(EvaluationCost {
                count,
                completions: 1,
                max_tokens: 1,
                mean_completion_tokens: 1.0,
                cost: Cost::new(config, 100.0 * count as f64),
            }),
            pass_rates: None,
        }
    }

    fn config(sets: &[&str]) -> RunConfig {
        paper(&[&["run.steps=1000", "cost.usd_per_hour=2"], sets].concat()).config
    }

    #[test]
    fn the_total_has_each_stage_and_each_evaluation_once() {
        for (sets, seconds) in [
            (&[][..], 10_000.0 + 200.0),
            (&["eval.every=500", "eval.before=false"], 10_000.0 + 200.0),
            (&["sft.steps=100"], 100.0 + 9000.0 + 300.0),
            (&["sft.steps=500", "eval.every=500"], 500.0 + 5000.0 + 300.0),
        ] {
            let config = config(sets);
            assert_eq!(bill(&config).total_seconds(), seconds, "{sets:?}");
            assert!(bill(&config).limit_reached().is_none());
        }
    }

    #[test]
    fn the_sooner_limit_ends_the_run_in_time_for_its_last_evaluation() {
        let end = |sets: &[&str]| {
            let end = bill(&config(sets)).limit_reached()?;
            Some((end.key, end.step, end.cost.seconds))
        };
        // After 100 + 3340 s, the 160 s that are left don't cover two steps and 1.5 evaluations.
        let hour = ("run.max_hours".to_owned(), 334, 3540.0);
        assert_eq!(end(&["run.max_hours=1", "cost.budget_usd=3"]), Some(hour));
        let dollar = ("cost.budget_usd".to_owned(), 154, 1740.0);
        assert_eq!(end(&["run.max_hours=1", "cost.budget_usd=1"]), Some(dollar));
        // Three more evaluations take the time of 30 steps.
        assert_eq!(end(&["run.max_hours=1", "eval.every=90"]).unwrap().1, 304);
        assert_eq!(end(&["run.max_hours=0.01"]).unwrap().1, 0);
        assert_eq!(end(&["run.max_hours=3"]), None);
    }
}
