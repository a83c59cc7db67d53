//! The real [`NcclBackend`]: a two-rank communicator for each link, and one `ncclBroadcast` for
//! each file.

use std::{collections::VecDeque, sync::Arc};

use cudarc::{
    driver::{CudaContext, CudaStream, DriverError},
    nccl::sys::ncclUniqueId,
};

use super::{
    IsAbandoned, NcclBackend, NcclError, Side, UNIQUE_ID_BYTES, communicator::Communicator,
    nccl_library::NcclLibrary,
};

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
        is_abandoned: IsAbandoned<'_>,
    ) -> Result<Vec<u8>, NcclError> {
        let known = self.links.iter().position(|(name, _)| name == link);
        let communicator = match known.and_then(|at| self.links.remove(at)) {
            Some((_, communicator)) => communicator,
            None => {
                if self.links.len() >= MAX_LINKS {
                    self.links.pop_front();
                }
                Communicator::join(Arc::clone(&self.library), link, side, is_abandoned)?
            }
        };

        let stream = &self.stream;
        let mut buffer = stream
            .clone_htod(&bytes)
            .map_err(cuda_error("copying to the GPU"))?;
        let communicator = communicator.broadcast(&mut buffer, stream, is_abandoned)?;
        if side == Side::Receives {
            stream
                .memcpy_dtoh(&buffer, &mut bytes)
                .and_then(|()| stream.synchronize())
                .map_err(cuda_error("copying from the GPU"))?;
        }

        self.links.push_back((link.to_vec(), communicator));
        Ok(bytes)
    }
}

fn cuda_error(action: &'static str) -> impl FnOnce(DriverError) -> NcclError {
    move |error| NcclError::Cuda { action, error }
}
