//! Training passes in the child process. Activations and gradients stay there.

use std::any::Any;

use candle_core::Tensor;
use serde_json::{Value, json};
use tina_model_files::{LoraConfig, ModelConfig, Result, tensors::cpu_tensor};
use tina_torch::{Handle, Reply};

use super::TorchModel;
use crate::{
    Adapter, AllowedTokens, Distribution, Dropout, PackedRows, PassMemory, PassShape, Target,
    TokenLogProb, TopK, TopKRequest,
    gradients::{GradientSums, another_adapter},
    kernels::scatter::mix,
    training::LayersToSave,
};

/// `MAX_LOGITS` in `training.py`.
const MAX_LOGITS: usize = 1 << 24;
/// The number of tensors of that size that the gradient of a chunk's log-probs needs.
const LOGITS_COPIES: usize = 6;
/// The tensors of top-k distillation cover all targets at once. For each class, they hold its token as
/// int32 and as int64, its token and log-prob in the result, and three copies of its derivative.
const TOP_K_CLASS_BYTES: usize = 4 + 8 + 2 * F32 + 3 * F32;
const F32: usize = size_of::<f32>();

/// The gradients of [`Adapter::parameters`] as one vector.
#[derive(Debug)]
pub(super) struct TorchGradients {
    pub(super) handle: Handle,
    pub(super) count: usize,
}

impl GradientSums for TorchGradients {
    fn add(&mut self, other: &dyn Any) -> Result<()> {
        let other: &Self = other.downcast_ref().ok_or_else(another_adapter)?;
        if other.count != self.count {
            return Err(another_adapter());
        }
        let arguments = json!({"own": self.handle.id, "other": other.handle.id});
        self.handle.process.call("add_gradients", &arguments, &[])?;
        Ok(())
    }

    fn to_values(&self) -> Result<Vec<f32>> {
        let reply =
            self.handle
                .process
                .call("read_gradients", &json!({"id": self.handle.id}), &[])?;
        Ok(reply.tensor(self.count)?)
    }

    fn into_tensors(self: Box<Self>, adapter: &Adapter) -> Result<Vec<Tensor>> {
        let values = self.to_values()?;
        let mut rest = &values[..];
        let mut tensors = Vec::new();
        for parameter in adapter.parameters() {
            let own = rest
                .split_off(..parameter.elem_count())
                .ok_or_else(another_adapter)?;
            tensors.push(cpu_tensor(own.to_vec(), parameter.dims())?);
        }
        Ok(tensors)
    }
}

fn target_arguments(saved: &Handle, targets: &[Target], dist: &Distribution) -> Value {
    json!({
        "saved": saved.id,
        "rows": Value::from_iter(targets.iter().map(|target| target.row)),
        "tokens": Value::from_iter(targets.iter().map(|target| target.token)),
        "distribution": dist,
    })
}

impl TorchModel {
    pub(super) fn run_forward(
        &self,
        rows: &PackedRows,
        adapter: Option<&Adapter>,
        dropout: Option<Dropout>,
        keep: Option<LayersToSave>,
    ) -> Result<Handle> {
        let segments = rows
            .segments
            .iter()
            .map(|segment| json!([segment.start, segment.len, segment.prefix]));
        // The mask of dropout depends on the step and on the micro-batch, so any rank draws the same.
        let seed = rows
            .keys
            .iter()
            .fold(dropout.map_or(0, |dropout| dropout.seed), |seed, key| {
                mix(seed ^ key)
            });
        let saved = self.process.handle();
        let arguments = json!({
            "id": saved.id,
            "adapter": self.adapter_id(adapter)?,
            "rows": {"tokens": rows.tokens, "positions": rows.positions, "segments": Value::from_iter(segments)},
            "dropout": dropout.map_or(0.0, |dropout| dropout.p),
            "seed": seed,
            "saved_layers": keep.map(|keep| keep.layers),
        });
        self.compute("forward", &arguments, &[])?;
        Ok(saved)
    }

    pub(super) fn score(
        &self,
        saved: &Handle,
        targets: &[Target],
        allowed: &[AllowedTokens],
        dist: &Distribution,
    ) -> Result<Vec<TokenLogProb>> {
        let arguments = target_arguments(saved, targets, dist);
        let masks = self.masks(allowed.iter());
        let reply = self.compute("log_probs", &arguments, bytemuck::cast_slice(&masks))?;
        let values = reply.tensor(2 * targets.len())?;
        let decode = |&[logprob, entropy]: &[f32; 2]| TokenLogProb { logprob, entropy };
        Ok(values.as_chunks().0.iter().map(decode).collect())
    }

    pub(super) fn score_top_k(
        &self,
        saved: &Handle,
        request: &TopKRequest<'_>,
    ) -> Result<(Vec<TokenLogProb>, TopK)> {
        let k = request.k;
        let mut arguments = target_arguments(saved, request.targets, &request.distribution);
        arguments["top_k"] = json!({"k": k, "temperature": request.temperature, "has_tokens": request.tokens.is_some()});
        let mut payload = request.tokens.unwrap_or_default().to_vec();
        payload.extend(self.masks(request.allowed.iter()));
        let reply = self.compute(
            "top_k_log_probs",
            &arguments,
            bytemuck::cast_slice(&payload),
        )?;

        let width = 2 * k + 3;
        let mut scored = Vec::with_capacity(request.targets.len());
        let mut top_k = TopK::new(k);
        for row in reply
            .tensor(width * request.targets.len())?
            .chunks_exact(width)
        {
            scored.push(TokenLogProb {
                logprob: row[0],
                entropy: row[1],
            });
            let (tokens, logprobs) = row[2..].split_at(k);
            top_k
                .tokens
                .extend(tokens.iter().map(|token| *token as u32));
            top_k.logprobs.extend(logprobs);
        }
        Ok((scored, top_k))
    }

    /// Calls `take` with the logits of the rows from `first` to `end`, in chunks.
    pub(super) fn read_logits(
        &self,
        saved: &Handle,
        first: usize,
        end: usize,
        take: &mut dyn FnMut(&[f32]),
    ) -> Result<()> {
        let chunk = (MAX_LOGITS / self.vocab_size).max(1);
        for first in (first..end).step_by(chunk) {
            let count = chunk.min(end - first);
            let arguments = json!({"saved": saved.id, "first": first, "count": count});
            take(
                &self
                    .compute("logits", &arguments, &[])?
                    .tensor(count * self.vocab_size)?,
            );
        }
        Ok(())
    }

    /// Returns what unfused attention saves for each query and key, in all layers. It is 0 for a
    /// fused kernel. If the process has ended, the pass itself reports that.
    fn saved_score_bytes(&self) -> usize {
        let reply = self.process.call("score_bytes", &json!({}), &[]);
        reply.and_then(Reply::parse).unwrap_or_default()
    }

    /// The activations of the base model were measured when it was loaded. LoRA adds each adapted
    /// layer's input, and a mask of that size with dropout.
    pub(super) fn estimate_memory(
        &self,
        config: &ModelConfig,
        lora: Option<&LoraConfig>,
        shape: &PassShape,
    ) -> PassMemory {
        let lora_values = lora.map_or(0, |lora| {
            let copies = if lora.dropout > 0.0 { 2 } else { 1 };
            let targets = lora.targets(config).unwrap_or_default();
            targets
                .iter()
                .map(|target| copies * target.inner + lora.rank)
                .sum()
        });
        let loaded = self.loaded();
        let layers = config.layers.max(1);
        let input = shape.rows * config.hidden_size * loaded.value_bytes();
        let token_bytes = loaded.activation_bytes + lora_values * loaded.value_bytes();
        let activations = input + shape.rows * token_bytes / layers;

        // With a mask, some of PyTorch's kernels store the attention scores of all heads. If they
        // also save them for the backward pass, each layer that is kept has its own.
        let scores = config.heads * shape.seen * F32;
        let saved_scores = shape.seen * self.saved_score_bytes() / layers;
        let logits = LOGITS_COPIES * MAX_LOGITS.min(shape.targets * self.vocab_size) * F32;
        let classes = shape.targets * shape.top_k.min(self.vocab_size);
        PassMemory {
            weights: loaded.weight_bytes,
            layers,
            layer: activations + saved_scores,
            input,
            working: activations + scores.saturating_sub(saved_scores),
            vocabulary: logits + classes * TOP_K_CLASS_BYTES,
        }
    }
}
