//! Measures one LoRA training step with the learner's trainer.

use std::{sync::Arc, time::Instant};

use serde_json::{Value, json};
use tina_learner::{
    LearnerRun,
    batch::{Batch, Group, ScoredSample, Staleness},
    checkpoint::CheckpointStore,
    settings::{Settings, TrainSettings},
};
use tina_model::Distribution;
use tina_trainer::{Progress, TrainingSequence};

use crate::{Result, peak_mib, side::BenchModel};

/// A training workload of random tokens, in which every completion has a non-zero advantage.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Training {
    /// Number of sequences in the step
    #[arg(long)]
    pub(crate) sequences: usize,
    /// Number of sequences that share a prompt
    #[arg(long)]
    pub(crate) group: usize,
    /// Tokens per prompt
    #[arg(long)]
    pub(crate) prompt: usize,
    /// Tokens per completion
    #[arg(long)]
    pub(crate) completion: usize,
    /// Number of sequences in the untimed step that runs first
    #[arg(long)]
    pub(crate) warm_up: usize,
}

/// Measures the duration of the step and of its phases, in seconds.
pub(crate) fn measure(model: &BenchModel, training: &Training) -> Result<Value> {
    let mut config = model.config.clone();
    // With truncated completions masked out of the loss, the function `group` can add a truncated
    // dummy completion that gives a single real completion a non-zero advantage.
    config.algorithm.mask_truncated = true;
    // The sampler's log-probs are made up.
    config.learner.max_logprob_mismatch = 0.0;
    let settings = Settings {
        adapter_transport: tina_config::AdapterTransport::Grpc,
        run_id: String::new(),
        run_dir: String::new(),
        source: config.model.source.parse()?,
        longer_context: config.model.longer_context(),
        dtype: config.model.dtype,
        max_sequence_tokens: training.prompt + training.completion,
        max_prompt_tokens: training.prompt,
        batch_sizes: config.batch_sizes(training.prompt + training.completion),
        train: TrainSettings::new(config, model.probe()),
        loaded_with: Default::default(),
    };
    let loaded = tina_learner::LearnerModel {
        settings,
        decoder: model.decoder.clone(),
        digest: String::new(),
        grammars: None,
        ranks: None,
        teacher: None,
    };
    let mut run = LearnerRun::open(loaded, CheckpointStore::new("unused", ""), None)?;
    let mut step = |sequences: usize| {
        let batch = Batch {
            version: run.version.clone(),
            groups: groups(model, training, sequences)?,
            held_out: Vec::new(),
            imitated: Vec::new(),
        };
        let began = Instant::now();
        let result = run.step(&batch, &Progress::default())?;
        let (seconds, metrics) = (began.elapsed(), result.metrics.unwrap_or_default());
        if metrics.completions_trained() as usize != sequences {
            let trained = metrics.completions_trained();
            return Err(format!(
                "the benchmark step trained on {trained} sequences instead of {sequences}"
            )
            .into());
        }
        Result::Ok((seconds.as_secs_f64(), metrics))
    };
    step(training.warm_up.clamp(1, training.sequences))?;
    let (seconds, metrics) = step(training.sequences)?;
    let work = (model.token_work()).training(metrics.tokens_forwarded(), metrics.tokens_trained());
    Ok(json!({
        "seconds": seconds,
        "seconds_multiply_adds": work / seconds,
        "forward_seconds": metrics.seconds_forward(),
        "backward_seconds": metrics.seconds_backward(),
        "optimizer_seconds": metrics.seconds_optimizer(),
        "peak_mib": peak_mib("self"),
        "numerics": model.decoder.numerics(),
    }))
}

/// Builds groups of random completions, with the log-probs that a rollout worker would have
/// recorded.
fn groups(model: &BenchModel, training: &Training, sequences: usize) -> Result<Vec<Group>> {
    let mut seeds = 1..;
    let mut random = |count| model.random_tokens(seeds.next().unwrap_or_default(), count);
    let mut groups = Vec::new();
    for first in (0..sequences).step_by(training.group) {
        let prompt = random(training.prompt);
        let mut completions = Vec::new();
        for _ in first..sequences.min(first + training.group) {
            let tokens = random(training.completion);
            let whole = [&prompt[..], &tokens].concat();
            let found = (model.decoder).sequence_log_probs(&whole, None, &Distribution::FULL)?;
            completions.push((tokens, found[prompt.len() - 1..].to_vec()));
        }
        groups.push(group(first as u64, prompt, completions));
    }
    Ok(groups)
}

/// Builds a GRPO group in which every completion has a non-zero advantage. A non-zero advantage
/// needs at least two different rewards, so a group with one completion gets a second, truncated
/// completion, which is masked out of the forward pass and the loss.
fn group(id: u64, prompt: Vec<u32>, mut completions: Vec<(Vec<u32>, Vec<f32>)>) -> Group {
    let count = completions.len();
    if count == 1 {
        completions.push((vec![0], vec![0.0]));
    }
    let prompt: Arc<[u32]> = prompt.into();
    let sample = |(index, (tokens, logprobs)): (usize, (Vec<u32>, Vec<f32>))| ScoredSample {
        index: index as u32,
        sequences: vec![TrainingSequence {
            logprobs: logprobs.into(),
            ..TrainingSequence::new(prompt.clone(), tokens)
        }],
        // The rewards are distinct, and none equals their mean.
        reward: Some(((index + 1) as f64).ln()),
        truncated: index >= count,
        staleness: Staleness::default(),
    };
    Group {
        id,
        samples: completions.into_iter().enumerate().map(sample).collect(),
        entropy_coef: 0.0,
    }
}

#[cfg(test)]
mod tests {
    use tina_config::Advantage;
    use tina_trainer::advantage;

    use super::*;

    fn advantages(group: &Group) -> Vec<f64> {
        let rewards = group.samples.iter().map(|sample| sample.reward).collect();
        advantage::advantages(&[rewards], Advantage::Group).remove(0)
    }

    #[test]
    fn every_completion_has_a_nonzero_advantage_for_any_group_size() {
        let completion = || (vec![5, 6], vec![-1.0, -2.0]);
        for count in 1..=16 {
            let group = group(0, vec![1], (0..count).map(|_| completion()).collect());
            let trained = group.samples.iter().zip(advantages(&group));
            let trained: Vec<f64> = trained
                .filter(|(sample, _)| !sample.truncated)
                .map(|(_, advantage)| advantage)
                .collect();
            assert_eq!(trained.len(), count);
            assert!(trained.iter().all(|a| a.abs() > 1e-3), "{trained:?}");
        }
    }
}
