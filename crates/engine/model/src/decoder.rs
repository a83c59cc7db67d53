//! The decoder-only transformer. One implementation serves all model families, whose differences
//! are in [`ModelConfig`].
//!
//! The same layers serve sampling ([`Decoder::advance`]) and training ([`Decoder::forward`], in
//! [`crate::training`]). They differ only in where attention finds its keys and values. A
//! [`Backend`] computes them, and receives sampling work as a [`SamplingPass`].

use std::sync::Mutex;

use crate::{
    adapter::Adapter,
    backend::{Backend, DeviceData},
    device::Device,
    kernels::attention::PAGE,
    kernels::distribution::{NextToken, SampleSpec, Sampled},
    kv::{KvCache, PendingPrefill, PromptKv, SlotPlan},
    load::LoadOptions,
    lock,
    shared::SharedAdapter,
    utilization::ModelWork,
};
use tina_model_files::{ModelError, Result, config::ModelConfig, weights::Weights};

/// The chunk size of chunked prefill, in tokens. On a CPU it has no effect on results.
pub const PREFILL_ROWS: usize = 512;

/// A model's frozen weights, loaded on a device.
#[derive(Debug)]
pub struct Decoder {
    config: ModelConfig,
    device: Device,
    pub(crate) backend: Box<dyn Backend>,
    pub(crate) work: Option<ModelWork>,
    /// The adapter that was last passed to [`Decoder::share_adapter`].
    pub(crate) newest_adapter: Mutex<Option<SharedAdapter>>,
    /// What the checks of the loaded model have found.
    warnings: Mutex<Vec<String>>,
}

/// The batch of one sampling pass: prefill chunks of prompts, followed by the new tokens of
/// decoding sequences. Each decoding sequence occupies one slot of the KV cache.
pub(crate) struct SamplingPass<'a> {
    /// The prompts, each with its number of rows in this pass.
    pub(crate) prompts: &'a [(&'a PendingPrefill, usize)],
    pub(crate) slots: &'a SlotPlan,
    pub(crate) adapter: Option<&'a Adapter>,
    /// How to sample after each of the sequences' rows in `ends`, or `None` if the caller wants
    /// logits.
    pub(crate) sampling_params: Option<Vec<SampleSpec>>,
    /// The number of sequences from the first one with draft tokens to the end of the batch.
    pub(crate) drafting: usize,
    pub(crate) tokens: Vec<u32>,
    pub(crate) positions: Vec<u32>,
    /// For each row, the hash of the token prefix that ends there, or `None` if training can't
    /// reuse the row's activations.
    pub(crate) keys: Vec<Option<u64>>,
    /// The rows that need logits: the last row of each prompt chunk, and each sequence's last
    /// uncached token and draft tokens.
    pub(crate) ends: Vec<usize>,
}

/// The result of a sampling pass.
pub(crate) struct PassResult {
    /// The last token's logits for each prompt whose prefill finished in this pass.
    pub(crate) prompts: Vec<DeviceData>,
    /// A token for each of the sampling parameters, or `None` if the backend returns logits instead.
    pub(crate) slots: Option<Vec<Sampled>>,
}

impl<'a> SamplingPass<'a> {
    fn new(
        prompts: &'a [(&'a PendingPrefill, usize)],
        plan: &'a SlotPlan,
        slots: &[(usize, &[u32])],
        sampling_params: Option<&[&[SampleSpec]]>,
        adapter: Option<&'a Adapter>,
    ) -> Self {
        let (mut tokens, mut positions, mut keys) = (Vec::new(), Vec::new(), Vec::new());
        let mut ends = Vec::with_capacity(prompts.len() + slots.len());
        for (prompt, rows) in prompts {
            let (next, first) = prompt.next(*rows);
            tokens.extend_from_slice(next);
            positions.extend((first..first + rows).map(|p| p as u32));
            keys.extend(prompt.next_keys(*rows));
            ends.push(tokens.len() - 1);
        }
        let mut drafting = 0;
        for (index, (_, next)) in slots.iter().enumerate() {
            let predictions = sampling_params.map_or(1, |params| params[index].len());
            tokens.extend_from_slice(next);
            ends.extend(tokens.len() - predictions..tokens.len());
            if predictions > 1 || drafting > 0 {
                drafting += 1;
            }
        }
        positions.extend_from_slice(&plan.positions);
        keys.extend_from_slice(&plan.keys);
        Self {
            prompts,
            slots: plan,
            adapter,
            sampling_params: sampling_params.map(<[_]>::concat),
            drafting,
            tokens,
            positions,
            keys,
            ends,
        }
    }

    /// The indices of the prompts whose prefill finishes in this pass.
    pub(crate) fn ended(&self) -> impl Iterator<Item = usize> {
        let prompts = self.prompts.iter().enumerate();
        let ended = prompts.filter(|(_, (prompt, rows))| prompt.remaining() == *rows);
        ended.map(|(which, _)| which)
    }
}

impl Decoder {
    /// Loads a model's weights, without checking a GPU's results as [`Decoder::load_verified`] does.
    ///
    /// # Errors
    /// Fails if a tensor is missing or has the wrong shape (the error names it), or if the device
    /// or dtype is not available.
    pub fn load(
        config: &ModelConfig,
        weights: &dyn Weights,
        options: &LoadOptions,
    ) -> Result<Self> {
        let backend = Device::load(config, weights, options)?;
        Ok(Self {
            config: config.clone(),
            device: options.device.clone(),
            backend,
            work: ModelWork::on_device(&options.device, config, options.dtype),
            newest_adapter: Mutex::default(),
            warnings: Mutex::default(),
        })
    }

    pub fn config(&self) -> &ModelConfig {
        &self.config
    }

    /// The device that computes the model. Its adapters must be on the same device.
    pub fn device(&self) -> &Device {
        &self.device
    }

    /// What the user should know about the model's device. It is empty if all is well.
    pub fn device_warning(&self) -> String {
        self.all_warnings().join("; ")
    }

    /// Like [`Decoder::device_warning`], for a report to the user. It takes the process's waiting
    /// [late warnings](tina_base::late_warnings) and omits those taken before, so none is shown twice.
    pub fn take_warning(&self) -> String {
        let mut warnings = self.all_warnings();
        if let Device::Cuda(gpu) = &self.device {
            warnings.retain(|warning| !gpu.is_late_warning(warning));
        }
        warnings.extend(tina_base::late_warnings::take());
        warnings.join("; ")
    }

    fn all_warnings(&self) -> Vec<String> {
        let mut warnings = self.backend.warnings();
        warnings.extend_from_slice(&lock(&self.warnings));
        warnings
    }

    pub(crate) fn add_warning(&self, warning: String) {
        tracing::warn!("{warning}");
        lock(&self.warnings).push(warning);
    }

    /// Fails if the backend can never compute again, as after the end of its child process.
    ///
    /// # Errors
    /// The error says why.
    pub fn check_usable(&self) -> Result<()> {
        // After a crashed kernel or an ECC error, every call in a CUDA context fails.
        if let Device::Cuda(gpu) = &self.device {
            gpu.wait()?;
        }
        self.backend.check_usable()
    }

    /// Returns a string that identifies the backend and dtype. Two decoders of the same model that
    /// return the same string give bit-identical results, unless it starts with `torch`.
    pub fn numerics(&self) -> String {
        self.backend.numerics()
    }

    /// Whether sequences in a training pass can share arbitrary prefixes, as in a tree. If not,
    /// only the completions of one prompt share a prefix, because the recurrent and GPU kernels
    /// support only one contiguous prefix for each sequence.
    pub fn supports_branches(&self) -> bool {
        self.backend.supports_branches(&self.config)
    }

    /// Creates a paged KV cache for `slots` sequences of at most `max_tokens` tokens.
    ///
    /// # Errors
    /// Fails if the device is out of memory.
    pub fn new_cache(&self, slots: usize, max_tokens: usize) -> Result<KvCache> {
        let max_pages = slots.saturating_mul(max_tokens.div_ceil(PAGE)).max(1);
        KvCache::new(
            self.backend.kv_storage(&self.config, max_pages),
            slots,
            max_tokens,
        )
    }

    /// Checks that token IDs are within the vocabulary, and positions within the context length.
    pub(crate) fn check_tokens(&self, tokens: &[u32], positions: &[u32]) -> Result<()> {
        let size = self.config.vocab_size;
        if let Some(id) = tokens.iter().find(|id| **id as usize >= size) {
            return Err(ModelError::OutOfRange(format!(
                "token id {id} is outside the vocabulary of {size} tokens"
            )));
        }
        let last = positions.iter().max().map_or(0, |p| *p as usize + 1);
        if last > self.config.max_positions {
            return Err(ModelError::OutOfRange(format!(
                "a sequence has {last} tokens, but the model's context is {}",
                self.config.max_positions
            )));
        }
        Ok(())
    }

    /// Allocates KV cache pages for a prompt, which [`Decoder::advance`] then prefills.
    ///
    /// # Errors
    /// Fails if the prompt is empty, too long for the cache or the model, or has an unknown id.
    pub fn open_prompt(&self, cache: &mut KvCache, prompt: &[u32]) -> Result<PendingPrefill> {
        let Some(last) = prompt.len().checked_sub(1) else {
            return Err(ModelError::OutOfRange("the prompt is empty".into()));
        };
        self.check_tokens(prompt, &[last as u32])?;
        cache.open_prompt(prompt)
    }

    /// Runs one continuous-batching step: a chunked prefill of each prompt by the given number of
    /// tokens, and a decode step for each running sequence, identified by its KV cache slot.
    /// `logits` receives `[prompts + slots, vocab]` for the last token of each, in that order. On a
    /// CPU the results are batch-invariant.
    ///
    /// # Errors
    /// Fails if the pass is empty, a prompt has too few tokens left, a slot is empty, full or
    /// listed twice, or a token ID is unknown. Prompts and slots are then unchanged.
    pub fn advance(
        &self,
        cache: &mut KvCache,
        prompts: &mut [(&mut PendingPrefill, usize)],
        slots: &[(usize, &[u32])],
        adapter: Option<&Adapter>,
        logits: &mut Vec<f32>,
    ) -> Result<()> {
        self.pass(cache, prompts, slots, None, adapter, logits)
            .map(drop)
    }

    /// Like [`Decoder::advance`], but returns the next token of each decoding sequence, sampled
    /// with `sampling_params`. Other backends sample on the device and return no logits. On a CPU,
    /// [`NextToken::token`] samples from `logits`.
    ///
    /// A sequence with n sampling parameters gets a token after each of its last n tokens. All but the
    /// first of those are draft tokens, which [`KvCache::discard_last`] can remove again.
    pub fn next_tokens<'a>(
        &self,
        cache: &mut KvCache,
        prompts: &mut [(&mut PendingPrefill, usize)],
        slots: &[(usize, &[u32])],
        sampling_params: &[&[SampleSpec]],
        adapter: Option<&Adapter>,
        logits: &'a mut Vec<f32>,
    ) -> Result<Vec<NextToken<'a>>> {
        check_drafts(cache, slots, sampling_params)?;
        let sampled = self.pass(
            cache,
            prompts,
            slots,
            Some(sampling_params),
            adapter,
            logits,
        )?;
        if let Some(sampled) = sampled {
            return Ok(sampled.into_iter().map(NextToken::Sampled).collect());
        }
        let vocab = self.config.vocab_size;
        let of_slots = logits[prompts.len() * vocab..].chunks_exact(vocab);
        Ok(of_slots.map(NextToken::Logits).collect())
    }

    /// Samples the first completion token for each of these prefilled prompts.
    ///
    /// # Errors
    /// Fails if a prompt belongs to another decoder.
    pub fn first_tokens<'a>(
        &self,
        prompts: &[(&'a PromptKv, SampleSpec)],
    ) -> Result<Vec<NextToken<'a>>> {
        let mut rows = Vec::with_capacity(prompts.len());
        for (prompt, params) in prompts {
            rows.push((
                prompt.last_logits().ok_or(ModelError::AnotherDecoder)?,
                params.clone(),
            ));
        }
        self.backend.first_tokens(&rows)
    }

    /// Runs one sampling pass. If `sampling_params` is given, a GPU returns the next tokens of
    /// decoding sequences instead of their logits. A prompt whose prefill finishes stores the
    /// logits of its last token.
    fn pass(
        &self,
        cache: &mut KvCache,
        prompts: &mut [(&mut PendingPrefill, usize)],
        slots: &[(usize, &[u32])],
        sampling_params: Option<&[&[SampleSpec]]>,
        adapter: Option<&Adapter>,
        logits: &mut Vec<f32>,
    ) -> Result<Option<Vec<Sampled>>> {
        self.backend.check_usable()?;
        self.check_pass(cache, prompts, slots)?;
        let params = sampling_params.unwrap_or_default();
        let drafts: Vec<usize> = params.iter().map(|params| params.len() - 1).collect();
        let plan = cache.plan(slots)?;
        let taken = cache.take_states(prompts, &plan, &drafts);
        let mut states = taken.inspect_err(|_| cache.undo(&plan))?;
        let next: Vec<(&PendingPrefill, usize)> = prompts.iter().map(|(p, n)| (&**p, *n)).collect();
        let pass = SamplingPass::new(&next, &plan, slots, sampling_params, adapter);
        let ended: Vec<usize> = pass.ended().collect();
        let done = self
            .backend
            .sampling_pass(cache, &pass, &mut states, logits);
        let passed = done.inspect_err(|_| cache.undo(&plan))?;
        cache.end_pass(states, prompts, &plan);
        for (which, row) in ended.into_iter().zip(passed.prompts) {
            prompts[which].0.set_last_logits(row);
        }
        Ok(passed.slots)
    }

    /// Rejects an empty pass, a prefill chunk that exceeds its prompt, and invalid tokens.
    fn check_pass(
        &self,
        cache: &KvCache,
        prompts: &[(&mut PendingPrefill, usize)],
        slots: &[(usize, &[u32])],
    ) -> Result<()> {
        if prompts.is_empty() && slots.is_empty() {
            return Err(ModelError::OutOfRange(
                "the sampling pass has no tokens".into(),
            ));
        }
        for (prompt, rows) in prompts.iter() {
            if *rows == 0 || *rows > prompt.remaining() {
                return Err(ModelError::OutOfRange(format!(
                    "can't prefill {rows} tokens of a prompt that has {} left to prefill",
                    prompt.remaining()
                )));
            }
        }
        for (slot, tokens) in slots {
            // The tokens must be checked before they are added to the cache.
            let end = (cache.len(*slot) + tokens.len()) as u32;
            self.check_tokens(tokens, &[end.saturating_sub(1)])?;
        }
        Ok(())
    }

    /// Prefills whole prompts. Returns each prompt's KV cache entries, which all completions of its
    /// group share, and the logits `[vocab]` of its last token.
    ///
    /// # Errors
    /// See [`Decoder::open_prompt`].
    pub fn prefill(
        &self,
        cache: &mut KvCache,
        prompts: &[&[u32]],
        adapter: Option<&Adapter>,
    ) -> Result<Vec<(PromptKv, Vec<f32>)>> {
        let mut open = (prompts.iter())
            .map(|prompt| self.open_prompt(cache, prompt))
            .collect::<Result<Vec<_>>>()?;
        let mut last = vec![Vec::new(); prompts.len()];
        let (mut logits, mut ended) = (Vec::new(), 0);
        while ended < open.len() {
            let mut room = PREFILL_ROWS;
            let mut rows = Vec::new();
            for prompt in &mut open[ended..] {
                let n = prompt.remaining().min(room);
                if n > 0 {
                    rows.push((prompt, n));
                }
                room -= n;
            }
            self.advance(cache, &mut rows, &[], adapter, &mut logits)?;
            let found = logits.chunks_exact(self.config.vocab_size);
            for ((prompt, _), logits) in rows.iter().zip(found) {
                if prompt.remaining() == 0 {
                    last[ended] = logits.to_vec();
                    ended += 1;
                }
            }
        }
        let kept = open.into_iter().map(PendingPrefill::finish);
        kept.zip(last).map(|(kv, l)| Ok((kv?, l))).collect()
    }

    /// Runs one decode step, which appends one token to the sequence in each listed KV cache slot.
    /// `logits` receives one row per sequence in the same order, `[n, vocab]`.
    ///
    /// # Errors
    /// Fails if a slot is empty, full or listed twice, or a token ID is unknown.
    pub fn decode(
        &self,
        cache: &mut KvCache,
        step: &[(usize, u32)],
        adapter: Option<&Adapter>,
        logits: &mut Vec<f32>,
    ) -> Result<()> {
        let slots: Vec<(usize, &[u32])> = (step.iter())
            .map(|(slot, token)| (*slot, std::slice::from_ref(token)))
            .collect();
        self.advance(cache, &mut [], &slots, adapter, logits)
    }
}

/// Rejects sampling parameters that don't fit the sequences, and drafts that couldn't be removed.
fn check_drafts(
    cache: &KvCache,
    slots: &[(usize, &[u32])],
    sampling_params: &[&[SampleSpec]],
) -> Result<()> {
    let fits = |((_, tokens), params): (&(usize, &[u32]), &&[SampleSpec])| {
        let may_draft = (1..=cache.max_draft_tokens()).contains(&params.len().saturating_sub(1));
        params.len() == 1 || (params.len() == tokens.len() && may_draft)
    };
    if slots.len() == sampling_params.len() && slots.iter().zip(sampling_params).all(fits) {
        return Ok(());
    }
    Err(ModelError::OutOfRange(
        "each sequence needs one sampling parameter, or one per token if its KV cache allows so many drafts".into(),
    ))
}
