//! Samples tokens on the GPU with the kernel `sample_tokens`, so that logits needn't be copied to the host.

use std::sync::Arc;

use super::workspace::Step;
use crate::cuda::{
    CudaModel, PassRows,
    driver::{Buffer, Gpu},
    ops::sampling::{ApplyTokenBitmask, SampleTokens},
};
use crate::{
    backend::DeviceData,
    decoder::{PassResult, SamplingPass},
    kernels::distribution::{AllowedTokens, Distribution, SampleSpec, Sampled},
    kv::{KvCache, PassStates},
};
use tina_model_files::Result;

/// The size of the struct `SamplingParams` in `sampling.cuh`, in 32-bit words.
const WORDS: usize = 8;

/// What to compute from one row of logits.
#[derive(Clone, Debug)]
pub(crate) enum RowRequest {
    /// Samples the next token.
    Sample(SampleSpec),
    /// Computes the log-prob of a token.
    Score(Distribution, u32),
}

impl RowRequest {
    pub(crate) fn allowed(&self) -> &AllowedTokens {
        match self {
            Self::Sample(params) => &params.allowed,
            Self::Score(..) => &AllowedTokens::ALL,
        }
    }

    /// Encodes this request as the struct `SamplingParams` of `sampling.cuh`. `logits` is the GPU address
    /// of the row's logits.
    fn words(&self, logits: u64) -> [i32; WORDS] {
        let (distribution, uniform, token) = match self {
            Self::Sample(params) => (params.distribution, params.uniform, -1),
            Self::Score(distribution, token) => (*distribution, 0.0, *token as i32),
        };
        // The uniform random number must stay below 1 after rounding to f32.
        let uniform = (uniform as f32).min(1.0 - f32::EPSILON / 2.0);
        let Distribution {
            temperature,
            top_p,
            top_k,
            min_p,
        } = distribution;
        let [temperature, top_p, min_p, uniform] =
            [temperature, top_p, min_p, uniform].map(|x| x.to_bits() as i32);
        let top_k = i32::try_from(top_k).unwrap_or(i32::MAX);
        let [low_bits, high_bits] = [logits as i32, (logits >> 32) as i32];
        [
            temperature,
            top_p,
            min_p,
            uniform,
            top_k,
            token,
            low_bits,
            high_bits,
        ]
    }
}

/// Encodes the inputs of the token sampling kernel (`sample_tokens`). `logits` is the GPU address of the
/// logits, `[count, vocab]`.
pub(crate) fn words(rows: &PassRows<'_>, count: usize, logits: u64, vocab: usize) -> Vec<i32> {
    let unrequested = rows.wanted.len() - rows.requests.len();
    let mut words = vec![0; WORDS * unrequested];
    for (row, request) in (unrequested..).zip(rows.requests) {
        words.extend(request.words(logits + (row * vocab * size_of::<f32>()) as u64));
    }
    words.resize(WORDS * count, 0);
    words
}

/// The logits and sampled tokens of a pass. No other pass uses this memory at the same time.
pub(crate) struct PassOutput<'a> {
    /// The workspace drops this when the next pass begins.
    pub(crate) step: &'a Arc<Step>,
    /// The logits, `[rows, vocab]`.
    pub(crate) logits: &'a Buffer<f32>,
    /// The token ID and log-prob of each row, `[rows, 2]`.
    pub(crate) sampled: &'a Buffer<i32>,
    pub(crate) vocab: usize,
}

impl PassOutput<'_> {
    /// Copies the logits of the first `rows` rows, `[rows, vocab]`, to the host.
    pub(crate) fn logits(&self, rows: usize, to: &mut Vec<f32>) -> Result<()> {
        to.resize(rows * self.vocab, 0.0);
        self.logits.read(0, to)
    }

    /// Copies one row's logits to a new buffer on the GPU.
    pub(crate) fn row(&self, row: usize) -> Result<Buffer<f32>> {
        self.logits.part(row * self.vocab..(row + 1) * self.vocab)
    }

    /// Copies the tokens and log-probs of `rows` rows to the host, starting at row `first`.
    pub(crate) fn sampled(&self, first: usize, rows: usize) -> Result<Vec<Sampled>> {
        read(self.sampled, first, rows)
    }
}

impl CudaModel {
    /// Runs one forward pass over prefill chunks and decoding sequences.
    pub(crate) fn advance(
        &self,
        cache: &mut KvCache,
        pass: &SamplingPass<'_>,
        states: &mut PassStates,
        logits: &mut Vec<f32>,
    ) -> Result<PassResult> {
        if let Some(sampled) = self.decode_ahead(cache, pass, states)? {
            return Ok(PassResult {
                prompts: Vec::new(),
                slots: Some(sampled),
            });
        }

        let (pages, spans) = cache.gpu_pages(pass.prompts, pass.slots)?;
        let sampling_params = pass.sampling_params.as_deref().unwrap_or_default();
        let requests: Vec<RowRequest> = sampling_params
            .iter()
            .cloned()
            .map(RowRequest::Sample)
            .collect();
        let rows = PassRows {
            tokens: &pass.tokens,
            earlier: None,
            wanted: &pass.ends,
            requests: &requests,
            states: &states.start_on_gpu(PassStates::start_pass),
            drafting: pass.drafting,
        };
        self.run(pages, &spans, &rows, pass.adapter, |found| {
            if pass.sampling_params.is_none() {
                found.logits(pass.ends.len(), logits)?;
            }
            let prompts = pass
                .ended()
                .map(|which| Ok(Box::new(found.row(which)?) as DeviceData));
            Ok(PassResult {
                prompts: prompts.collect::<Result<_>>()?,
                slots: Some(found.sampled(pass.prompts.len(), requests.len())?),
            })
        })
    }

    /// Samples tokens from logits that an earlier pass left on the GPU.
    pub(crate) fn sample(&self, rows: &[(&Buffer<f32>, SampleSpec)]) -> Result<Vec<Sampled>> {
        let (gpu, vocab) = (&*self.gpu, self.config.vocab_size);
        let (mut requests, mut copies) = (Vec::new(), Vec::new());
        for (logits, params) in rows {
            let mut at = logits.at(0);
            if params.allowed != AllowedTokens::ALL {
                // The completions of a prompt share its logits, so the mask is applied to a copy.
                let copy = logits.part(0..vocab)?;
                at = copy.at(0);
                mask_logits(gpu, at, &[&params.allowed], vocab)?;
                copies.push(copy);
            }
            requests.extend(RowRequest::Sample(params.clone()).words(at));
        }
        let (requests, sampled) = (
            Buffer::from_slice(gpu, &requests)?,
            Buffer::new(gpu, 2 * rows.len())?,
        );
        launch(gpu, rows.len(), [requests.at(0), sampled.at(0)], vocab)?;
        read(&sampled, 0, rows.len())
    }
}

/// Masks out the tokens that constrained decoding doesn't allow, in each row of logits at the given
/// GPU address.
pub(crate) fn mask_logits(
    gpu: &Gpu,
    logits: u64,
    allowed: &[&AllowedTokens],
    vocab: usize,
) -> Result<()> {
    let masks = Buffer::from_slice(gpu, &mask_words(allowed, vocab))?;
    ApplyTokenBitmask::new(logits, masks.at(0), vocab).launch(gpu, allowed.len())
}

/// Returns one bit for each token of each row.
pub(crate) fn mask_words(allowed: &[&AllowedTokens], vocab: usize) -> Vec<i32> {
    let words = allowed.iter().flat_map(|one| one.to_bits(vocab));
    words.map(u32::cast_signed).collect()
}

/// Launches the `sample_tokens` kernel. `requests` `[rows, 8]` and `sampled` `[rows, 2]` are GPU addresses.
pub(crate) fn launch(
    gpu: &Gpu,
    rows: usize,
    [requests, sampled]: [u64; 2],
    vocab: usize,
) -> Result<()> {
    SampleTokens {
        all_params: requests,
        sampled,
        vocab_size: vocab as i32,
    }
    .launch(gpu, rows)
}

fn read(sampled: &Buffer<i32>, first: usize, rows: usize) -> Result<Vec<Sampled>> {
    if rows == 0 {
        return Ok(Vec::new());
    }
    let mut words = vec![0; 2 * rows];
    sampled.read(2 * first, &mut words)?;
    Ok(decode_sampled(&words))
}

/// Decodes the structs `SampledToken` of `sampling.cu`.
pub(crate) fn decode_sampled(words: &[i32]) -> Vec<Sampled> {
    let decode = |&[token, logprob]: &[i32; 2]| Sampled {
        token: token as u32,
        logprob: f32::from_bits(logprob as u32),
    };
    words.as_chunks().0.iter().map(decode).collect()
}
