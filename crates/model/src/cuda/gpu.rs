//! A CUDA device, with its memory allocations and kernel launches. All work runs on one stream.

use std::{
    ffi::c_void,
    fmt,
    ops::Range,
    sync::{Arc, Mutex, Weak},
};

use cudarc::driver::{
    CudaContext, CudaGraph, CudaSlice, CudaStream, DevicePtr, DeviceRepr, DriverError,
    ValidAsZeroBits, result, sys,
};

use super::{
    GpuUnavailable, context,
    dispatch::{Dispatch, GRAPH},
    libraries, pool,
};
use crate::{lock, memory::cpu_available};
use tina_model_files::{ModelError, Result};

/// The lowest compute capability (major) that the kernels support.
pub(super) const CAPABILITY: i32 = 8;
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
    stream: Arc<CudaStream>,
    pub(super) dispatch: Arc<Dispatch>,
}

/// A kernel argument: a number, a device address, or a C struct of these.
///
/// # Safety
/// The type must have the same size and layout as the kernel's parameter.
pub(crate) unsafe trait Argument {}

// SAFETY: `i32` has the layout of a C `int`.
unsafe impl Argument for i32 {}
// SAFETY: `f32` has the layout of a C `float`.
unsafe impl Argument for f32 {}
// SAFETY: `u64` has the layout of a device pointer.
unsafe impl Argument for u64 {}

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
    pub(super) fn has_virtual_memory(&self) -> Result<bool> {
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
    pub(super) fn capability(&self) -> Result<(i32, i32)> {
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
    pub(super) fn retry_if_out_of_memory<T>(&self, call: impl FnMut() -> Result<T>) -> Result<T> {
        pool::retry_if_out_of_memory(&self.stream, call)
    }

    pub(super) fn is_capturing(&self) -> Result<bool> {
        Ok(pool::is_capturing(&self.stream)?)
    }

    /// Returns the stream, and makes its context this thread's current one.
    pub(super) fn stream(&self) -> Result<&CudaStream, DriverError> {
        self.stream.context().bind_to_thread()?;
        Ok(&self.stream)
    }

    /// Waits until all work is done.
    pub(crate) fn wait(&self) -> Result<()> {
        Ok(self.stream.synchronize()?)
    }

    /// Waits for the kernels that were launched so far, and returns the error of one that has
    /// faulted. A stream that is capturing a CUDA graph runs nothing, and must not be waited for.
    pub(super) fn check_for_fault(&self) -> Result<()> {
        if !self.is_capturing()? {
            self.wait()?;
        }
        Ok(())
    }

    /// Launches a kernel with `grid` thread blocks. Addresses in `arguments` must point into
    /// [`Buffer`]s. The buffers may be dropped before the kernel ends, because their memory is
    /// freed on the same stream.
    pub(crate) fn launch(
        &self,
        name: &str,
        grid: [usize; 3],
        threads: u32,
        arguments: &[&dyn Argument],
    ) -> Result<()> {
        let kernel = self.dispatch.kernel(name)?;
        let address = |argument: &&dyn Argument| std::ptr::from_ref(*argument).cast::<c_void>();
        let mut arguments: Vec<*mut c_void> =
            arguments.iter().map(|a| address(a).cast_mut()).collect();
        let [x, y, z] = grid.map(|blocks| blocks as u32);
        let (function, stream) = (kernel.cu_function(), self.stream()?.cu_stream());
        // The driver loads a kernel at its first launch, which takes memory.
        let launched = self.retry_if_out_of_memory(|| {
            // SAFETY: each argument has the type of the kernel's parameter, and is copied before
            // the call returns.
            Ok(unsafe {
                result::launch_kernel(
                    function,
                    (x, y, z),
                    (threads, 1, 1),
                    0,
                    stream,
                    &mut arguments,
                )
            }?)
        });
        self.finish_launch(name, launched)
    }

    /// Returns the same GPU with a second stream, for [`Gpu::capture`].
    pub(super) fn capture_gpu(&self) -> Result<Self> {
        Ok(Self {
            stream: self.stream.context().new_stream()?,
            dispatch: Arc::clone(&self.dispatch),
        })
    }

    /// Captures the kernel launches of `work` in a CUDA graph.
    pub(super) fn capture(&self, work: impl FnOnce() -> Result<()>) -> Result<Graph> {
        let of_thread = sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_THREAD_LOCAL;
        self.stream.begin_capture(of_thread)?;
        let done = work();
        let graph = self.stream.end_capture(sys::CUgraphInstantiate_flags(0));
        done?;
        let empty = || ModelError::Unsupported("a CUDA graph without kernel launches".into());
        Ok(Graph(graph?.ok_or_else(empty)?, Arc::clone(&self.stream)))
    }

    /// Launches a CUDA graph. The [`Buffer`]s that it uses must still exist.
    pub(super) fn replay(&self, graph: &Graph) -> Result<()> {
        let stream = self.stream()?.cu_stream();
        let launched = self.retry_if_out_of_memory(|| {
            // SAFETY: `graph` owns a live executable graph, and isn't `Sync`, so no other thread
            // uses it.
            Ok(unsafe { result::graph::launch(graph.0.cu_graph_exec(), stream) }?)
        });
        self.finish_launch(GRAPH, launched)
    }

    /// Copies `rows` × `columns` bf16 values between two matrices, each given by its GPU address
    /// and row stride. `columns` and the strides must be multiples of 8.
    pub(super) fn copy_columns(
        &self,
        (from, src_stride): (u64, usize),
        (to, dst_stride): (u64, usize),
        columns: usize,
        rows: usize,
    ) -> Result<()> {
        let [src_stride, dst_stride, units] =
            [src_stride, dst_stride, columns].map(|n| (n / 8) as i32);
        let grid = [(rows * columns / 8).div_ceil(256).max(1), 1, 1];
        let arguments: [&dyn Argument; 6] =
            [&from, &to, &src_stride, &dst_stride, &units, &(rows as i32)];
        self.launch("copy_columns", grid, 256, &arguments)
    }

    /// Sets bytes of a [`Buffer`] to 0.
    pub(crate) fn zero(&self, at: u64, bytes: usize) -> Result<()> {
        let stream = self.stream()?.cu_stream();
        // SAFETY: callers pass a range of allocated GPU memory, which is freed only after the
        // stream's earlier work.
        Ok(unsafe { result::memset_d8_async(at, 0, bytes, stream) }?)
    }

    /// Records an error from a function that can't return it, so that the next driver call fails.
    pub(super) fn keep_error(&self, done: Result<(), DriverError>) {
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
pub(super) struct Graph(CudaGraph, Arc<CudaStream>);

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

/// An array in GPU memory. Its initial content is undefined.
#[derive(Debug)]
pub(crate) struct Buffer<T>(CudaSlice<T>);

impl<T: DeviceRepr> Buffer<T> {
    pub(super) fn new(gpu: &Gpu, len: usize) -> Result<Self> {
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
        gpu.stream.memset_zeros(&mut buffer.0)?;
        Ok(buffer)
    }

    pub(crate) fn from_slice(gpu: &Gpu, values: &[T]) -> Result<Self> {
        let mut buffer = Self::new(gpu, values.len())?;
        buffer.write(values)?;
        Ok(buffer)
    }

    /// Copies `values` from the host to the start of the buffer.
    pub(super) fn write(&mut self, values: &[T]) -> Result<()> {
        let stream = self.0.stream().clone();
        Ok(stream.memcpy_htod(values, &mut self.0)?)
    }

    /// Copies values to the host, starting at index `first`. The call waits until all queued GPU
    /// work is done.
    pub(super) fn read(&self, first: usize, to: &mut [T]) -> Result<()> {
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
pub(super) fn resize_buffer<T: DeviceRepr>(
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
