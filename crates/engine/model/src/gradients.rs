//! The gradients of an adapter, which stay on the device that computes them until a step needs them.

use std::{any::Any, fmt::Debug};

use candle_core::Tensor;

use crate::{
    adapter::{Adapter, LayerPairs, LoraPair},
    kernels::{elementwise, thread_pool},
};
use tina_model_files::{LoraModule, ModelError, Result, tensors::cpu_tensor};

/// The gradients of an adapter's parameters in f32, for gradient accumulation over micro-batches.
///
/// Floating-point sums depend on their order. [`Decoder::backward`](crate::Decoder::backward)
/// accumulates in the order of its calls. For another order, give each pass its own [`Gradients`],
/// and combine them with [`Gradients::add`].
#[derive(Debug, Default)]
pub struct Gradients(pub(crate) Option<Box<dyn GradientSums>>);

/// A backend's accumulated gradients.
pub(crate) trait GradientSums: Any + Debug + Send + Sync {
    /// Fails if `other` is of another type or size.
    fn add(&mut self, other: &dyn Any) -> Result<()>;
    /// Returns all values, in an order that only this backend knows.
    fn to_values(&self) -> Result<Vec<f32>>;
    /// Returns the gradients in the order of [`Adapter::parameters`].
    fn into_tensors(self: Box<Self>, adapter: &Adapter) -> Result<Vec<Tensor>>;
}

impl Gradients {
    pub(crate) fn new(sums: impl GradientSums) -> Self {
        Self(Some(Box::new(sums)))
    }

    /// Adds `other` element by element. `a.add(b)` and `b.add(a)` give the same bits.
    ///
    /// # Errors
    /// Fails if `other` belongs to another adapter or kind of device.
    pub fn add(&mut self, other: Self) -> Result<()> {
        match (&mut self.0, other.0) {
            (None, other) => self.0 = other,
            (Some(own), Some(other)) => own.add(&*other)?,
            (Some(_), None) => return Err(another_adapter()),
        }
        Ok(())
    }

    /// Whether no backward pass has been accumulated yet.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the gradients as one flat vector, which is empty if no pass has been added yet.
    ///
    /// # Errors
    /// Fails if copying the gradients from their device fails.
    pub fn to_values(&self) -> Result<Vec<f32>> {
        self.0
            .as_ref()
            .map_or(Ok(Vec::new()), |sums| sums.to_values())
    }

    /// The gradients in the order of [`Adapter::parameters`], or `None` if no pass was added yet.
    ///
    /// # Errors
    /// Fails if the gradients belong to another adapter, or their device fails.
    pub fn into_tensors(self, adapter: &Adapter) -> Result<Option<Vec<Tensor>>> {
        self.0.map(|sums| sums.into_tensors(adapter)).transpose()
    }
}

/// The LoRA gradients of one layer, in host memory and in the layout of Tina's own kernels.
#[derive(Debug, Default)]
pub(crate) struct LayerGradients {
    /// The gradients of A and B for each module, in the order of [`LoraModule::IN_LAYER`].
    pub(crate) pairs: [Option<PairGradient>; LoraModule::COUNT],
}

#[derive(Debug)]
pub(crate) struct PairGradient {
    /// The gradient of A, `[rank, inner]`.
    pub(crate) a: Vec<f32>,
    /// The gradient of Bᵀ, `[rank, outer]`.
    pub(crate) b: Vec<f32>,
}

impl LayerGradients {
    /// Creates zero gradients for every layer of an adapter.
    pub(crate) fn zeros(adapter: &Adapter) -> Vec<Self> {
        let zero = |pair: &LoraPair| PairGradient {
            a: vec![0.0; pair.a.elem_count()],
            b: vec![0.0; pair.b.elem_count()],
        };
        let layer = |pairs: &LayerPairs| Self {
            pairs: std::array::from_fn(|i| pairs[i].as_ref().map(zero)),
        };
        thread_pool::map(adapter.layers.len(), |index| layer(&adapter.layers[index]))
    }

    fn matrices(layers: &[Self]) -> impl Iterator<Item = &[f32]> {
        let pairs = layers.iter().flat_map(|layer| layer.pairs.iter().flatten());
        pairs.flat_map(|pair| [&pair.a[..], &pair.b[..]])
    }

    fn matrices_mut(layers: &mut [Self]) -> impl Iterator<Item = &mut [f32]> {
        let layers = layers.iter_mut();
        let pairs = layers.flat_map(|layer| layer.pairs.iter_mut().flatten());
        pairs.flat_map(|pair| [&mut pair.a[..], &mut pair.b[..]])
    }

    /// Adds `other` to `own`, element by element.
    pub(crate) fn add(own: &mut [Self], other: &[Self]) -> Result<()> {
        let shapes = |layers: &[Self]| Self::matrices(layers).map(<[f32]>::len).collect::<Vec<_>>();
        if shapes(own) != shapes(other) {
            return Err(another_adapter());
        }
        let mut pairs: Vec<_> = Self::matrices_mut(own).zip(Self::matrices(other)).collect();
        thread_pool::for_each_chunk(&mut pairs, 1, |_, pairs| {
            for (own, other) in pairs {
                elementwise::add(own, other);
            }
        });
        Ok(())
    }

    /// Flattens the gradients of all layers into one vector.
    pub(crate) fn to_values(layers: &[Self]) -> Vec<f32> {
        let count = Self::matrices(layers).map(<[f32]>::len).sum();
        let mut values = Vec::with_capacity(count);
        Self::matrices(layers).for_each(|matrix| values.extend_from_slice(matrix));
        values
    }

    /// Splits a vector of [`Self::to_values`] into matrices with the shapes of `adapter`.
    pub(crate) fn from_values(adapter: &Adapter, values: &[f32]) -> Result<Vec<Self>> {
        if values.len() as u64 != adapter.gradient_count() {
            return Err(another_adapter());
        }

        let mut parts = Vec::new();
        let mut rest = values;
        for (layer, module, pair) in adapter.pairs() {
            let (a, after_a) = rest.split_at(pair.a.elem_count());
            let (b, after_b) = after_a.split_at(pair.b.elem_count());
            rest = after_b;
            parts.push((layer, module, [a, b]));
        }
        let copies = thread_pool::map(parts.len(), |index| parts[index].2.map(<[f32]>::to_vec));

        let mut layers = Vec::with_capacity(adapter.layers.len());
        layers.resize_with(adapter.layers.len(), Self::default);
        for ((layer, module, _), [a, b]) in parts.into_iter().zip(copies) {
            layers[layer].pairs[module as usize] = Some(PairGradient { a, b });
        }
        Ok(layers)
    }
}

impl GradientSums for Vec<LayerGradients> {
    fn add(&mut self, other: &dyn Any) -> Result<()> {
        LayerGradients::add(
            self,
            other.downcast_ref::<Self>().ok_or_else(another_adapter)?,
        )
    }

    fn to_values(&self) -> Result<Vec<f32>> {
        Ok(LayerGradients::to_values(self))
    }

    fn into_tensors(mut self: Box<Self>, adapter: &Adapter) -> Result<Vec<Tensor>> {
        let rank = adapter.config.rank;
        let mut targets = Vec::with_capacity(adapter.targets.len());
        for target in adapter.targets.iter() {
            let mut gradient = TargetGradient::default();
            for part in &target.parts {
                let layer = self.get_mut(part.layer);
                let own = layer.and_then(|layer| layer.pairs[part.module as usize].take());
                gradient.parts.push(own.ok_or_else(another_adapter)?);
            }
            targets.push(gradient);
        }

        thread_pool::for_each_chunk(&mut targets, 1, |_, targets| targets[0].join_parts(rank));

        let mut tensors = Vec::with_capacity(2 * targets.len());
        for TargetGradient { a, b, .. } in targets {
            let (inner, outer) = (a.len() / rank, b.len() / rank);
            tensors.push(cpu_tensor(a, (rank, inner))?);
            tensors.push(cpu_tensor(b, (outer, rank))?);
        }
        Ok(tensors)
    }
}

/// The gradients of one target's A and B in PEFT's layout, and those of its modules until they are joined.
#[derive(Default)]
struct TargetGradient {
    parts: Vec<PairGradient>,
    a: Vec<f32>,
    b: Vec<f32>,
}

impl TargetGradient {
    fn join_parts(&mut self, rank: usize) {
        for part in self.parts.drain(..) {
            append_transposed(&part.b, rank, &mut self.b);
            // Fused modules share one A, which gets the sum of their gradients.
            if self.a.is_empty() {
                self.a = part.a;
            } else {
                elementwise::add(&mut self.a, &part.a);
            }
        }
    }
}

/// Appends the transpose of a matrix with this many `rows` to `out`.
fn append_transposed(values: &[f32], rows: usize, out: &mut Vec<f32>) {
    /// The output for this many columns stays in the L1 cache until it is complete.
    const TILE_COLUMNS: usize = 64;

    let width = values.len() / rows;
    out.reserve_exact(values.len());
    for first in (0..width).step_by(TILE_COLUMNS) {
        let start = out.len();
        out.resize(start + rows * TILE_COLUMNS.min(width - first), 0.0);
        for (index, row) in values.chunks_exact(width).enumerate() {
            for (column, value) in out[start..].chunks_exact_mut(rows).zip(&row[first..]) {
                column[index] = *value;
            }
        }
    }
}

pub(crate) fn another_adapter() -> ModelError {
    ModelError::Adapter("the gradients belong to another adapter".into())
}
