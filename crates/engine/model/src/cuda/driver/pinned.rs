//! Page-locked host memory, whose copies run without the host waiting for the stream.

use std::{ops::Range, ptr::NonNull, slice};

use cudarc::driver::{CudaEvent, result};
use tina_model_files::{ModelError, Result};

use super::{Buffer, Gpu};

#[derive(Debug)]
pub(crate) struct Pinned {
    start: NonNull<i32>,
    len: usize,
    /// This is recorded after each copy. The host doesn't touch the memory before it has happened.
    copied: CudaEvent,
}

// SAFETY: the struct owns its memory, which isn't tied to a thread.
unsafe impl Send for Pinned {}
// SAFETY: only methods that take `&mut self` touch the memory.
unsafe impl Sync for Pinned {}

impl Pinned {
    pub(crate) fn new(gpu: &Gpu, len: usize) -> Result<Self> {
        let copied = gpu.stream()?.context().new_event(None)?;
        // SAFETY: the memory is zeroed before anything reads it.
        let start = unsafe { result::malloc_host(len.max(1) * size_of::<i32>(), 0) }?;
        let missing = || ModelError::Other("the driver returned no pinned memory".into());
        let start = NonNull::new(start.cast::<i32>()).ok_or_else(missing)?;
        // SAFETY: the allocation has room for `len` values.
        unsafe { start.write_bytes(0, len) };
        Ok(Self { start, len, copied })
    }

    /// Waits for the last copy, but not for any work after it.
    pub(crate) fn values(&mut self) -> Result<&mut [i32]> {
        self.copied.synchronize()?;
        // SAFETY: the memory is initialized, and no copy uses it any more.
        Ok(unsafe { slice::from_raw_parts_mut(self.start.as_ptr(), self.len) })
    }

    /// Starts copying these ranges of `values` to the same places in `to`.
    pub(crate) fn upload(
        &mut self,
        gpu: &Gpu,
        values: &[i32],
        ranges: &[Range<usize>],
        to: &Buffer<i32>,
    ) -> Result<()> {
        assert!(values.len() <= to.len());
        let stream = gpu.stream()?;
        let staging = self.values()?;
        let started = ranges.iter().try_for_each(|range| {
            let staged = &mut staging[range.clone()];
            staged.copy_from_slice(&values[range.clone()]);
            // SAFETY: `to` is long enough, and `copied` keeps the host away until the copy has ended.
            unsafe { result::memcpy_htod_async(to.at(range.start), staged, stream.cu_stream()) }
        });
        self.copied.record(stream)?;
        Ok(started?)
    }

    /// Starts copying the first `len` values of `from`.
    pub(crate) fn download(&mut self, gpu: &Gpu, from: &Buffer<i32>, len: usize) -> Result<()> {
        assert!(len <= from.len());
        let staged = &mut self.values()?[..len];
        let stream = gpu.stream()?;
        // SAFETY: `from` is long enough, and `copied` keeps the host away until the copy has ended.
        unsafe { result::memcpy_dtoh_async(staged, from.at(0), stream.cu_stream()) }?;
        Ok(self.copied.record(stream)?)
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        // If the wait fails, the context is broken and runs no more copies.
        let _ = self.copied.synchronize();
        // SAFETY: this struct owns the memory, and no copy uses it.
        let _ = unsafe { result::free_host(self.start.as_ptr().cast()) };
    }
}
