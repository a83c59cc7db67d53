//! Names the phase that takes the most time in the recent steps, and what would shorten it. It also
//! names the fastest and the cheapest layout of the run's devices.

use tina_config::RunConfig;
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::PhaseTimes;
use tina_reward::{Python, RequestScope, RewardKind};

use crate::{
    advice::notes::percent,
    forecast::{Candidate, MeasuredRun, OFF_POLICY_CAVEAT, cheapest, fastest},
};

/// The number of recent RL steps that are considered. Fewer than `MIN_STEPS` are too noisy.
const RECENT_STEPS: usize = 10;
const MIN_STEPS: usize = 3;
/// A remedy is suggested only if it is expected to save at least this fraction.
const MIN_SAVING: f64 = 0.15;

/// Returns the advice for the last of `steps`, or `None` if too few of them are timed RL steps.
pub fn bottleneck(steps: &[StepRecord], config: &RunConfig) -> Option<String> {
    let is_timed = |step: &&StepRecord| step.has_completions() && step.phases.is_some();
    let recent = steps.iter().rev().take(RECENT_STEPS).take_while(is_timed);
    let recent: Vec<&StepRecord> = recent.collect();
    if recent.len() < MIN_STEPS {
        return None;
    }
    let times = recent.iter().filter_map(|step| step.phases);
    let times = times.fold(PhaseTimes::default(), |sum, one| sum + one);
    let total = times.sync + times.sample + times.score + times.train;
    let longest = times
        .sync
        .max(times.sample)
        .max(times.score.max(times.train));
    if longest <= 0.0 {
        return None;
    }
    let (phase, remedy) = if longest == times.train {
        ("Training", training_remedy(&recent, config))
    } else if longest == times.sample {
        ("Sampling", sampling_remedy(recent[0]))
    } else if longest == times.score {
        ("Scoring", scoring_remedy(config))
    } else {
        let remedy = "A lower lora.rank makes the adapter smaller.";
        ("Weight sync", remedy.to_owned())
    };
    let share = percent(longest / total);
    let mut advice = format!("{phase} takes {share} of the time of a step. {remedy}");
    if let Some(layouts) = layout_advice(&recent, config) {
        advice += &format!("\n{layouts}");
    }
    Some(advice)
}

/// Names the fastest and the cheapest layout, if either is clearly better than the present one.
fn layout_advice(recent: &[&StepRecord], config: &RunConfig) -> Option<String> {
    let run = MeasuredRun::new(recent, config)?;
    let candidates = run.candidates();
    let fastest = fastest(&candidates)?;
    let cheapest = cheapest(&candidates)?;

    let step = run.forecast().step;
    let time = |one: &Candidate| one.forecast.step / step;
    let cost = |one: &Candidate| one.device_seconds() / (run.devices() as f64 * step);
    let is_faster = time(fastest) <= 1.0 - MIN_SAVING;
    let is_cheaper = cost(cheapest) <= 1.0 - MIN_SAVING;
    let describe = |one: &Candidate| {
        let keys = one.changes_from(config).join(" ");
        let mut text = format!(
            "{} ({keys}): about {} of the present time",
            one.layout,
            percent(time(one))
        );
        if run.devices() > 1 {
            text += &format!(" and {} of the GPU hours", percent(cost(one)));
        }
        text
    };

    let present = "about the present one";
    let mut advice = match (is_faster, is_cheaper) {
        (false, false) => return None,
        (true, true) if fastest.layout == cheapest.layout => {
            format!("The fastest and cheapest layout is {}.", describe(fastest))
        }
        (true, true) => format!(
            "The fastest layout is {}.\nThe cheapest is {}.",
            describe(fastest),
            describe(cheapest)
        ),
        (true, false) => format!(
            "The fastest layout is {}. The cheapest is {present}.",
            describe(fastest)
        ),
        (false, true) => format!(
            "The fastest layout is {present}. The cheapest is {}.",
            describe(cheapest)
        ),
    };
    let adds_staleness = |one: &Candidate| one.layout.staleness > config.algorithm.max_staleness;
    if (is_faster && adds_staleness(fastest)) || (is_cheaper && adds_staleness(cheapest)) {
        advice += &format!("\n{OFF_POLICY_CAVEAT}");
    }
    Some(advice)
}

fn sampling_remedy(newest: &StepRecord) -> String {
    let saving = newest
        .get(Metric::SamplingWithExtraWorker)
        .map(|share| 1.0 - share);
    if let Some(saving) = saving
        && saving >= MIN_SAVING
    {
        return format!(
            "Another rollout worker like the fastest, on its own GPU or machine, would shorten it by \
             about {}.",
            percent(saving)
        );
    }
    "One more rollout worker would hardly shorten it; a faster device or a lower \
     sampling.max_tokens would."
        .to_owned()
}

fn training_remedy(recent: &[&StepRecord], config: &RunConfig) -> String {
    let ranks = config.learner.ranks.max(1);
    let rank = format!(
        "Another learner rank on its own GPU or machine (learner.ranks = {}) would shorten it",
        ranks + 1
    );
    let forwarded = recent
        .iter()
        .map(|step| step.amount(Metric::TokensForwarded));
    let tokens = forwarded.sum::<f64>() as u64;
    let gradients = recent.len() as u64 * u64::from(config.algorithm.iterations.max(1));
    // Ranks divide the micro-batches of a gradient, so each needs one of its own.
    let per_rank = tokens / gradients / u64::from(ranks + 1);
    if 2 * per_rank > u64::from(config.micro_batch_tokens()) {
        return format!("{rank}.");
    }
    format!(
        "{rank}, but only with a lower learner.micro_batch_tokens, because ranks divide the micro-batches."
    )
}

fn scoring_remedy(config: &RunConfig) -> String {
    if config.has_environment() {
        let processes = config.environment.processes;
        return format!(
            "That is the environment's own time. More environment.processes (now {processes}) would run more \
             episodes at once."
        );
    }
    let mut remedies = Vec::new();
    for (index, reward) in config.reward.iter().enumerate() {
        let name = &reward.name;
        remedies.push(match &reward.kind {
            RewardKind::External(program) if !reward.kind.rule().scores_whole_steps() => format!(
                "More processes for the reward {name} (reward.{index}.slots, now {}) would shorten it.",
                program.slots
            ),
            RewardKind::Python(python) => python_remedy(name, index, python),
            RewardKind::Code(code) => format!(
                "Endless loops take the longest in the reward {name}; a lower reward.{index}.timeout_s (now {}) would shorten them.",
                code.timeout_s
            ),
            RewardKind::LlmJudge(judge) => format!(
                "More concurrent requests to the judge {name} (reward.{index}.slots, now {}) would shorten it.",
                judge.slots
            ),
            RewardKind::External(_) | RewardKind::Caller(_) => format!(
                "The reward {name} gets a whole step in one call, so it must parallelise its own work."
            ),
            _ => continue,
        });
    }
    if remedies.is_empty() {
        return "It includes writing the journal, so a faster disk for run.dir or more cores for the \
                coordinator would shorten it."
            .to_owned();
    }
    remedies.join("\n")
}

/// A function that gets a whole step in one call keeps only one process busy.
fn python_remedy(name: &str, index: usize, python: &Python) -> String {
    let processes = format!(
        "More processes for the reward {name} (reward.{index}.slots, now {}) would shorten it",
        python.slots
    );
    let split = format!(
        "only with reward.{index}.per=completion, which a fork can set if the function scores each \
         completion independently"
    );
    match python.per {
        Some(RequestScope::Completion) => format!("{processes}."),
        Some(RequestScope::Step) => format!("{processes}, but {split}."),
        None => format!("{processes}. If it takes a batch, as TRL's do, they help {split}."),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tina_metrics::Metrics;
    use tina_proto::v1::{RewardRecord, WorkerActivity};

    use super::*;

    fn advice(step: &StepRecord, sets: &[&str]) -> String {
        let text = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                    learner.micro_batch_tokens = 1000\nreward = [{ kind = 'numeric' }]";
        let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
        let config = RunConfig::parse(text, "test", Path::new("/"), &sets, |_, _| ()).unwrap();
        assert_eq!(
            bottleneck(&vec![step.clone(); MIN_STEPS - 1], &config),
            None
        );
        bottleneck(&vec![step.clone(); MIN_STEPS], &config).unwrap()
    }

    fn step(sample: f64, score: f64, train: f64) -> StepRecord {
        StepRecord {
            rewards: vec![RewardRecord::default()],
            phases: Some(PhaseTimes {
                sample,
                score,
                train,
                evaluate: 100.0,
                wait: 100.0,
                ..Default::default()
            }),
            metrics: Metrics::from([(Metric::SamplingWithExtraWorker, 0.6)]),
            ..Default::default()
        }
    }

    #[test]
    fn slow_scoring_asks_for_reward_processes_and_not_for_workers() {
        let program = "reward=[{kind='numeric'},{kind='external',name='tests',command=['sh']}]";
        assert_eq!(
            advice(&step(0.5, 9.0, 0.5), &[program]),
            "Scoring takes 90 % of the time of a step. More processes for the reward tests \
             (reward.1.slots, now 1) would shorten it."
        );
    }

    #[test]
    fn processes_for_a_batch_function_are_suggested_together_with_smaller_calls() {
        for (per, needs_split) in [
            ("", true),
            (",per='step'", true),
            (",per='completion'", false),
        ] {
            let function = format!("reward=[{{kind='python',path='r.py'{per}}}]");
            let text = advice(&step(0.5, 9.0, 0.5), &[&function]);
            assert!(text.contains("reward.0.slots"), "{text}");
            assert_eq!(
                text.contains("reward.0.per=completion"),
                needs_split,
                "{text}"
            );
        }
    }

    #[test]
    fn a_worker_is_suggested_only_if_the_forecast_gains_from_it() {
        let mut step = step(9.0, 0.0, 1.0);
        assert!(advice(&step, &[]).ends_with("would shorten it by about 40 %."));
        step.metrics.set(Metric::SamplingWithExtraWorker, 0.95);
        assert!(advice(&step, &[]).contains("would hardly shorten it"));
    }

    #[test]
    fn a_rank_needs_a_micro_batch_of_its_own() {
        let with_tokens = |tokens_forwarded| StepRecord {
            metrics: Metrics::from([(Metric::TokensForwarded, tokens_forwarded)]),
            ..step(1.0, 0.0, 9.0)
        };
        let many = advice(&with_tokens(4000.0), &[]);
        assert!(many.ends_with("(learner.ranks = 2) would shorten it."));
        assert!(advice(&with_tokens(900.0), &[]).contains("micro_batch_tokens"));
    }

    /// Returns a step of 64 completions whose one worker, on the learner's device, samples for 6 s.
    fn measured_step(passes: u32, fixed_pass_seconds: f64) -> StepRecord {
        let mut step = step(6.0, 0.0, 4.0);
        step.phases.as_mut().unwrap().evaluate = 0.0;
        step.metrics
            .set(Metric::CompletionTokensMean, f64::from(passes / 2));
        step.metrics
            .set(Metric::CompletionTokensMax, f64::from(passes));
        step.metrics
            .set(Metric::TokensSampled, 64.0 * f64::from(passes / 2));
        step.activity = vec![WorkerActivity {
            busy_seconds: 6.0,
            passes: passes.into(),
            fixed_pass_seconds,
            shares_learner_device: true,
            ..Default::default()
        }];
        step
    }

    #[test]
    fn staleness_is_suggested_if_workers_have_their_own_devices() {
        let mut step = measured_step(10, 0.0);
        assert!(!advice(&step, &[]).contains("staleness"));
        step.activity[0].shares_learner_device = false;
        let text = advice(&step, &[]);
        assert!(text.contains("about 60 % of the present time"), "{text}");
        assert!(!advice(&step, &["algorithm.max_staleness=1"]).contains("layout"));
    }

    #[test]
    fn staleness_is_suggested_on_a_shared_device_only_if_the_fixed_cost_of_passes_dominates() {
        let text = advice(&measured_step(1000, 0.005), &[]);
        // Five steps share the 5 s of their passes.
        let expected = "The fastest and cheapest layout is the same devices, staleness 4 (--set \
                        algorithm.max_staleness=4): about 60 % of the present time.";
        assert!(
            text.ends_with(&format!("{expected}\n{OFF_POLICY_CAVEAT}")),
            "{text}"
        );
        assert!(!advice(&measured_step(10, 0.005), &[]).contains("layout"));
    }

    #[test]
    fn staleness_is_not_suggested_if_it_is_forbidden_or_cannot_enlarge_the_batch() {
        let mut step = measured_step(1000, 0.005);
        for key in ["algorithm.logprob_temperature=1.0", "rollout.slots=2"] {
            assert!(!advice(&step, &[key]).contains("layout"), "{key}");
        }
        step.activity[0].kv_limit_tokens = 3000;
        assert!(!advice(&step, &[]).contains("layout"));
    }

    #[test]
    fn a_cpu_learner_that_reuses_activations_would_lose_them_to_staleness() {
        let mut step = measured_step(1000, 0.005);
        step.metrics.set(Metric::SecondsBackward, 4.0);
        assert!(!advice(&step, &[]).contains("layout"));
    }

    #[test]
    fn records_without_passes_suggest_no_pipelining() {
        let mut step = measured_step(0, 0.0);
        step.metrics.set(Metric::CompletionTokensMean, 500.0);
        assert!(!advice(&step, &[]).contains("layout"));
    }
}
