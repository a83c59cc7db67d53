//! PyTorch as a [`Backend`].

use std::any::Any;

use serde_json::json;
use tina_base::device::Hardware;
use tina_model_files::{LoraConfig, ModelConfig, Result};
use tina_torch::Handle;

use super::{TorchModel, memory, sampling::TorchPages, training::TorchGradients};
use crate::{
    Adapter, AllowedTokens, Decoder, Distribution, Dropout, ForwardOptions, Gradients, KvCache,
    NextToken, PackedRows, PassMemory, PassShape, SampleSpec, Target, TokenLogProb, TopK,
    TopKRequest,
    backend::{Backend, DeviceData, KvStorage, downcast_ref},
    decoder::{PassResult, SamplingPass},
    kv::PassStates,
    memory::cpu_available,
    training::{LayersToSave, PredictGrads},
};

impl Backend for TorchModel {
    fn numerics(&self) -> String {
        let hardware = match self.hardware {
            Hardware::Cpu => "cpu",
            Hardware::Cuda(_) => "cuda",
            Hardware::Mps => "mps",
        };
        format!("torch-{hardware}-{}", self.loaded().dtype)
    }

    fn warnings(&self) -> Vec<String> {
        self.warnings.clone()
    }

    fn check_usable(&self) -> Result<()> {
        Ok(self.process.check_running()?)
    }

    fn kv_storage(&self, config: &ModelConfig, _max_pages: usize) -> Box<dyn KvStorage> {
        Box::new(TorchPages::new(self, config))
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
        Ok(self
            .sample_first(rows)?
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
        self.read_logits(saved, first, tokens.len(), take)
    }

    fn supports_branches(&self, _config: &ModelConfig) -> bool {
        self.loaded().can_pack
    }

    fn forward(
        &self,
        rows: &PackedRows,
        adapter: Option<&Adapter>,
        dropout: Option<Dropout>,
        keep: Option<LayersToSave>,
    ) -> Result<Box<dyn Any + Send>> {
        Ok(Box::new(self.run_forward(rows, adapter, dropout, keep)?))
    }

    fn log_probs(
        &self,
        saved: &mut dyn Any,
        targets: &[Target],
        allowed: &[AllowedTokens],
        dist: &Distribution,
        _: Option<PredictGrads<'_>>,
    ) -> Result<Vec<TokenLogProb>> {
        self.score(downcast_ref(saved)?, targets, allowed, dist)
    }

    fn top_k_log_probs(
        &self,
        saved: &mut dyn Any,
        request: &TopKRequest<'_>,
    ) -> Result<(Vec<TokenLogProb>, TopK)> {
        self.score_top_k(downcast_ref(saved)?, request)
    }

    fn backward(
        &self,
        saved: Box<dyn Any>,
        logprob_grads: &[f32],
        adapter: &Adapter,
        _gradient_filter: f32,
        gradients: &mut Gradients,
    ) -> Result<()> {
        let saved: &Handle = downcast_ref(saved.as_ref())?;
        let handle = self.process.handle();
        let arguments = json!({"id": handle.id, "saved": saved.id});
        self.compute("backward", &arguments, bytemuck::cast_slice(logprob_grads))?;
        let count = self.gradient_count(adapter);
        gradients.add(Gradients::new(TorchGradients { handle, count }))
    }

    fn gradient_count(&self, adapter: &Adapter) -> usize {
        adapter.parameter_count() as usize
    }

    fn gradients_from_values(&self, _adapter: &Adapter, values: &[f32]) -> Result<Gradients> {
        let handle = self.process.handle();
        self.process.call(
            "write_gradients",
            &json!({"id": handle.id}),
            bytemuck::cast_slice(values),
        )?;
        Ok(Gradients::new(TorchGradients {
            handle,
            count: values.len(),
        }))
    }

    fn reuse_activations(&self, _adapter: &Adapter, _bytes: usize) {}

    fn pass_memory(
        &self,
        config: &ModelConfig,
        lora: Option<&LoraConfig>,
        shape: &PassShape,
    ) -> PassMemory {
        self.estimate_memory(config, lora, shape)
    }

    fn free_training_memory(&self) {
        memory(&self.process);
    }

    fn preempt_sequences(&self) -> bool {
        let reply = self.process.call("preempt_sequences", &json!({}), &[]);
        reply.is_ok()
    }

    fn available_bytes(&self) -> Option<usize> {
        if self.hardware == Hardware::Cpu {
            return cpu_available();
        }
        Some(memory(&self.process)?.free)
    }

    fn gpu_bytes(&self) -> Option<usize> {
        Some(self.loaded().memory?.total)
    }
}
