//! Kernel launches.

use std::{ffi::c_void, ptr, sync::LazyLock};

use cudarc::driver::{DriverError, result, sys};
use tina_model_files::Result;

use super::{Gpu, Target, libraries::load_driver, modules::Kernel};

/// CUDA graphs can hold programmatic dependent launches from CUDA 12.3 on.
static HAS_DEPENDENT_LAUNCH: LazyLock<bool> =
    LazyLock::new(|| load_driver().is_ok_and(|version| version >= 12_030));

/// The parameters of a kernel, in the order of its signature. `ops::kernels!` implements this.
///
/// # Safety
/// Each address must point to a value with the size and layout of that parameter.
pub(crate) unsafe trait Parameters {
    /// The kernels that have this signature.
    const KERNELS: &[&str];

    fn addresses(&self) -> Vec<*mut c_void>;
}

/// The least work that an operation needs, from which the workbench computes its share of the card's
/// limits. Each input is read once and each output is written once. Only matmuls count as FLOPs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Work {
    pub(crate) bytes: usize,
    pub(crate) flops: usize,
}

impl Work {
    pub(crate) fn bytes(bytes: usize) -> Self {
        Self { bytes, flops: 0 }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Launch {
    grid: [usize; 3],
    threads: usize,
    /// The dynamic shared memory of a block.
    shared_bytes: usize,
    starts_early: bool,
    pub(crate) work: Work,
}

impl Launch {
    pub(crate) fn new(grid: [usize; 3], threads: usize, work: Work) -> Self {
        Self {
            grid,
            threads,
            shared_bytes: 0,
            starts_early: false,
            work,
        }
    }

    pub(crate) fn with_shared_bytes(self, shared_bytes: usize) -> Self {
        Self {
            shared_bytes,
            ..self
        }
    }

    /// Lets a kernel for Hopper start before the previous kernel has ended (programmatic dependent
    /// launch). `hopper.cuh` has the rules that it must follow.
    pub(crate) fn starting_early(self) -> Self {
        Self {
            starts_early: true,
            ..self
        }
    }
}

impl Gpu {
    /// Launches a kernel. Addresses among its parameters must point into
    /// [`Buffer`](super::Buffer)s. These may be dropped before the kernel ends, because their memory is
    /// freed on the same stream.
    pub(crate) fn launch<P: Parameters>(
        &self,
        name: &str,
        parameters: &P,
        launch: Launch,
    ) -> Result<()> {
        assert!(P::KERNELS.contains(&name), "`{name}` has other parameters");
        let kernel = self.dispatch.kernel(name)?;
        let mut addresses = parameters.addresses();
        let launched = self.timed(name, launch.work, || {
            // The driver loads a kernel at its first launch, which takes memory.
            self.retry_if_out_of_memory(|| {
                // SAFETY: `P` has the signature of this kernel, and the driver copies the parameters
                // before the call returns.
                Ok(unsafe { self.enqueue(kernel, &launch, &mut addresses) }?)
            })
        });
        self.finish_launch(name, launched)
    }

    /// # Safety
    /// `addresses` must point to values with the layouts of the kernel's parameters.
    unsafe fn enqueue(
        &self,
        kernel: &Kernel,
        launch: &Launch,
        addresses: &mut [*mut c_void],
    ) -> Result<(), DriverError> {
        let stream = self.stream()?.cu_stream();
        let [x, y, z] = launch.grid.map(|blocks| blocks as u32);
        let threads = launch.threads as u32;
        let shared_bytes = launch.shared_bytes as u32;
        let function = kernel.with_shared_bytes(shared_bytes)?;
        if !launch.starts_early || kernel.target != Target::Hopper || !*HAS_DEPENDENT_LAUNCH {
            let block = (threads, 1, 1);
            // SAFETY: the caller vouches for the parameters.
            return unsafe {
                result::launch_kernel(function, (x, y, z), block, shared_bytes, stream, addresses)
            };
        }

        kernel.prefer_shared_memory()?;
        let mut attribute = sys::CUlaunchAttribute {
            id: sys::CUlaunchAttributeID::CU_LAUNCH_ATTRIBUTE_PROGRAMMATIC_STREAM_SERIALIZATION,
            pad: [0; 4],
            value: sys::CUlaunchAttributeValue {
                programmaticStreamSerializationAllowed: 1,
            },
        };
        let config = sys::CUlaunchConfig {
            gridDimX: x,
            gridDimY: y,
            gridDimZ: z,
            blockDimX: threads,
            blockDimY: 1,
            blockDimZ: 1,
            sharedMemBytes: shared_bytes,
            hStream: stream,
            attrs: &raw mut attribute,
            numAttrs: 1,
        };
        // SAFETY: the caller vouches for the parameters, and `attribute` outlives the call.
        unsafe { sys::cuLaunchKernelEx(&config, function, addresses.as_mut_ptr(), ptr::null_mut()) }
            .result()
    }
}
