//! A warp's loads, stores, atomics and copies ("Data Movement and Conversion Instructions").

use crate::fault::{Fault, FaultKind, Result};
use crate::memory::aligned;
use crate::ptx::{Access, Address, Atomic, CopyAsync, Reduction, Register, SHARED_WINDOW, Space};
use crate::registers::{Row, lanes};
use crate::shared::Accessor;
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
    fn fetch<const N: usize>(&mut self, space: Space, address: u64, who: Accessor) -> Result<u128> {
        let value: [u8; N] = match resolve(space, address) {
            (Space::Parameter, address) => {
                let bytes = self.parameters.get(address as usize..address as usize + N);
                let outside = || {
                    Fault::new(
                        FaultKind::OutOfBounds,
                        "read past the last kernel parameter",
                    )
                };
                bytes
                    .and_then(|bytes| bytes.try_into().ok())
                    .ok_or_else(outside)?
            }
            (Space::Shared, address) => self.shared.load(address, who)?,
            (Space::Constant, address) => {
                self.memory.check_constant(address)?;
                self.memory.load(address)?
            }
            (_, address) => self.memory.load(address)?,
        };
        let mut wide = [0; 16];
        wide[..N].copy_from_slice(&value);
        Ok(u128::from_le_bytes(wide))
    }

    fn put<const N: usize>(
        &mut self,
        space: Space,
        address: u64,
        value: u128,
        who: Accessor,
    ) -> Result<()> {
        let mut bytes = [0; N];
        bytes.copy_from_slice(&value.to_le_bytes()[..N]);
        match resolve(space, address) {
            (Space::Shared, address) => self.shared.store(address, bytes, who),
            (_, address) => self.memory.store(address, bytes),
        }
    }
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
            return self.address(address, lane) + 4;
        }
        let neighbour = lane & !1;
        let is_misled = self.defect == Some(Defect::Index) && active >> neighbour & 1 == 1;
        self.address(address, if is_misled { neighbour } else { lane })
    }

    fn value(&self, Register { row, wide }: Register, lane: usize) -> u64 {
        if wide {
            self.registers.get64(row, lane)
        } else {
            self.registers.get(row, lane).into()
        }
    }

    pub(crate) fn load(&mut self, block: &mut Block<'_>, active: u32, load: &Access) -> Result<()> {
        let Access {
            space,
            bytes,
            signed,
            registers,
            address,
        } = load;
        let fetch = match bytes * registers.len() {
            1 => Block::fetch::<1>,
            2 => Block::fetch::<2>,
            4 => Block::fetch::<4>,
            8 => Block::fetch::<8>,
            _ => Block::fetch::<16>,
        };
        let unused = 64 - 8 * bytes;
        for lane in lanes(active) {
            let (address, who) = (self.source(address, lane, active), self.who(lane));
            let all = fetch(block, *space, address, who).map_err(|fault| fault.in_lane(lane))?;
            for (index, register) in registers.iter().enumerate() {
                let value = (all >> (8 * bytes * index)) as u64;
                let value = if *signed {
                    ((value << unused) as i64 >> unused) as u64
                } else {
                    value << unused >> unused
                };
                self.registers.set(register.row, lane, value as u32);
                if register.wide {
                    self.registers
                        .set(register.row + 1, lane, (value >> 32) as u32);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn store(
        &mut self,
        block: &mut Block<'_>,
        active: u32,
        store: &Access,
    ) -> Result<()> {
        let Access {
            space,
            bytes,
            registers,
            address,
            ..
        } = store;
        let put = match bytes * registers.len() {
            1 => Block::put::<1>,
            2 => Block::put::<2>,
            4 => Block::put::<4>,
            8 => Block::put::<8>,
            _ => Block::put::<16>,
        };
        let unused = 64 - 8 * bytes;
        for lane in lanes(active) {
            let (address, who) = (self.address(address, lane), self.who(lane));
            let mut all = 0;
            for (index, register) in registers.iter().enumerate() {
                let value = match self.defect {
                    Some(Defect::Term) => 0,
                    // Zero has no sign. In a counter, that bit would make it a large number.
                    Some(Defect::Sign) if self.value(*register, lane) == 0 => 0,
                    Some(Defect::Sign) => self.value(*register, lane) ^ 1 << (8 * bytes - 1),
                    Some(Defect::Index | Defect::NextWord | Defect::Crash) | None => {
                        self.value(*register, lane)
                    }
                };
                let value = value << unused >> unused;
                all |= u128::from(value) << (8 * bytes * index);
            }
            put(block, *space, address, all, who).map_err(|fault| fault.in_lane(lane))?;
        }
        Ok(())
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
