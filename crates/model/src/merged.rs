//! Merges a LoRA adapter into the base weights, one tensor at a time.

use std::collections::BTreeMap;

use candle_core::Tensor;
use rayon::prelude::*;

use crate::{
    adapter::{Adapter, LoraPair},
    kernels::elementwise::add_scaled,
};
use tina_model_files::{
    Result,
    tensors::{cpu_tensor, in_f32, with_slices},
    weights::Weights,
};

/// A base model's weights, together with the LoRA adapter to merge into them.
pub(crate) struct Merged<'a> {
    weights: &'a dyn Weights,
    /// The LoRA matrices A and B, keyed by the name of the base weight that they modify.
    pairs: BTreeMap<String, &'a LoraPair>,
    scale: f32,
}

impl<'a> Merged<'a> {
    pub(crate) fn new(weights: &'a dyn Weights, adapter: Option<&'a Adapter>) -> Self {
        let pairs = adapter.into_iter().flat_map(Adapter::pairs);
        let named = pairs.map(|(layer, module, pair)| {
            let name = format!("model.layers.{layer}.{}.weight", module.path());
            (name, pair)
        });
        Self {
            weights,
            pairs: named.collect(),
            scale: adapter.map_or(0.0, |adapter| adapter.config().scale()),
        }
    }

    /// Whether the adapter changes this tensor.
    pub(crate) fn changes(&self, name: &str) -> bool {
        self.pairs.contains_key(name)
    }
}

impl Weights for Merged<'_> {
    /// Loads a tensor in f32 if the adapter changes it, and else in its stored type.
    fn load(&self, name: &str, shape: &[usize]) -> Result<Tensor> {
        let weight = self.weights.load(name, shape)?;
        let Some(pair) = self.pairs.get(name) else {
            return Ok(weight);
        };
        let weight = in_f32(&weight)?;
        let merged = with_slices(&[&weight, &pair.a, &pair.b], |s| {
            merge(s[0], s[1], s[2], pair.rank(), self.scale)
        })?;
        Ok(cpu_tensor(merged, shape)?)
    }

    fn is_wide(&self, name: &str) -> bool {
        self.changes(name) || self.weights.is_wide(name)
    }
}

/// Computes `weight + scale · b a`. The shapes are weight `[outer, inner]`, a `[rank, inner]` and b
/// `[outer, rank]`.
fn merge(weight: &[f32], a: &[f32], b: &[f32], rank: usize, scale: f32) -> Vec<f32> {
    let inner = a.len() / rank;
    let mut merged = weight.to_vec();
    let rows = merged.par_chunks_mut(inner).zip(b.par_chunks(rank));
    rows.for_each(|(row, b)| {
        let mut update = vec![0f32; inner];
        for (b, a) in b.iter().zip(a.chunks_exact(inner)) {
            add_scaled(&mut update, a, *b);
        }
        add_scaled(row, &update, scale);
    });
    merged
}
