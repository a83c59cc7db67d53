//! LoRA gradients on a GPU. They stay there during gradient accumulation over micro-batches.

use std::{any::Any, hint::black_box, sync::Arc};

use candle_core::Tensor;

use super::{Buffer, Gpu, ops::add_gradients::add_gradients};
use crate::{
    adapter::Adapter,
    gradients::{GradientSums, LayerGradients, another_adapter},
    kernels::thread_pool,
};
use tina_model_files::Result;

/// The LoRA gradients as one flat GPU buffer, ordered by layer and module. For each module, the
/// gradient of A precedes that of Bᵀ.
#[derive(Debug)]
pub(crate) struct CudaGradients {
    pub(super) gpu: Arc<Gpu>,
    pub(super) values: Buffer<f32>,
}

impl CudaGradients {
    /// Allocates uninitialized GPU memory for the gradients, which a backward pass fills.
    pub(super) fn new(gpu: &Arc<Gpu>, parameters: usize) -> Result<Self> {
        Ok(Self {
            gpu: Arc::clone(gpu),
            values: Buffer::new(gpu, parameters)?,
        })
    }

    pub(crate) fn from_values(gpu: &Arc<Gpu>, values: &[f32]) -> Result<Self> {
        Ok(Self {
            gpu: Arc::clone(gpu),
            values: Buffer::from_slice(gpu, values)?,
        })
    }
}

impl GradientSums for CudaGradients {
    /// The result is bit-identical to that on a CPU.
    fn add(&mut self, other: &dyn Any) -> Result<()> {
        let other: &Self = other.downcast_ref().ok_or_else(another_adapter)?;
        if self.values.len() != other.values.len() {
            return Err(another_adapter());
        }
        let count = self.values.len();
        add_gradients(&self.gpu, self.values.at(0), other.values.at(0), count)
    }

    fn into_tensors(self: Box<Self>, adapter: &Adapter) -> Result<Vec<Tensor>> {
        Box::new(LayerGradients::from_values(adapter, &self.to_values()?)?).into_tensors(adapter)
    }

    fn to_values(&self) -> Result<Vec<f32>> {
        download(&self.values)
    }
}

/// Copies a large buffer to the host.
pub(super) fn download(buffer: &Buffer<f32>) -> Result<Vec<f32>> {
    let mut values = vec![0.0; buffer.len()];
    // The copy would take the page faults on one thread, and they cost more than it does.
    thread_pool::for_each_chunk(&mut values, 1 << 20, |_, chunk| black_box(chunk).fill(0.0));
    buffer.read(0, &mut values)?;
    Ok(values)
}
