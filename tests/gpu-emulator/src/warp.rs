//! A warp runs: 32 lanes, in groups that stand at different instructions after a branch. The group that is
//! furthest behind runs, and groups that meet go on as one. An instruction that needs lanes of other groups
//! has its group wait for them.

use crate::fault::{Fault, FaultKind, Result};
use crate::memory::Memory;
use crate::ptx::{Instruction, Kernel, Operation};
use crate::registers::{ALL, LANES, Registers, Row, lanes};
use crate::shared::{Accessor, Shared};

/// What the warps of a block have in common.
pub(crate) struct Block<'a> {
    pub(crate) kernel: &'a Kernel,
    pub(crate) memory: &'a mut Memory,
    pub(crate) shared: Shared,
    pub(crate) parameters: &'a [u8],
}

#[derive(Clone, Copy)]
struct Group {
    /// Index of its next instruction.
    next: usize,
    mask: u32,
    /// For lanes of other groups.
    waits: bool,
}

/// A `cp.async` on its way.
pub(crate) struct Copy {
    pub(crate) lane: usize,
    /// Which of the lane's commits it belongs to.
    pub(crate) commit: u32,
    pub(crate) to: u64,
    pub(crate) bytes: Vec<u8>,
}

/// Why a warp stopped.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Stop {
    Barrier,
    End,
}

pub(crate) struct Warp {
    pub(crate) index: usize,
    pub(crate) registers: Registers,
    groups: Vec<Group>,
    /// The lanes that it has: fewer than 32 at the end of an odd block.
    whole: u32,
    /// Barriers of its own so far.
    phase: u16,
    pub(crate) copies: Vec<Copy>,
    pub(crate) commits: [u32; LANES],
}

impl Warp {
    pub(crate) fn new(kernel: &Kernel, index: usize, threads: usize) -> Self {
        let count = (threads - index * LANES).min(LANES);
        Self {
            index,
            registers: kernel.registers.clone(),
            groups: Vec::new(),
            whole: ALL >> (LANES - count),
            phase: 0,
            copies: Vec::new(),
            commits: [0; LANES],
        }
    }

    /// Stands at the kernel's first instruction.
    pub(crate) fn restart(&mut self) {
        self.groups = vec![Group {
            next: 0,
            mask: self.whole,
            waits: false,
        }];
    }

    pub(crate) fn who(&self, lane: usize) -> Accessor {
        Accessor {
            thread: self.index * LANES + lane,
            warp_phase: self.phase,
        }
    }

    /// Joins groups that met, and picks the one that runs.
    fn pick(&mut self) -> Result<Option<usize>> {
        if self.groups.len() > 1 {
            self.groups.sort_unstable_by_key(|group| group.next);
            self.groups.dedup_by(|later, first| {
                let met = later.next == first.next;
                if met {
                    first.mask |= later.mask;
                    first.waits = false;
                }
                met
            });
        }
        match self.groups.iter().position(|group| !group.waits) {
            None if !self.groups.is_empty() => Err(Fault::new(
                FaultKind::Diverged,
                "lanes that this instruction needs never come here: they ended, or wait elsewhere",
            )),
            found => Ok(found),
        }
    }

    /// Runs to the next barrier of the block, or to the end.
    pub(crate) fn run(&mut self, block: &mut Block<'_>) -> Result<Stop> {
        let code = &block.kernel.code;
        loop {
            let picked = self
                .pick()
                .map_err(|fault| self.locate(fault, code, self.groups[0].next))?;
            let Some(index) = picked else {
                return self.end();
            };
            let limit = self
                .groups
                .get(index + 1)
                .map_or(usize::MAX, |group| group.next);
            loop {
                let Group { next, mask, .. } = self.groups[index];
                let Some(instruction) = code.get(next) else {
                    return Err(Fault::refused("the kernel's code ends without a return"));
                };
                let active = mask & self.guard(instruction.guard);
                let went_on = match &instruction.operation {
                    Operation::Lanes(compute, rows) => {
                        if active != 0 {
                            compute(&mut self.registers, rows, active);
                        }
                        true
                    }
                    Operation::Branch(target) => {
                        self.branch(index, active, *target);
                        break;
                    }
                    Operation::Return => {
                        self.groups[index].mask &= !active;
                        self.groups[index].next += 1;
                        if self.groups[index].mask == 0 {
                            self.groups.remove(index);
                        }
                        break;
                    }
                    Operation::Barrier if active == self.whole => {
                        self.groups[index].next += 1;
                        return Ok(Stop::Barrier);
                    }
                    Operation::Barrier => false,
                    _ if active == 0 => true,
                    operation => {
                        let done = self.execute(block, operation, active);
                        done.map_err(|fault| self.locate(fault, code, next))?
                    }
                };
                if !went_on {
                    self.groups[index].waits = true;
                    break;
                }
                let operations = instruction.weight * active.count_ones();
                block.memory.counts.operations += u64::from(operations);
                self.groups[index].next = next + 1;
                if next + 1 == limit {
                    break;
                }
            }
        }
    }

    fn guard(&self, guard: Option<(Row, bool)>) -> u32 {
        match guard {
            None => ALL,
            Some((row, false)) => self.registers.predicates[usize::from(row)],
            Some((row, true)) => !self.registers.predicates[usize::from(row)],
        }
    }

    /// The lanes `taken` go on at the target, the others behind the branch.
    fn branch(&mut self, index: usize, taken: u32, target: usize) {
        let group = &mut self.groups[index];
        let rest = group.mask & !taken;
        if rest == 0 {
            group.next = target;
            return;
        }
        group.next += 1;
        group.mask = rest;
        if taken != 0 {
            self.groups.push(Group {
                next: target,
                mask: taken,
                waits: false,
            });
        }
    }

    fn end(&mut self) -> Result<Stop> {
        match self.copies.first() {
            None => Ok(Stop::End),
            Some(copy) => {
                let what = format!(
                    "the copy to {:#x} in shared memory is never waited for",
                    copy.to
                );
                Err(Fault::new(FaultKind::CopyInFlight, what).in_lane(copy.lane))
            }
        }
    }

    /// Does what needs memory or other lanes. False if lanes that it needs aren't here yet.
    fn execute(&mut self, block: &mut Block<'_>, what: &Operation, active: u32) -> Result<bool> {
        let are_here = match what {
            Operation::LoadMatrix(..) | Operation::Multiply(..) => active == ALL,
            Operation::WarpBarrier(members) | Operation::Exchange(_, [_, _, members]) => {
                let named = self
                    .registers
                    .get(*members, active.trailing_zeros() as usize);
                named & self.whole & !active == 0
            }
            _ => true,
        };
        if !are_here {
            return Ok(false);
        }
        match what {
            Operation::Load(access) => self.load(block, active, access)?,
            Operation::Store(access) => self.store(block, active, access)?,
            Operation::Atomic(atomic) => self.atomic(block, active, atomic)?,
            Operation::Copy(copy) => self.copy(block, active, copy)?,
            Operation::CopyCommit => lanes(active).for_each(|lane| self.commits[lane] += 1),
            Operation::CopyWait(groups) => self.await_copies(block, active, *groups)?,
            Operation::LoadMatrix(transposed, to, from) => {
                self.load_matrix(block, *transposed, to, from)?;
            }
            Operation::Multiply(d, a, b, c) => self.multiply(d, a, b, c),
            Operation::Exchange(how, [to, from, _]) => self.exchange(*how, *to, *from, active)?,
            Operation::ActiveMask(to) => {
                lanes(active).for_each(|lane| self.registers.set(*to, lane, active));
            }
            Operation::WarpBarrier(_) => self.phase = self.phase.wrapping_add(1),
            Operation::Fence => block.memory.blocks.fence(),
            // The flow is `run`'s.
            Operation::Lanes(..) | Operation::Branch(_) | Operation::Return => {}
            Operation::Barrier | Operation::Nothing => {}
        }
        Ok(true)
    }

    fn locate(&self, fault: Fault, code: &[Instruction], at: usize) -> Fault {
        let Instruction { line, text, .. } = &code[at];
        fault.at(|lane| match lane {
            Some(lane) => format!("thread {}, line {line}: {text}", self.index * LANES + lane),
            None => format!("warp {}, line {line}: {text}", self.index),
        })
    }
}
