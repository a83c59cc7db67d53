//! Arrays in GPU memory.

use std::{ops::Range, sync::Arc};

use cudarc::driver::{CudaSlice, CudaStream, DevicePtr, DeviceRepr, ValidAsZeroBits};
use tina_model_files::Result;

use super::{Gpu, pool};

/// An array in GPU memory. Its initial content is undefined.
#[derive(Debug)]
pub(crate) struct Buffer<T>(CudaSlice<T>);

impl<T: DeviceRepr> Buffer<T> {
    pub(crate) fn new(gpu: &Gpu, len: usize) -> Result<Self> {
        Self::on_stream(&gpu.stream, len.max(1))
    }

    fn on_stream(stream: &Arc<CudaStream>, len: usize) -> Result<Self> {
        pool::retry_if_out_of_memory(stream, || {
            // SAFETY: the memory is uninitialized, and callers read only the parts that were
            // written before.
            Ok(Self(unsafe { stream.alloc(len) }?))
        })
    }

    pub(crate) fn zeros(gpu: &Gpu, len: usize) -> Result<Self>
    where
        T: ValidAsZeroBits,
    {
        let mut buffer = Self::new(gpu, len)?;
        buffer.set_to_zero(0..buffer.len())?;
        Ok(buffer)
    }

    pub(crate) fn set_to_zero(&mut self, range: Range<usize>) -> Result<()>
    where
        T: ValidAsZeroBits,
    {
        let stream = self.0.stream().clone();
        Ok(stream.memset_zeros(&mut self.0.slice_mut(range))?)
    }

    pub(crate) fn from_slice(gpu: &Gpu, values: &[T]) -> Result<Self> {
        let mut buffer = Self::new(gpu, values.len())?;
        buffer.write(0, values)?;
        Ok(buffer)
    }

    /// Copies `values` from the host to the buffer, from index `first` on. The call waits until all
    /// queued GPU work is done, because the driver may read `values` only when the copy runs.
    /// [`Pinned`](super::Pinned) uploads without waiting.
    pub(crate) fn write(&mut self, first: usize, values: &[T]) -> Result<()> {
        let stream = self.0.stream().clone();
        stream.memcpy_htod(values, &mut self.0.slice_mut(first..))?;
        Ok(stream.synchronize()?)
    }

    /// Copies values to the host, starting at index `first`. The call waits until all queued GPU
    /// work is done.
    pub(crate) fn read(&self, first: usize, to: &mut [T]) -> Result<()> {
        let stream = self.0.stream();
        stream.memcpy_dtoh(&self.0.slice(first..first + to.len()), to)?;
        Ok(stream.synchronize()?)
    }

    /// Copies the values in `range` to a new GPU buffer.
    pub(crate) fn part(&self, range: Range<usize>) -> Result<Self> {
        let stream = self.0.stream();
        let mut part = Self::on_stream(stream, range.len())?;
        stream.memcpy_dtod(&self.0.slice(range), &mut part.0)?;
        Ok(part)
    }

    /// Copies the first `len` values of another buffer to the start of this one.
    pub(crate) fn copy_from(&mut self, other: &Self, len: usize) -> Result<()> {
        let stream = self.0.stream().clone();
        Ok(stream.memcpy_dtod(&other.0.slice(..len), &mut self.0)?)
    }

    /// The GPU address of the element at `index`.
    pub(crate) fn at(&self, index: usize) -> u64 {
        let (start, _) = self.0.device_ptr(self.0.stream());
        start + (index * size_of::<T>()) as u64
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

impl<T> Drop for Buffer<T> {
    /// Binds the context, because a buffer may be dropped on any thread and freeing memory needs a
    /// current context.
    fn drop(&mut self) {
        let context = self.0.context();
        context.record_err(context.bind_to_thread());
    }
}

/// Grows `buffer` to at least `n` values, and returns its address. The values are undefined.
pub(crate) fn resize_buffer<T: DeviceRepr>(
    gpu: &Gpu,
    buffer: &mut Option<Buffer<T>>,
    n: usize,
) -> Result<u64> {
    if buffer.as_ref().is_none_or(|held| held.len() < n) {
        // The old buffer is freed first, to lower peak memory use.
        *buffer = None;
        *buffer = Some(Buffer::new(gpu, n)?);
    }
    Ok(address(buffer))
}

/// The address of a buffer, or 0 if there is none. Kernels treat 0 as a null pointer.
pub(crate) fn address<T: DeviceRepr>(buffer: &Option<Buffer<T>>) -> u64 {
    buffer.as_ref().map_or(0, |held| held.at(0))
}
