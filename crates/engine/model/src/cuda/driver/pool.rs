//! The driver's memory pool. Freeing memory is ordered on the stream, so the pool may hand it out
//! again only after a synchronization. Mappings and lazily loaded kernels can't use the pool at all.

use cudarc::driver::{CudaContext, CudaStream, DriverError, result, sys};
use tina_model_files::Result;
use tracing::debug;

/// The maximum number of freed bytes that the pool keeps for reuse; small GPUs use a lower limit.
/// With the default of 0, the pool would release all memory at each synchronization and map it again
/// for the next allocation.
const MAX_CACHED_BYTES: usize = 1 << 30;

fn memory_pool(context: &CudaContext) -> Result<sys::CUmemoryPool, DriverError> {
    // SAFETY: the device handle is valid, because it belongs to a live context.
    unsafe { result::device::get_mem_pool(context.cu_device()) }
}

pub(crate) fn configure(context: &CudaContext) -> Result<(), DriverError> {
    if !context.has_async_alloc() {
        return Ok(());
    }
    let pool = memory_pool(context)?;
    let threshold = sys::CUmemPool_attribute::CU_MEMPOOL_ATTR_RELEASE_THRESHOLD;
    let mut kept = MAX_CACHED_BYTES.min(context.total_mem()? / 32) as u64;
    // SAFETY: the release threshold is a 64-bit integer, and the pointer is to a live `u64`.
    unsafe { sys::cuMemPoolSetAttribute(pool, threshold, (&raw mut kept).cast()) }.result()
}

/// Waits for the stream, and returns all memory that this process has freed to the system.
pub(crate) fn release_freed_memory(stream: &CudaStream) -> Result<(), DriverError> {
    if !stream.context().has_async_alloc() {
        return Ok(());
    }
    stream.synchronize()?;
    let pool = memory_pool(stream.context())?;
    // SAFETY: `pool` is the device's live memory pool, and trimming releases only unused memory.
    unsafe { sys::cuMemPoolTrimTo(pool, 0) }.result()
}

pub(crate) fn is_capturing(stream: &CudaStream) -> Result<bool, DriverError> {
    Ok(stream.capture_status()? != sys::CUstreamCaptureStatus::CU_STREAM_CAPTURE_STATUS_NONE)
}

/// Makes a call that needs GPU memory. If there is none, it is repeated once with all freed memory
/// released, except during graph capture, when the stream must not be waited for.
pub(crate) fn retry_if_out_of_memory<T>(
    stream: &CudaStream,
    mut call: impl FnMut() -> Result<T>,
) -> Result<T> {
    match call() {
        Err(error) if error.is_out_of_memory() && !is_capturing(stream)? => {
            debug!("the GPU is out of memory; retrying after a synchronization");
            release_freed_memory(stream)?;
            call()
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use tina_gpu_emulator::with_gpu_where;

    use crate::cuda::{Buffer, Gpu, driver::growing::GrowingMemory, ops::copy::copy_columns};

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
    fn everything_that_needs_memory_gets_what_was_just_freed() -> Result<(), String> {
        let settings = [
            ("TINA_GPU_EMULATOR_MB", "16"),
            ("TINA_GPU_EMULATOR_LATE_FREE", "1"),
            ("TINA_GPU_EMULATOR_KERNEL_MB", "8"),
        ];
        with_gpu_where(&settings, || {
            const SIZE: usize = 4 << 20;
            let gpu = Gpu::open(0).unwrap();
            let source = Buffer::<u8>::zeros(&gpu, SIZE).unwrap();
            let mut growing = GrowingMemory::new(&gpu, SIZE).unwrap();
            let fill_and_free = || {
                let free = gpu.free_bytes().unwrap();
                assert_eq!(free, 12 << 20);
                drop(Buffer::<u8>::new(&gpu, free - (1 << 20)).unwrap());
            };

            fill_and_free();
            assert_eq!(cudarc::driver::result::mem_get_info().unwrap().0, 1 << 20);
            Buffer::<u8>::new(&gpu, SIZE).unwrap();
            fill_and_free();
            Buffer::<u8>::zeros(&gpu, SIZE).unwrap();
            fill_and_free();
            source.part(0..SIZE).unwrap();
            fill_and_free();
            copy_columns(&gpu, (source.at(0), 8), (source.at(16), 8), 8, 1).unwrap();
            fill_and_free();
            growing.grow(SIZE).unwrap();

            let error = Buffer::<u8>::new(&gpu, 3 * SIZE).unwrap_err();
            assert!(error.is_out_of_memory(), "{error}");
        })
    }
}
