//! Emulates CUDA's virtual memory management: address reservations, and physical memory that is
//! mapped into them.
//!
//! This is stricter than a real driver. Ranges must be mapped in order of address, and unmapped in
//! reverse order.

use std::ffi::c_void;

use super::context::{check_current, context_bytes, current_gpu};
use super::{Driver, Failure, Outcome, code, exported, take, write_output};

/// The allocation granularity in bytes. The size of every mapping must be a multiple of it.
const GRANULARITY: usize = 2 << 20;
/// `CU_MEM_ACCESS_FLAGS_PROT_READWRITE`.
const READ_AND_WRITE: u32 = 3;

/// An allocation from `cuMemCreate`. It lives until it is both unmapped and released.
pub(super) struct Physical {
    gpu: i32,
    len: usize,
    holders: usize,
}

/// Memory that is mapped at an address.
pub(super) struct Piece {
    at: u64,
    len: usize,
    memory: usize,
    /// Whether `cuMemSetAccess` has been called for this range.
    accessible: bool,
}

/// The leading fields of `CUmemAllocationProp`, up to and including the device id.
#[repr(C)]
#[derive(Clone, Copy)]
struct AllocationProp {
    kind: u32,
    handles: u32,
    location: u32,
    device: i32,
}

/// `CUmemAccessDesc`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Access {
    location: u32,
    device: i32,
    flags: u32,
}

fn invalid(message: impl Into<String>) -> Failure {
    Failure::new(code::INVALID_VALUE, message)
}

/// Rejects allocations that are not device memory, or whose size is not a multiple of the
/// granularity.
fn check(kind: *const c_void, len: usize) -> Outcome {
    let AllocationProp {
        kind,
        location,
        device,
        ..
    } = take(kind)?;
    check_current("the requested memory", device)?;
    if (kind, location) != (1, 1) {
        return Err(invalid("only device memory is supported"));
    }
    if len == 0 || !len.is_multiple_of(GRANULARITY) {
        return Err(invalid(format!(
            "the allocation size of {len} bytes is not a multiple of {GRANULARITY}"
        )));
    }
    Ok(())
}

impl Driver {
    /// The memory that the program uses on a GPU, in bytes.
    pub(super) fn held(&self, gpu: i32) -> usize {
        let physical = self.physical.0.values().filter(|memory| memory.gpu == gpu);
        let mapped: usize = physical.map(|memory| memory.len).sum();
        let of_context = match self.contexts.get(&gpu) {
            Some(context) if context.holders > 0 => context_bytes() + context.pool.bytes(),
            Some(context) => context.pool.bytes(),
            None => 0,
        };
        of_context + self.memory.held(gpu) + mapped
    }

    fn let_go(&mut self, handle: usize) -> Outcome {
        let memory = self.physical.get(handle)?;
        memory.holders -= 1;
        if memory.holders == 0 {
            self.physical.remove(handle)?;
        }
        Ok(())
    }
}

exported! {
    fn cuMemGetAllocationGranularity(_driver, out: *mut usize, kind: *const c_void, _option: u32) {
        check(kind, GRANULARITY)?;
        write_output(out, GRANULARITY)
    }
    fn cuMemAddressReserve(driver, out: *mut u64, len: usize, _alignment: usize, _wish: u64, _flags: u64) {
        if !super::context::has_virtual_memory() {
            return Err(invalid("this GPU has no virtual memory management".to_owned()));
        }
        if len == 0 || !len.is_multiple_of(GRANULARITY) {
            return Err(invalid(format!("the reservation size of {len} bytes is not a multiple of {GRANULARITY}")));
        }
        if super::context::setting("TINA_GPU_EMULATOR_ADDRESSES_MB").is_some_and(|most| len > most << 20) {
            return Err(Failure::new(code::OUT_OF_MEMORY, "the address range is too large"));
        }
        write_output(out, driver.memory.reserve(len, GRANULARITY as u64))
    }
    fn cuMemAddressFree(driver, at: u64, len: usize) {
        if driver.pieces.iter().any(|piece| (at..at + len as u64).contains(&piece.at)) {
            return Err(invalid("the address range is still mapped"));
        }
        Ok(())
    }
    fn cuMemCreate(driver, out: *mut usize, len: usize, kind: *const c_void, _flags: u64) {
        driver.not_capturing()?;
        check(kind, len)?;
        if super::context::setting("TINA_GPU_EMULATOR_MAPPINGS") == Some(0) {
            return Err(Failure::new(code::NOT_SUPPORTED, "this GPU can't map memory, whatever its attributes say"));
        }
        driver.count_allocation()?;
        driver.check_room(len)?;
        write_output(out, driver.physical.add(Physical { gpu: current_gpu()?, len, holders: 1 }))
    }
    fn cuMemRelease(driver, memory: usize) { driver.let_go(memory) }
    fn cuMemMap(driver, at: u64, len: usize, offset: usize, memory: usize, _flags: u64) {
        let physical = driver.physical.get(memory)?;
        check_current("the mapped memory", physical.gpu)?;
        if (offset, len) != (0, physical.len) {
            return Err(invalid("only whole allocations can be mapped"));
        }
        physical.holders += 1;
        driver.pieces.push(Piece { at, len, memory, accessible: false });
        Ok(())
    }
    fn cuMemSetAccess(driver, at: u64, len: usize, access: *const c_void, count: usize) {
        let Access { flags, device, .. } = take(access)?;
        check_current("the access right", device)?;
        let piece = driver.pieces.iter_mut().find(|piece| (piece.at, piece.len) == (at, len));
        let piece = piece.filter(|piece| !piece.accessible && (flags, count) == (READ_AND_WRITE, 1));
        let piece = piece.ok_or_else(|| invalid(format!("{len} bytes at {at:#x}: not a mapped range")))?;
        piece.accessible = true;
        Ok(driver.memory.extend(at, len)?)
    }
    fn cuMemUnmap(driver, at: u64, len: usize) {
        driver.not_capturing()?;
        let piece = driver.pieces.iter().position(|piece| (piece.at, piece.len) == (at, len));
        let piece = piece.ok_or_else(|| invalid(format!("{len} bytes at {at:#x}: not a mapped range")))?;
        let piece = driver.pieces.remove(piece);
        if piece.accessible {
            // Unmapping runs on a new stream, so that it is ordered only after work that the host
            // has synchronized with.
            let nobody = driver.memory.streams.create();
            driver.memory.truncate(at, nobody)?;
        }
        driver.let_go(piece.memory)
    }
}
