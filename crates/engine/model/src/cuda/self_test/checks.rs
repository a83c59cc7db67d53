//! The computations that the self-test runs on both devices.
//!
//! Each check needs only a few kernels that the earlier ones didn't, so the first one that fails
//! points at its cause. The tolerances are several times the errors of bf16 on a healthy GPU.

mod optimizer;
mod top_k;

use std::{collections::BTreeSet, fmt, sync::Arc};

use tina_model_files::{Dtype, ModelError, Result};

use super::miniature::Miniature;
use crate::{
    Adapter, AllowedTokens, Decoder, Device, Distribution, Dropout, ForwardOptions, Gpu, KvCache,
    LoadOptions, PackedRows, SampleSpec, Sampled, SamplingScratch, SavePolicy, SavedActivations,
    Target,
    cuda::driver::dispatch::PORTABLE,
    kernels::{attention::PAGE, scatter::mix},
    vectors::{largest, relative_error, signed_values},
};

/// The error of a row of logits, relative to its L2 norm.
const LOGITS: f32 = 0.04;
/// The error of a log-prob, in nats.
const LOG_PROBS: f32 = 0.15;
/// The error of one LoRA matrix's gradient, relative to its L2 norm.
const GRADIENTS: f32 = 0.1;
/// The error of what both devices compute in f32 from the same inputs.
const F32: f32 = 1e-3;

/// Decoding attention handles 256 keys at a time, so this prompt needs two such splits.
const LONG_PROMPT: usize = 270;
/// Training attention handles up to 128 queries at a time, so this prompt needs two such tiles.
const TRAINING_PROMPT: usize = 140;
const SHORT_PROMPT: usize = 21;

#[derive(Clone, Debug)]
pub struct CheckResult {
    pub name: &'static str,
    /// How far the GPU's result is from the CPU's. It is NaN if the result contains NaN.
    pub error: f32,
    pub tolerance: f32,
    pub(super) reference: Reference,
    /// The kernels that ran during this check.
    pub launched: BTreeSet<String>,
}

impl CheckResult {
    pub fn has_passed(&self) -> bool {
        self.error <= self.tolerance
    }

    /// Whether the check takes the GPU's own logits as given, so that only sampling can fail it.
    pub(super) fn is_about_sampling(&self) -> bool {
        [SAMPLING, CONSTRAINED_SAMPLING, QUEUED_DECODING].contains(&self.name)
    }
}

impl fmt::Display for CheckResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, tolerance) = (self.name, self.tolerance);
        let error = if self.error < 1000.0 {
            format!("{:.3}", self.error)
        } else {
            format!("{:.0e}", self.error)
        };
        let reference = match self.reference {
            Reference::Cpu => "the CPU's",
            Reference::PortableKernels => "that of the portable kernels",
        };
        write!(
            f,
            "{name} differs from {reference} by {error}, where rounding explains up to {tolerance}"
        )
    }
}

/// A check has a name, a tolerance, and a function that returns its error.
#[derive(Clone, Copy)]
pub(super) struct Check(&'static str, f32, fn(&mut Pair) -> Result<f32>);

impl Check {
    pub(super) fn name(&self) -> &'static str {
        self.0
    }
}

const SAMPLING: &str = "sampling";
const QUEUED_DECODING: &str = "queued decoding";
const CONSTRAINED_SAMPLING: &str = "constrained sampling";

pub(super) const PREFILL: Check = Check("prefill", LOGITS, Pair::prefill);

pub(super) const INFERENCE: [Check; 7] = [
    PREFILL,
    Check(SAMPLING, F32, Pair::sampling),
    Check(CONSTRAINED_SAMPLING, F32, Pair::constrained_sampling),
    Check("decoding", LOGITS, Pair::decoding),
    Check("replayed decoding", LOGITS, Pair::replayed_decoding),
    Check("speculative decoding", LOGITS, Pair::speculative_decoding),
    Check(QUEUED_DECODING, F32, Pair::queued_decoding),
];

pub(super) const TRAINING: [Check; 7] = [
    Check("the sum of all probabilities", F32, Pair::normalization),
    Check("the forward pass of training", LOG_PROBS, Pair::forward),
    Check("the gradient", GRADIENTS, Pair::backward),
    Check("the gradient with dropout", GRADIENTS, Pair::dropout),
    Check("gradient accumulation", F32, Pair::accumulation),
    Check("the gradient's norm", F32, Pair::gradient_norm),
    Check("the update of AdamW", F32, Pair::adamw),
];

pub(super) const TOP_K: [Check; 3] = [
    Check("the top-k distribution", F32, Pair::top_k_log_probs),
    Check(
        "the selection of the top k tokens",
        F32,
        Pair::top_k_selection,
    ),
    Check(
        "the gradient of distillation",
        GRADIENTS,
        Pair::top_k_backward,
    ),
];

/// What a GPU's results are compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reference {
    Cpu,
    /// The same GPU without the kernels for Hopper. Both sides round to bf16 at the same places, so
    /// only half of each tolerance is allowed.
    PortableKernels,
}

/// Runs checks in their order, and stops after the first one that fails.
pub(super) fn run(
    gpu: &Arc<Gpu>,
    reference: Reference,
    miniature: &Miniature,
    options: &LoadOptions,
    checks: &[Check],
) -> Result<Vec<CheckResult>> {
    let (reference_options, strictness) = match reference {
        Reference::Cpu => (on_cpu(options), 1.0),
        Reference::PortableKernels => {
            let device = Device::Cuda(gpu.with_variant(PORTABLE)?);
            (
                LoadOptions {
                    device,
                    ..options.clone()
                },
                0.5,
            )
        }
    };
    let mut pair = Pair::new(miniature, &reference_options, options)?;
    let mut results = Vec::new();
    for &Check(name, tolerance, check) in checks {
        let (error, launched) = match reference {
            Reference::Cpu => gpu.trace(|| check(&mut pair)),
            // A trace waits for each kernel, which would hide a race between kernels that overlap.
            Reference::PortableKernels => (check(&mut pair), BTreeSet::new()),
        };
        let result = CheckResult {
            name,
            error: error?,
            tolerance: strictness * tolerance,
            reference,
            launched,
        };
        let has_passed = result.has_passed();
        results.push(result);
        if !has_passed {
            break;
        }
    }
    Ok(results)
}

/// The miniature model on both devices.
struct Pair {
    reference: Side,
    gpu: Side,
    training_prompt: usize,
}

/// The miniature model on one device, with the state that one check leaves for the next.
struct Side {
    // The cache and the activations are declared first, so that they are freed before the model.
    cache: KvCache,
    saved: Option<SavedActivations>,
    adapter: Adapter,
    decoder: Decoder,
}

fn on_cpu(options: &LoadOptions) -> LoadOptions {
    LoadOptions {
        device: Device::Cpu,
        dtype: match options.dtype {
            quantized @ Dtype::Blocks(_) => quantized,
            _ => Dtype::F32,
        },
        train: options.train,
    }
}

impl Pair {
    fn new(miniature: &Miniature, reference: &LoadOptions, options: &LoadOptions) -> Result<Self> {
        Ok(Self {
            reference: Side::new(miniature, reference)?,
            gpu: Side::new(miniature, options)?,
            // Quantized weights have other kernels for passes of more than 256 rows.
            training_prompt: match options.dtype {
                Dtype::Blocks(_) => LONG_PROMPT,
                _ => TRAINING_PROMPT,
            },
        })
    }

    /// Returns the largest relative error among the vectors that `compute` gives on both devices.
    fn compare(&mut self, compute: impl Fn(&mut Side) -> Result<Vec<Vec<f32>>>) -> Result<f32> {
        let (expected, found) = (compute(&mut self.reference)?, compute(&mut self.gpu)?);
        let errors = expected
            .iter()
            .zip(&found)
            .map(|(a, b)| relative_error(a, b));
        Ok(largest(errors))
    }

    fn prefill(&mut self) -> Result<f32> {
        self.compare(
            |side| Ok([side.logits_at_every_position()?, side.start_sequences()?].concat()),
        )
    }

    fn decoding(&mut self) -> Result<f32> {
        self.compare(|side| side.decode(1))
    }

    /// The first decoding step has captured a CUDA graph, which these steps replay.
    fn replayed_decoding(&mut self) -> Result<f32> {
        self.compare(|side| Ok([side.decode(2)?, side.decode_greedily(1)?].concat()))
    }

    /// Verifies two draft tokens of each sequence, rejects the second, and decodes on from there.
    fn speculative_decoding(&mut self) -> Result<f32> {
        self.compare(|side| {
            let verified = side.decode_greedily(3)?;
            for slot in 0..PROMPT_OF_SLOT.len() {
                side.cache.discard_last(slot, 1);
            }
            Ok([verified, side.decode(3)?].concat())
        })
    }

    /// A pass that was queued before its tokens were known must equal one that is given these tokens.
    fn queued_decoding(&mut self) -> Result<f32> {
        let side = &mut self.gpu;
        let sequences = PROMPT_OF_SLOT.len();
        // A pass is only queued if the pages for it are there already.
        side.cache.reserve(2 * sequences)?;
        side.cache.expect_next_pass(vec![0.0; sequences]);
        let first = side.greedy_tokens(&side.tokens(sequences, 21))?;
        let tokens: Vec<u32> = first.iter().map(|sampled| sampled.token).collect();

        if !side.cache.is_queued(0) {
            return Err(missing("queued pass"));
        }

        let queued = side.greedy_tokens(&tokens)?;
        for slot in 0..sequences {
            side.cache.discard_last(slot, 1);
        }
        let repeated = side.greedy_tokens(&tokens)?;
        if queued
            .iter()
            .zip(&repeated)
            .any(|(a, b)| a.token != b.token)
        {
            return Ok(f32::INFINITY);
        }
        Ok(largest(
            queued
                .iter()
                .zip(repeated)
                .map(|(a, b)| a.logprob - b.logprob),
        ))
    }

    fn sampling(&mut self) -> Result<f32> {
        self.gpu.sampling_error(&AllowedTokens::ALL)
    }

    fn constrained_sampling(&mut self) -> Result<f32> {
        let words = self.gpu.decoder.config().vocab_size.div_ceil(32) as u64;
        let bits: Vec<u32> = (1..=words).map(|word| mix(word) as u32).collect();
        self.gpu.sampling_error(&AllowedTokens::from_bits(&bits))
    }

    /// A softmax that misreads a few logits changes log-probs less than bf16 does. But the
    /// probabilities of all tokens at one position then don't add up to 1, or their entropies differ.
    fn normalization(&mut self) -> Result<f32> {
        // Sampling is over, and a small GPU needs the cache's memory for training.
        self.gpu.cache = self.gpu.decoder.new_cache(1, 1)?;
        let decoder = &self.gpu.decoder;
        let mut rows = PackedRows::new();
        rows.push_sequence(&self.gpu.tokens(4, 6));
        let mut saved = decoder.forward(&rows, None, &ForwardOptions::default())?;
        let tokens = 0..decoder.config().vocab_size as u32;
        let targets: Vec<Target> = tokens.map(|token| Target { row: 3, token }).collect();
        let scored = decoder.log_probs(&mut saved, &targets, &Distribution::FULL)?;
        let total: f64 = scored
            .iter()
            .map(|token| f64::from(token.logprob).exp())
            .sum();
        let spread = scored.iter().map(|token| token.entropy - scored[0].entropy);
        Ok(largest(spread.chain([total as f32 - 1.0])))
    }

    fn forward(&mut self) -> Result<f32> {
        let options = ForwardOptions {
            save: SavePolicy::ALL,
            dropout: None,
        };
        let mut errors = Vec::new();
        // Each completion gets a copy of its prompt's last KV page. An error in that copy only
        // stands out if the page holds the whole prompt.
        for prompt in [PAGE - 1, self.training_prompt] {
            let expected = self.reference.forward(prompt, &options)?;
            let found = self.gpu.forward(prompt, &options)?;
            errors.extend(expected.iter().zip(found).map(|(a, b)| a - b));
        }
        Ok(largest(errors.into_iter()))
    }

    fn backward(&mut self) -> Result<f32> {
        self.compare(Side::backward)
    }

    /// This check also covers activation checkpointing.
    fn dropout(&mut self) -> Result<f32> {
        let options = ForwardOptions {
            save: SavePolicy::INPUTS,
            dropout: Some(Dropout { p: 0.5, seed: 3 }),
        };
        self.compare(|side| {
            side.forward(SHORT_PROMPT, &options)?;
            side.backward()
        })
    }

    fn accumulation(&mut self) -> Result<f32> {
        self.compare(
            |Side {
                 decoder, adapter, ..
             }| {
                let count = adapter.gradient_count() as usize;
                let gradient =
                    |seed| decoder.gradients_from_values(adapter, &signed_values(count, seed));
                let mut sum = gradient(1)?;
                sum.add(gradient(2)?)?;
                Ok(vec![sum.to_values()?])
            },
        )
    }
}

/// The lengths of the completions that a training pass packs behind one prompt.
const COMPLETIONS: [usize; 3] = [30, 1, 7];
/// The prompt of each decoding sequence. Two of them share the pages of the long prompt.
const PROMPT_OF_SLOT: [usize; 3] = [0, 1, 0];

impl Side {
    fn new(miniature: &Miniature, options: &LoadOptions) -> Result<Self> {
        let decoder = Decoder::load(&miniature.config, miniature, options)?;
        Ok(Self {
            cache: decoder.new_cache(PROMPT_OF_SLOT.len(), LONG_PROMPT + 16)?,
            saved: None,
            // A clone would share the copy on the GPU with earlier attempts, which may be wrong.
            adapter: miniature.adapter.without_copies()?,
            decoder,
        })
    }

    fn tokens(&self, count: usize, seed: u64) -> Vec<u32> {
        let vocabulary = self.decoder.config().vocab_size as u64;
        let token = |index| (mix(seed << 32 | index) % vocabulary) as u32;
        (0..count as u64).map(token).collect()
    }

    fn rows(&self, logits: &[f32]) -> Vec<Vec<f32>> {
        let rows = logits.chunks_exact(self.decoder.config().vocab_size);
        rows.map(<[f32]>::to_vec).collect()
    }

    /// A prefill normally returns only its last logits, in which an error at one of the earlier
    /// positions would hardly show.
    fn logits_at_every_position(&self) -> Result<Vec<Vec<f32>>> {
        let (decoder, adapter) = (&self.decoder, Some(&self.adapter));
        let tokens = self.tokens(48, 1);
        let (mut rows, mut logits) = (Vec::new(), Vec::new());
        if let Device::Cuda(_) = decoder.device() {
            let mut take = |logits: &[f32]| rows.extend(self.rows(logits));
            decoder
                .backend
                .each_logits(decoder, &tokens, 0, adapter, &mut take)?;
            return Ok(rows);
        }
        let mut cache = decoder.new_cache(1, tokens.len())?;
        let mut prompt = decoder.open_prompt(&mut cache, &tokens)?;
        while prompt.remaining() > 0 {
            decoder.advance(
                &mut cache,
                &mut [(&mut prompt, 1)],
                &[],
                adapter,
                &mut logits,
            )?;
            rows.push(logits.clone());
        }
        Ok(rows)
    }

    /// Prefills two prompts, puts them into the cache's slots, and returns their last logits.
    fn start_sequences(&mut self) -> Result<Vec<Vec<f32>>> {
        let (long, short) = (self.tokens(LONG_PROMPT, 2), self.tokens(SHORT_PROMPT, 3));
        let prompts =
            self.decoder
                .prefill(&mut self.cache, &[&long, &short], Some(&self.adapter))?;
        for (slot, prompt) in PROMPT_OF_SLOT.into_iter().enumerate() {
            self.cache.attach(slot, &prompts[prompt].0)?;
        }
        Ok(prompts.into_iter().map(|(_, logits)| logits).collect())
    }

    fn decode(&mut self, seed: u64) -> Result<Vec<Vec<f32>>> {
        let tokens = self.tokens(PROMPT_OF_SLOT.len(), 10 + seed);
        let step: Vec<(usize, u32)> = tokens.into_iter().enumerate().collect();
        let mut logits = Vec::new();
        self.decoder
            .decode(&mut self.cache, &step, Some(&self.adapter), &mut logits)?;
        Ok(self.rows(&logits))
    }

    /// Returns the log-probs of the likeliest tokens. The tokens themselves aren't compared,
    /// because rounding decides between two that are almost equally likely.
    fn decode_greedily(&mut self, per_sequence: usize) -> Result<Vec<Vec<f32>>> {
        let tokens = self.tokens(PROMPT_OF_SLOT.len() * per_sequence, 20);
        let sampled = self.greedy_tokens(&tokens)?;
        Ok(vec![
            sampled.iter().map(|sampled| sampled.logprob).collect(),
        ])
    }

    /// Gives each sequence its share of `tokens`, and returns the likeliest token after each.
    fn greedy_tokens(&mut self, tokens: &[u32]) -> Result<Vec<Sampled>> {
        let per_sequence = tokens.len() / PROMPT_OF_SLOT.len();
        let step: Vec<(usize, &[u32])> = tokens.chunks(per_sequence).enumerate().collect();
        let greedy = SampleSpec {
            distribution: at_temperature(0.0),
            allowed: AllowedTokens::ALL,
            uniform: 0.0,
        };
        let (specs, mut logits) = (vec![greedy.clone(); per_sequence], Vec::new());
        let adapter = Some(&self.adapter);
        let next = self.decoder.next_tokens(
            &mut self.cache,
            &mut [],
            &step,
            &vec![&specs[..]; step.len()],
            adapter,
            &mut logits,
        )?;
        let mut scratch = SamplingScratch::default();
        let sampled = next
            .into_iter()
            .map(|next| next.token(&greedy, &mut scratch));
        Ok(sampled.collect())
    }

    /// Samples on this device and on the CPU from the same logits. Returns the largest difference
    /// of log-probs, or infinity if a token is wrong.
    fn sampling_error(&mut self, allowed: &AllowedTokens) -> Result<f32> {
        let tokens = self.tokens(8, 4);
        let prefilled = self
            .decoder
            .prefill(&mut self.cache, &[&tokens], Some(&self.adapter))?;
        let (prompt, logits) = prefilled.first().ok_or_else(|| missing("prompt"))?;
        let spec = |(distribution, uniform)| SampleSpec {
            distribution,
            allowed: allowed.clone(),
            uniform,
        };
        let specs: Vec<SampleSpec> = draws().map(spec).collect();
        self.decoder.sampling_error(prompt, logits, &specs, 1e-4)
    }

    /// Runs a training pass on one group. Returns the log-probs and entropies of its completions.
    fn forward(&mut self, prompt: usize, options: &ForwardOptions) -> Result<Vec<f32>> {
        // The previous pass is freed first, so that a small GPU never holds two.
        self.saved = None;
        let completions = COMPLETIONS.map(|length| self.tokens(length, 30 + length as u64));
        let mut rows = PackedRows::new();
        let targets = rows.push_group(
            &self.tokens(prompt, 5),
            &completions.each_ref().map(Vec::as_slice),
        );
        let mut saved = self.decoder.forward(&rows, Some(&self.adapter), options)?;
        let scored = self
            .decoder
            .log_probs(&mut saved, &targets.concat(), &at_temperature(0.9))?;
        self.saved = Some(saved);
        Ok(scored
            .iter()
            .flat_map(|token| [token.logprob, token.entropy])
            .collect())
    }

    /// Returns the gradient of each LoRA matrix for the last forward pass.
    fn backward(&mut self) -> Result<Vec<Vec<f32>>> {
        let saved = self.saved.take().ok_or_else(|| missing("forward pass"))?;
        self.gradients(saved, &signed_values(COMPLETIONS.iter().sum(), 3))
    }

    fn gradients(&self, saved: SavedActivations, logprob_grads: &[f32]) -> Result<Vec<Vec<f32>>> {
        let mut gradients = self.decoder.gradients();
        self.decoder
            .backward(saved, logprob_grads, &self.adapter, &mut gradients)?;
        let tensors = gradients
            .into_tensors(&self.adapter)?
            .ok_or_else(|| missing("gradient"))?;
        tensors
            .iter()
            .map(|tensor| Ok(tensor.flatten_all()?.to_vec1()?))
            .collect()
    }
}

fn at_temperature(temperature: f32) -> Distribution {
    Distribution {
        temperature,
        ..Distribution::FULL
    }
}

/// Returns a distribution of each kind, with a random number to draw from it. The truncated ones
/// keep few tokens, which makes it very unlikely that rounding moves their cutoff.
fn draws() -> impl Iterator<Item = (Distribution, f64)> {
    let peaked = at_temperature(0.3);
    [
        (at_temperature(0.0), 0.5),
        (Distribution::FULL, 0.23),
        (at_temperature(0.7), 0.81),
        (Distribution { top_k: 5, ..peaked }, 0.62),
        (
            Distribution {
                top_p: 0.5,
                ..peaked
            },
            0.37,
        ),
        (
            Distribution {
                min_p: 0.2,
                ..peaked
            },
            0.9,
        ),
    ]
    .into_iter()
}

fn missing(what: &str) -> ModelError {
    ModelError::Other(format!("the GPU's self-test has no {what} to check"))
}
