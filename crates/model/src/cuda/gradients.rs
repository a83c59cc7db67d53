//! LoRA gradients on a GPU. They stay there during gradient accumulation over micro-batches.

use std::{any::Any, sync::Arc};

use candle_core::Tensor;

use super::gpu::{Argument, Buffer, Gpu};
use crate::{
    adapter::Adapter,
    gradients::{GradientSums, LayerGradients, another_adapter},
};
use tina_model_files::Result;

/// The number of values that one thread block of the `add_gradients` kernel handles.
const BLOCK: usize = 1024;

/// The LoRA gradients as one flat GPU buffer, ordered by layer and module. For each module, the
/// gradient of A precedes that of Bᵀ.
#[derive(Debug)]
pub(crate) struct CudaGradients {
    gpu: Arc<Gpu>,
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
        let count = self.values.len();
        if count != other.values.len() {
            return Err(another_adapter());
        }
        // Matrix widths are multiples of 64, so the gradient divides evenly into thread blocks.
        let arguments: [&dyn Argument; 3] =
            [&self.values.at(0), &other.values.at(0), &(count as i32)];
        self.gpu.launch(
            "add_gradients",
            [count.div_ceil(BLOCK), 1, 1],
            256,
            &arguments,
        )
    }

    fn into_tensors(self: Box<Self>, adapter: &Adapter) -> Result<Vec<Tensor>> {
        Box::new(LayerGradients::from_values(adapter, &self.to_values()?)?).into_tensors(adapter)
    }

    fn to_values(&self) -> Result<Vec<f32>> {
        let mut values = vec![0.0; self.values.len()];
        self.values.read(0, &mut values)?;
        Ok(values)
    }
}
