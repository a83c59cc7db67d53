//! Emulates a block's shared memory. Every 2 bytes record which threads have written and read them
//! since the last barrier, so a race is detected regardless of the order in which warps run.
//!
//! `bar.sync` orders all threads of a block, and `bar.warp.sync` orders those of one warp. Two
//! threads that write the same value are not reported.

use crate::fault::{Fault, FaultKind, Result};

/// The granularity of race detection in shared memory, in bytes. Each tracked location (a cell) is
/// the size of a bf16.
const GRANULE: usize = 2;

/// Identifies the thread or threads that accessed a location in shared memory.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum User {
    #[default]
    Nobody,
    Thread(u16),
    /// Several threads of the warp with this index accessed the location.
    Warp(u16),
    Several,
    /// Atomic operations, which don't race with each other.
    Atomic,
}

/// A record of the last read or write of a shared memory location: which threads made the access,
/// and how many block and warp barriers had been passed by then.
#[derive(Clone, Copy, Default)]
struct Use {
    phase: u32,
    warp_phase: u16,
    user: User,
}

impl Use {
    /// Merges a new read, `now`, into this record of earlier reads. Earlier reads by the same warp
    /// are dropped if a warp barrier has been passed since.
    fn and(self, now: Use, phase: u32) -> Use {
        let User::Thread(me) = now.user else {
            return now;
        };
        if self.phase != phase {
            return now;
        }
        let same_warp = match self.user {
            User::Thread(thread) => thread / 32 == me / 32,
            User::Warp(warp) => warp == me / 32,
            _ => false,
        };
        let user = if self.user == now.user || (same_warp && self.warp_phase != now.warp_phase) {
            now.user
        } else if same_warp {
            User::Warp(me / 32)
        } else {
            User::Several
        };
        Use { user, ..now }
    }
}

#[derive(Clone, Copy, Default)]
struct Cell {
    written: Use,
    read: Use,
    /// Whether a `cp.async` to this cell is in flight.
    awaited: bool,
}

/// A thread, and how many warp barriers it has passed.
#[derive(Clone, Copy)]
pub(crate) struct Accessor {
    pub(crate) thread: usize,
    pub(crate) warp_phase: u16,
}

impl Accessor {
    /// Whether the earlier access `other` races with an access by this thread, because no barrier
    /// separates them.
    fn races(self, other: Use) -> bool {
        let warp = (self.thread / 32) as u16;
        let same = self.warp_phase == other.warp_phase;
        match other.user {
            User::Nobody => false,
            User::Thread(thread) => {
                usize::from(thread) != self.thread && (thread / 32 != warp || same)
            }
            User::Warp(other) => other != warp || same,
            User::Several | User::Atomic => true,
        }
    }
}

pub(crate) struct Shared {
    bytes: Vec<u8>,
    cells: Vec<Cell>,
    /// The number of block-wide barriers passed so far, counted cumulatively over all thread
    /// blocks.
    phase: u32,
    /// The value of the barrier counter `phase` when the current thread block started.
    begun: u32,
}

impl Shared {
    pub(crate) fn new(len: usize) -> Self {
        let cells = vec![Cell::default(); len.div_ceil(GRANULE)];
        Self {
            bytes: vec![0; len],
            cells,
            phase: 1,
            begun: 1,
        }
    }

    /// Records that all warps have passed a barrier.
    pub(crate) fn barrier(&mut self) {
        self.phase += 1;
    }

    /// Starts the next block, for which all shared memory is uninitialized.
    pub(crate) fn begin_block(&mut self) {
        self.phase += 1;
        self.begun = self.phase;
    }

    /// Checks the alignment and bounds of a shared memory access, and returns the indices of the
    /// 2-byte tracking cells that it covers.
    fn cells(&mut self, address: u64, len: usize) -> Result<std::ops::Range<usize>> {
        crate::memory::aligned(address, len)?;
        let (start, size) = (address as usize, self.bytes.len());
        if start.checked_add(len).is_none_or(|end| end > size) {
            let what = format!(
                "access to {len} bytes at address {address:#x} in shared memory, whose size is {size} bytes"
            );
            return Err(Fault::new(FaultKind::OutOfBounds, what));
        }
        Ok(start / GRANULE..(start + len).div_ceil(GRANULE))
    }

    #[cold]
    fn fault(&self, kind: FaultKind, cell: usize, what: &str) -> Fault {
        let Cell { written, read, .. } = self.cells[cell];
        let address = cell * GRANULE;
        let users = format!("written by {:?}, read by {:?}", written.user, read.user);
        Fault::new(
            kind,
            format!("{what} shared memory at {address:#x} ({users})"),
        )
    }

    pub(crate) fn load<const N: usize>(&mut self, address: u64, who: Accessor) -> Result<[u8; N]> {
        let phase = self.phase;
        let now = Use {
            phase,
            warp_phase: who.warp_phase,
            user: User::Thread(who.thread as u16),
        };
        for index in self.cells(address, N)? {
            let cell = &mut self.cells[index];
            if cell.awaited {
                return Err(self.fault(
                    FaultKind::CopyInFlight,
                    index,
                    "reads before waiting for a copy to",
                ));
            }
            if cell.written.phase < self.begun {
                return Err(self.fault(
                    FaultKind::Unwritten,
                    index,
                    "reads uninitialized (is a barrier missing?)",
                ));
            }
            if cell.written.phase == phase && who.races(cell.written) {
                return Err(self.fault(
                    FaultKind::Race,
                    index,
                    "read races with another thread's write to",
                ));
            }
            cell.read = cell.read.and(now, phase);
        }
        let mut value = [0; N];
        value.copy_from_slice(&self.bytes[address as usize..address as usize + N]);
        Ok(value)
    }

    pub(crate) fn store(&mut self, address: u64, value: &[u8], who: Accessor) -> Result<()> {
        self.write(address, value, who, User::Thread(who.thread as u16))
    }

    fn write(&mut self, address: u64, value: &[u8], who: Accessor, user: User) -> Result<()> {
        let phase = self.phase;
        let cells = self.cells(address, value.len())?;
        let place = address as usize..address as usize + value.len();
        let same = self.bytes[place.clone()] == *value;
        for index in cells {
            let Cell {
                written,
                read,
                awaited,
            } = self.cells[index];
            if awaited {
                return Err(self.fault(
                    FaultKind::CopyInFlight,
                    index,
                    "writes during a pending copy to",
                ));
            }
            let atomics = written.user == User::Atomic && user == User::Atomic;
            let twice = written.phase == phase && who.races(written) && !same && !atomics;
            let mixed =
                written.phase == phase && written.user == User::Atomic && user != User::Atomic;
            if twice || mixed || read.phase == phase && who.races(read) {
                return Err(self.fault(
                    FaultKind::Race,
                    index,
                    "write races with another thread's access to",
                ));
            }
            self.cells[index].written = Use {
                phase,
                warp_phase: who.warp_phase,
                user,
            };
        }
        self.bytes[place].copy_from_slice(value);
        Ok(())
    }

    /// Updates 4 bytes atomically, and returns the old value.
    pub(crate) fn atomic(
        &mut self,
        address: u64,
        who: Accessor,
        change: impl Fn(u32) -> u32,
    ) -> Result<u32> {
        let first = self.cells(address, 4)?.start;
        if self.cells[first].written.phase < self.begun {
            return Err(self.fault(FaultKind::Unwritten, first, "atomic on uninitialized"));
        }
        let place = address as usize..address as usize + 4;
        let mut before = [0; 4];
        before.copy_from_slice(&self.bytes[place]);
        let before = u32::from_le_bytes(before);
        self.write(address, &change(before).to_le_bytes(), who, User::Atomic)?;
        Ok(before)
    }

    /// Marks a range as the destination of a `cp.async` that is in flight.
    pub(crate) fn expect(&mut self, address: u64, len: usize, who: Accessor) -> Result<()> {
        for index in self.cells(address, len)? {
            let Cell { read, awaited, .. } = self.cells[index];
            if awaited {
                return Err(self.fault(
                    FaultKind::CopyInFlight,
                    index,
                    "copies during a pending copy to",
                ));
            }
            if read.phase == self.phase && who.races(read) {
                return Err(self.fault(
                    FaultKind::Race,
                    index,
                    "copy races with another thread's read of",
                ));
            }
            self.cells[index].awaited = true;
        }
        Ok(())
    }

    /// Completes a `cp.async`. It counts as a write by the thread that waited for it.
    pub(crate) fn arrive(&mut self, address: u64, value: &[u8], who: Accessor) -> Result<()> {
        for index in self.cells(address, value.len())? {
            self.cells[index].awaited = false;
        }
        self.write(address, value, who, User::Thread(who.thread as u16))
    }
}
