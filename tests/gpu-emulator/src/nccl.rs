//! Emulates the functions of `libnccl.so.2` that Tina calls, for two ranks in one process.
//!
//! Communicators must be nonblocking, and make progress when they are polled. As with real NCCL, a
//! broadcast keeps its stream busy until the peer takes part, or until it is aborted.

use std::collections::HashMap;
use std::ffi::{CStr, c_char};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use crate::driver::{code, cuMemcpyDtoHAsync_v2, cuMemcpyHtoDAsync_v2, cuStreamSynchronize};

/// `ncclInvalidArgument`.
const INVALID_ARGUMENT: i32 = 4;
/// `ncclInProgress`.
const IN_PROGRESS: i32 = 7;
/// `ncclUint8`, the only supported data type.
const UINT8: i32 = 1;

/// `ncclUniqueId`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Id([u8; 128]);

/// The fields that `ncclConfig_t` has in every version.
#[repr(C)]
struct Config {
    size: usize,
    magic: u32,
    version: u32,
    blocking: i32,
}

/// The state that two ranks share.
#[derive(Debug, Default)]
struct Link {
    joined: [bool; 2],
    /// What the root has sent, until the other rank takes it.
    message: Option<Vec<u8>>,
}

#[derive(Debug)]
struct Communicator {
    id: Id,
    rank: i32,
    broadcast: Option<Broadcast>,
}

#[derive(Debug)]
struct Broadcast {
    is_root: bool,
    /// Whether the kernel is on the stream.
    is_launched: bool,
    buffer: u64,
    len: usize,
    stream: usize,
}

impl Broadcast {
    /// The driver reports a fault if the buffer has been freed.
    fn read_buffer(&self) -> Vec<u8> {
        let mut bytes = vec![0u8; self.len];
        cuMemcpyDtoHAsync_v2(
            bytes.as_mut_ptr().cast(),
            self.buffer,
            self.len,
            self.stream,
        );
        bytes
    }

    /// Returns the kernel's `CUresult`, or `None` while it waits for the peer.
    fn advance(&self, link: &mut Link) -> Option<i32> {
        if self.is_root {
            return link.message.is_none().then_some(0);
        }
        let bytes = link.message.take()?;
        if bytes.len() != self.len {
            return Some(code::LAUNCH_FAILED);
        }
        Some(cuMemcpyHtoDAsync_v2(
            self.buffer,
            bytes.as_ptr().cast(),
            self.len,
            self.stream,
        ))
    }
}

#[derive(Debug, Default)]
struct State {
    /// The last number that was used for a unique id or a handle.
    last_number: usize,
    links: HashMap<Id, Link>,
    communicators: HashMap<usize, Communicator>,
}

fn lock() -> MutexGuard<'static, State> {
    static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

#[unsafe(no_mangle)]
extern "C" fn ncclGetUniqueId(out: &mut Id) -> i32 {
    let mut state = lock();
    state.last_number += 1;
    *out = Id([1; 128]);
    out.0[..size_of::<usize>()].copy_from_slice(&state.last_number.to_le_bytes());
    0
}

#[unsafe(no_mangle)]
extern "C" fn ncclCommInitRankConfig(
    out: &mut usize,
    ranks: i32,
    id: Id,
    rank: i32,
    config: &Config,
) -> i32 {
    let is_initialized = config.size >= size_of::<Config>() && config.magic == 0xcafe_beef;
    let is_nonblocking = config.version >= 21_400 && config.blocking == 0;
    if !is_initialized || !is_nonblocking || ranks != 2 || !(0..2).contains(&rank) {
        return INVALID_ARGUMENT;
    }

    let mut state = lock();
    state.links.entry(id).or_default().joined[rank as usize] = true;
    state.last_number += 1;
    *out = state.last_number;
    let communicator = Communicator {
        id,
        rank,
        broadcast: None,
    };
    state.communicators.insert(*out, communicator);
    IN_PROGRESS
}

#[unsafe(no_mangle)]
extern "C" fn ncclCommGetAsyncError(handle: usize, out: &mut i32) -> i32 {
    let state = &mut *lock();
    let Some(communicator) = state.communicators.get_mut(&handle) else {
        return INVALID_ARGUMENT;
    };
    let link = state.links.entry(communicator.id).or_default();
    *out = if link.joined == [true; 2] {
        0
    } else {
        IN_PROGRESS
    };

    if let Some(broadcast) = &mut communicator.broadcast
        && !broadcast.is_launched
    {
        broadcast.is_launched = true;
        if broadcast.is_root {
            link.message = Some(broadcast.read_buffer());
        }
    }
    0
}

#[unsafe(no_mangle)]
extern "C" fn ncclBroadcast(
    from: u64,
    to: u64,
    len: usize,
    kind: i32,
    root: i32,
    handle: usize,
    stream: usize,
) -> i32 {
    let state = &mut *lock();
    let Some(communicator) = state.communicators.get_mut(&handle) else {
        return INVALID_ARGUMENT;
    };
    let has_peer = state.links[&communicator.id].joined == [true; 2];
    if kind != UINT8 || !has_peer || communicator.broadcast.is_some() {
        return INVALID_ARGUMENT;
    }

    let is_root = communicator.rank == root;
    communicator.broadcast = Some(Broadcast {
        is_root,
        is_launched: false,
        buffer: if is_root { from } else { to },
        len,
        stream,
    });
    IN_PROGRESS
}

/// This function of the driver is here because all work other than NCCL's ends when it is submitted.
#[unsafe(no_mangle)]
extern "C" fn cuStreamQuery(stream: usize) -> i32 {
    let state = &mut *lock();
    for communicator in state.communicators.values_mut() {
        if let Some(broadcast) = &communicator.broadcast
            && broadcast.is_launched
            && broadcast.stream == stream
        {
            match broadcast.advance(state.links.entry(communicator.id).or_default()) {
                Some(0) => communicator.broadcast = None,
                Some(failure) => return failure,
                None => return code::NOT_READY,
            }
        }
    }
    cuStreamSynchronize(stream)
}

#[unsafe(no_mangle)]
extern "C" fn ncclCommAbort(handle: usize) -> i32 {
    let mut state = lock();
    let Some(communicator) = state.communicators.remove(&handle) else {
        return INVALID_ARGUMENT;
    };
    if let Some(broadcast) = communicator.broadcast {
        // The kernel may access its buffer until now.
        broadcast.read_buffer();
        if broadcast.is_root {
            state.links.entry(communicator.id).or_default().message = None;
        }
    }
    0
}

/// Tells a test how many communicators haven't been aborted.
#[unsafe(no_mangle)]
extern "C" fn tinaNcclCommunicators() -> usize {
    lock().communicators.len()
}

#[unsafe(no_mangle)]
extern "C" fn ncclGetErrorString(_result: i32) -> *const c_char {
    const TEXT: &CStr = c"refused by the emulated NCCL";
    TEXT.as_ptr()
}
