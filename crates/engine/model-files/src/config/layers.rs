//! The properties that may differ between the layers of one model. Backends ask for them by layer.

use super::{LayerKind, ModelConfig, bad, within};
use crate::{error::Result, kernels::attention::Heads, lora::LoraModule};

/// The last layers of a model, which have no K and V projections. Each attends to the keys and values
/// of the last earlier layer with the same window, and needs no KV cache of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedKv {
    pub first_layer: usize,
    /// The MLP's inner dimension in these layers.
    pub intermediate_size: usize,
}

impl ModelConfig {
    /// The heads of an attention layer.
    pub fn heads_of(&self, layer: usize) -> Heads {
        let own = self.window_at(layer).and_then(|window| window.head_dim);
        Heads {
            queries: self.heads,
            keys: self.kv_heads,
            width: own.unwrap_or(self.head_dim),
        }
    }

    /// The widest heads of any layer, for which buffers are sized.
    pub fn shape_of_heads(&self) -> Heads {
        let windowed = self.window.as_ref().and_then(|window| window.head_dim);
        Heads {
            queries: self.heads,
            keys: self.kv_heads,
            width: self.head_dim.max(windowed.unwrap_or(0)),
        }
    }

    pub fn intermediate_size_of(&self, layer: usize) -> usize {
        let shared = self.shared_kv_at(layer);
        shared.map_or(self.intermediate_size, |shared| shared.intermediate_size)
    }

    pub fn max_intermediate_size(&self) -> usize {
        let shared = self.shared_kv.map_or(0, |shared| shared.intermediate_size);
        self.intermediate_size.max(shared)
    }

    fn shared_kv_at(&self, layer: usize) -> Option<SharedKv> {
        self.shared_kv.filter(|shared| layer >= shared.first_layer)
    }

    /// The earlier layer to whose keys and values this one attends, or `None` if it has its own.
    pub fn kv_source(&self, layer: usize) -> Option<usize> {
        let has_same_window = |other: &usize| {
            self.kind_of(*other) == LayerKind::Attention
                && self.window_of(*other) == self.window_of(layer)
        };
        (0..self.shared_kv_at(layer)?.first_layer).rfind(has_same_window)
    }

    /// The layers whose keys and values later layers attend to, in order.
    pub fn kv_sources(&self) -> Vec<usize> {
        let readers = self
            .shared_kv
            .map_or(self.layers, |shared| shared.first_layer)..self.layers;
        let mut sources = Vec::from_iter(readers.filter_map(|layer| self.kv_source(layer)));
        sources.sort_unstable();
        sources.dedup();
        sources
    }

    /// The layers that have a KV cache, in order.
    pub fn cached_layers(&self) -> impl Iterator<Item = usize> {
        (0..self.layers).filter(|layer| {
            self.kind_of(*layer) == LayerKind::Attention && self.shared_kv_at(*layer).is_none()
        })
    }

    /// The number of KV cache elements per token, over all layers. Recurrent layers have a
    /// fixed-size state instead, and don't count.
    pub fn kv_elements_per_token(&self) -> usize {
        let of_layer = |layer| 2 * self.heads_of(layer).key_row();
        self.cached_layers().map(of_layer).sum()
    }

    /// The input and output dimensions of a linear layer. One of them is 0 if the layer lacks it.
    pub fn widths(&self, layer: usize, module: LoraModule) -> (usize, usize) {
        use LoraModule::{Down, Gate, K, O, PerLayerGate, PerLayerProjection, Q, Up, V};
        let hidden = self.hidden_size;
        let heads = self.heads_of(layer);
        let gates = usize::from(self.attention_gate) * heads.query_row();
        let recurrent = self.recurrent_of(layer).map(|net| net.widths(hidden));
        match (module, recurrent) {
            (Q | K, Some((keys, _))) => (hidden, keys),
            (V, Some((_, values))) => (hidden, values),
            (O, Some((_, values))) => (values, hidden),
            (Q, None) => (hidden, heads.query_row() + gates),
            (K | V, None) if self.shared_kv_at(layer).is_some() => (hidden, 0),
            (K | V, None) => (hidden, heads.key_row()),
            (O, None) => (heads.query_row(), hidden),
            (Gate | Up, _) => (hidden, self.intermediate_size_of(layer)),
            (Down, _) => (self.intermediate_size_of(layer), hidden),
            (PerLayerGate, _) => (hidden, self.per_layer_input_size),
            (PerLayerProjection, _) => (self.per_layer_input_size, hidden),
        }
    }

    pub fn has_module(&self, layer: usize, module: LoraModule) -> bool {
        let (inner, outer) = self.widths(layer, module);
        inner > 0 && outer > 0
    }

    /// The linear layers of a decoder layer, in the order of an adapter's parameters.
    pub fn modules_of(&self, layer: usize) -> impl Iterator<Item = LoraModule> {
        let all = LoraModule::IN_LAYER.into_iter();
        all.filter(move |module| self.has_module(layer, *module))
    }

    /// The number of values that per-layer embeddings have for one token, over all layers.
    pub fn per_layer_input_row(&self) -> usize {
        self.layers * self.per_layer_input_size
    }

    pub(super) fn check_layers(&self) -> Result<()> {
        if self.per_layer_input_size > 0 {
            within(
                "hidden_size_per_layer_input",
                self.per_layer_input_size,
                1 << 12,
            )?;
        }
        if let Some(width) = self.window.as_ref().and_then(|window| window.head_dim) {
            within("head_dim", width, 1 << 12)?;
            if !width.is_multiple_of(2) {
                return bad(format!("head_dim is {width}, expected an even number"));
            }
        }

        let Some(shared) = self.shared_kv else {
            return Ok(());
        };
        within("intermediate_size", shared.intermediate_size, 1 << 20)?;
        match (shared.first_layer..self.layers).find(|layer| self.kv_source(*layer).is_none()) {
            None => Ok(()),
            Some(layer) => bad(format!(
                "num_kv_shared_layers leaves no earlier layer of its type whose keys and values layer {layer} \
                 could share"
            )),
        }
    }
}
