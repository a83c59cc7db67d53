//! Checks the accesses to device memory for races and uninitialized reads.
//!
//! Every 4 bytes have two timestamps (see `streams.rs`), for the last write and the last read. A
//! read checks that the bytes were written, and that the write happened before it. A write also
//! checks that earlier reads happened before it. Races between blocks that access different halves
//! of the same 4 bytes are not reported. The dry mode has no timestamps, and checks only bounds.

use std::ops::Range;

use super::{Allocation, GRANULE, Memory};
use crate::coalescing::Span;
use crate::dry;
use crate::fault::{Fault, FaultKind, Result};
use crate::streams::Order;

/// The timestamp of memory that has never been accessed.
const UNUSED: u32 = 0;

impl Memory {
    /// Returns a fault unless the access with timestamp `other` happened before the current one.
    pub(super) fn conflict(
        &mut self,
        address: u64,
        other: u32,
        does: &str,
        len: usize,
    ) -> Result<()> {
        if self.last_ordered.contains(&other) {
            return Ok(());
        }
        let now = &self.now;
        if other >= now.first {
            // Accesses are tracked in units of 4 bytes. A smaller access isn't reported as a race,
            // because two thread blocks may legitimately write different halves of the same 4
            // bytes.
            if len < GRANULE || self.blocks.came_before(other) {
                return Ok(());
            }
            let what = format!(
                "{does} {address:#x}, which another block of the launch used too, and no fences \
                 and atomics order them"
            );
            return Err(Fault::new(FaultKind::Race, what));
        }
        match self.streams.order(now.stream, other) {
            Order::Before(stamps) => {
                self.last_ordered = stamps;
                Ok(())
            }
            Order::Unordered { name, stream } => {
                let what = format!(
                    "stream {} {does} {address:#x}, which `{name}` used on stream {stream}: \
                     no event orders them",
                    now.stream
                );
                Err(Fault::new(FaultKind::Unordered, what))
            }
        }
    }

    /// Tells whether any of the timestamps may race with the running block, and isn't yet known to
    /// be ordered. The loop has no branches, so that it is vectorised.
    fn any_suspect(&self, stamps: &[u32]) -> bool {
        let suspects = self.now.concurrent();
        let Range { start, end } = self.last_ordered;
        stamps.iter().fold(false, |found, &stamp| {
            let is_ordered = (start <= stamp) & (stamp < end);
            found | (suspects.start <= stamp) & (stamp < suspects.end) & !is_ordered
        })
    }

    /// Checks a read for races and uninitialized bytes, and records it. `offset` is relative to the
    /// most recently located allocation.
    pub(super) fn note_read(&mut self, offset: usize, span: Span) -> Result<()> {
        if dry::is_on() {
            return Ok(());
        }
        let now = self.now;
        let granules = granules(offset, span.len());

        let written = &self.allocations[self.recent].written[granules.clone()];
        if written.contains(&UNUSED) || self.any_suspect(written) {
            self.check_read(granules.clone(), span.size)?;
        }

        let loaded = (span.count * span.size) as u64;
        self.counts.loaded += loaded;
        let allocation = &mut self.allocations[self.recent];
        allocation.loaded += loaded;
        let mut first_reads = 0;
        for read in &mut allocation.read[granules] {
            first_reads += u32::from(*read < now.first);
            *read = if *read < now.first {
                now.stamp
            } else if *read < now.own {
                now.first
            } else {
                *read
            };
        }
        self.counts.read += u64::from(first_reads) * GRANULE as u64;
        Ok(())
    }

    /// Returns the fault of the first granule that accesses of `size` bytes may not read.
    fn check_read(&mut self, granules: Range<usize>, size: usize) -> Result<()> {
        for granule in granules {
            let allocation = &self.allocations[self.recent];
            let address = allocation.start + (granule * GRANULE) as u64;
            let written = allocation.written[granule];
            if written == UNUSED {
                let what = format!("reads {address:#x}, which is uninitialized");
                return Err(Fault::new(FaultKind::Unwritten, what));
            }
            if self.now.concurrent().contains(&written) {
                self.conflict(address, written, "reads", size)?;
            }
        }
        Ok(())
    }

    /// Checks a write for races, and records it. `offset` is relative to the most recently located
    /// allocation.
    pub(super) fn note_write(&mut self, offset: usize, span: Span) -> Result<()> {
        if dry::is_on() {
            return Ok(());
        }
        let now = self.now;
        let granules = granules(offset, span.len());

        let Allocation { written, read, .. } = &self.allocations[self.recent];
        if self.any_suspect(&written[granules.clone()]) || self.any_suspect(&read[granules.clone()])
        {
            self.check_write(granules.clone(), span.size)?;
        }

        let mut first_writes = 0;
        for written in &mut self.allocations[self.recent].written[granules] {
            first_writes += u32::from(*written < now.first);
            *written = now.stamp;
        }
        self.counts.written += u64::from(first_writes) * GRANULE as u64;
        Ok(())
    }

    /// Returns the fault of the first granule that accesses of `size` bytes may not write.
    fn check_write(&mut self, granules: Range<usize>, size: usize) -> Result<()> {
        for granule in granules {
            let allocation = &self.allocations[self.recent];
            let address = allocation.start + (granule * GRANULE) as u64;
            for other in [allocation.written[granule], allocation.read[granule]] {
                if self.now.concurrent().contains(&other) {
                    self.conflict(address, other, "writes", size)?;
                }
            }
        }
        Ok(())
    }

    /// Checks a non-coherent load (`ld.global.nc`), which could see stale data if the same launch
    /// has written the address.
    pub(crate) fn check_constant(&mut self, span: Span) -> Result<()> {
        let offset = self.locate(span.address, span.len())?;
        if dry::is_on() {
            return Ok(());
        }
        let written = &self.allocations[self.recent].written[granules(offset, span.len())];
        if written.iter().all(|&stamp| stamp < self.now.first) {
            return Ok(());
        }
        let what = format!(
            "a read-only load (`ld.global.nc`) reads address {:#x}, which the same launch has written",
            span.address
        );
        Err(Fault::new(FaultKind::Race, what))
    }

    /// Checks an atomic operation for races, and records it.
    pub(super) fn note_atomic(&mut self, offset: usize, word: Span) -> Result<()> {
        let (granule, stamp) = (offset / GRANULE, self.now.stamp);
        let Allocation { written, read, .. } = &mut self.allocations[self.recent];
        if self.blocks.is_atomic(word.address) {
            written[granule] = stamp;
        }
        // An atomic counts only as a write, so that its read doesn't race with the atomics of other
        // blocks.
        let reader = read[granule];
        self.note_read(offset, word)?;
        self.allocations[self.recent].read[granule] = reader;
        self.note_write(offset, word)?;
        if self.blocks.atomic(word.address, stamp) {
            self.now.stamp = self.now.own + 1;
        }
        Ok(())
    }
}

/// The granules that `len` bytes at `offset` touch.
fn granules(offset: usize, len: usize) -> Range<usize> {
    offset / GRANULE..(offset + len).div_ceil(GRANULE)
}
