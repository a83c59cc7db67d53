//! A CUDA device and its CUDA graphs. All work runs on one stream.

use std::{
    fmt,
    sync::{Arc, Mutex, Weak},
};

use cudarc::driver::{CudaContext, CudaGraph, CudaStream, DriverError, result, sys};

use super::{
    GpuUnavailable, context,
    dispatch::{Dispatch, GRAPH},
    libraries, pool,
};
use crate::{lock, memory::cpu_available};
use tina_model_files::{ModelError, Result};

/// The lowest compute capability (major) that the kernels support.
pub(crate) const CAPABILITY: i32 = 8;
/// The number of bytes to leave free on WSL2, capped at a quarter of the GPU's memory. On WSL2,
/// allocations fail even though the driver still reports that amount as free.
const FOR_WINDOWS: usize = 2 << 30;

/// The memory of a GPU, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GpuMemory {
    pub total: usize,
    /// The memory available to a new process, excluding what other programs use and what its own
    /// CUDA context takes.
    pub free: usize,
}

/// An open GPU. All threads share its one stream, so work is done and memory is freed in the order
/// of their calls.
#[derive(Debug)]
pub struct Gpu {
    pub(super) stream: Arc<CudaStream>,
    pub(super) dispatch: Arc<Dispatch>,
}

fn gpu_name(ordinal: usize) -> Result<String, DriverError> {
    result::device::get_name(result::device::get(ordinal as i32)?)
}

fn compute_capability(ordinal: usize) -> Result<(i32, i32), DriverError> {
    use sys::CUdevice_attribute::{
        CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR, CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR,
    };
    let device = result::device::get(ordinal as i32)?;
    // SAFETY: `device` is a valid handle, which the driver has just returned.
    let attribute = |name| unsafe { result::device::get_attribute(device, name) };
    let major = attribute(CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR)?;
    let minor = attribute(CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR)?;
    Ok((major, minor))
}

impl Gpu {
    /// Opens the GPU with this device index. Later calls return the same instance.
    ///
    /// # Errors
    /// Fails if the GPU, the driver or cuBLASLt is missing or too old. The error says how to
    /// install it.
    pub(crate) fn open(ordinal: usize) -> Result<Arc<Self>> {
        static OPEN: Mutex<Vec<(usize, Weak<Gpu>)>> = Mutex::new(Vec::new());
        let mut open = lock(&OPEN);
        open.retain(|(_, gpu)| gpu.strong_count() > 0);
        let known = open.iter().find(|(number, _)| *number == ordinal);
        if let Some(gpu) = known.and_then(|(_, gpu)| gpu.upgrade()) {
            return Ok(gpu);
        }
        Self::check(ordinal).map_err(|reason| reason.into_model_error(ordinal))?;
        let context = context::create(ordinal)?;
        // SAFETY: there is only one stream, so no events are needed to order its work.
        unsafe { context.disable_event_tracking() };
        pool::configure(&context)?;
        let gpu = Arc::new(Self {
            stream: context.new_stream()?,
            dispatch: Arc::new(Dispatch::new(&context)?),
        });
        open.push((ordinal, Arc::downgrade(&gpu)));
        Ok(gpu)
    }

    /// The number of GPUs that the driver shows.
    ///
    /// # Errors
    /// Fails if the driver is missing or too old. The error says how to install it.
    pub fn count() -> Result<usize, GpuUnavailable> {
        libraries::load_driver()?;
        match CudaContext::device_count() {
            Ok(count) => Ok(count as usize),
            Err(DriverError(sys::CUresult::CUDA_ERROR_NO_DEVICE)) => Ok(0),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether a driver of any version shows this GPU.
    pub fn is_present(ordinal: usize) -> bool {
        // SAFETY: this only tries to load libcuda, whose initializers have no preconditions.
        let has_driver = unsafe { sys::is_culib_present() };
        has_driver && CudaContext::device_count().is_ok_and(|count| ordinal < count as usize)
    }

    /// Checks that the driver, the GPU and cuBLASLt are present and compatible. This creates no
    /// CUDA context and compiles no kernel, so it uses no GPU memory.
    pub(crate) fn check(ordinal: usize) -> Result<(), GpuUnavailable> {
        let driver = libraries::load_driver()?;
        let count = Self::count()?;
        if ordinal >= count {
            return Err(GpuUnavailable::NoSuchGpu {
                present: (0..count).map(gpu_name).collect::<Result<_, _>>()?,
                selection: std::env::var("CUDA_VISIBLE_DEVICES").ok(),
            });
        }
        let (major, minor) = compute_capability(ordinal)?;
        if major < CAPABILITY {
            let name = gpu_name(ordinal)?;
            return Err(GpuUnavailable::OldGpu { name, major, minor });
        }
        libraries::load_cublaslt(driver, (major, minor))
    }

    /// Queries a GPU's memory without loading kernels. The temporary CUDA context is released
    /// afterwards, so that another process can open a GPU in exclusive-process mode.
    pub(crate) fn memory_of(ordinal: usize) -> Option<GpuMemory> {
        Self::check(ordinal).ok()?;
        let context = context::create(ordinal).ok()?;
        let (free, total) = usable_memory(&context).ok()?;
        Some(GpuMemory { total, free })
    }

    /// Asks the driver for a GPU's product name, so that `CUDA_VISIBLE_DEVICES` applies.
    pub(crate) fn name_of(ordinal: usize) -> Option<String> {
        if ordinal >= Self::count().ok()? {
            return None;
        }
        gpu_name(ordinal).ok()
    }

    /// Returns the identifier that no other card has, in hex.
    pub(crate) fn uuid_of(ordinal: usize) -> Option<String> {
        if ordinal >= Self::count().ok()? {
            return None;
        }
        let device = result::device::get(ordinal as i32).ok()?;
        let uuid = result::device::get_uuid(device).ok()?;
        Some(tina_base::digest::hex(bytemuck::cast_slice(&uuid.bytes)))
    }

    /// Whether memory can be mapped into a reserved range of addresses. Some virtual GPUs can't.
    pub(crate) fn has_virtual_memory(&self) -> Result<bool> {
        let name =
            sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_VIRTUAL_ADDRESS_MANAGEMENT_SUPPORTED;
        Ok(self.stream.context().attribute(name)? != 0)
    }

    /// Describes the GPU, the driver's CUDA version and the cuBLASLt version.
    ///
    /// # Errors
    /// Fails if a query to the driver fails.
    pub fn describe(&self) -> Result<String> {
        let context = self.stream.context();
        let (major, minor) = context.compute_capability()?;
        let (name, memory) = (context.name()?, context.total_mem()? as f64 / 1e9);
        let libraries = libraries::describe()?;
        Ok(format!(
            "{name}, {memory:.0} GB, compute capability {major}.{minor}; {libraries}"
        ))
    }

    pub fn total_bytes(&self) -> Result<usize> {
        Ok(self.stream.context().total_mem()?)
    }

    /// The GPU's device index.
    pub(crate) fn ordinal(&self) -> i32 {
        self.stream.context().ordinal() as i32
    }

    /// The compute capability, as major and minor version.
    pub(crate) fn capability(&self) -> Result<(i32, i32)> {
        Ok(self.stream.context().compute_capability()?)
    }

    /// The number of free bytes. Memory that this process has freed is returned to the system
    /// first.
    pub fn free_bytes(&self) -> Option<usize> {
        pool::release_freed_memory(&self.stream).ok()?;
        let (free, _) = usable_memory(self.stream.context()).ok()?;
        Some(free)
    }

    /// See [`pool::retry_if_out_of_memory`].
    pub(crate) fn retry_if_out_of_memory<T>(&self, call: impl FnMut() -> Result<T>) -> Result<T> {
        pool::retry_if_out_of_memory(&self.stream, call)
    }

    pub(crate) fn is_capturing(&self) -> Result<bool> {
        Ok(pool::is_capturing(&self.stream)?)
    }

    /// Returns the stream, and makes its context this thread's current one.
    pub(crate) fn stream(&self) -> Result<&CudaStream, DriverError> {
        self.stream.context().bind_to_thread()?;
        Ok(&self.stream)
    }

    /// Waits until all work is done.
    pub(crate) fn wait(&self) -> Result<()> {
        Ok(self.stream.synchronize()?)
    }

    /// Waits for the kernels that were launched so far, and returns the error of one that has
    /// faulted. A stream that is capturing a CUDA graph runs nothing, and must not be waited for.
    pub(crate) fn check_for_fault(&self) -> Result<()> {
        if !self.is_capturing()? {
            self.wait()?;
        }
        Ok(())
    }

    /// Returns the same GPU with a second stream, for [`Gpu::capture`].
    pub(crate) fn capture_gpu(&self) -> Result<Self> {
        Ok(Self {
            stream: self.stream.context().new_stream()?,
            dispatch: Arc::clone(&self.dispatch),
        })
    }

    /// Captures the kernel launches of `work` in a CUDA graph.
    pub(crate) fn capture(&self, work: impl FnOnce() -> Result<()>) -> Result<Graph> {
        let of_thread = sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_THREAD_LOCAL;
        self.stream.begin_capture(of_thread)?;
        let done = work();
        let graph = self.stream.end_capture(sys::CUgraphInstantiate_flags(0));
        done?;
        let empty = || ModelError::Unsupported("a CUDA graph without kernel launches".into());
        Ok(Graph(graph?.ok_or_else(empty)?, Arc::clone(&self.stream)))
    }

    /// Launches a CUDA graph. The [`Buffer`](super::Buffer)s that it uses must still exist.
    pub(crate) fn replay(&self, graph: &Graph) -> Result<()> {
        let stream = self.stream()?.cu_stream();
        let launched = self.retry_if_out_of_memory(|| {
            // SAFETY: `graph` owns a live executable graph, and isn't `Sync`, so no other thread
            // uses it.
            Ok(unsafe { result::graph::launch(graph.0.cu_graph_exec(), stream) }?)
        });
        self.finish_launch(GRAPH, launched)
    }

    /// Sets bytes of a [`Buffer`](super::Buffer) to 0.
    pub(crate) fn zero(&self, at: u64, bytes: usize) -> Result<()> {
        let stream = self.stream()?.cu_stream();
        // SAFETY: callers pass a range of allocated GPU memory, which is freed only after the
        // stream's earlier work.
        Ok(unsafe { result::memset_d8_async(at, 0, bytes, stream) }?)
    }

    /// Records an error from a function that can't return it, so that the next driver call fails.
    pub(crate) fn keep_error(&self, done: Result<(), DriverError>) {
        self.stream.context().record_err(done);
    }
}

/// Returns the bytes that can be allocated, and the GPU's total memory.
fn usable_memory(context: &CudaContext) -> Result<(usize, usize), DriverError> {
    let (mut free, total) = context.mem_get_info()?;
    // A GPU that shares the host's memory, such as GB10, counts the page cache as used.
    if context.attribute(sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_INTEGRATED)? != 0 {
        free = cpu_available().map_or(free, |available| available.min(total));
    }
    let left = if *libraries::IS_WSL {
        FOR_WINDOWS.min(total / 4)
    } else {
        0
    };
    Ok((free.saturating_sub(left), total))
}

/// A CUDA graph, and the stream on which it was captured.
pub(crate) struct Graph(CudaGraph, Arc<CudaStream>);

// SAFETY: a CUDA graph may move between threads if only one uses it at a time, and `Graph` isn't
// `Sync`.
unsafe impl Send for Graph {}

impl fmt::Debug for Graph {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Graph").finish_non_exhaustive()
    }
}

impl Drop for Graph {
    fn drop(&mut self) {
        let context = self.1.context();
        context.record_err(context.bind_to_thread());
    }
}
