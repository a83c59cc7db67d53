//! The memory of the paged KV cache on a GPU, in pages of 16 tokens.

use std::{ops::Range, sync::Arc};

use cudarc::driver::{DriverError, sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY};
use half::bf16;

use super::{
    driver::growing::GrowingMemory,
    driver::{Buffer, Gpu},
    passes::{ahead::Lookahead, mixers::recurrent::GpuSequenceState},
};
use crate::{
    backend::{DeviceData, KvLayout, KvStorage, downcast_ref},
    kernels::attention::{NO_WINDOW, PAGE, Span},
    kernels::delta_net::Speculation,
    kv::{KvCache, PassStates, PendingPrefill, SlotPlan},
};
use tina_model_files::{ModelConfig, ModelError, Result};

/// The KV cache grows in steps of `1/GROWTH` of the GPU's total memory.
const GROWTH: usize = 64;
/// The KV cache leaves `1/LEFT_FREE` of the GPU's memory free for activations and scratch buffers.
/// A cache whose maximum size fits into one growth step may use that reserve.
const LEFT_FREE: usize = 32;

/// The GPU memory of the KV cache, `[pages, layers, kv_heads, 2 * 16 * head_dim]`, in which each layer
/// may have another head dimension. `kv_cache.cuh` describes the layout within a head.
#[derive(Debug)]
pub(crate) struct CudaPages {
    gpu: Arc<Gpu>,
    page_bytes: usize,
    /// The number of pages needed when the maximum number of sequences all reach their maximum
    /// length.
    limit: usize,
    memory: Option<GrowingMemory>,
    count: usize,
    /// The number of floats in a sequence's recurrent state.
    state_floats: usize,
    pub(super) lookahead: Lookahead,
}

impl CudaPages {
    pub(crate) fn new(gpu: &Arc<Gpu>, config: &ModelConfig, limit: usize) -> Self {
        Self {
            gpu: Arc::clone(gpu),
            page_bytes: PAGE * config.kv_elements_per_token() * size_of::<bf16>(),
            state_floats: config.state_floats(),
            limit,
            memory: None,
            count: 0,
            lookahead: Lookahead::default(),
        }
    }

    pub(crate) fn page_bytes(&self) -> usize {
        self.page_bytes
    }

    /// The address of the first page.
    pub(super) fn start(&self) -> u64 {
        self.memory.as_ref().map_or(0, GrowingMemory::start)
    }
}

impl KvStorage for CudaPages {
    fn layout(&self) -> KvLayout {
        KvLayout {
            page_bytes: self.page_bytes(),
            state_bytes: self.state_floats * size_of::<f32>(),
            shares_prompts: true,
            reserves_pages: true,
        }
    }

    fn grow(&mut self) -> Result<Range<u32>> {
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
    fn check_room(&self, bytes: usize) -> Result<()> {
        let total = self.gpu.total_bytes()?;
        let free = self.gpu.free_bytes().unwrap_or(total);
        if free < bytes + total / GROWTH + total / LEFT_FREE {
            return Err(DriverError(CUDA_ERROR_OUT_OF_MEMORY).into());
        }
        Ok(())
    }

    /// Copies a page in all layers. If the copy fails, the next pass reports the error.
    fn copy(&mut self, from: u32, to: u32) {
        let size = self.page_bytes();
        if let Some(memory) = &self.memory {
            let [from, to] = [from, to].map(|page| page as usize * size);
            self.gpu.keep_error(memory.copy(from, to, size));
        }
    }

    /// Releases the memory after the first `used` pages. If that fails, the next pass reports the
    /// error.
    fn shrink(&mut self, used: usize) {
        let size = self.page_bytes();
        if let Some(memory) = &mut self.memory {
            self.gpu.keep_error(memory.shrink(used * size));
            self.count = memory.bytes() / size;
        }
    }

    fn count(&self) -> usize {
        self.count
    }

    fn copy_position(&mut self, _from: (u32, usize), _to: (u32, usize)) -> Result<()> {
        Err(ModelError::AnotherDecoder)
    }

    fn new_state(&self) -> Result<DeviceData> {
        Ok(Box::new(Buffer::<f32>::zeros(
            &self.gpu,
            self.state_floats,
        )?))
    }

    fn copy_state(&self, state: &DeviceData) -> Result<DeviceData> {
        let values: &Buffer<f32> = downcast_ref(state.as_ref())?;
        Ok(Box::new(values.part(0..values.len())?))
    }
}

impl KvCache {
    /// Returns the cache's GPU memory, and the rows and page table of each sequence in a pass.
    pub(super) fn gpu_pages<'a>(
        &'a mut self,
        prompts: &[(&'a PendingPrefill, usize)],
        plan: &SlotPlan,
    ) -> Result<(&'a mut CudaPages, Vec<Span<'a>>)> {
        self.pages_of_pass(prompts, plan, NO_WINDOW)
    }
}

impl PassStates {
    /// Records a pass with `start`, and returns the states as its kernels need them.
    pub(super) fn start_on_gpu(
        &mut self,
        start: fn(&mut Self) -> Vec<Speculation>,
    ) -> Vec<GpuSequenceState> {
        let speculation = start(self);
        let states = self.values::<Buffer<f32>>().zip(speculation);
        let state = |(values, speculation): (&Buffer<f32>, _)| GpuSequenceState {
            address: values.at(0),
            speculation,
        };
        states.map(state).collect()
    }
}
