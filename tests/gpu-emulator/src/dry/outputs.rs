//! Invents the results that the host reads: tokens, log-probs and gradients.
//!
//! Tokens are uniformly random, so speculative decoding finds nothing to draft. They follow from the
//! host's random numbers, like real ones.

use std::collections::HashMap;
use std::thread::{self, ThreadId};

use super::Settings;
use super::arguments::{Arguments, CACHE_ROWS, read_int, read_structs};
use crate::fault::Result;
use crate::memory::Memory;

/// The kernel that ends a sampling pass.
pub(super) const SAMPLE: &str = "sample_tokens";

/// Every token has this log-prob, so that workers and the learner agree.
const LOGPROB: f32 = -0.5;
const ENTROPY: f32 = 1.0;
/// Each partial sum of the gradient's squares has this value.
const SUM_OF_SQUARES: f32 = 1e-6;
/// Tokens come from the middle half of this many ids, because special tokens are at either end.
const MAX_VOCABULARY: i32 = 1 << 14;
/// A completion ends at the latest this many standard deviations above the median.
const MAX_DEVIATIONS: f64 = 4.0;
/// An invented gradient repeats after this many values.
const NOISE_PERIOD: u32 = 4099;

/// The device addresses of a sampling pass's inputs, which its earlier kernels reveal.
#[derive(Default)]
struct PassInputs {
    tokens: u64,
    /// The position and the sequence of each row.
    rows: Option<u64>,
    /// The indices of the rows that get logits.
    logit_rows: u64,
}

#[derive(Default)]
pub(super) struct Outputs {
    eos_token: i32,
    end_probabilities: Vec<f64>,
    /// A worker may sample a prompt's first token in the middle of the learner's pass.
    passes: HashMap<ThreadId, PassInputs>,
    /// A kernel sees positions, but not where the prompt ends. Lengths therefore count from the mean
    /// position of the token that begins every completion.
    mean_prompt_length: f64,
    completions: f64,
    gradients: u32,
}

/// Returns for each length the probability that a completion ends there, if it hasn't ended before.
fn end_probabilities(median: f64, sigma: f64) -> Vec<f64> {
    let longest = (median * (MAX_DEVIATIONS * sigma).exp()).ceil() as usize;
    let mut probabilities = vec![0.0; longest + 1];
    let mut tail = 0.0;
    for length in (1..=longest).rev() {
        let deviations = (length as f64 / median).ln() / sigma;
        let density = (-deviations * deviations / 2.0).exp() / length as f64;
        tail += density;
        probabilities[length] = density / tail;
    }
    probabilities
}

/// Writes the same result for each thread block of a launch.
fn write_rows(memory: &mut Memory, address: u64, args: &Arguments<'_>, row: &[u8]) -> Result<()> {
    let rows = row.repeat(args.grid[0] as usize);
    memory.write(address, rows.len())?.copy_from_slice(&rows);
    Ok(())
}

impl Outputs {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            eos_token: settings.eos_token as i32,
            end_probabilities: end_probabilities(settings.median_length, settings.length_sigma),
            ..Self::default()
        }
    }

    pub(super) fn launch(&mut self, args: &Arguments<'_>, memory: &mut Memory) -> Result<()> {
        match args.name {
            "embedding" | "embedding_q" => {
                *self.pass() = PassInputs {
                    tokens: args.pointer(0),
                    ..PassInputs::default()
                };
            }
            // Only the first of these two kernels is sure to start at the pass's first row.
            "rope_and_cache" => {
                self.pass()
                    .rows
                    .get_or_insert(args.pointer_field(3, CACHE_ROWS));
            }
            "decode_attention" => {
                self.pass()
                    .rows
                    .get_or_insert(args.pointer_field(2, CACHE_ROWS));
            }
            "rms_norm" => self.pass().logit_rows = args.pointer(1),
            SAMPLE => self.sample(args, memory)?,
            "token_logprobs" => {
                let result = [LOGPROB, ENTROPY].map(f32::to_le_bytes);
                write_rows(memory, args.pointer(6), args, result.as_flattened())?;
                *self.pass() = PassInputs::default();
            }
            "sum_squares" => {
                let sums = SUM_OF_SQUARES.to_le_bytes().repeat(16);
                write_rows(memory, args.pointer(1), args, &sums)?;
            }
            "select_top_k" => {
                let tokens = (0..args.int(2) as u32).flat_map(u32::to_le_bytes);
                write_rows(memory, args.pointer(1), args, &tokens.collect::<Vec<_>>())?;
            }
            "top_k_logprobs" => {
                let classes = args.int(4) as usize + 1;
                let uniform = -(classes as f32).ln();
                write_rows(
                    memory,
                    args.pointer(3),
                    args,
                    &uniform.to_le_bytes().repeat(classes),
                )?;
            }
            _ => {}
        }
        Ok(())
    }

    fn pass(&mut self) -> &mut PassInputs {
        self.passes.entry(thread::current().id()).or_default()
    }

    fn sample(&mut self, args: &Arguments<'_>, memory: &mut Memory) -> Result<()> {
        let pass = std::mem::take(self.pass());
        let first_token = (args.int(2) as i32).min(MAX_VOCABULARY) / 4;
        let requests = read_structs(memory, args.pointer(0), args.grid[0])?;

        for (index, request) in (0..).zip(requests) {
            let [_, _, _, uniform, _, given_token, logits_low, logits_high] = request;
            if logits_low == 0 && logits_high == 0 {
                continue;
            }
            let token = if given_token >= 0 {
                given_token
            } else if let Some(rows) = pass.rows
                && pass.tokens != 0
            {
                let row = read_int(memory, pass.logit_rows, index)?;
                let position = f64::from(read_int(memory, rows, 2 * row)?);
                if read_int(memory, pass.tokens, row)? == first_token {
                    self.completions += 1.0;
                    self.mean_prompt_length +=
                        (position - self.mean_prompt_length) / self.completions;
                }
                self.next_token(position, f32::from_bits(uniform as u32).into(), first_token)
            } else {
                // Without a pass, the logits are those of a prompt.
                first_token
            };

            let result = args.pointer(1) + 8 * index as u64;
            let fields = [token.to_le_bytes(), LOGPROB.to_le_bytes()];
            memory
                .write(result, 8)?
                .copy_from_slice(fields.as_flattened());
        }
        Ok(())
    }

    /// Chooses the token that follows the one at `position`.
    fn next_token(&self, position: f64, uniform: f64, first_token: i32) -> i32 {
        let length = (position + 2.0 - self.mean_prompt_length).round() as usize;
        if uniform < self.end_probabilities.get(length).copied().unwrap_or(1.0) {
            return self.eos_token;
        }
        first_token + 1 + (uniform * f64::from(2 * first_token)) as i32
    }

    /// Fills a buffer with small f32 values that differ from one call to the next.
    pub(super) fn invent_gradient(&mut self, buffer: &mut [u8]) {
        self.gradients += 1;
        let values = (0..NOISE_PERIOD).map(|index| 1e-5 * ((self.gradients + index) as f32).sin());
        let noise: Vec<u8> = values.flat_map(f32::to_le_bytes).collect();
        for chunk in buffer.chunks_mut(noise.len()) {
            chunk.copy_from_slice(&noise[..chunk.len()]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Launch, Module};

    #[test]
    fn the_pass_of_one_thread_is_not_mistaken_for_that_of_another() {
        let module =
            Module::new(".visible .entry embedding(.param .u64 tokens)\n{\nret;\n}").unwrap();
        let launch = Launch {
            grid: [1; 3],
            block: [1; 3],
            shared: 0,
            parameters: 512_u64.to_le_bytes().to_vec(),
        };
        let args = Arguments::new(module.kernel("embedding").unwrap(), &launch);
        let mut outputs = Outputs::default();
        outputs.launch(&args, &mut Memory::default()).unwrap();

        assert_eq!(outputs.pass().tokens, 512);
        assert_eq!(
            thread::spawn(move || outputs.pass().tokens).join().unwrap(),
            0
        );
    }

    #[test]
    fn lengths_are_log_normal() {
        let probabilities = end_probabilities(1000.0, 2.0_f64.ln());
        for (length, expected) in [(500, 0.841), (1000, 0.5), (2000, 0.159), (4000, 0.023)] {
            let longer: f64 = probabilities[..=length]
                .iter()
                .map(|end| 1.0 - end)
                .product();
            assert!((longer - expected).abs() < 1e-3, "{longer} at {length}");
        }
    }
}
