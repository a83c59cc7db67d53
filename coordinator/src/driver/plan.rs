//! Derives the scheduler's plan and the size limits for messages, sequences and adapters from the
//! config, the model and the dataset.

use std::{sync::Arc, time::Duration};

use tina_base::digest::sha256;
use tina_config::{RunConfig, RunLimit};
use tina_data::Prompt;
use tina_model::{ADAPTER_WEIGHTS, LoraConfig, ModelConfig, shared_prefix_len};
use tina_prepare::{SequenceError, SequenceUse, check_sequences};
use tina_proto::v1;
use tina_results::Comparison;
use tina_results::statistics::mean;
use tina_run::{
    EndReason, adapters::read_intact, folder::RunFolder, journal::ResumeState, open::find_adapter,
};
use tina_scheduler::{LocalWorker, RunSchedule, SchedulerPlan};

use super::{PreparedRun, save_schedule::kept_interval};
use crate::services::Limits;

/// The maximum length of the probe, a short token sequence whose log-probs the workers and the
/// learner compare to verify a weight sync. A few tokens suffice, because every weight affects the
/// log-probs. A short probe is also cheap to recompute at every step.
const PROBE_TOKENS: usize = 16;

/// The largest log-prob difference at which two adapters still count as identical when the numerics
/// differ (bf16 on two GPU models, or a GPU and a CPU).
const PROBE_TOLERANCE: f32 = 0.5;

/// The number of held-out prompts from which a standalone evaluation estimates the prompt length.
const TYPICAL_PROMPTS: usize = 16;

/// How late a second missed heartbeat may be before a worker counts as unresponsive.
const HEARTBEAT_SLACK: Duration = Duration::from_millis(250);

/// A config value that doesn't fit the model, the dataset or the run's past.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error(transparent)]
    Sequence(#[from] SequenceError),
    #[error(
        "{key}: the run has already reached this limit, at step {step} after {hours:.2} hours; set it higher to \
         continue"
    )]
    LimitReached {
        key: RunLimit,
        step: u64,
        hours: f64,
    },
}

/// Returns the run's maximum sequence length in tokens. Fails early on settings that the workers
/// and the learner would only reject after loading the model.
pub(super) fn longest_sequence(prepared: &PreparedRun) -> Result<u32, PlanError> {
    let usage = match prepared.caller() {
        Some(caller) => SequenceUse::Caller {
            episode_tokens: caller.options.episode_tokens,
        },
        None if prepared.trains() => SequenceUse::Training,
        None => SequenceUse::Evaluation,
    };
    let (config, text) = (&prepared.config, &prepared.text);
    Ok(check_sequences(config, text, &prepared.data, usage)?)
}

/// Refuses to resume a run that has already reached its time or cost limit, unless it lacks its last adapter.
pub(super) fn check_time(
    config: &RunConfig,
    folder: &RunFolder,
    resumed: &ResumeState,
) -> Result<(), PlanError> {
    let done = resumed.tail.last().map_or(0, |record| record.step);
    let Some(key) = reached_limit(config, resumed) else {
        return Ok(());
    };
    if done >= config.run.steps || lacks_last_adapter(folder, resumed) {
        return Ok(());
    }
    Err(PlanError::LimitReached {
        key,
        step: done,
        hours: resumed.counters.elapsed_seconds / 3600.0,
    })
}

fn reached_limit(config: &RunConfig, resumed: &ResumeState) -> Option<RunLimit> {
    let (seconds, key) = resumed.counters.time_limit(config)?;
    (resumed.counters.elapsed_seconds >= seconds).then_some(key)
}

fn end_after_rebuild(
    config: &RunConfig,
    folder: &RunFolder,
    resumed: &ResumeState,
) -> Option<EndReason> {
    let limit = reached_limit(config, resumed)?;
    lacks_last_adapter(folder, resumed).then(|| limit.into())
}

fn lacks_last_adapter(folder: &RunFolder, resumed: &ResumeState) -> bool {
    let Some(last) = resumed.tail.last() else {
        return false;
    };
    let latest = find_adapter("latest", folder.path()).ok();
    let is_behind = latest.is_none_or(|latest| latest.step.is_some_and(|step| step < last.step));
    is_behind || intact_adapter(folder, resumed).is_none()
}

/// Returns the digest of the last step's adapter, if the run's folder has that undamaged.
fn intact_adapter(folder: &RunFolder, resumed: &ResumeState) -> Option<[u8; 32]> {
    let version = resumed.restored.versions.last()?;
    read_intact(&folder.adapters(), *version).map(|_| version.digest)
}

/// Returns the prompts of the first step, or some of those that a standalone evaluation samples.
fn first_prompts(prepared: &PreparedRun) -> Vec<Arc<Prompt>> {
    if prepared.trains() {
        prepared.data.prompts_of_step(1)
    } else {
        prepared.data.held_out(TYPICAL_PROMPTS)
    }
}

/// Estimates how many tokens a worker prefills for a prompt. The prefix that all prompts share,
/// such as the system prompt, is cached.
fn prefill_tokens(prompts: &[Arc<Prompt>]) -> f64 {
    let pairs = prompts.array_windows();
    let shared = pairs.map(|[one, next]| shared_prefix_len(&one.tokens, &next.tokens));
    let shared = shared.min().unwrap_or(0);
    mean(prompts.iter().map(|one| (one.tokens.len() - shared) as f64))
}

/// Returns the probe: a prefix of the first prompt, whose log-probs verify that the workers and the
/// learner hold the same weights.
pub(super) fn probe(prepared: &PreparedRun) -> Vec<u32> {
    let prompts = first_prompts(prepared);
    let tokens = prompts.first().map(|prompt| prompt.tokens.clone());
    let mut probe = tokens.unwrap_or_default();
    probe.truncate(PROBE_TOKENS);
    // A single token has no log-prob. Prompts are that short when SFT trains on whole texts.
    if probe.len() == 1 {
        probe = probe.repeat(2);
    }
    probe
}

/// Returns the digest of the adapter in `adapters/latest`, if the run has a step of its own and the
/// adapter can be read.
fn saved_adapter(folder: &RunFolder, resumed: &ResumeState) -> Option<[u8; 32]> {
    if resumed.tail.last()?.step <= resumed.inherited_steps {
        return None;
    }
    let weights = folder.adapters().join("latest").join(ADAPTER_WEIGHTS);
    std::fs::read(weights).ok().map(|bytes| sha256(&bytes))
}

/// Returns the last step and the evaluations of a run that has `done` steps.
pub(super) fn schedule(config: &RunConfig, stop_after: Option<u64>, done: u64) -> RunSchedule {
    let steps = config.run.steps.min(stop_after.unwrap_or(u64::MAX));
    RunSchedule {
        steps,
        last_step_reason: if steps.max(done) < config.run.steps {
            EndReason::StopAfter
        } else {
            EndReason::Finished
        },
        eval_after_sft: if config.sft.evaluate && config.eval.after {
            config.end_of_sft()
        } else {
            None
        },
        eval_every: config.eval.every,
    }
}

pub(super) fn plan(
    prepared: &PreparedRun,
    folder: &RunFolder,
    resumed: &ResumeState,
) -> SchedulerPlan {
    let config = &prepared.config;
    let seconds = |value: f64| Duration::try_from_secs_f64(value).unwrap_or(Duration::MAX / 4);
    let cluster = &config.cluster;
    let fixed = prepared.fixed_policies().iter();
    let training = prepared.training();
    let stop_after = training.and_then(|training| training.stop_after);
    let done = resumed.tail.last().map_or(0, |record| record.step);
    let schedule = schedule(config, stop_after, done);
    let mut learner_gpus = config.learner_devices();
    learner_gpus.retain(|device| device.is_gpu());

    SchedulerPlan {
        steps: schedule.steps,
        last_step_reason: schedule.last_step_reason,
        stages: config.stage_schedule(),
        groups_per_step: config.algorithm.prompts_per_step,
        samples_per_group: config.algorithm.completions_per_prompt,
        prompt_tokens: prefill_tokens(&first_prompts(prepared)),
        max_tokens: config.max_tokens(),
        eval_max_tokens: config.eval_max_tokens(),
        eval_examples: prepared.eval_groups() as u32,
        eval_samples: config.eval.samples,
        eval_before: config.eval.before,
        eval_after: config.eval.after,
        eval_after_sft: schedule.eval_after_sft,
        eval_every: schedule.eval_every,
        // A script would get an evaluation that it hasn't asked for.
        eval_on_resume: prepared.caller().is_none()
            && resumed.evals.last().is_some_and(|eval| eval.superseded),
        waits_for_eval_results: true,
        is_paced: prepared.caller().is_some(),
        scores_whole_rounds: config.scores_whole_steps(),
        max_staleness: max_staleness(prepared),
        drain: config.drains(),
        max_resamples: config.algorithm.max_resamples,
        comparison: Comparison::new(config),
        stall_timeout: seconds(cluster.stall_timeout_s),
        worker_timeout: seconds(cluster.worker_timeout_s),
        // The learner gets more time, because its heaviest work can delay its heartbeats.
        learner_timeout: seconds(2.0 * cluster.worker_timeout_s),
        silence_timeout: 2 * Duration::from_millis(cluster.heartbeat_ms.into()) + HEARTBEAT_SLACK,
        sync_deadline: seconds(cluster.sync_timeout_s),
        start_timeout: seconds(cluster.start_timeout_s),
        progress_timeout: seconds(cluster.progress_timeout_s),
        learner_gpus,
        launched_workers: launched_workers(prepared),
        fixed_policies: fixed.map(|policy| policy.version).collect(),
        saved_adapter: saved_adapter(folder, resumed),
        intact_adapter: intact_adapter(folder, resumed),
        keep_every: kept_interval(config),
        ends_after_rebuild: end_after_rebuild(config, folder, resumed),
        settings_since: training
            .and_then(|training| training.history.settings.stages().last())
            .map(|stage| stage.after_step),
        episodes: config.has_environment() || prepared.caller_episode_tokens().is_some(),
        probe_tolerance: PROBE_TOLERANCE,
    }
}

/// Without a learner the policy never changes, so no rollout can be off-policy.
fn max_staleness(prepared: &PreparedRun) -> u64 {
    if prepared.trains() {
        prepared.config.algorithm.max_staleness
    } else {
        0
    }
}

fn launched_workers(prepared: &PreparedRun) -> usize {
    if prepared.launches() {
        prepared.config.rollout.workers.len()
    } else {
        0
    }
}

pub(super) fn limits(prepared: &PreparedRun, spec: &v1::RunSpec) -> Limits {
    let (config, model) = (&prepared.config, &prepared.text.config);
    Limits {
        vocab_size: model.vocab_size as u32,
        train_tokens: config.max_tokens(),
        eval_tokens: config.eval_max_tokens(),
        // Resampled groups are numbered after the original groups.
        groups: (config.algorithm.prompts_per_step)
            .saturating_mul(config.algorithm.max_resamples.saturating_add(1)),
        samples: config.algorithm.completions_per_prompt,
        sample_tokens: max_sample_tokens(prepared, spec),
        eval_problems: prepared.eval_groups() as u32,
        eval_samples: config.eval.samples,
        probe_logprobs: spec.probe_tokens.len().saturating_sub(1) as u32,
    }
}

/// The learner also reports on recorded steps, so the limit covers every config in the run's history.
fn max_sample_tokens(prepared: &PreparedRun, spec: &v1::RunSpec) -> u32 {
    let mut configs = vec![&*prepared.config];
    if let Some(training) = prepared.training() {
        configs.extend(
            training
                .history
                .settings
                .stages()
                .iter()
                .map(|stage| &stage.config),
        );
    }

    let limits = configs.into_iter().map(|config| {
        if config.has_environment() {
            config
                .max_tokens()
                .saturating_mul(config.environment.max_calls)
        } else if prepared.caller_episode_tokens().is_some() {
            spec.max_sequence_tokens
        } else {
            config.max_tokens()
        }
    });
    limits.max().unwrap_or(0)
}

/// Returns an upper bound on the adapter's size in bytes: its f32 weights plus headers.
pub(super) fn adapter_bytes(config: &RunConfig, model: &ModelConfig) -> u64 {
    let lora = LoraConfig::from(&config.lora);
    let headers = 1024 * lora.targets(model).map_or(0, |targets| targets.len());
    ((1 << 20) + headers + size_of::<f32>() * lora.parameter_count(model)) as u64
}

/// Returns the number of sequences that a worker samples concurrently. A per-worker setting
/// overrides `rollout.slots`.
pub(super) fn slots_of(config: &RunConfig, worker: &str) -> u32 {
    config
        .rollout
        .workers
        .iter()
        .enumerate()
        .find(|(index, _)| LocalWorker::id_of(*index) == worker)
        .and_then(|(_, section)| section.slots)
        .unwrap_or_else(|| config.slots())
}
