//! The real [`NcclBackend`]: a two-rank communicator for each link, and one `ncclBroadcast` for
//! each file. It has not been run on a real GPU yet.

use std::{collections::VecDeque, ffi::c_void, sync::Arc};

use cudarc::{
    driver::{CudaContext, CudaStream, DevicePtrMut, DriverError},
    nccl::sys::{ncclComm_t, ncclDataType_t, ncclUniqueId},
};

use super::{NcclBackend, NcclError, Side, UNIQUE_ID_BYTES, nccl_library::NcclLibrary};

/// The maximum number of cached communicators. Each holds GPU memory, and the communicator of a
/// process that has exited is never used again.
const MAX_LINKS: usize = 16;

/// NCCL on one GPU. It uses its own CUDA stream, separate from the model's compute streams.
pub(super) struct Nccl {
    library: Arc<NcclLibrary>,
    stream: Arc<CudaStream>,
    /// The communicators by unique id, with the most recently used one last.
    links: VecDeque<(Vec<u8>, Communicator)>,
}

/// Owns an NCCL communicator, and aborts it when dropped.
struct Communicator {
    library: Arc<NcclLibrary>,
    handle: ncclComm_t,
}

impl Drop for Communicator {
    fn drop(&mut self) {
        // SAFETY: `handle` came from a successful `ncclCommInitRank`, is owned by this value alone,
        // and is not used after the abort.
        unsafe { (self.library.comm_abort)(self.handle) };
    }
}

impl Nccl {
    /// Opens NCCL on the GPU with index `ordinal`. Also makes that GPU the thread's current CUDA
    /// device, because NCCL uses the current device.
    pub(super) fn open(ordinal: usize) -> Result<Self, NcclError> {
        let library = Arc::new(NcclLibrary::open()?);
        let context = CudaContext::new(ordinal).map_err(cuda_error("creating the CUDA context"))?;
        let stream = context
            .new_stream()
            .map_err(cuda_error("creating a CUDA stream"))?;
        Ok(Self {
            library,
            stream,
            links: VecDeque::new(),
        })
    }

    fn init_communicator(&mut self, link: &[u8], side: Side) -> Result<Communicator, NcclError> {
        if self.links.len() >= MAX_LINKS {
            self.links.pop_front();
        }
        let mut id = ncclUniqueId {
            internal: [0; UNIQUE_ID_BYTES],
        };
        for (to, from) in id.internal.iter_mut().zip(link) {
            *to = *from as _;
        }
        let rank = match side {
            Side::Sends => 0,
            Side::Receives => 1,
        };
        let mut handle = std::ptr::null_mut();
        // SAFETY: `handle` is valid for writes, `rank` is below the world size of 2, and `open`
        // made a CUDA context current on this thread.
        let joined = unsafe { (self.library.comm_init_rank)(&mut handle, 2, id, rank) };
        self.library.check(joined, "ncclCommInitRank")?;
        Ok(Communicator {
            library: Arc::clone(&self.library),
            handle,
        })
    }
}

impl NcclBackend for Nccl {
    fn get_unique_id(&mut self) -> Result<Vec<u8>, NcclError> {
        let mut id = ncclUniqueId {
            internal: [0; UNIQUE_ID_BYTES],
        };
        // SAFETY: `id` is a live `ncclUniqueId` that is valid for writes.
        let made = unsafe { (self.library.get_unique_id)(&mut id) };
        self.library.check(made, "ncclGetUniqueId")?;
        Ok(id.internal.iter().map(|&byte| byte as u8).collect())
    }

    fn transfer(
        &mut self,
        link: &[u8],
        side: Side,
        mut bytes: Vec<u8>,
    ) -> Result<Vec<u8>, NcclError> {
        let known = self.links.iter().position(|(name, _)| name == link);
        let communicator = match known.and_then(|at| self.links.remove(at)) {
            Some((_, communicator)) => communicator,
            None => self.init_communicator(link, side)?,
        };
        let stream = &self.stream;
        let mut buffer = stream
            .clone_htod(&bytes)
            .map_err(cuda_error("copying to the GPU"))?;
        let sent = {
            let (address, _in_use) = buffer.device_ptr_mut(stream);
            let address = address as *mut c_void;
            // SAFETY: `address` points to a live device buffer of `bytes.len()` bytes, and the
            // stream and the communicator belong to the same GPU.
            unsafe {
                (self.library.broadcast)(
                    address,
                    address,
                    bytes.len(),
                    ncclDataType_t::ncclUint8,
                    0,
                    communicator.handle,
                    stream.cu_stream().cast(),
                )
            }
        };
        self.library.check(sent, "ncclBroadcast")?;
        stream
            .memcpy_dtoh(&buffer, &mut bytes)
            .map_err(cuda_error("copying from the GPU"))?;
        stream
            .synchronize()
            .map_err(cuda_error("waiting for the NCCL transfer"))?;
        self.links.push_back((link.to_vec(), communicator));
        Ok(bytes)
    }
}

fn cuda_error(action: &'static str) -> impl FnOnce(DriverError) -> NcclError {
    move |error| NcclError::Cuda { action, error }
}
