//! The memory of the paged KV cache on a GPU, in pages of 16 tokens.

use std::{ops::Range, sync::Arc};

use cudarc::driver::{DriverError, sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY};
use half::bf16;

use super::{gpu::Gpu, growing::GrowingMemory};
use crate::kernels::attention::{Heads, PAGE};
use tina_model_files::Result;

/// The KV cache grows in steps of `1/GROWTH` of the GPU's total memory.
const GROWTH: usize = 64;
/// The KV cache leaves `1/LEFT_FREE` of the GPU's memory free for activations and scratch buffers.
/// A cache whose maximum size fits into one growth step may use that reserve.
const LEFT_FREE: usize = 32;

/// The GPU memory of the KV cache, `[pages, layers, kv_heads, 2 * 16 * width]`; `kernels.cuh`
/// describes the layout within a head. Kernels count each layer of a page as a separate page, so
/// page p has the ID `p * layers` in their page tables.
#[derive(Debug)]
pub(crate) struct CudaPages {
    gpu: Arc<Gpu>,
    heads: Heads,
    pub(super) layers: usize,
    /// The number of pages needed when the maximum number of sequences all reach their maximum
    /// length.
    limit: usize,
    memory: Option<GrowingMemory>,
    count: usize,
}

impl CudaPages {
    pub(crate) fn new(gpu: &Arc<Gpu>, heads: Heads, layers: usize, limit: usize) -> Self {
        Self {
            gpu: Arc::clone(gpu),
            heads,
            layers,
            limit,
            memory: None,
            count: 0,
        }
    }

    /// The size in bytes of a page in one layer.
    fn layer_bytes(&self) -> usize {
        2 * PAGE * self.heads.key_row() * size_of::<bf16>()
    }

    pub(crate) fn page_bytes(&self) -> usize {
        self.layers * self.layer_bytes()
    }

    /// Allocates more pages, and returns their ids.
    pub(crate) fn grow(&mut self) -> Result<Range<u32>> {
        let (size, total) = (self.page_bytes(), self.gpu.total_bytes()?);
        let limit = self.limit.saturating_mul(size);
        let bytes = (total / GROWTH).min(limit).max(size);
        let left_free = if limit > total / GROWTH {
            total / LEFT_FREE
        } else {
            0
        };
        let free = self.gpu.free_bytes().unwrap_or(total);
        if free < bytes + left_free {
            return Err(DriverError(CUDA_ERROR_OUT_OF_MEMORY).into());
        }
        let memory = match &mut self.memory {
            Some(memory) => memory,
            None => {
                // The last growth step may exceed the cache's size limit, so address space for one
                // extra step is reserved.
                let addresses = limit.saturating_add(bytes).min(total);
                self.memory
                    .insert(GrowingMemory::new(&self.gpu, addresses)?)
            }
        };
        // New memory is zeroed. Kernels multiply unused positions by 0, so these must not contain
        // NaN.
        memory.grow(bytes)?;
        let before = self.count;
        self.count = memory.bytes() / size;
        Ok(before as u32..self.count as u32)
    }

    /// Fails with an out-of-memory error unless the GPU has `bytes` free, in addition to the memory
    /// for the KV cache's next growth step.
    pub(crate) fn check_room(&self, bytes: usize) -> Result<()> {
        let total = self.gpu.total_bytes()?;
        let free = self.gpu.free_bytes().unwrap_or(total);
        if free < bytes + total / GROWTH + total / LEFT_FREE {
            return Err(DriverError(CUDA_ERROR_OUT_OF_MEMORY).into());
        }
        Ok(())
    }

    /// Copies a page in all layers. If the copy fails, the next pass reports the error.
    pub(crate) fn copy(&self, from: u32, to: u32) {
        let size = self.page_bytes();
        if let Some(memory) = &self.memory {
            let [from, to] = [from, to].map(|page| page as usize * size);
            self.gpu.keep_error(memory.copy(from, to, size));
        }
    }

    /// Releases the memory after the first `used` pages. If that fails, the next pass reports the
    /// error.
    pub(crate) fn shrink(&mut self, used: usize) {
        let size = self.page_bytes();
        if let Some(memory) = &mut self.memory {
            self.gpu.keep_error(memory.shrink(used * size));
            self.count = memory.bytes() / size;
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn bytes(&self) -> usize {
        self.count * self.page_bytes()
    }

    /// The address of a layer's first page.
    pub(super) fn layer(&self, layer: usize) -> u64 {
        let memory = self.memory.as_ref();
        memory.map_or(0, |all| all.start() + (layer * self.layer_bytes()) as u64)
    }
}
