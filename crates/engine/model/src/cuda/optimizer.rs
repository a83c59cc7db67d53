//! The optimizer step on a GPU. The gradient and Adam's moments stay there, and the new adapter is
//! ready for the matmuls. Only its f32 weights go to the host, which hashes and publishes them.
//!
//! The results have the same bits as on a CPU, so a trainer may change between the two at any step.

use std::{any::Any, sync::Arc};

use candle_core::Tensor;
use tina_model_files::{
    ModelConfig, Result,
    tensors::{cpu_tensor, with_slices},
};

use super::{
    Buffer, CudaAdapter, CudaGradients, Gpu,
    gradients::download,
    ops::{
        add_gradients::add_gradients,
        optimizer::{AdamW, AdamWState, sum_squares},
    },
    prepare_adapter,
};
use crate::{
    Adapter, Gradients, adapter::AdapterId, gradients::another_adapter,
    kernels::elementwise::AdamWUpdate,
};

/// The optimizer's state may take one part in this many of a GPU's memory. On a smaller card, the KV
/// cache and the activations need that memory more.
const STATE_SHARE: usize = 48;

/// Returns the bytes that AdamW keeps on a GPU of `total` bytes. They are 0 if it runs on the host.
pub(crate) fn optimizer_bytes(parameters: usize, total: usize) -> usize {
    let bytes = 3 * size_of::<f32>() * parameters;
    if bytes <= total / STATE_SHARE {
        bytes
    } else {
        0
    }
}

/// Adam's moments on a GPU, with the f32 weights that they belong to. They never change, so a
/// checkpoint can read them while training goes on.
#[derive(Debug)]
pub struct GpuMoments {
    /// Each buffer has the matrices in the order of [`Adapter::parameters`].
    first: Buffer<f32>,
    second: Buffer<f32>,
    parameters: Buffer<f32>,
    adapter: AdapterId,
    shapes: Vec<[usize; 2]>,
}

impl GpuMoments {
    /// Copies the first and the second moments to the host.
    ///
    /// # Errors
    /// Fails if a CUDA call fails.
    pub fn to_tensors(&self) -> Result<[Vec<Tensor>; 2]> {
        Ok([
            download_matrices(&self.first, &self.shapes)?,
            download_matrices(&self.second, &self.shapes)?,
        ])
    }

    fn state_at(&self, index: usize) -> AdamWState {
        AdamWState {
            parameters: self.parameters.at(index),
            first: self.first.at(index),
            second: self.second.at(index),
        }
    }
}

/// A step's whole gradient on a GPU.
#[derive(Debug)]
pub struct GpuGradient<'a> {
    gpu: &'a Gpu,
    values: &'a Buffer<f32>,
    adapter: &'a Adapter,
    packed: Arc<CudaAdapter>,
}

impl Gradients {
    /// Prepares the gradient for an optimizer step on its GPU. Returns `None` if it is on no GPU.
    ///
    /// # Errors
    /// Fails if the gradient belongs to another adapter, or a CUDA call fails.
    pub fn on_gpu<'a>(
        &'a mut self,
        adapter: &'a Adapter,
        model: &ModelConfig,
    ) -> Result<Option<GpuGradient<'a>>> {
        let sums = self.0.as_deref_mut().map(|sums| sums as &mut dyn Any);
        let Some(CudaGradients { gpu, values }) = sums.and_then(|sums| sums.downcast_mut()) else {
            return Ok(None);
        };
        if values.len() as u64 != adapter.gradient_count() {
            return Err(another_adapter());
        }

        // Fused modules share one A. The first gets the sum of their gradients, and the others 0.
        let packed = prepare_adapter(gpu, adapter, model)?;
        for target in adapter.targets.iter() {
            let count = adapter.config.rank * target.inner;
            let first = packed.place_of(&target.parts[0])?.gradient;
            for part in &target.parts[1..] {
                let other = packed.place_of(part)?.gradient;
                add_gradients(gpu, values.at(first), values.at(other), count)?;
                values.set_to_zero(other..other + count)?;
            }
        }
        Ok(Some(GpuGradient {
            gpu,
            values,
            adapter,
            packed,
        }))
    }
}

impl GpuGradient<'_> {
    /// Returns the L2 norm, which is deterministic.
    ///
    /// # Errors
    /// Fails if a CUDA call fails.
    pub fn norm(&self) -> Result<f64> {
        Ok(sum_squares(self.gpu, self.values)?.sqrt())
    }

    /// Whether the GPU is large enough to keep the optimizer's state.
    pub fn has_room_for_moments(&self) -> bool {
        let total = self.gpu.total_bytes().unwrap_or(0);
        optimizer_bytes(self.adapter.parameter_count() as usize, total) > 0
    }

    /// Copies moments to the GPU. They have the order and the shapes of [`Adapter::parameters`].
    ///
    /// # Errors
    /// Fails if a CUDA call fails, as for lack of memory.
    pub fn upload_moments(&self, first: &[Tensor], second: &[Tensor]) -> Result<GpuMoments> {
        let parameters = self.adapter.parameters();
        let shapes = parameters
            .iter()
            .map(|matrix| matrix.dims2().map(Into::into));
        Ok(GpuMoments {
            first: upload_matrices(self.gpu, first)?,
            second: upload_matrices(self.gpu, second)?,
            parameters: upload_matrices(self.gpu, &parameters)?,
            adapter: self.adapter.id(),
            shapes: shapes.collect::<Result<_, _>>()?,
        })
    }

    /// Applies AdamW, and returns the new adapter and moments.
    ///
    /// # Errors
    /// Fails if a CUDA call fails, as for lack of memory.
    pub fn adamw(&self, update: &AdamWUpdate, old: &GpuMoments) -> Result<(Adapter, GpuMoments)> {
        let count = self.adapter.parameter_count() as usize;
        if old.first.len() != count {
            return Err(another_adapter());
        }
        // The host has changed the weights if it has scaled the last update.
        let changed = (old.adapter != self.adapter.id())
            .then(|| upload_matrices(self.gpu, &self.adapter.parameters()))
            .transpose()?;
        let parameters = changed.as_ref().unwrap_or(&old.parameters);

        let packed = self.packed.zeros_like(self.gpu)?;
        let mut new = GpuMoments {
            first: Buffer::new(self.gpu, count)?,
            second: Buffer::new(self.gpu, count)?,
            parameters: Buffer::new(self.gpu, count)?,
            adapter: self.adapter.id(),
            shapes: old.shapes.clone(),
        };
        for matrix in self.matrices(&packed)? {
            let parameters = AdamW {
                gradient: self.values.at(matrix.gradient),
                before: AdamWState {
                    parameters: parameters.at(matrix.start),
                    ..old.state_at(matrix.start)
                },
                after: new.state_at(matrix.start),
                packed: matrix.packed,
                c: update.into(),
                rows: matrix.rows as i32,
                columns: matrix.columns as i32,
                gradient_is_transposed: matrix.is_b.into(),
                packed_stride: matrix.packed_stride as i32,
                packed_scale: if matrix.is_b {
                    self.adapter.config.scale()
                } else {
                    1.0
                },
            };
            parameters.launch(self.gpu)?;
        }

        let weights = download_matrices(&new.parameters, &new.shapes)?;
        let adapter = self.adapter.with_parameters(weights)?;
        adapter.on_device(self.gpu.ordinal() as u64, || Ok(packed))?;
        new.adapter = adapter.id();
        Ok((adapter, new))
    }

    /// Lists A and B of each module. A shared A is listed for each, because `packed` has a copy for each.
    fn matrices(&self, packed: &CudaAdapter) -> Result<Vec<Matrix>> {
        let rank = self.adapter.config.rank;
        let mut matrices = Vec::new();
        let mut start = 0;
        for target in self.adapter.targets.iter() {
            let (a_start, a_gradient) = (start, packed.place_of(&target.parts[0])?.gradient);
            start += rank * target.inner;
            for part in &target.parts {
                let place = packed.place_of(part)?;
                matrices.push(Matrix {
                    is_b: false,
                    rows: rank,
                    columns: target.inner,
                    start: a_start,
                    gradient: a_gradient,
                    packed: place.a,
                    packed_stride: target.inner,
                });
                matrices.push(Matrix {
                    is_b: true,
                    rows: part.rows,
                    columns: rank,
                    start,
                    gradient: place.gradient + rank * target.inner,
                    packed: place.b,
                    packed_stride: place.b_stride,
                });
                start += part.rows * rank;
            }
        }
        Ok(matrices)
    }
}

/// Where one LoRA matrix is in each buffer.
struct Matrix {
    is_b: bool,
    rows: usize,
    columns: usize,
    /// The index in the buffers of [`GpuMoments`].
    start: usize,
    gradient: usize,
    /// The address of the copy in bf16.
    packed: u64,
    packed_stride: usize,
}

fn upload_matrices(gpu: &Gpu, matrices: &[Tensor]) -> Result<Buffer<f32>> {
    let values = with_slices(&Vec::from_iter(matrices), |values| values.concat())?;
    Buffer::from_slice(gpu, &values)
}

/// The matrices are views of one array, which spares a copy.
fn download_matrices(buffer: &Buffer<f32>, shapes: &[[usize; 2]]) -> Result<Vec<Tensor>> {
    let all = cpu_tensor(download(buffer)?, buffer.len())?;
    let mut matrices = Vec::with_capacity(shapes.len());
    let mut start = 0;
    for &[rows, columns] in shapes {
        matrices.push(
            all.narrow(0, start, rows * columns)?
                .reshape((rows, columns))?,
        );
        start += rows * columns;
    }
    Ok(matrices)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_paper_s_adapter_is_optimized_on_cards_of_24_gb_and_more() {
        let parameters = 36_929_536;
        assert_eq!(optimizer_bytes(parameters, 24_000_000_000), 443_154_432);
        assert_eq!(optimizer_bytes(parameters, 16_000_000_000), 0);
    }
}
