//! Queues the next decode pass before the tokens of the current one are read, so that the GPU doesn't
//! wait for the host (asynchronous scheduling in vLLM).
//!
//! A queued pass is a guess. Its results are used for those sequences that the next call really
//! continues, which batch invariance allows. If that call asks for anything else, it runs a new pass.
//! Token masks depend on the previous token, so they are applied to the logits afterwards.

use std::sync::{Arc, Weak};

use tina_model_files::Result;

use super::{
    mixers::recurrent::GpuSequenceState,
    token_sampling::{PassOutput, decode_sampled},
    workspace::Step,
};
use crate::{
    Adapter,
    cuda::{
        Buffer, CudaAdapter, CudaModel, CudaPages, Gpu, PassRows, RowRequest, driver::Pinned,
        prepare_adapter,
    },
    decoder::SamplingPass,
    kernels::distribution::{AllowedTokens, SampleSpec, Sampled},
    kv::{KvCache, PassStates, SlotPlan},
    lock,
};

/// The sampled tokens and log-probs of a pass. The GPU keeps its own copy for the next pass, because a
/// pass of another cache may overwrite the workspace in between.
#[derive(Debug)]
struct Results {
    on_gpu: Buffer<i32>,
    on_host: Pinned,
    /// The pass, for as long as the workspace has its logits.
    step: Weak<Step>,
}

impl Results {
    fn copy_from(&mut self, gpu: &Gpu, output: &PassOutput<'_>, rows: usize) -> Result<()> {
        self.step = Arc::downgrade(output.step);
        self.on_gpu.copy_from(output.sampled, 2 * rows)?;
        self.on_host.download(gpu, &self.on_gpu, 2 * rows)
    }
}

#[derive(Debug)]
struct QueuedPass {
    results: Results,
    adapter: Option<Arc<CudaAdapter>>,
    /// The input token of each row, and how the next one is sampled.
    rows: Vec<(u32, SampleSpec)>,
}

/// The inputs of a pass in which each sequence decodes one token. See [`PassRows`].
#[derive(Clone, Copy)]
struct DecodeInputs<'a> {
    tokens: &'a [u32],
    earlier: Option<&'a Buffer<i32>>,
    specs: &'a [SampleSpec],
    states: &'a [GpuSequenceState],
}

/// What a KV cache remembers between two passes.
#[derive(Debug, Default)]
pub(crate) struct Lookahead {
    queued: Option<QueuedPass>,
    spare: Vec<Results>,
}

impl QueuedPass {
    /// Returns the row that has computed each sequence of `pass`, if all have one.
    fn rows_of(
        &self,
        cache: &KvCache,
        pass: &SamplingPass<'_>,
        specs: &[SampleSpec],
    ) -> Option<Vec<usize>> {
        let mut found = Vec::with_capacity(specs.len());
        for ((row, token), spec) in cache.queued_rows(pass.slots).zip(&pass.tokens).zip(specs) {
            let (own_token, own) = self.rows.get(row?)?;
            if (own_token, own.uniform, own.distribution)
                != (token, spec.uniform, spec.distribution)
            {
                return None;
            }
            found.push(row?);
        }
        Some(found)
    }
}

/// Returns the sampling parameters of a pass in which each sequence decodes one token.
fn plain_specs<'a>(pass: &'a SamplingPass<'_>) -> Option<&'a [SampleSpec]> {
    let specs = pass.sampling_params.as_deref()?;
    let is_plain =
        pass.prompts.is_empty() && pass.drafting == 0 && pass.tokens.len() == specs.len();
    is_plain.then_some(specs)
}

impl CudaModel {
    /// Runs `pass` or finds it queued, and queues the one that [`KvCache::expect_next_pass`] has announced.
    /// Returns `None` if there is nothing to find or to queue.
    pub(crate) fn decode_ahead(
        &self,
        cache: &mut KvCache,
        pass: &SamplingPass<'_>,
        states: &mut PassStates,
    ) -> Result<Option<Vec<Sampled>>> {
        let next_uniforms = cache.take_next_uniforms();
        let adapter = pass
            .adapter
            .map(|adapter| prepare_adapter(&self.gpu, adapter, &self.config))
            .transpose()?;
        let found = self.take_queued(cache, pass, adapter.as_ref())?;
        cache.forget_queued_rows();

        let Some(specs) = plain_specs(pass) else {
            return Ok(None);
        };
        let queues_next = next_uniforms.len() == specs.len();
        let (mut results, rows) = match found {
            Some(found) => found,
            None if queues_next => {
                let inputs = DecodeInputs {
                    tokens: &pass.tokens,
                    earlier: None,
                    specs,
                    states: &states.start_on_gpu(PassStates::start_pass),
                };
                let results = self.start(cache, pass.slots, &inputs, pass.adapter)?;
                (results, (0..specs.len()).collect())
            }
            None => return Ok(None),
        };

        let with_uniform = |(spec, uniform): (&SampleSpec, f64)| SampleSpec {
            uniform,
            distribution: spec.distribution,
            allowed: AllowedTokens::ALL,
        };
        let next_specs: Vec<SampleSpec> =
            specs.iter().zip(next_uniforms).map(with_uniform).collect();
        let mut next = None;
        if queues_next {
            next = self.start_next(cache, pass, states, &results, &rows, &next_specs)?;
        }

        let all = decode_sampled(results.on_host.values()?);
        let sampled: Vec<Sampled> = rows.iter().map(|row| all[*row]).collect();
        let lookahead = lookahead(cache)?;
        lookahead.spare.push(results);
        lookahead.queued = next.map(|results| QueuedPass {
            results,
            adapter,
            rows: sampled
                .iter()
                .map(|one| one.token)
                .zip(next_specs)
                .collect(),
        });
        Ok(Some(sampled))
    }

    /// Removes the queued pass. If it has computed `pass`, returns its results and the row of each sequence.
    fn take_queued(
        &self,
        cache: &mut KvCache,
        pass: &SamplingPass<'_>,
        adapter: Option<&Arc<CudaAdapter>>,
    ) -> Result<Option<(Results, Vec<usize>)>> {
        let Some(mut queued) = lookahead(cache)?.queued.take() else {
            return Ok(None);
        };
        if queued.adapter.as_ref().map(Arc::as_ptr) == adapter.map(Arc::as_ptr)
            && let Some(specs) = plain_specs(pass)
            && let Some(rows) = queued.rows_of(cache, pass, specs)
            && self.apply_masks(&mut queued, &rows, specs)?
        {
            return Ok(Some((queued.results, rows)));
        }
        lookahead(cache)?.spare.push(queued.results);
        Ok(None)
    }

    /// Samples these `rows` of a queued pass again if `specs` have token masks. Returns false if another
    /// pass has overwritten the logits.
    fn apply_masks(
        &self,
        queued: &mut QueuedPass,
        rows: &[usize],
        specs: &[SampleSpec],
    ) -> Result<bool> {
        if specs.iter().all(|spec| spec.allowed == AllowedTokens::ALL) {
            return Ok(true);
        }
        let mut state = lock(&self.state);
        if queued.results.step.strong_count() == 0 {
            return Ok(false);
        }

        let mut allowed = vec![&AllowedTokens::ALL; queued.rows.len()];
        for (row, spec) in rows.iter().zip(specs) {
            allowed[*row] = &spec.allowed;
        }
        let vocab = self.config.vocab_size;
        state.work.constrain(&self.gpu, 0, &allowed, vocab)?;
        let output = state.work.output(vocab)?;
        queued
            .results
            .copy_from(&self.gpu, &output, allowed.len())?;
        Ok(true)
    }

    /// Queues the pass after `pass`, whose tokens are in these `rows` of `earlier`. Returns `None` if there
    /// is no room for it.
    fn start_next(
        &self,
        cache: &mut KvCache,
        pass: &SamplingPass<'_>,
        states: &mut PassStates,
        earlier: &Results,
        rows: &[usize],
        specs: &[SampleSpec],
    ) -> Result<Option<Results>> {
        let Some(plan) = cache.plan_ahead(pass.slots) else {
            return Ok(None);
        };
        let rows: Vec<u32> = rows.iter().map(|row| *row as u32).collect();
        let inputs = DecodeInputs {
            tokens: &rows,
            earlier: Some(&earlier.on_gpu),
            specs,
            states: &states.start_on_gpu(PassStates::start_queued_pass),
        };
        match self.start(cache, &plan, &inputs, pass.adapter) {
            Ok(results) => {
                cache.mark_queued(&plan);
                Ok(Some(results))
            }
            // A pass that fails may have updated the recurrent states of some layers.
            Err(error) if error.is_out_of_memory() && !cache.has_states() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Launches a decode pass and the copy of its results, without waiting for them.
    fn start(
        &self,
        cache: &mut KvCache,
        plan: &SlotPlan,
        inputs: &DecodeInputs<'_>,
        adapter: Option<&Adapter>,
    ) -> Result<Results> {
        let DecodeInputs {
            tokens,
            earlier,
            specs,
            states,
        } = *inputs;
        let words = 2 * cache.slots();
        let mut results = match lookahead(cache)?.spare.pop() {
            Some(results) => results,
            None => Results {
                on_gpu: Buffer::new(&self.gpu, words)?,
                on_host: Pinned::new(&self.gpu, words)?,
                step: Weak::new(),
            },
        };

        let requests: Vec<RowRequest> = specs.iter().cloned().map(RowRequest::Sample).collect();
        let rows = PassRows {
            tokens,
            earlier,
            wanted: &Vec::from_iter(0..tokens.len()),
            requests: &requests,
            states,
            drafting: 0,
        };
        let (pages, spans) = cache.gpu_pages(&[], plan)?;
        self.run(pages, &spans, &rows, adapter, |output| {
            results.copy_from(&self.gpu, output, tokens.len())
        })?;
        Ok(results)
    }
}

fn lookahead(cache: &mut KvCache) -> Result<&mut Lookahead> {
    let (pages, _): (&mut CudaPages, _) = cache.gpu_pages(&[], &SlotPlan::default())?;
    Ok(&mut pages.lookahead)
}
