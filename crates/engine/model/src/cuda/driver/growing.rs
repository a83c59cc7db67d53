//! GPU memory that grows in place, using CUDA's virtual memory management.
//!
//! The largest address range that may be needed is reserved up front, and physical memory is mapped
//! into it piece by piece. Data therefore keeps its address, and growing needs no copy. Pieces at
//! the end can be released.
//!
//! On a GPU without that feature, the range is one ordinary allocation, which is kept until the end.

use std::sync::Arc;

use cudarc::driver::{DriverError, result, sys};

use super::{Buffer, Gpu};
use tina_model_files::{ModelError, Result};

/// A reserved range of virtual addresses, of which only the start is backed by physical memory.
#[derive(Debug)]
pub(crate) struct GrowingMemory {
    gpu: Arc<Gpu>,
    start: u64,
    reserved: usize,
    /// The allocation granularity in bytes: the driver maps memory only in multiples of it.
    granularity: usize,
    /// The size in bytes of each physical allocation that is mapped into the range, in address
    /// order.
    pieces: Vec<usize>,
    /// The whole range, if the GPU has no virtual memory management.
    fixed: Option<Buffer<u8>>,
}

impl GrowingMemory {
    /// Reserves `bytes` of address space without physical memory. Drivers on WSL2 may refuse a
    /// range as large as the GPU's memory, so the size is halved until the reservation succeeds.
    pub(crate) fn new(gpu: &Arc<Gpu>, bytes: usize) -> Result<Self> {
        if !gpu.has_virtual_memory()? {
            return Self::fixed(gpu, bytes);
        }
        match Self::reserve(gpu, bytes) {
            Err(error) if is_unsupported(&error) => Self::instead_of_mapping(gpu, bytes),
            other => other,
        }
    }

    fn reserve(gpu: &Arc<Gpu>, bytes: usize) -> Result<Self> {
        // `stream()` is called for its side effect of binding the GPU's context to this thread.
        gpu.stream()?;
        let (mut start, mut granularity) = (0, 0);
        let smallest = sys::CUmemAllocationGranularity_flags::CU_MEM_ALLOC_GRANULARITY_MINIMUM;
        // SAFETY: the call reads valid allocation properties, and writes only to `granularity`.
        unsafe { sys::cuMemGetAllocationGranularity(&mut granularity, &kind(gpu), smallest) }
            .result()?;
        // Each physical allocation is rounded up to the driver's granularity, so the address range
        // must be somewhat larger than `bytes`.
        let wanted = (bytes + bytes / 16).next_multiple_of(granularity) + granularity;
        let mut reserved = wanted;
        // SAFETY: the call only reserves address space, and writes only to `start`.
        let mut reserve = |bytes| unsafe { sys::cuMemAddressReserve(&mut start, bytes, 0, 0, 0) };
        while let Err(error) = reserve(reserved).result() {
            if reserved == granularity {
                return Err(error.into());
            }
            reserved = (reserved / 2).next_multiple_of(granularity);
        }
        if reserved < wanted {
            tracing::warn!(
                wanted,
                reserved,
                "the driver reserved less address space than requested, which limits the KV cache"
            );
        }
        Ok(Self {
            gpu: Arc::clone(gpu),
            start,
            reserved,
            granularity,
            pieces: Vec::new(),
            fixed: None,
        })
    }

    /// Allocates up to `bytes` at once. Half of the free memory is left for passes and for training.
    fn fixed(gpu: &Arc<Gpu>, bytes: usize) -> Result<Self> {
        let reserved = gpu.free_bytes().map_or(bytes, |free| bytes.min(free / 2));
        let buffer = Buffer::new(gpu, reserved)?;
        Ok(Self {
            gpu: Arc::clone(gpu),
            start: buffer.at(0),
            reserved,
            granularity: 1,
            pieces: Vec::new(),
            fixed: Some(buffer),
        })
    }

    fn instead_of_mapping(gpu: &Arc<Gpu>, bytes: usize) -> Result<Self> {
        gpu.warn_once(format!(
            "cuda:{} refuses to map memory, so the KV cache has a fixed size of at most half of the free memory",
            gpu.ordinal()
        ));
        Self::fixed(gpu, bytes)
    }

    /// Adds at least `bytes` of memory, filled with zeros.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<()> {
        match self.add_piece(bytes) {
            // There is no data yet, so the address may still change.
            Err(error) if is_unsupported(&error) && self.pieces.is_empty() => {
                *self = Self::instead_of_mapping(&self.gpu, self.reserved)?;
                self.add_piece(bytes)
            }
            other => other,
        }
    }

    fn add_piece(&mut self, bytes: usize) -> Result<()> {
        let bytes = bytes.next_multiple_of(self.granularity);
        let end = self.start + self.bytes() as u64;
        if self.bytes() + bytes > self.reserved {
            return Err(DriverError(sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY).into());
        }
        if self.fixed.is_none() {
            self.gpu.retry_if_out_of_memory(|| self.map(end, bytes))?;
        }
        self.pieces.push(bytes);
        self.gpu.zero(end, bytes)
    }

    /// Backs `bytes` reserved addresses from `end` on with physical memory.
    fn map(&self, end: u64, bytes: usize) -> Result<()> {
        let kind = kind(&self.gpu);
        let access = sys::CUmemAccessDesc {
            location: kind.location,
            flags: sys::CUmemAccess_flags::CU_MEM_ACCESS_FLAGS_PROT_READWRITE,
        };
        self.gpu.stream()?;
        let mut memory = 0;
        // SAFETY: the addresses are reserved, and nothing is mapped to them yet.
        unsafe {
            sys::cuMemCreate(&mut memory, bytes, &kind, 0).result()?;
            let mapped = sys::cuMemMap(end, bytes, 0, memory, 0).result();
            // The mapping keeps the memory alive, so the handle can be released.
            sys::cuMemRelease(memory).result()?;
            mapped?;
            if let Err(error) = sys::cuMemSetAccess(end, bytes, &access, 1).result() {
                sys::cuMemUnmap(end, bytes).result()?;
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// The address of the first byte, which never changes while there is data.
    pub(crate) fn start(&self) -> u64 {
        self.start
    }

    pub(crate) fn bytes(&self) -> usize {
        self.pieces.iter().sum()
    }

    /// Copies `bytes` bytes between two offsets in this memory.
    pub(crate) fn copy(&self, from: usize, to: usize, bytes: usize) -> Result<(), DriverError> {
        let [from, to] = [from, to].map(|at| self.start + at as u64);
        let stream = self.gpu.stream()?.cu_stream();
        // SAFETY: both ranges are mapped, and `shrink` synchronizes the stream before it unmaps
        // any.
        unsafe { result::memcpy_dtod_async(to, from, bytes, stream) }
    }

    /// Frees the physical allocations that lie entirely after the first `used` bytes.
    pub(crate) fn shrink(&mut self, used: usize) -> Result<(), DriverError> {
        // Unmapping doesn't wait for kernels that still use the memory, so synchronize first.
        self.gpu.stream()?.synchronize()?;
        while let Some(bytes) = self.pieces.last().copied() {
            let first = self.bytes() - bytes;
            if first < used {
                break;
            }
            if self.fixed.is_none() {
                // SAFETY: the range was mapped by a single call, and no GPU work uses it any more.
                unsafe { sys::cuMemUnmap(self.start + first as u64, bytes) }.result()?;
            }
            self.pieces.pop();
        }
        Ok(())
    }

    fn free(&mut self) -> Result<(), DriverError> {
        self.shrink(0)?;
        if self.fixed.is_some() {
            return Ok(());
        }
        // SAFETY: this is the range that `new` reserved, and `shrink(0)` has unmapped all of it.
        unsafe { sys::cuMemAddressFree(self.start, self.reserved) }.result()
    }
}

impl Drop for GrowingMemory {
    fn drop(&mut self) {
        let freed = self.free();
        self.gpu.keep_error(freed);
    }
}

/// Whether the driver refuses virtual memory management, although the GPU's attributes promise it.
fn is_unsupported(error: &ModelError) -> bool {
    use sys::CUresult::{CUDA_ERROR_NOT_PERMITTED, CUDA_ERROR_NOT_SUPPORTED};
    matches!(
        error,
        ModelError::Gpu(DriverError(
            CUDA_ERROR_NOT_SUPPORTED | CUDA_ERROR_NOT_PERMITTED
        ))
    )
}

/// The CUDA allocation properties for ordinary device memory on this GPU.
fn kind(gpu: &Gpu) -> sys::CUmemAllocationProp {
    sys::CUmemAllocationProp {
        type_: sys::CUmemAllocationType::CU_MEM_ALLOCATION_TYPE_PINNED,
        requestedHandleTypes: sys::CUmemAllocationHandleType::CU_MEM_HANDLE_TYPE_NONE,
        location: sys::CUmemLocation {
            type_: sys::CUmemLocationType::CU_MEM_LOCATION_TYPE_DEVICE,
            id: gpu.ordinal(),
        },
        win32HandleMetaData: std::ptr::null_mut(),
        allocFlags: sys::CUmemAllocationProp_st__bindgen_ty_1 {
            compressionType: 0,
            gpuDirectRDMACapable: 0,
            usage: 0,
            reserved: [0; 4],
        },
    }
}
