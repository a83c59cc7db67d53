//! Shared memory of a block. Every 2 bytes remember who wrote and who read them since the last barrier, so a
//! race shows whatever order the warps run in.
//!
//! Threads are ordered by `bar.sync`, those of one warp also by `bar.warp.sync`. Two threads that write the
//! same value are let be.

use crate::fault::{Fault, FaultKind, Result};

/// Bytes that share a cell: a bf16.
const GRANULE: usize = 2;

/// Who used a cell.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum User {
    #[default]
    Nobody,
    Thread(u16),
    /// Several threads of a warp.
    Warp(u16),
    Several,
    /// Atomics, which bear each other.
    Atomic,
}

/// The last use of a kind: after which barrier, after how many of its warp's, and by whom.
#[derive(Clone, Copy, Default)]
struct Use {
    phase: u32,
    warp_phase: u16,
    user: User,
}

impl Use {
    /// Who has read by now. Of its own warp a reader need only know since the warp's last barrier.
    fn and(self, now: Use, phase: u32) -> Use {
        let (User::Thread(me), true) = (now.user, self.phase == phase) else {
            return now;
        };
        let ours = match self.user {
            User::Thread(thread) => thread / 32 == me / 32,
            User::Warp(warp) => warp == me / 32,
            _ => false,
        };
        let user = match ours {
            _ if self.user == now.user => now.user,
            true if self.warp_phase != now.warp_phase => now.user,
            true => User::Warp(me / 32),
            false => User::Several,
        };
        Use { user, ..now }
    }
}

#[derive(Clone, Copy, Default)]
struct Cell {
    written: Use,
    read: Use,
    /// A `cp.async` is on its way here.
    awaited: bool,
}

/// A thread, and how many warp barriers it has passed.
#[derive(Clone, Copy)]
pub(crate) struct Accessor {
    pub(crate) thread: usize,
    pub(crate) warp_phase: u16,
}

impl Accessor {
    /// Whether what another did since the block's last barrier can't be told to come before.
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
    /// Barriers so far, over all blocks.
    phase: u32,
    /// The phase in which this block began.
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

    /// All warps are past a barrier.
    pub(crate) fn barrier(&mut self) {
        self.phase += 1;
    }

    /// The next block begins: nothing is written.
    pub(crate) fn begin_block(&mut self) {
        self.phase += 1;
        self.begun = self.phase;
    }

    /// Checks an address.
    fn cells(&mut self, address: u64, len: usize) -> Result<std::ops::Range<usize>> {
        crate::memory::aligned(address, len)?;
        let (start, size) = (address as usize, self.bytes.len());
        if start.checked_add(len).is_none_or(|end| end > size) {
            let what = format!("{len} bytes at {address:#x} of {size} in shared memory");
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
                    "reads what nobody wrote, or not yet for want of a barrier, in",
                ));
            }
            if cell.written.phase == phase && who.races(cell.written) {
                return Err(self.fault(
                    FaultKind::Race,
                    index,
                    "reads what another thread writes in",
                ));
            }
            cell.read = cell.read.and(now, phase);
        }
        let mut value = [0; N];
        value.copy_from_slice(&self.bytes[address as usize..address as usize + N]);
        Ok(value)
    }

    pub(crate) fn store<const N: usize>(
        &mut self,
        address: u64,
        value: [u8; N],
        who: Accessor,
    ) -> Result<()> {
        self.write(address, &value, who, User::Thread(who.thread as u16))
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
                    "writes where a copy is on its way in",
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
                    "writes what another thread uses in",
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

    /// Changes 4 bytes at once. Gives what was there.
    pub(crate) fn atomic(
        &mut self,
        address: u64,
        who: Accessor,
        change: impl Fn(u32) -> u32,
    ) -> Result<u32> {
        let first = self.cells(address, 4)?.start;
        if self.cells[first].written.phase < self.begun {
            return Err(self.fault(
                FaultKind::Unwritten,
                first,
                "counts on what nobody wrote in",
            ));
        }
        let place = address as usize..address as usize + 4;
        let mut before = [0; 4];
        before.copy_from_slice(&self.bytes[place]);
        let before = u32::from_le_bytes(before);
        self.write(address, &change(before).to_le_bytes(), who, User::Atomic)?;
        Ok(before)
    }

    /// A `cp.async` sets out.
    pub(crate) fn expect(&mut self, address: u64, len: usize, who: Accessor) -> Result<()> {
        for index in self.cells(address, len)? {
            let Cell { read, awaited, .. } = self.cells[index];
            if awaited {
                return Err(self.fault(
                    FaultKind::CopyInFlight,
                    index,
                    "copies where a copy is on its way in",
                ));
            }
            if read.phase == self.phase && who.races(read) {
                return Err(self.fault(
                    FaultKind::Race,
                    index,
                    "copies over what another thread reads in",
                ));
            }
            self.cells[index].awaited = true;
        }
        Ok(())
    }

    /// It arrives, as a write of the thread that waited for it.
    pub(crate) fn arrive(&mut self, address: u64, value: &[u8], who: Accessor) -> Result<()> {
        for index in self.cells(address, value.len())? {
            self.cells[index].awaited = false;
        }
        self.write(address, value, who, User::Thread(who.thread as u16))
    }
}
