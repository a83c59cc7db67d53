//! Training passes on a CPU: the forward pass over packed sequences saves activations, and the
//! backward pass recomputes those of layers with activation checkpointing.

use std::{mem, ops::Range, time::Duration};

use half::bf16;

use super::{
    Activations, Attend, Attention, CpuConvolution, CpuModel, KeysAndValues, LayerLora, PassInputs,
    Workspace,
    backward::LayerBackward,
    buffers::{SavedLayer, SavedLayers},
    layer::LayerForward,
    resize_buffer,
    sampled_rows::ReusedRows,
    top_k::ScoredTopK,
};
use crate::{
    adapter::Adapter,
    attention::KvSharing,
    dropout::Dropout,
    gradients::LayerGradients,
    kernels::distribution::{AllowedTokens, Distribution},
    kernels::{
        attention::{self, Segment},
        delta_net::{self, DeltaRows, previous_rows},
        row_selection::RowSelection,
        thread_pool,
    },
    packed_rows::{PackedRows, Target},
    training::LayersToSave,
};
use tina_model_files::Result;

/// The saved activations of a forward pass, and everything else that its backward pass needs.
#[derive(Debug)]
pub(crate) struct CpuActivations {
    pub(super) inputs: PassInputs,
    /// The keys and values that several layers attend to. Activation checkpointing keeps them too.
    pub(super) shared_kv: Vec<KeysAndValues>,
    pub(super) segments: Vec<Segment>,
    keys: Vec<u64>,
    dropout: Option<Dropout>,
    /// Whether a backward pass is possible. Without an adapter there are no gradients.
    pub(crate) requires_grad: bool,
    /// The saved activations of each layer. The list is empty if no backward pass follows.
    pub(crate) layers: SavedLayers,
    /// The last layer's output, `[rows, hidden]`.
    pub(super) last: Vec<f32>,
    /// The final hidden states: the last layer's output after the final norm.
    pub(crate) hidden: Vec<f32>,
    /// The records from sampling that this pass has used, which also have logits.
    pub(super) reused: Option<ReusedRows>,
    /// The targets of the last call of [`CpuModel::log_probs`].
    pub(crate) scored: Option<ScoredTargets>,
}

/// The target tokens whose log-probs were computed, and their softmax probabilities if those are
/// saved for the backward pass.
#[derive(Debug)]
pub(crate) struct ScoredTargets {
    pub(crate) targets: Vec<Target>,
    /// The tokens that constrained decoding allowed for each target. An empty list allows all.
    pub(super) allowed: Vec<AllowedTokens>,
    pub(super) dist: Distribution,
    /// The softmax probabilities of all tokens other than the target, `[targets, vocab]`. The
    /// target's entry is set to 0, because bf16 can't distinguish 0.998 from 1.
    pub(super) saved_probs: Option<Vec<bf16>>,
    /// For each target token, 1 − p, where p is the token's probability. With softcapping, this and
    /// `saved_probs` are multiplied by the slope at their logit.
    pub(super) complements: Vec<f32>,
    /// The backward pass through the LM head, if it was already run with predicted gradients.
    pub(crate) early: Option<EarlyBackward>,
    /// The time spent on that, even if the prediction turned out to be wrong.
    pub(super) early_time: Duration,
    /// This is set if the log-probs of top-k classes were computed too.
    pub(super) top_k: Option<ScoredTopK>,
}

/// The result of backpropagating through the LM head during the forward pass.
#[derive(Debug)]
pub(crate) struct EarlyBackward {
    /// The predicted gradients of the log-probs, from which `d_hidden` was computed.
    pub(super) logprob_grads: Vec<f32>,
    /// The gradient of the final hidden states, `[rows, hidden]`.
    pub(super) d_hidden: Vec<f32>,
}

impl ScoredTargets {
    /// Records targets whose logits the backward pass computes again.
    pub(super) fn new(targets: &[Target], allowed: &[AllowedTokens], dist: Distribution) -> Self {
        Self {
            targets: targets.to_vec(),
            allowed: allowed.to_vec(),
            dist,
            saved_probs: None,
            complements: Vec::new(),
            early: None,
            early_time: Duration::ZERO,
            top_k: None,
        }
    }

    /// Applies gradient filtering to the targets and their `logprob_grads`. The gradient of a
    /// target's logits has a norm of 1 to √2 times 1 − p, so it needn't be computed to judge it.
    pub(crate) fn filter(&mut self, logprob_grads: &mut Vec<f32>, tolerance: f32) {
        let pairs = logprob_grads.iter().zip(&self.complements);
        let norms: Vec<f32> = pairs
            .map(|(grad, complement)| (grad * complement).powi(2))
            .collect();
        let selection = RowSelection::from_squared_norms(&norms, tolerance);
        self.early = None;
        selection.retain(logprob_grads);
        selection.retain(&mut self.targets);
        selection.retain(&mut self.allowed);
        selection.retain(&mut self.complements);
        if let Some(saved_probs) = &mut self.saved_probs {
            selection.retain(saved_probs);
        }
    }
}

/// Attends to earlier tokens within the packed batch, without a KV cache.
pub(super) struct OwnRows<'a> {
    pub(super) segments: &'a [Segment],
    pub(super) shared_kv: &'a mut [KeysAndValues],
    /// Whether the softmax statistics are saved for a backward pass.
    pub(super) stats: bool,
}

impl Attend for OwnRows<'_> {
    fn convolve(&mut self, convolution: &CpuConvolution, x: &[f32], out: &mut Vec<f32>) {
        resize_buffer(out, x.len());
        let previous = previous_rows(self.segments);
        convolution.kernel.forward(x, &previous, out);
    }

    fn run_delta_net(&mut self, _: &Range<usize>, rows: DeltaRows<'_>, out: &mut [f32]) {
        delta_net::forward(rows, self.segments, out);
    }

    fn attend(&mut self, layer: &Attention, a: &mut Activations) -> Result<()> {
        let stats = self.stats.then(|| {
            let rows = a.q.len() / layer.heads.query_row();
            resize_buffer(&mut a.stats, rows * layer.heads.stats_row());
            &mut a.stats[..]
        });
        if let KvSharing::Source(own) = layer.kv_sharing {
            self.shared_kv[own].k.clone_from(&a.k);
            self.shared_kv[own].v.clone_from(&a.v);
        }
        let rows = layer.rows([&a.q, &a.k, &a.v], self.shared_kv, self.segments);
        attention::forward(rows, &mut a.attn_output, stats);
        Ok(())
    }
}

impl CpuModel {
    /// Runs the forward pass over packed sequences.
    pub(crate) fn forward(
        &self,
        rows: &PackedRows,
        adapter: Option<&Adapter>,
        dropout: Option<Dropout>,
        keep: Option<LayersToSave>,
    ) -> Result<CpuActivations> {
        let _hot = thread_pool::keep_awake();
        let mut saved = CpuActivations {
            inputs: PassInputs::default(),
            shared_kv: Vec::new(),
            segments: rows.segments.clone(),
            keys: rows.keys.clone(),
            dropout: dropout.filter(|d| d.p > 0.0),
            requires_grad: keep.is_some() && adapter.is_some(),
            layers: SavedLayers::new(&self.pool),
            last: Vec::new(),
            hidden: Vec::new(),
            reused: None,
            scored: None,
        };

        // Layers from `first_saved_layer` on save all their activations. Earlier layers use
        // activation checkpointing.
        let mut first_saved_layer = self.layers.len();
        if let Some(LayersToSave { layers, bytes }) = keep {
            first_saved_layer = first_saved_layer.saturating_sub(layers);
            let new_bytes = self.pool.prepare(layers, bytes);
            self.make_room_for_training(new_bytes);
        }

        let found = match saved.dropout {
            None => self.find_rows(rows, adapter),
            Some(_) => None,
        };
        match found.zip(adapter) {
            Some((found, _)) if keep.is_none() && found.missing.is_empty() => {
                found.read_last(&mut saved.last);
                saved.reused = Some(found);
            }
            Some((found, adapter)) if first_saved_layer == 0 => {
                self.with_workspace(|w| {
                    self.forward_missing_rows(&mut saved, &found, rows, adapter, w)
                })?;
                saved.reused = Some(found);
            }
            _ => self.forward_all_rows(&mut saved, rows, adapter, first_saved_layer)?,
        }
        self.norm.run(&saved.last, &mut saved.hidden);
        Ok(saved)
    }

    fn forward_all_rows(
        &self,
        saved: &mut CpuActivations,
        rows: &PackedRows,
        adapter: Option<&Adapter>,
        first_saved_layer: usize,
    ) -> Result<()> {
        self.with_workspace(|w| {
            let mut x = mem::take(&mut w.next);
            saved.inputs = self.start_pass(&rows.tokens, &rows.positions, &mut x, w);
            let mut shared_kv = vec![KeysAndValues::default(); self.kv_sources];
            for index in 0..self.layers.len() {
                let full = index >= first_saved_layer;
                let mut a = if full {
                    self.pool.take()
                } else {
                    mem::take(&mut w.layer)
                };
                mem::swap(&mut a.input, &mut x);
                let mut own = OwnRows {
                    segments: &saved.segments,
                    shared_kv: &mut shared_kv,
                    stats: full,
                };
                let lora = adapter.map(|a| saved.lora(a, index));
                let layer = self.layer(index, &saved.inputs, lora);
                let done = layer.run(&mut a, &mut x, &mut own, w);
                if full {
                    saved.layers.layers.push(SavedLayer::Full(Box::new(a)));
                } else {
                    if saved.requires_grad {
                        let input = mem::take(&mut a.input);
                        saved.layers.layers.push(SavedLayer::Checkpoint(input));
                    }
                    w.layer = a;
                }
                done?;
            }
            saved.last = x;
            saved.shared_kv = shared_kv;
            Ok(())
        })
    }

    /// Backpropagates `d_hidden`, the loss gradient with respect to `saved.hidden`, and accumulates
    /// the LoRA gradients in `gradients`.
    pub(crate) fn backward(
        &self,
        mut saved: CpuActivations,
        d_hidden: &[f32],
        adapter: &Adapter,
        gradient_filter: f32,
        gradients: &mut [LayerGradients],
    ) -> Result<()> {
        let _hot = thread_pool::keep_awake();
        let mut d = Vec::new();
        self.norm.run_backward(&saved.last, d_hidden, &mut d);
        // Dropping these layers returns their memory to the pool, even after an error.
        let mut saved_layers = mem::take(&mut saved.layers);
        let mut shared_kv = mem::take(&mut saved.shared_kv);
        self.with_workspace(|w| {
            w.back.shared_kv = shared_kv.iter().map(KeysAndValues::zeros_like).collect();
            for (index, layer) in saved_layers.layers.iter_mut().enumerate().rev() {
                // Layers whose activations must be recomputed share these buffers.
                let mut shared = mem::take(&mut w.layer);
                let mut own = OwnRows {
                    segments: &saved.segments,
                    shared_kv: &mut shared_kv,
                    stats: true,
                };
                let forward = self.layer(index, &saved.inputs, Some(saved.lora(adapter, index)));
                let restored = forward.restore(layer, &mut shared, &mut own, w);
                let done = restored.and_then(|activations| {
                    let mut layer = LayerBackward {
                        model: self,
                        layer: &self.layers[index],
                        activations,
                        lora: saved.lora(adapter, index),
                        sums: &mut gradients[index],
                        rope: &saved.inputs.rope,
                        segments: &saved.segments,
                        shared_kv: &shared_kv,
                        gradient_filter,
                    };
                    layer.run(&mut d, w)
                });
                w.layer = shared;
                done?;
            }
            Ok(())
        })
    }
}

impl LayerForward<'_> {
    /// Returns all activations of the layer. Those that weren't saved are recomputed into `shared`.
    fn restore<'a>(
        &self,
        saved_layer: &'a mut SavedLayer,
        shared: &'a mut Activations,
        own: &mut OwnRows<'_>,
        w: &mut Workspace,
    ) -> Result<&'a Activations> {
        match saved_layer {
            SavedLayer::Full(activations) => return Ok(activations),
            SavedLayer::Checkpoint(input) => {
                // The checkpoint isn't needed again, so it is moved rather than copied.
                shared.input = mem::take(input);
                let mut out = mem::take(&mut w.next);
                let done = self.run(shared, &mut out, own, w);
                w.next = out;
                done?;
            }
        }
        Ok(shared)
    }
}

impl CpuActivations {
    pub(super) fn lora<'a>(&'a self, adapter: &'a Adapter, layer: usize) -> LayerLora<'a> {
        LayerLora::new(adapter, layer, self.dropout.map(|d| (d, &self.keys[..])))
    }
}
