//! Validates the coordinator's messages before any memory is allocated for them.

use std::sync::Arc;

use tina_config::{
    AdapterSwap, ConfigError, MAX_SLOTS, MAX_STOP_BYTES, MAX_STOPS, Reload, RunConfig,
};
use tina_model::{LoraConfig, ModelConfig, kernels::distribution::OutOfRange};
use tina_proto::{
    v1::{RunSpec, Sample, SampleFailed, SamplingParams},
    version::BadDigest,
};
use tina_sampler::{Request, sampling_distribution};

/// The maximum number of completions that one message from the coordinator may request.
const MAX_INDICES: usize = 4096;

/// The coordinator's Welcome doesn't fit the model, or this build of Tina.
#[derive(Debug, thiserror::Error)]
pub enum SpecError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("sequences of {tokens} tokens don't fit: the model supports 2 to {max} positions")]
    SequenceLength { tokens: usize, max: usize },
    #[error(
        "a probe of {tokens} tokens is invalid: it must have 2 to {max} tokens (the probe is the test sequence that verifies weight sync)"
    )]
    ProbeLength { tokens: usize, max: usize },
    #[error("probe: {0}")]
    ProbeToken(#[source] OutsideVocabulary),
    #[error(
        "{0} slots are invalid: the number must be 1 to {MAX_SLOTS} (a slot is one concurrently sampled sequence)"
    )]
    Slots(u32),
}

/// A sampling request from the coordinator is invalid.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("{0} samples requested; the number must be 1 to {MAX_INDICES}")]
    SampleCount(usize),
    #[error(
        "the prompt has {tokens} tokens; it must have 1 to {max} to leave room for a completion"
    )]
    PromptLength { tokens: usize, max: usize },
    #[error("prompt: {0}")]
    PromptToken(#[source] OutsideVocabulary),
    #[error("the prompt key has {0} bytes, not 32")]
    KeyLength(usize),
    #[error("the sampling request has no policy version")]
    NoVersion,
    #[error(transparent)]
    BadDigest(#[from] BadDigest),
    #[error("no sampling parameters")]
    NoParams,
    #[error(transparent)]
    Distribution(#[from] OutOfRange),
    #[error("max_tokens {max_tokens} is invalid: it must be 1 to {max} in this run")]
    MaxTokens { max_tokens: usize, max: usize },
    #[error("more than {MAX_STOPS} stop tokens or stop strings")]
    TooManyStops,
    #[error("stop: {0}")]
    StopToken(#[source] OutsideVocabulary),
    #[error("a stop string must have 1 to {MAX_STOP_BYTES} bytes")]
    StopLength,
}

#[derive(Debug, thiserror::Error)]
#[error("token id {token} is outside the vocabulary of {vocab_size}")]
pub struct OutsideVocabulary {
    token: u32,
    vocab_size: usize,
}

/// The run specification from the coordinator's Welcome message, with its config parsed.
#[derive(Clone, Debug)]
pub struct ParsedRunSpec {
    pub spec: RunSpec,
    pub config: RunConfig,
}

impl ParsedRunSpec {
    pub fn parse(spec: RunSpec) -> Result<Self, SpecError> {
        let config = RunConfig::from_toml(&spec.config)?;
        Ok(Self { spec, config })
    }

    /// Whether a model and an engine that were loaded for this run can be reused for `other`.
    pub(crate) fn is_compatible_with(&self, other: &Self) -> bool {
        let (a, b) = (&self.spec, &other.spec);
        a.run_id == b.run_id
            && a.probe_tokens == b.probe_tokens
            && a.max_sequence_tokens == b.max_sequence_tokens
            && a.suite_digests == b.suite_digests
            && self.config.loaded_with(Reload::Workers) == other.config.loaded_with(Reload::Workers)
    }
}

/// The validated settings that a rollout worker needs from the run specification.
#[derive(Clone, Debug, PartialEq)]
pub struct RunPlan {
    pub seed: u64,
    pub lora: LoraConfig,
    pub probe: Vec<u32>,
    pub vocab_size: usize,
    /// The maximum length of a prompt plus its completion, in tokens.
    pub max_sequence_tokens: usize,
    /// How a new adapter replaces the old one while completions are being sampled.
    pub swap: AdapterSwap,
}

/// Checks the coordinator's specification against the model. The error names the part that is
/// wrong.
pub fn run_plan(run: &ParsedRunSpec, model: &ModelConfig) -> Result<RunPlan, SpecError> {
    let ParsedRunSpec { spec, config } = run;
    let longest = spec.max_sequence_tokens as usize;
    if longest < 2 || longest > model.max_positions {
        return Err(SpecError::SequenceLength {
            tokens: longest,
            max: model.max_positions,
        });
    }

    let probe = &spec.probe_tokens;
    if probe.len() < 2 || probe.len() > longest {
        return Err(SpecError::ProbeLength {
            tokens: probe.len(),
            max: longest,
        });
    }
    in_vocabulary(probe, model.vocab_size).map_err(SpecError::ProbeToken)?;

    Ok(RunPlan {
        seed: config.run.seed,
        lora: LoraConfig::from(&config.lora),
        probe: probe.clone(),
        vocab_size: model.vocab_size,
        max_sequence_tokens: longest,
        swap: config.adapter_swap(),
    })
}

/// Validates a sampling command. Returns the request and the indices of the wanted samples, or the
/// failure message for the coordinator.
pub fn sample(sample: Sample, plan: &RunPlan) -> Result<(Arc<Request>, Vec<u32>), SampleFailed> {
    let group_id = sample.group_id;
    let mut sample_indices = sample.sample_indices.clone();
    match request(sample, plan) {
        Ok(request) => Ok((Arc::new(request), sample_indices)),
        Err(problem) => {
            sample_indices.truncate(MAX_INDICES);
            Err(SampleFailed {
                group_id,
                sample_indices,
                error: format!("group {group_id}: {problem}"),
            })
        }
    }
}

fn request(sample: Sample, plan: &RunPlan) -> Result<Request, RequestError> {
    let count = sample.sample_indices.len();
    if !(1..=MAX_INDICES).contains(&count) {
        return Err(RequestError::SampleCount(count));
    }

    let prompt = sample.prompt_tokens;
    let max = plan.max_sequence_tokens - 1;
    let tokens = prompt.len();
    if !(1..=max).contains(&tokens) {
        return Err(RequestError::PromptLength { tokens, max });
    }
    in_vocabulary(&prompt, plan.vocab_size).map_err(RequestError::PromptToken)?;

    let version = sample.version.ok_or(RequestError::NoVersion)?;
    version.checked_digest()?;
    let params = sample.params.ok_or(RequestError::NoParams)?;
    check_params(&params, plan)?;

    let key = sample.prompt_key;
    let wrong_key = |key: Vec<u8>| RequestError::KeyLength(key.len());
    Ok(Request {
        id: sample.group_id,
        prompt,
        prompt_key: key.try_into().map_err(wrong_key)?,
        params,
        version: Some(version),
        exact: sample.exact,
    })
}

fn check_params(params: &SamplingParams, plan: &RunPlan) -> Result<(), RequestError> {
    sampling_distribution(params).check()?;
    let max_tokens = params.max_tokens as usize;
    let max = plan.max_sequence_tokens;
    if !(1..=max).contains(&max_tokens) {
        return Err(RequestError::MaxTokens { max_tokens, max });
    }

    if params.stop_token_ids.len() > MAX_STOPS || params.stop.len() > MAX_STOPS {
        return Err(RequestError::TooManyStops);
    }
    in_vocabulary(&params.stop_token_ids, plan.vocab_size).map_err(RequestError::StopToken)?;
    let fits = |stop: &String| (1..=MAX_STOP_BYTES).contains(&stop.len());
    if !params.stop.iter().all(fits) {
        return Err(RequestError::StopLength);
    }
    Ok(())
}

fn in_vocabulary(tokens: &[u32], vocab_size: usize) -> Result<(), OutsideVocabulary> {
    match tokens.iter().find(|&&token| token as usize >= vocab_size) {
        Some(&token) => Err(OutsideVocabulary { token, vocab_size }),
        None => Ok(()),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use tina_model::LoraModule;
    use tina_proto::v1::PolicyVersion;

    use super::*;

    pub(crate) fn plan() -> RunPlan {
        RunPlan {
            seed: 1,
            lora: LoraConfig {
                rank: 2,
                alpha: 4.0,
                dropout: 0.0,
                rslora: false,
                target_modules: vec![LoraModule::Q],
            },
            probe: vec![1, 2, 3],
            vocab_size: 100,
            max_sequence_tokens: 50,
            swap: AdapterSwap::Drain,
        }
    }

    pub(crate) fn good_sample() -> Sample {
        Sample {
            group_id: 9,
            prompt_tokens: vec![1, 2, 3],
            sample_indices: vec![0, 1],
            prompt_key: vec![7; 32],
            params: Some(SamplingParams {
                temperature: 1.0,
                top_p: 1.0,
                max_tokens: 10,
                ..SamplingParams::default()
            }),
            version: Some(PolicyVersion::from_bytes(0, b"adapter")),
            exact: false,
        }
    }

    #[test]
    fn a_good_sample_passes_as_it_is() {
        let (request, indices) = sample(good_sample(), &plan()).unwrap();
        assert_eq!(
            (request.id, &request.prompt[..], &indices[..]),
            (9, &[1, 2, 3][..], &[0, 1][..])
        );
    }

    #[test]
    fn each_bad_part_of_a_sample_is_named() {
        type Spoil = fn(&mut Sample);
        fn params(sample: &mut Sample) -> &mut SamplingParams {
            sample.params.as_mut().unwrap()
        }
        let cases: [(Spoil, &str); 16] = [
            (|s| s.prompt_tokens.clear(), "prompt has 0"),
            (|s| s.prompt_tokens = vec![1; 50], "prompt has 50"),
            (|s| s.prompt_tokens = vec![100], "token id 100"),
            (|s| s.sample_indices.clear(), "0 samples"),
            (|s| s.sample_indices = (0..5000).collect(), "5000 samples"),
            (|s| s.prompt_key = vec![1; 31], "31 bytes"),
            (|s| s.version = None, "version"),
            (
                |s| {
                    s.version = Some(PolicyVersion {
                        step: 1,
                        digest: vec![1],
                    })
                },
                "digest",
            ),
            (|s| s.params = None, "parameters"),
            (|s| params(s).temperature = f32::NAN, "temperature"),
            (|s| params(s).temperature = -1.0, "temperature"),
            (|s| params(s).top_p = 0.0, "top_p"),
            (|s| params(s).min_p = 1.0, "min_p"),
            (|s| params(s).max_tokens = 51, "max_tokens 51"),
            (
                |s| params(s).stop_token_ids = vec![100],
                "stop: token id 100",
            ),
            (|s| params(s).stop = vec![String::new()], "stop string"),
        ];
        for (spoil, words) in cases {
            let mut bad = good_sample();
            spoil(&mut bad);
            let failed = sample(bad, &plan()).unwrap_err();
            assert!(failed.error.contains(words), "{words}: {}", failed.error);
            assert_eq!(failed.group_id, 9);
            assert!(failed.sample_indices.len() <= MAX_INDICES);
        }
    }
}
