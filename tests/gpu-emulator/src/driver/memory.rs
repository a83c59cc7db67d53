//! Emulates device allocations and pinned host memory. A copy to pinned memory becomes visible only
//! when the host synchronizes with it. The source of a copy from pinned memory must stay unchanged
//! until then.

use std::collections::BTreeMap;
use std::ffi::c_void;

use super::context::{current_gpu, has_pools, setting};
use super::{Action, Driver, Failure, Outcome, code, exported, take, write_output};
use crate::fault::{Fault, FaultKind};

/// A copy between the GPU and pinned memory that the host hasn't waited for.
struct Pending {
    stream: usize,
    stamp: u32,
    at: usize,
    bytes: Vec<u8>,
    arrives: bool,
}

#[derive(Default)]
pub(super) struct HostMemory {
    /// The pinned allocations by address, stored as 16-byte words.
    pinned: BTreeMap<usize, Vec<u128>>,
    pending: Vec<Pending>,
}

impl HostMemory {
    fn is_pinned(&self, address: usize) -> bool {
        let before = self.pinned.range(..=address).next_back();
        before.is_some_and(|(start, words)| address < start + 16 * words.len())
    }
}

/// The memory pool, which holds memory that `cuMemFreeAsync` has freed but not yet released to the
/// system.
#[derive(Default)]
pub(super) struct Pool {
    kept: usize,
    /// The freed bytes that can be neither reused nor released until the host synchronizes.
    late: usize,
    /// The number of bytes that the pool may keep when the host synchronizes.
    threshold: usize,
}

impl Pool {
    pub(super) fn bytes(&self) -> usize {
        self.kept + self.late
    }
}

fn check_pools() -> Outcome {
    if has_pools() {
        return Ok(());
    }
    Err(Failure::new(
        code::NOT_SUPPORTED,
        "this GPU has no memory pools",
    ))
}

/// `CU_MEMPOOL_ATTR_RELEASE_THRESHOLD`.
const RELEASE_THRESHOLD: i32 = 4;

pub(crate) fn host_bytes<'a>(address: usize, len: usize) -> &'a [u8] {
    // SAFETY: the CUDA API requires the host buffer of a copy to be valid for `len` bytes until the
    // copy completes.
    unsafe { std::slice::from_raw_parts(address as *const u8, len) }
}

pub(crate) fn host_bytes_mut<'a>(address: usize, len: usize) -> &'a mut [u8] {
    // SAFETY: the CUDA API requires the destination of a copy to be valid for `len` bytes, and not
    // otherwise accessed, until the copy completes.
    unsafe { std::slice::from_raw_parts_mut(address as *mut u8, len) }
}

impl Driver {
    pub(super) fn upload(&mut self, stream: usize, to: u64, from: usize, len: usize) -> Outcome {
        self.memory.begin(stream, 1, &"upload".into());
        let bytes = host_bytes(from, len);
        self.memory.write(to, len)?.copy_from_slice(bytes);
        if self.host.is_pinned(from) || setting("TINA_GPU_EMULATOR_STAGING") == Some(0) {
            let stamp = self.memory.now.stamp;
            let bytes = bytes.to_vec();
            self.host.pending.push(Pending {
                stream,
                stamp,
                at: from,
                bytes,
                arrives: false,
            });
        }
        Ok(())
    }

    /// Copies from device to host. A copy to pageable memory completes before the call returns,
    /// except inside a graph.
    pub(super) fn download(
        &mut self,
        stream: usize,
        to: usize,
        from: u64,
        len: usize,
        in_graph: bool,
    ) -> Outcome {
        self.memory.begin(stream, 1, &"download".into());
        let bytes = self.memory.read(from, len)?.to_vec();
        let stamp = self.memory.now.stamp;
        // Stop checking pending uploads from this range, because this download overwrites their
        // source.
        let elsewhere = |copy: &Pending| copy.at >= to + len || to >= copy.at + copy.bytes.len();
        self.host
            .pending
            .retain(|copy| copy.arrives || elsewhere(copy));
        host_bytes_mut(to, len).fill(0xff);
        let waits = !in_graph && !self.host.is_pinned(to);
        self.host.pending.push(Pending {
            stream,
            stamp,
            at: to,
            bytes,
            arrives: true,
        });
        if waits {
            let now = self.memory.streams.record(stream);
            self.memory.streams.host_waits(&now);
            self.settle()?;
        }
        Ok(())
    }

    /// Completes the pending pinned-memory copies that the host has synchronized with.
    pub(super) fn settle(&mut self) -> Outcome {
        if let Some(gpu) = self.dry_gpus.get_mut(&current_gpu()?) {
            gpu.synchronize()?;
        }
        let pool = &mut self.current_context()?.pool;
        pool.kept = pool.bytes().min(pool.threshold);
        pool.late = 0;
        let seen = self.memory.streams.host();
        let all = std::mem::take(&mut self.host.pending);
        let (done, pending) = all
            .into_iter()
            .partition(|copy| seen.saw(copy.stream, copy.stamp));
        self.host.pending = pending;
        for Pending {
            at, bytes, arrives, ..
        } in done
        {
            if arrives {
                host_bytes_mut(at, bytes.len()).copy_from_slice(&bytes);
            } else if host_bytes(at, bytes.len()) != bytes {
                let what = format!(
                    "host memory at {at:#x} was changed while a copy to the GPU could still read it"
                );
                return Err(Fault::new(FaultKind::HostMemory, what).into());
            }
        }
        Ok(())
    }

    fn allocate(&mut self, out: *mut u64, bytes: usize) -> Outcome {
        self.count_allocation()?;
        self.check_room(bytes)?;
        write_output(out, self.memory.allocate(bytes))
    }
}

exported! {
    fn cuMemAlloc_v2(driver, out: *mut u64, bytes: usize) {
        driver.not_capturing()?;
        driver.allocate(out, bytes)
    }
    fn cuMemAllocAsync(driver, out: *mut u64, bytes: usize, stream: usize) {
        check_pools()?;
        driver.not_in_capture(stream)?;
        // Allocate from the pool first. If memory is still short, the pool releases everything that
        // it holds.
        let pool = &mut driver.current_context()?.pool;
        pool.kept = pool.kept.saturating_sub(bytes);
        if driver.check_room(bytes).is_err() {
            driver.current_context()?.pool.kept = 0;
        }
        driver.allocate(out, bytes)
    }
    fn cuMemFree_v2(driver, address: u64) {
        driver.not_capturing()?;
        driver.memory.streams.host_waits_for_all();
        driver.settle()?;
        let stream = driver.number(0)?;
        Ok(driver.memory.free(address, stream)?)
    }
    fn cuMemFreeAsync(driver, address: u64, stream: usize) {
        let stream = driver.not_in_capture(stream)?;
        let gpu = current_gpu()?;
        let before = driver.memory.held(gpu);
        driver.memory.free(address, stream)?;
        let freed = before - driver.memory.held(gpu);
        let pool = &mut driver.context(gpu).pool;
        if setting("TINA_GPU_EMULATOR_LATE_FREE") == Some(1) {
            pool.late += freed;
        } else {
            pool.kept += freed;
        }
        Ok(())
    }
    // A pool's handle is the number of its GPU plus one.
    fn cuDeviceGetDefaultMemPool(_driver, out: *mut usize, device: i32) { write_output(out, device as usize + 1) }
    fn cuDeviceGetMemPool(_driver, out: *mut usize, device: i32) {
        check_pools()?;
        write_output(out, device as usize + 1)
    }
    fn cuMemPoolSetAttribute(driver, pool: usize, attribute: i32, value: *const c_void) {
        if attribute != RELEASE_THRESHOLD {
            return Err(Failure::new(code::INVALID_VALUE, format!("unsupported pool attribute {attribute}")));
        }
        driver.context(pool as i32 - 1).pool.threshold = take::<u64>(value)? as usize;
        Ok(())
    }
    fn cuMemPoolTrimTo(driver, pool: usize, kept: usize) {
        let pool = &mut driver.context(pool as i32 - 1).pool;
        pool.kept = pool.kept.min(kept);
        Ok(())
    }
    fn cuMemsetD8Async(driver, to: u64, value: u8, len: usize, stream: usize) {
        driver.submit(stream, Action::Fill { to, value, len })
    }
    fn cuMemcpyHtoDAsync_v2(driver, to: u64, from: *const c_void, len: usize, stream: usize) {
        driver.submit(stream, Action::Upload { to, from: from as usize, len })
    }
    fn cuMemcpyDtoHAsync_v2(driver, to: *mut c_void, from: u64, len: usize, stream: usize) {
        driver.submit(stream, Action::Download { to: to as usize, from, len })
    }
    fn cuMemcpyDtoDAsync_v2(driver, to: u64, from: u64, len: usize, stream: usize) {
        driver.submit(stream, Action::Copy { to, from, len })
    }
    fn cuMemHostAlloc(driver, out: *mut usize, bytes: usize, _flags: u32) {
        let mut words = vec![0u128; bytes.div_ceil(16).max(1)];
        let address = words.as_mut_ptr() as usize;
        driver.host.pinned.insert(address, words);
        write_output(out, address)
    }
    fn cuMemFreeHost(driver, address: usize) {
        let Some(words) = driver.host.pinned.remove(&address) else {
            return Err(Failure::new(code::INVALID_VALUE, format!("{address:#x} is not pinned memory")));
        };
        let within = address..address + 16 * words.len();
        if driver.host.pending.iter().any(|copy| within.contains(&copy.at)) {
            let what = format!("pinned memory at {address:#x} was freed while a copy from or to it was pending");
            return Err(Fault::new(FaultKind::HostMemory, what).into());
        }
        Ok(())
    }
}
