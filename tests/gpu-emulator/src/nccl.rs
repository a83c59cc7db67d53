//! Emulates the functions of `libnccl.so.2` that Tina calls, for two ranks in one process.

use std::collections::HashMap;
use std::ffi::{CStr, c_char, c_void};
use std::sync::{Condvar, LazyLock, Mutex, MutexGuard, PoisonError};

use crate::driver::{cuMemcpyDtoHAsync_v2, cuMemcpyHtoDAsync_v2};

/// `ncclInvalidArgument`.
const INVALID_ARGUMENT: i32 = 4;

/// `ncclUniqueId`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Id([u8; 128]);

/// The state that two ranks share.
#[derive(Debug, Default)]
struct Link {
    joined: [bool; 2],
    /// Messages that have been sent but not yet received.
    sent: Vec<Vec<u8>>,
}

#[derive(Debug, Default)]
struct Links {
    names: u64,
    by_id: HashMap<Id, Link>,
    /// For each NCCL communicator, the unique id that it was created with and its rank. A
    /// communicator's handle is its index plus one.
    communicators: Vec<(Id, usize)>,
}

static LINKS: LazyLock<Mutex<Links>> = LazyLock::new(Mutex::default);
static CHANGED: Condvar = Condvar::new();

fn lock() -> MutexGuard<'static, Links> {
    LINKS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Blocks until `ready` returns a value.
fn wait<T>(mut links: MutexGuard<'_, Links>, mut ready: impl FnMut(&mut Links) -> Option<T>) -> T {
    loop {
        if let Some(found) = ready(&mut links) {
            return found;
        }
        links = CHANGED.wait(links).unwrap_or_else(PoisonError::into_inner);
    }
}

#[unsafe(no_mangle)]
extern "C" fn ncclGetUniqueId(out: *mut Id) -> i32 {
    let mut links = lock();
    links.names += 1;
    let mut id = [1; 128];
    id[..8].copy_from_slice(&links.names.to_le_bytes());
    // SAFETY: the NCCL API requires `out` to point to a writable `ncclUniqueId`.
    unsafe { out.write(Id(id)) };
    0
}

#[unsafe(no_mangle)]
extern "C" fn ncclCommInitRank(out: *mut usize, ranks: i32, id: Id, rank: i32) -> i32 {
    let (2, rank @ 0..2) = (ranks, rank as usize) else {
        return INVALID_ARGUMENT;
    };
    let mut links = lock();
    links.by_id.entry(id).or_default().joined[rank] = true;
    links.communicators.push((id, rank));
    let communicator = links.communicators.len();
    CHANGED.notify_all();
    wait(links, |links| {
        (links.by_id[&id].joined == [true; 2]).then_some(())
    });
    // SAFETY: the NCCL API requires `out` to point to a writable communicator handle.
    unsafe { out.write(communicator) };
    0
}

#[unsafe(no_mangle)]
extern "C" fn ncclBroadcast(
    from: u64,
    to: u64,
    len: usize,
    kind: i32,
    root: i32,
    communicator: usize,
    stream: usize,
) -> i32 {
    let links = lock();
    // Only data type 1, `ncclUint8`, is supported.
    let (1, Some(&(id, rank))) = (kind, links.communicators.get(communicator.wrapping_sub(1)))
    else {
        return INVALID_ARGUMENT;
    };
    if rank == root as usize {
        // Release the lock, so that other threads can proceed during the copy.
        drop(links);
        let mut bytes = vec![0u8; len];
        let failed = cuMemcpyDtoHAsync_v2(bytes.as_mut_ptr().cast(), from, len, stream);
        let mut links = lock();
        links.by_id.entry(id).or_default().sent.push(bytes);
        CHANGED.notify_all();
        return failed.min(1);
    }
    let bytes = wait(links, |links| {
        let sent = &mut links.by_id.get_mut(&id)?.sent;
        (!sent.is_empty()).then(|| sent.remove(0))
    });
    if bytes.len() != len {
        return INVALID_ARGUMENT;
    }
    cuMemcpyHtoDAsync_v2(to, bytes.as_ptr().cast::<c_void>(), len, stream).min(1)
}

#[unsafe(no_mangle)]
extern "C" fn ncclCommAbort(_communicator: usize) -> i32 {
    0
}

#[unsafe(no_mangle)]
extern "C" fn ncclGetErrorString(_result: i32) -> *const c_char {
    const TEXT: &CStr = c"refused by the emulated NCCL";
    TEXT.as_ptr()
}
