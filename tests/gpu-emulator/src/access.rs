//! A warp's loads, stores, atomics and copies ("Data Movement and Conversion Instructions").

use crate::coalescing::{Span, for_each_span};
use crate::fault::{Fault, FaultKind, Result};
use crate::memory::aligned;
use crate::ptx::{Access, Address, Atomic, CopyAsync, Reduction, Register, SHARED_WINDOW, Space};
use crate::registers::{LANES, Lane, Row, lanes};
use crate::spoil::Defect;
use crate::warp::{Block, Copy, Warp};

/// Resolves a generic address to a state space and an address within that space.
fn resolve(space: Space, address: u64) -> (Space, u64) {
    match space {
        Space::Generic if address >> 40 == SHARED_WINDOW >> 40 => {
            (Space::Shared, address - SHARED_WINDOW)
        }
        Space::Generic => (Space::Global, address),
        space => (space, address),
    }
}

impl Block<'_> {
    /// Returns the bytes that lanes load from global memory or from the kernel's parameters.
    fn fetch(&mut self, space: Space, span: Span) -> Result<&[u8]> {
        if space == Space::Parameter {
            let bytes = self.parameters.get(span.address as usize..);
            let outside = || {
                Fault::new(
                    FaultKind::OutOfBounds,
                    "read past the last kernel parameter",
                )
            };
            let bytes = bytes.and_then(|bytes| bytes.get(..span.len()));
            return bytes.ok_or_else(outside);
        }
        if space == Space::Constant {
            self.memory.check_constant(span)?;
        }
        self.memory.load(span)
    }
}

/// The bytes that each lane loads or stores, padded to the largest access.
type LaneBytes = [[u8; 16]; LANES];

/// Returns the `size` bytes at `offset` of each lane as a number. They are a whole element of a
/// vector, so they lie within one half of the lane's bytes.
fn elements(all: &LaneBytes, offset: usize, size: usize, signed: bool) -> [u64; LANES] {
    let unused = 64 - 8 * size;
    let mut values = [0; LANES];
    for (value, bytes) in values.iter_mut().zip(all) {
        let half = u64::from_le_bytes(bytes.as_chunks().0[offset / 8]);
        *value = half >> (8 * (offset % 8)) << unused >> unused;
    }
    if signed {
        for value in &mut values {
            *value = ((*value << unused) as i64 >> unused) as u64;
        }
    }
    values
}

/// Combines two values, for atomics and `redux.sync`.
pub(crate) fn reduce(how: Reduction, old: u32, value: u32) -> u32 {
    match how {
        Reduction::Add => old.wrapping_add(value),
        Reduction::AddFloat => (f32::from_bits(old) + f32::from_bits(value)).to_bits(),
        Reduction::Min => old.min(value),
        Reduction::Max => old.max(value),
        Reduction::MinSigned => (old as i32).min(value as i32) as u32,
        Reduction::MaxSigned => (old as i32).max(value as i32) as u32,
        Reduction::And => old & value,
        Reduction::Or => old | value,
        Reduction::Xor => old ^ value,
    }
}

impl Warp {
    pub(crate) fn address(&self, address: &Address, lane: usize) -> u64 {
        self.value(address.base, lane)
            .wrapping_add_signed(address.offset)
    }

    /// Tells whether any active odd lane has another address than the active lane before it.
    pub(crate) fn neighbours_differ(&self, address: &Address, active: u32) -> bool {
        lanes(active).any(|lane| {
            let neighbour = lane & !1;
            active >> neighbour & 1 == 1
                && self.address(address, neighbour) != self.address(address, lane)
        })
    }

    /// Returns the address that a lane reads from.
    fn source(&self, address: &Address, lane: usize, active: u32) -> u64 {
        if self.defect == Some(Defect::NextWord) {
            return self.address(address, lane).wrapping_add(4);
        }
        let neighbour = lane & !1;
        let is_misled = self.defect == Some(Defect::Index) && active >> neighbour & 1 == 1;
        self.address(address, if is_misled { neighbour } else { lane })
    }

    /// Returns the address of every lane.
    fn addresses(&self, address: &Address) -> [u64; LANES] {
        let mut addresses = self.values(address.base);
        for each in &mut addresses {
            *each = each.wrapping_add_signed(address.offset);
        }
        addresses
    }

    fn values(&self, Register { row, wide }: Register) -> [u64; LANES] {
        if wide {
            u64::read(&self.registers, row)
        } else {
            u32::read(&self.registers, row).map(u64::from)
        }
    }

    fn value(&self, Register { row, wide }: Register, lane: usize) -> u64 {
        if wide {
            self.registers.get64(row, lane)
        } else {
            self.registers.get(row, lane).into()
        }
    }

    pub(crate) fn load(&mut self, block: &mut Block<'_>, active: u32, load: &Access) -> Result<()> {
        let mut addresses = self.addresses(&load.address);
        if self.defect.is_some() {
            addresses = std::array::from_fn(|lane| self.source(&load.address, lane, active));
        }

        let gather = match load.bytes * load.registers.len() {
            1 => Self::gather::<1>,
            2 => Self::gather::<2>,
            4 => Self::gather::<4>,
            8 => Self::gather::<8>,
            _ => Self::gather::<16>,
        };
        let mut loaded = [[0; 16]; LANES];
        gather(self, block, load.space, &addresses, active, &mut loaded)?;

        for (index, register) in load.registers.iter().enumerate() {
            let values = elements(&loaded, index * load.bytes, load.bytes, load.signed);
            if register.wide {
                u64::write(&mut self.registers, register.row, values, active);
            } else {
                let values = values.map(|value| value as u32);
                u32::write(&mut self.registers, register.row, values, active);
            }
        }
        Ok(())
    }

    /// Loads `N` bytes for each active lane.
    fn gather<const N: usize>(
        &self,
        block: &mut Block<'_>,
        space: Space,
        addresses: &[u64; LANES],
        active: u32,
        to: &mut LaneBytes,
    ) -> Result<()> {
        for_each_span(addresses, active, N, |lanes, span| {
            let (space, address) = resolve(space, span.address);
            if space == Space::Shared {
                // Shared memory records which thread makes each access.
                for (index, lane) in lanes.enumerate() {
                    let address = address + (index * span.stride) as u64;
                    let bytes: [u8; N] = block.shared.load(address, self.who(lane))?;
                    to[lane][..N].copy_from_slice(&bytes);
                }
                return Ok(());
            }
            let bytes = block.fetch(space, span)?;
            for (index, to) in to[lanes].iter_mut().enumerate() {
                to[..N].copy_from_slice(&bytes[index * span.stride..][..N]);
            }
            Ok(())
        })
    }

    pub(crate) fn store(
        &mut self,
        block: &mut Block<'_>,
        active: u32,
        store: &Access,
    ) -> Result<()> {
        let unused = 64 - 8 * store.bytes;
        let mut halves = [[0; 2]; LANES];
        for (index, register) in store.registers.iter().enumerate() {
            let offset = index * store.bytes;
            let values = self.stored_values(*register, store.bytes);
            for (halves, value) in halves.iter_mut().zip(values) {
                halves[offset / 8] |= value << unused >> unused << (8 * (offset % 8));
            }
        }
        let stored =
            halves.map(|[low, high]| (u128::from(high) << 64 | u128::from(low)).to_le_bytes());

        let scatter = match store.bytes * store.registers.len() {
            1 => Self::scatter::<1>,
            2 => Self::scatter::<2>,
            4 => Self::scatter::<4>,
            8 => Self::scatter::<8>,
            _ => Self::scatter::<16>,
        };
        let addresses = self.addresses(&store.address);
        scatter(self, block, store.space, &addresses, active, &stored)
    }

    /// Returns the values that a store of `size` bytes per register writes, including its defect.
    fn stored_values(&self, register: Register, size: usize) -> [u64; LANES] {
        let values = self.values(register);
        let sign = 1 << (8 * size - 1);
        match self.defect {
            Some(Defect::Term) => [0; LANES],
            // Zero has no sign. In a counter, that bit would make it a large number.
            Some(Defect::Sign) => values.map(|value| if value == 0 { 0 } else { value ^ sign }),
            Some(Defect::Index | Defect::NextWord | Defect::Crash) | None => values,
        }
    }

    /// Stores `N` bytes for each active lane.
    fn scatter<const N: usize>(
        &self,
        block: &mut Block<'_>,
        space: Space,
        addresses: &[u64; LANES],
        active: u32,
        from: &LaneBytes,
    ) -> Result<()> {
        // Stores to shared memory aren't grouped, because repeating one could change the fault.
        let mut global = active;
        for lane in lanes(active) {
            if let (Space::Shared, address) = resolve(space, addresses[lane]) {
                let stored = block
                    .shared
                    .store(address, &from[lane][..N], self.who(lane));
                stored.map_err(|fault| fault.in_lane(lane))?;
                global &= !(1 << lane);
            }
        }

        for_each_span(addresses, global, N, |lanes, span| {
            let bytes = block.memory.store(span)?;
            for (index, from) in from[lanes].iter().enumerate() {
                bytes[index * span.stride..][..N].copy_from_slice(&from[..N]);
            }
            Ok(())
        })
    }

    pub(crate) fn atomic(
        &mut self,
        block: &mut Block<'_>,
        active: u32,
        atomic: &Atomic,
    ) -> Result<()> {
        for lane in lanes(active) {
            let (value, who) = (self.registers.get(atomic.value, lane), self.who(lane));
            let change = |old| reduce(atomic.how, old, value);
            let before = match resolve(atomic.space, self.address(&atomic.address, lane)) {
                (Space::Shared, address) => block.shared.atomic(address, who, change),
                (_, address) => block.memory.atomic(address, change),
            };
            let before = before.map_err(|fault| fault.in_lane(lane))?;
            if let Some(old) = atomic.old {
                self.registers.set(old, lane, before);
            }
        }
        Ok(())
    }

    /// Starts a `cp.async`. The source is read now, and the destination is written once the thread
    /// waits for the copy.
    pub(crate) fn copy(
        &mut self,
        block: &mut Block<'_>,
        active: u32,
        copy: &CopyAsync,
    ) -> Result<()> {
        for lane in lanes(active) {
            let to = self.address(&copy.to, lane);
            let from = self.source(&copy.from, lane, active);
            let len = self.registers.get(copy.bytes, lane) as usize;
            let valid = (self.registers.get(copy.valid, lane) as usize).min(len);
            let mut bytes = vec![0; len];
            let mut set_out = || -> Result<()> {
                if valid > 0 {
                    aligned(from, len)?;
                    bytes[..valid].copy_from_slice(block.memory.read(from, valid)?);
                }
                block.shared.expect(to, len, self.who(lane))
            };
            set_out().map_err(|fault| fault.in_lane(lane))?;
            self.copies.push(Copy {
                lane,
                commit: self.commits[lane],
                to,
                bytes,
            });
        }
        Ok(())
    }

    /// Executes `cp.async.wait_group`: each lane completes its own copies, except those in its
    /// latest `groups` commit groups.
    pub(crate) fn await_copies(
        &mut self,
        block: &mut Block<'_>,
        active: u32,
        groups: Option<Row>,
    ) -> Result<()> {
        for copy in std::mem::take(&mut self.copies) {
            let late = groups.map(|groups| self.registers.get(groups, copy.lane));
            let arrived = late.is_none_or(|late| copy.commit + late < self.commits[copy.lane]);
            if active >> copy.lane & 1 == 1 && arrived {
                let done = block
                    .shared
                    .arrive(copy.to, &copy.bytes, self.who(copy.lane));
                done.map_err(|fault| fault.in_lane(copy.lane))?;
            } else {
                self.copies.push(copy);
            }
        }
        Ok(())
    }
}
