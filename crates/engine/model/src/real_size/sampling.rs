//! Compares prefill and a full batch of decoding sequences with the logits of whole texts, and token
//! sampling with the CPU's.

use tina_model_files::{ModelError, Result};

use super::{
    Comparison, Part,
    comparison::Tolerance,
    inputs::{Inputs, logits_from},
    repetition::repeat,
};
use crate::{
    Adapter, AllowedTokens, Device, Distribution, KvCache, PromptKv, SampleSpec,
    kernels::scatter::mix,
    vectors::{largest, logit_error, median},
};

/// The first step captures a CUDA graph, and the others replay it.
const STEPS: usize = 5;
const SMALL_CHUNK_TOKENS: usize = 64;
/// The error of a row of logits, relative to its spread.
const LOGITS: Tolerance = Tolerance {
    min: 0.01,
    max: 0.5,
};
/// Both devices sample from the same logits in f32, but sum a whole vocabulary in different orders.
const SAMPLING: f32 = 5e-3;

/// A prompt and the tokens that are decoded after it.
struct Text {
    tokens: Vec<u32>,
    prompt_tokens: usize,
    /// The logits after the prompt, and after each decoded token.
    expected: Vec<Vec<f32>>,
    /// The largest change of one of these rows that rounding causes.
    noise: f32,
    repetition: Option<Comparison>,
}

impl Text {
    fn new(inputs: &Inputs<'_>, length: usize, seed: u64) -> Result<Self> {
        let tokens = inputs.text(length, seed)?;
        let prompt_tokens = length - steps(inputs);
        let logits = |adapter: &Adapter| {
            logits_from(inputs.decoder, &tokens, prompt_tokens - 1, Some(adapter))
        };
        let part = Part::RepeatedForward { tokens: length };
        let (expected, repetition) = repeat(inputs, part, logits)?;
        let nudged = logits(&inputs.nudged)?;
        let noise = largest(expected.iter().zip(&nudged).map(|(a, b)| logit_error(a, b)));
        Ok(Self {
            tokens,
            prompt_tokens,
            expected,
            noise,
            repetition,
        })
    }

    fn prompt(&self) -> &[u32] {
        &self.tokens[..self.prompt_tokens]
    }
}

fn steps(inputs: &Inputs<'_>) -> usize {
    STEPS.min(inputs.sizes.sequence_tokens - 1)
}

/// Decodes `rows` sequences at once. They take turns among three texts of different lengths, so that
/// neighbouring rows differ, and yet only three references are needed.
pub(super) fn compare(inputs: &Inputs<'_>, rows: usize) -> Result<Vec<Comparison>> {
    let longest = inputs.sizes.sequence_tokens;
    let mut texts = Vec::new();
    for (seed, length) in (1..).zip([longest, longest * 4 / 9, longest / 13]) {
        texts.push(Text::new(inputs, length.max(steps(inputs) + 1), seed)?);
    }
    let noise = largest(texts.iter().map(|text| text.noise));
    let tolerance = LOGITS.for_noise(noise);

    let decoder = inputs.decoder;
    let mut cache = new_cache(inputs, &texts, rows)?;
    let prompts: Vec<&[u32]> = texts.iter().map(Text::prompt).collect();
    let prefilled = decoder.prefill(&mut cache, &prompts, Some(&inputs.adapter))?;

    let mut comparisons = Vec::new();
    for (text, (_, logits)) in texts.iter().zip(&prefilled) {
        comparisons.push(Comparison {
            part: Part::Prefill {
                tokens: text.prompt_tokens,
            },
            error: logit_error(&text.expected[0], logits),
            // A single row can be unusually sensitive to rounding, so it gets a wider margin.
            tolerance: 2.0 * tolerance,
        });
    }

    let (prompt, logits) = prefilled.first().ok_or(ModelError::AnotherDecoder)?;
    comparisons.push(compare_sampling(inputs, prompt, logits, rows)?);

    let prompts: Vec<PromptKv> = prefilled.into_iter().map(|(prompt, _)| prompt).collect();
    let errors = decoding_errors(inputs, cache, prompts, &texts, rows)?;
    let is_correct = |errors: &[f32]| largest(errors.iter().copied()) <= tolerance;
    // Decoding reads the keys and values that prefill has written, so either can be wrong.
    let is_prefill_wrong =
        !is_correct(&errors) && is_correct(&errors_after_small_chunks(inputs, &texts, rows)?);

    for (index, text) in texts.iter().enumerate().take(rows) {
        let tokens = text.prompt_tokens;
        let part = if is_prefill_wrong {
            Part::Prefill { tokens }
        } else {
            Part::Decoding { rows, tokens }
        };
        comparisons.push(Comparison {
            part,
            error: largest(errors[index..].iter().step_by(texts.len()).copied()),
            tolerance,
        });
    }
    comparisons.extend(texts.into_iter().filter_map(|text| text.repetition));
    Ok(comparisons)
}

fn new_cache(inputs: &Inputs<'_>, texts: &[Text], rows: usize) -> Result<KvCache> {
    // The prompts need pages too, even if fewer sequences use them.
    let slots = rows + texts.len();
    inputs
        .decoder
        .new_cache(slots, inputs.sizes.sequence_tokens)
}

/// Decodes again, after a prefill in chunks that are no larger than the self-test's.
fn errors_after_small_chunks(inputs: &Inputs<'_>, texts: &[Text], rows: usize) -> Result<Vec<f32>> {
    let (decoder, adapter) = (inputs.decoder, Some(&inputs.adapter));
    let mut cache = new_cache(inputs, texts, rows)?;
    let mut prompts = Vec::new();
    let mut logits = Vec::new();
    for text in texts {
        let mut prompt = decoder.open_prompt(&mut cache, text.prompt())?;
        while prompt.remaining() > 0 {
            let chunk = prompt.remaining().min(SMALL_CHUNK_TOKENS);
            decoder.advance(
                &mut cache,
                &mut [(&mut prompt, chunk)],
                &[],
                adapter,
                &mut logits,
            )?;
        }
        prompts.push(prompt.finish()?);
    }
    decoding_errors(inputs, cache, prompts, texts, rows)
}

/// Returns each sequence's median error over the steps. A defect spoils most steps, whereas rounding
/// has a large effect only at a few positions.
fn decoding_errors(
    inputs: &Inputs<'_>,
    mut cache: KvCache,
    prompts: Vec<PromptKv>,
    texts: &[Text],
    rows: usize,
) -> Result<Vec<f32>> {
    let decoder = inputs.decoder;
    for (slot, prompt) in (0..rows).zip(prompts.iter().cycle()) {
        cache.attach(slot, prompt)?;
    }

    let mut errors = vec![Vec::new(); rows];
    let mut logits = Vec::new();
    for step in 0..steps(inputs) {
        let next = texts
            .iter()
            .cycle()
            .map(|text| text.tokens[text.prompt_tokens + step]);
        let batch: Vec<(usize, u32)> = (0..rows).zip(next).collect();
        decoder.decode(&mut cache, &batch, Some(&inputs.adapter), &mut logits)?;

        let found = logits.chunks_exact(decoder.config().vocab_size);
        for ((errors, found), text) in errors.iter_mut().zip(found).zip(texts.iter().cycle()) {
            errors.push(logit_error(&text.expected[step + 1], found));
        }
    }
    Ok(errors.into_iter().map(median).collect())
}

/// Samples a token for each row from the same logits, with and without truncation and a constraint.
fn compare_sampling(
    inputs: &Inputs<'_>,
    prompt: &PromptKv,
    logits: &[f32],
    rows: usize,
) -> Result<Comparison> {
    let words = logits.len().div_ceil(32) as u64;
    let bits: Vec<u32> = (1..=words).map(|word| mix(word) as u32).collect();
    let constraint = AllowedTokens::from_bits(&bits);
    let mut truncated = Distribution {
        temperature: 0.7,
        ..Distribution::FULL
    };
    match inputs.decoder.device() {
        // PyTorch's 16-bit logits have ties, which its top-p keeps together, unlike the CPU's.
        Device::Torch(_) => truncated.min_p = 0.05,
        Device::Cpu | Device::Cuda(_) => truncated.top_p = 0.95,
    }
    let kinds = [
        (Distribution::FULL, AllowedTokens::ALL),
        (truncated, AllowedTokens::ALL),
        (Distribution::FULL, constraint),
    ];

    let mut specs = Vec::with_capacity(rows);
    for (row, (distribution, allowed)) in (1..=rows as u64).zip(kinds.into_iter().cycle()) {
        specs.push(SampleSpec {
            distribution,
            allowed,
            uniform: (mix(row) % 900 + 50) as f64 / 1000.0,
        });
    }
    let slack = f64::from(SAMPLING);
    Ok(Comparison {
        part: Part::Sampling { rows },
        error: inputs
            .decoder
            .sampling_error(prompt, logits, &specs, slack)?,
        tolerance: SAMPLING,
    })
}
