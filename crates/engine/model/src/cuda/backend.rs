//! Tina's CUDA kernels as a [`Backend`].

use std::{any::Any, sync::Arc};

use tina_model_files::{LoraConfig, ModelConfig, ModelError, Result, weights::Weights};

use super::{
    CudaActivations, CudaAdapter, CudaGradients, CudaModel, CudaPages, Gpu, PassOutput, PassRows,
    RowRequest, memory, passes::training::Scored,
};
use crate::{
    Adapter, AllowedTokens, Decoder, Distribution, Dropout, Gradients, KvCache, LoadOptions,
    NextToken, PackedRows, PassMemory, PassShape, SampleSpec, Target, TokenLogProb, TopK,
    TopKRequest,
    backend::{Backend, DeviceData, KvStorage, downcast, downcast_mut, downcast_ref},
    decoder::{PassResult, SamplingPass},
    kv::PassStates,
    kv::SlotPlan,
    load::Loader,
    training::{LayersToSave, PredictGrads},
};

/// The number of tokens whose logits are computed together when a whole sequence is scored.
const SCORED_ROWS: usize = 64;

pub(crate) fn load(
    gpu: &Arc<Gpu>,
    config: &ModelConfig,
    weights: &dyn Weights,
    options: &LoadOptions,
) -> Result<Box<dyn Backend>> {
    config.check_native()?;
    memory::check_fits(gpu, config, options.dtype)?;
    Ok(Box::new(
        Loader::new(config, weights, options).cuda_model(gpu)?,
    ))
}

/// Returns an adapter's weights in GPU memory. They are uploaded on first use.
pub(crate) fn prepare_adapter(
    gpu: &Gpu,
    adapter: &Adapter,
    config: &ModelConfig,
) -> Result<Arc<CudaAdapter>> {
    adapter.on_device(gpu.ordinal() as u64, || {
        CudaAdapter::new(gpu, adapter, config)
    })
}

impl Backend for CudaModel {
    fn numerics(&self) -> String {
        format!("cuda-{}", self.dtype.as_str())
    }

    fn warnings(&self) -> Vec<String> {
        self.gpu.warnings()
    }

    fn check_usable(&self) -> Result<()> {
        Ok(())
    }

    fn kv_storage(&self, config: &ModelConfig, max_pages: usize) -> Box<dyn KvStorage> {
        Box::new(CudaPages::new(&self.gpu, config, max_pages))
    }

    fn sampling_pass(
        &self,
        cache: &mut KvCache,
        pass: &SamplingPass<'_>,
        states: &mut PassStates,
        logits: &mut Vec<f32>,
    ) -> Result<PassResult> {
        self.advance(cache, pass, states, logits)
    }

    fn first_tokens<'a>(
        &self,
        rows: &[(&'a DeviceData, SampleSpec)],
    ) -> Result<Vec<NextToken<'a>>> {
        let mut on_gpu = Vec::with_capacity(rows.len());
        for (logits, params) in rows {
            on_gpu.push((downcast_ref(logits.as_ref())?, params.clone()));
        }
        Ok(self
            .sample(&on_gpu)?
            .into_iter()
            .map(NextToken::Sampled)
            .collect())
    }

    fn sequence_log_probs(
        &self,
        decoder: &Decoder,
        tokens: &[u32],
        adapter: Option<&Adapter>,
        dist: &Distribution,
    ) -> Result<Vec<f32>> {
        decoder.sampling_log_probs(self, tokens, adapter, dist)
    }

    fn each_logits(
        &self,
        decoder: &Decoder,
        tokens: &[u32],
        first: usize,
        adapter: Option<&Adapter>,
        take: &mut dyn FnMut(&[f32]),
    ) -> Result<()> {
        let (mut logits, mut from) = (Vec::new(), 0);
        decoder.sampling_rows(self, tokens, adapter, &[], |pass, count| {
            let skipped = first.saturating_sub(from);
            if skipped < count {
                pass.logits(count, &mut logits)?;
                take(&logits[skipped * self.config.vocab_size..]);
            }
            from += count;
            Ok(())
        })
    }

    fn supports_branches(&self, _config: &ModelConfig) -> bool {
        false
    }

    fn forward(
        &self,
        rows: &PackedRows,
        adapter: Option<&Adapter>,
        dropout: Option<Dropout>,
        keep: Option<LayersToSave>,
    ) -> Result<Box<dyn Any + Send>> {
        Ok(Box::new(CudaModel::forward(
            self, rows, adapter, dropout, keep,
        )?))
    }

    fn log_probs(
        &self,
        saved: &mut dyn Any,
        targets: &[Target],
        allowed: &[AllowedTokens],
        dist: &Distribution,
        _: Option<PredictGrads<'_>>,
    ) -> Result<Vec<TokenLogProb>> {
        let saved = downcast_mut(saved)?;
        CudaModel::log_probs(self, saved, targets, allowed, dist)
    }

    fn top_k_log_probs(
        &self,
        saved: &mut dyn Any,
        request: &TopKRequest<'_>,
    ) -> Result<(Vec<TokenLogProb>, TopK)> {
        CudaModel::top_k_log_probs(self, downcast_mut(saved)?, request)
    }

    fn backward(
        &self,
        saved: Box<dyn Any>,
        logprob_grads: &[f32],
        adapter: &Adapter,
        _gradient_filter: f32,
        gradients: &mut Gradients,
    ) -> Result<()> {
        let mut saved: CudaActivations = downcast(saved)?;
        let found = match saved.scored.take().ok_or(ModelError::AnotherDecoder)? {
            Scored::Targets(scored) => {
                CudaModel::backward(self, saved, &scored, logprob_grads, adapter)?
            }
            Scored::TopK(top_k) => {
                let scored = self.top_k_backward(&saved, top_k, logprob_grads)?;
                let ones = vec![1.0; scored.targets.len()];
                CudaModel::backward(self, saved, &scored, &ones, adapter)?
            }
        };
        gradients.add(Gradients::new(found))
    }

    fn gradient_count(&self, adapter: &Adapter) -> usize {
        adapter.gradient_count() as usize
    }

    fn gradients_from_values(&self, _adapter: &Adapter, values: &[f32]) -> Result<Gradients> {
        Ok(Gradients::new(CudaGradients::from_values(
            &self.gpu, values,
        )?))
    }

    fn reuse_activations(&self, _adapter: &Adapter, _bytes: usize) {}

    fn pass_memory(
        &self,
        config: &ModelConfig,
        lora: Option<&LoraConfig>,
        shape: &PassShape,
    ) -> PassMemory {
        CudaModel::pass_memory(config, self.dtype, lora, shape)
    }

    fn reserve_training_memory(&self, bytes: usize) -> Result<()> {
        CudaModel::reserve_training_memory(self, bytes)
    }

    fn free_training_memory(&self) {
        CudaModel::free_training_memory(self);
    }

    fn available_bytes(&self) -> Option<usize> {
        self.gpu.free_bytes()
    }

    fn gpu_bytes(&self) -> Option<usize> {
        Some(self.gpu.total_bytes().unwrap_or(0))
    }
}

impl Decoder {
    /// Computes [`Decoder::sequence_log_probs`] on a GPU with the inference kernels: the sequence
    /// is prefilled, and each position yields the log-prob of the token that follows it.
    fn sampling_log_probs(
        &self,
        model: &CudaModel,
        tokens: &[u32],
        adapter: Option<&Adapter>,
        dist: &Distribution,
    ) -> Result<Vec<f32>> {
        let (rows, next) = (&tokens[..tokens.len() - 1], &tokens[1..]);
        let requests: Vec<RowRequest> = next
            .iter()
            .map(|token| RowRequest::Score(*dist, *token))
            .collect();
        let mut found = Vec::with_capacity(next.len());
        self.sampling_rows(model, rows, adapter, &requests, |pass, n| {
            found.extend(pass.sampled(0, n)?.iter().map(|token| token.logprob));
            Ok(())
        })?;
        Ok(found)
    }

    /// Prefills one sequence on a GPU in chunks, and calls `take` with each chunk's output and
    /// length. `requests` has one entry for each token, or is empty.
    fn sampling_rows(
        &self,
        model: &CudaModel,
        tokens: &[u32],
        adapter: Option<&Adapter>,
        requests: &[RowRequest],
        mut take: impl FnMut(&PassOutput<'_>, usize) -> Result<()>,
    ) -> Result<()> {
        let mut cache = self.new_cache(1, tokens.len())?;
        let mut prompt = self.open_prompt(&mut cache, tokens)?;
        while prompt.remaining() > 0 {
            let n = prompt.remaining().min(SCORED_ROWS);
            let plan = SlotPlan::default();
            let mut states = cache.take_states(&mut [(&mut prompt, n)], &plan, &[])?;
            let every: Vec<usize> = (0..n).collect();
            let (tokens, first) = prompt.next(n);
            let rows = PassRows {
                tokens,
                earlier: None,
                wanted: &every,
                requests: requests.get(first..first + n).unwrap_or_default(),
                states: &states.start_on_gpu(PassStates::start_pass),
                drafting: 0,
            };
            let (pages, spans) = cache.gpu_pages(&[(&prompt, n)], &plan)?;
            model.run(pages, &spans, &rows, adapter, |f| take(f, n))?;
            cache.end_pass(states, &mut [(&mut prompt, n)], &plan);
        }
        Ok(())
    }
}
