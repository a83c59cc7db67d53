//! The CPU as a [`Backend`].

use std::{any::Any, time::Duration};

use tina_model_files::{LoraConfig, ModelConfig, ModelError, Result, weights::Weights};

use super::{CpuActivations, CpuModel, kv::CpuPages, memory};
use crate::{
    Adapter, AllowedTokens, Decoder, Distribution, Dropout, ForwardOptions, Gradients, KvCache,
    LoadOptions, NextToken, PackedRows, PassMemory, PassShape, SampleSpec, Target, TokenLogProb,
    TopK, TopKRequest,
    adapter::{LoraPair, PackedPair},
    backend::{Backend, DeviceData, KvStorage, downcast, downcast_mut, downcast_ref},
    decoder::{PassResult, SamplingPass},
    gradients::LayerGradients,
    kernels::{
        LEVEL_VARIABLE,
        attention::KvDtype,
        matmul::{self, WeightFormat},
        thread_pool,
    },
    kv::PassStates,
    load::Loader,
    memory::cpu_available,
    training::{LayersToSave, PredictGrads},
};

pub(crate) fn load(
    config: &ModelConfig,
    weights: &dyn Weights,
    options: &LoadOptions,
) -> Result<Box<dyn Backend>> {
    config.check_native()?;
    options.dtype.check_native()?;
    let model = Loader::new(config, weights, options).cpu_model()?;
    // Further learner ranks and commands such as `tina serve` have no coordinator to tell.
    for warning in model.warnings() {
        tracing::warn!("{warning}");
    }
    Ok(Box::new(model))
}

/// Packs the adapter's matrices for the matmuls of the forward pass.
pub(crate) fn prepare_adapter(adapter: &Adapter) -> Result<()> {
    pack_in_parallel(adapter, LoraPair::packed)
}

/// Packs all pairs in one loop. Each would otherwise be packed on first use, in two tiny loops.
fn pack_in_parallel(
    adapter: &Adapter,
    pack: fn(&LoraPair) -> candle_core::Result<&PackedPair>,
) -> Result<()> {
    let pairs: Vec<_> = adapter.pairs().map(|(_, _, pair)| pair).collect();
    let results = thread_pool::map(pairs.len(), |index| pack(pairs[index]).map(drop));
    Ok(results.into_iter().collect::<Result<(), _>>()?)
}

impl Backend for CpuModel {
    fn numerics(&self) -> String {
        match self.kv_dtype() {
            KvDtype::F32 => format!("cpu-{}-fused", matmul::numerics(self.format)),
            KvDtype::F16 => format!("cpu-{}-kv16", matmul::numerics(self.format)),
        }
    }

    fn warnings(&self) -> Vec<String> {
        if !matmul::is_amx_requested() {
            return Vec::new();
        }
        if matmul::matrix_unit().is_some() && self.format != WeightFormat::Amx {
            return vec![format!(
                "{LEVEL_VARIABLE} selects AMX, which needs weights in bf16, but this model computes in {}; \
                 set model.dtype = \"bf16\" to use AMX",
                matmul::numerics(self.format)
            )];
        }
        matmul::amx_fallback().into_iter().collect()
    }

    fn check_usable(&self) -> Result<()> {
        Ok(())
    }

    fn kv_storage(&self, config: &ModelConfig, max_pages: usize) -> Box<dyn KvStorage> {
        let layers = config.cached_layers().map(|layer| config.heads_of(layer));
        Box::new(CpuPages::new(
            &Vec::from_iter(layers),
            self.kv_dtype(),
            config.state_floats(),
            max_pages,
        ))
    }

    fn sampling_pass(
        &self,
        cache: &mut KvCache,
        pass: &SamplingPass<'_>,
        states: &mut PassStates,
        logits: &mut Vec<f32>,
    ) -> Result<PassResult> {
        self.pass(cache, pass, states, logits)
    }

    fn first_tokens<'a>(
        &self,
        rows: &[(&'a DeviceData, SampleSpec)],
    ) -> Result<Vec<NextToken<'a>>> {
        let mut tokens = Vec::with_capacity(rows.len());
        for (logits, _) in rows {
            let logits: &Vec<f32> = downcast_ref(&***logits)?;
            tokens.push(NextToken::Logits(logits));
        }
        Ok(tokens)
    }

    fn sequence_log_probs(
        &self,
        decoder: &Decoder,
        tokens: &[u32],
        adapter: Option<&Adapter>,
        dist: &Distribution,
    ) -> Result<Vec<f32>> {
        decoder.packed_log_probs(tokens, adapter, dist)
    }

    fn each_logits(
        &self,
        decoder: &Decoder,
        tokens: &[u32],
        first: usize,
        adapter: Option<&Adapter>,
        take: &mut dyn FnMut(&[f32]),
    ) -> Result<()> {
        let mut rows = PackedRows::new();
        rows.push_sequence(tokens);
        let saved = decoder.forward(&rows, adapter, &ForwardOptions::default())?;
        let saved = downcast_ref(saved.backend.as_ref())?;
        CpuModel::each_logits(self, saved, first, take);
        Ok(())
    }

    fn supports_branches(&self, config: &ModelConfig) -> bool {
        config.recurrent.is_none()
    }

    fn forward(
        &self,
        rows: &PackedRows,
        adapter: Option<&Adapter>,
        dropout: Option<Dropout>,
        keep: Option<LayersToSave>,
    ) -> Result<Box<dyn Any + Send>> {
        Ok(Box::new(CpuModel::forward(
            self, rows, adapter, dropout, keep,
        )?))
    }

    fn log_probs(
        &self,
        saved: &mut dyn Any,
        targets: &[Target],
        allowed: &[AllowedTokens],
        dist: &Distribution,
        predict: Option<PredictGrads<'_>>,
    ) -> Result<Vec<TokenLogProb>> {
        let saved = downcast_mut(saved)?;
        CpuModel::log_probs(self, saved, targets, allowed, dist, predict)
    }

    fn top_k_log_probs(
        &self,
        saved: &mut dyn Any,
        request: &TopKRequest<'_>,
    ) -> Result<(Vec<TokenLogProb>, TopK)> {
        Ok(CpuModel::top_k_log_probs(
            self,
            downcast_mut(saved)?,
            request,
        ))
    }

    fn early_backward_time(&self, saved: &dyn Any) -> Duration {
        let saved = saved.downcast_ref::<CpuActivations>();
        let scored = saved.and_then(|saved| saved.scored.as_ref());
        scored.map_or(Duration::ZERO, |scored| scored.early_time)
    }

    fn backward(
        &self,
        saved: Box<dyn Any>,
        logprob_grads: &[f32],
        adapter: &Adapter,
        gradient_filter: f32,
        gradients: &mut Gradients,
    ) -> Result<()> {
        pack_in_parallel(adapter, LoraPair::packed_backward)?;
        let mut saved: CpuActivations = downcast(saved)?;
        let mut scored = saved.scored.take().ok_or(ModelError::AnotherDecoder)?;
        let d = if let Some(top_k) = &scored.top_k {
            self.top_k_backward(&saved.hidden, &scored, top_k, logprob_grads)
        } else {
            let mut logprob_grads = logprob_grads.to_vec();
            if gradient_filter > 0.0 {
                scored.filter(&mut logprob_grads, gradient_filter);
            }
            self.log_probs_backward(&saved.hidden, scored, &logprob_grads)
        };

        let sums = gradients
            .0
            .get_or_insert_with(|| Box::new(LayerGradients::zeros(adapter)));
        let sums: &mut dyn Any = &mut **sums;
        let sums: &mut Vec<LayerGradients> = downcast_mut(sums)?;
        CpuModel::backward(self, saved, &d, adapter, gradient_filter, sums)
    }

    fn gradient_count(&self, adapter: &Adapter) -> usize {
        adapter.gradient_count() as usize
    }

    fn gradients_from_values(&self, adapter: &Adapter, values: &[f32]) -> Result<Gradients> {
        Ok(Gradients::new(LayerGradients::from_values(
            adapter, values,
        )?))
    }

    fn reuse_activations(&self, adapter: &Adapter, bytes: usize) {
        self.restart_sampled_rows(adapter, bytes);
    }

    fn pass_memory(
        &self,
        config: &ModelConfig,
        lora: Option<&LoraConfig>,
        shape: &PassShape,
    ) -> PassMemory {
        memory::pass_memory(config, self, lora, shape)
    }

    fn free_training_memory(&self) {}

    fn available_bytes(&self) -> Option<usize> {
        cpu_available()
    }

    fn gpu_bytes(&self) -> Option<usize> {
        None
    }
}
