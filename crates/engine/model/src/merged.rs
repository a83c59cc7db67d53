//! Merges a LoRA adapter into the base weights, one tensor at a time.

use std::collections::BTreeMap;

use candle_core::{Tensor, quantized::GgmlDType};

use crate::{
    adapter::{Adapter, LoraPair},
    kernels::{
        lora_update::add_update,
        rounding::{Grid, round_stochastically},
        scatter::mix,
    },
};
use tina_model_files::{
    ExportDtype, Result,
    tensors::{cpu_tensor, in_f32, with_slices},
    weights::Weights,
};

/// A base model's weights, together with the LoRA adapter to merge into them.
pub(crate) struct Merged<'a> {
    weights: &'a dyn Weights,
    /// The LoRA matrices A and B, keyed by the name of the base weight that they modify.
    pairs: BTreeMap<String, &'a LoraPair>,
    scale: f32,
    /// The type in which the merged matrices will be written.
    stored: ExportDtype,
}

impl<'a> Merged<'a> {
    pub(crate) fn new(
        weights: &'a dyn Weights,
        adapter: Option<&'a Adapter>,
        stored: ExportDtype,
    ) -> Self {
        let pairs = adapter.into_iter().flat_map(Adapter::pairs);
        let named = pairs.map(|(layer, module, pair)| {
            let name = format!("model.layers.{layer}.{}.weight", module.path());
            (name, pair)
        });
        Self {
            weights,
            pairs: named.collect(),
            scale: adapter.map_or(0.0, |adapter| adapter.config().scale()),
            stored,
        }
    }

    /// Whether the adapter changes this tensor.
    pub(crate) fn changes(&self, name: &str) -> bool {
        self.pairs.contains_key(name)
    }

    pub(crate) fn base(&self) -> &dyn Weights {
        self.weights
    }

    /// Adds the adapter's update to the consecutive `rows` of a matrix that start at row `first`.
    pub(crate) fn add_update(&self, name: &str, first: usize, rows: &mut [f32]) -> Result<()> {
        let Some(pair) = self.pairs.get(name) else {
            return Ok(());
        };
        let rank = pair.rank();
        Ok(with_slices(&[&pair.a, &pair.b], |s| {
            add_update(rows, s[0], &s[1][first * rank..], rank, self.scale);
        })?)
    }

    /// Returns the grid to which a merged matrix is rounded stochastically, if it needs that.
    fn grid(&self, name: &str, shape: &[usize]) -> Option<Grid> {
        match self.stored.ggml(*shape.last()?) {
            GgmlDType::F16 => Some(Grid::F16),
            GgmlDType::BF16 => Some(Grid::Bf16),
            GgmlDType::Q8_0 if self.weights.is_quantised(name) => Some(Grid::Q8_0),
            // Unquantized weights lie anywhere between two levels, so the writer's rounding to nearest
            // already keeps the update on average, with half the variance. K-quants have no fixed grid,
            // because their scales are fitted to the weights.
            _ => None,
        }
    }
}

impl Weights for Merged<'_> {
    /// Loads a tensor in its stored type, unless the adapter changes it. Then it is in f32, and
    /// rounded so that converting it to the export's type keeps the update.
    fn load(&self, name: &str, shape: &[usize]) -> Result<Tensor> {
        let weight = self.weights.load(name, shape)?;
        if !self.changes(name) {
            return Ok(weight);
        }

        let mut values = in_f32(&weight)?.flatten_all()?.to_vec1()?;
        self.add_update(name, 0, &mut values)?;
        if let Some(grid) = self.grid(name, shape) {
            // The name is the seed, so that every export of an adapter has the same weights.
            let seed = name
                .bytes()
                .fold(0, |hash, byte| mix(hash ^ u64::from(byte)));
            round_stochastically(&mut values, grid, seed);
        }
        Ok(cpu_tensor(values, shape)?)
    }

    fn is_wide(&self, name: &str) -> bool {
        self.changes(name) || self.weights.is_wide(name)
    }
}
