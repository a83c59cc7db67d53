//! A nonblocking NCCL communicator of two ranks.
//!
//! If the peer has died, NCCL's kernel waits for it forever, and so does every call that waits for
//! the whole GPU. Only `ncclCommAbort` ends that kernel, so this module polls and never blocks.

use std::{ffi::c_void, ptr, sync::Arc, thread, time::Duration};

use cudarc::{
    driver::{
        CudaSlice, CudaStream, DevicePtrMut, DriverError,
        sys::{CUresult, cuStreamQuery},
    },
    nccl::sys::{ncclComm_t, ncclDataType_t, ncclResult_t, ncclUniqueId},
};

use super::{
    IsAbandoned, NcclError, Side, UNIQUE_ID_BYTES,
    nccl_library::{Config, NcclLibrary},
};

const POLL_INTERVAL: Duration = Duration::from_millis(1);
const SENDER_RANK: i32 = 0;
const RECEIVER_RANK: i32 = 1;

/// Dropping a communicator aborts it, with any operation in progress.
pub(super) struct Communicator {
    library: Arc<NcclLibrary>,
    handle: ncclComm_t,
}

impl Communicator {
    /// Joins the communicator whose unique id is `link` on the thread's current GPU, and waits for
    /// the peer.
    pub(super) fn join(
        library: Arc<NcclLibrary>,
        link: &[u8],
        side: Side,
        is_abandoned: IsAbandoned<'_>,
    ) -> Result<Self, NcclError> {
        const FUNCTION: &str = "ncclCommInitRankConfig";
        let mut id = ncclUniqueId {
            internal: [0; UNIQUE_ID_BYTES],
        };
        for (to, from) in id.internal.iter_mut().zip(link) {
            *to = *from as _;
        }
        let rank = match side {
            Side::Sends => SENDER_RANK,
            Side::Receives => RECEIVER_RANK,
        };

        let mut config = Config::NONBLOCKING;
        let mut handle = ptr::null_mut();
        // SAFETY: both pointers are valid for writes, and `rank` is below the world size of 2.
        let started =
            unsafe { (library.comm_init_rank_config)(&raw mut handle, 2, id, rank, &mut config) };
        let communicator = Self { library, handle };
        communicator.library.check(started, FUNCTION)?;
        poll(is_abandoned, || communicator.is_ready(FUNCTION))?;
        Ok(communicator)
    }

    /// Copies the sender's `buffer` to the receiver's. A failure consumes the communicator, so that
    /// its kernel is aborted before the caller can free the buffer.
    pub(super) fn broadcast(
        self,
        buffer: &mut CudaSlice<u8>,
        stream: &CudaStream,
        is_abandoned: IsAbandoned<'_>,
    ) -> Result<Self, NcclError> {
        const FUNCTION: &str = "ncclBroadcast";
        let length = buffer.len();
        let (address, _in_use) = buffer.device_ptr_mut(stream);
        let address = address as *mut c_void;
        // SAFETY: `address` points to `length` bytes on the GPU of the stream and the communicator,
        // which stay borrowed until the operation has ended or was aborted.
        let started = unsafe {
            (self.library.broadcast)(
                address,
                address,
                length,
                ncclDataType_t::ncclUint8,
                SENDER_RANK,
                self.handle,
                stream.cu_stream().cast(),
            )
        };
        self.library.check(started, FUNCTION)?;

        // The stream is also idle before NCCL has launched its kernel, so the order matters.
        poll(is_abandoned, || {
            Ok(self.is_ready(FUNCTION)? && is_idle(stream)?)
        })?;
        Ok(self)
    }

    /// Whether NCCL has finished the host's part of the last call, `function`.
    fn is_ready(&self, function: &'static str) -> Result<bool, NcclError> {
        let mut state = ncclResult_t::ncclInProgress;
        // SAFETY: `handle` has not been aborted, and `state` is valid for writes.
        let queried = unsafe { (self.library.comm_get_async_error)(self.handle, &mut state) };
        self.library.check(queried, "ncclCommGetAsyncError")?;
        self.library.check(state, function)?;
        Ok(state == ncclResult_t::ncclSuccess)
    }
}

impl Drop for Communicator {
    fn drop(&mut self) {
        if !self.handle.is_null() {
            // SAFETY: `handle` came from NCCL, is owned by this value alone, and is not used again.
            unsafe { (self.library.comm_abort)(self.handle) };
        }
    }
}

fn is_idle(stream: &CudaStream) -> Result<bool, NcclError> {
    // SAFETY: the borrow keeps the stream alive.
    match unsafe { cuStreamQuery(stream.cu_stream()) } {
        CUresult::CUDA_SUCCESS => Ok(true),
        CUresult::CUDA_ERROR_NOT_READY => Ok(false),
        code => Err(NcclError::Cuda {
            action: "waiting for the NCCL transfer",
            error: DriverError(code),
        }),
    }
}

fn poll(
    is_abandoned: IsAbandoned<'_>,
    is_done: impl Fn() -> Result<bool, NcclError>,
) -> Result<(), NcclError> {
    while !is_done()? {
        if is_abandoned() {
            return Err(NcclError::Abandoned);
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
