//! Executes a warp of 32 lanes. After a divergent branch the lanes form groups at different
//! instructions. The group at the earliest instruction runs first, and groups reconverge when they
//! meet. A group waits if its instruction needs lanes from other groups.

use crate::fault::{Fault, FaultKind, Result};
use crate::memory::Memory;
use crate::ptx::{Instruction, Kernel, Operation};
use crate::registers::{ALL, LANES, Registers, Row, lanes};
use crate::shared::{Accessor, Shared};
use crate::spoil::{Defect, Spoiler};

/// The state that the warps of a block share.
pub(crate) struct Block<'a> {
    pub(crate) kernel: &'a Kernel,
    pub(crate) memory: &'a mut Memory,
    pub(crate) shared: Shared,
    pub(crate) parameters: &'a [u8],
    pub(crate) spoiler: Option<Spoiler>,
}

#[derive(Clone, Copy)]
struct Group {
    /// The index of the next instruction that this group of converged lanes executes.
    next: usize,
    mask: u32,
    /// Whether this group of lanes is waiting for other, diverged lanes of the warp to reach the
    /// same instruction.
    waits: bool,
}

/// A `cp.async` that is in flight.
pub(crate) struct Copy {
    pub(crate) lane: usize,
    /// The index of the lane's commit group that contains this copy.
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
    /// The mask of existing lanes. A block's last warp may have fewer than 32.
    whole: u32,
    /// The number of warp barriers passed so far.
    phase: u16,
    pub(crate) copies: Vec<Copy>,
    pub(crate) commits: [u32; LANES],
    /// The deliberate defect of the instruction that is being executed.
    pub(crate) defect: Option<Defect>,
}

impl Warp {
    pub(crate) fn new(kernel: &Kernel, index: usize, threads: usize) -> Self {
        let count = (threads - index * LANES).min(LANES);
        let used = kernel.used_registers().pop();
        Self {
            index,
            registers: used.unwrap_or_else(|| kernel.registers.clone()),
            groups: Vec::new(),
            whole: ALL >> (LANES - count),
            phase: 0,
            copies: Vec::new(),
            commits: [0; LANES],
            defect: None,
        }
    }

    /// Resets the warp to the kernel's first instruction.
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

    /// Merges groups of lanes that have reconverged after a branch, and picks the group to run
    /// next.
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
                "some lanes of the warp must take part in this instruction, but have exited or are waiting at another one",
            )),
            found => Ok(found),
        }
    }

    /// Runs the warp until it reaches a block-wide barrier or the end of the kernel.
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
                if let Some(spoiler) = &mut block.spoiler
                    && active != 0
                {
                    self.defect = spoiler.strikes(instruction, |address| {
                        self.neighbours_differ(address, active)
                    });
                }
                let went_on = match &instruction.operation {
                    Operation::Lanes(_, rows) if self.defect.is_some() => {
                        self.drop_term(instruction, rows, active);
                        true
                    }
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

    /// Executes an `add` or `fma` without one of its terms.
    fn drop_term(&mut self, instruction: &Instruction, rows: &[Row; 5], active: u32) {
        let [sum, first, _, addend, _] = *rows;
        let is_fused = instruction.text.contains("fma.");
        let kept = if is_fused { addend } else { first };
        for lane in lanes(active) {
            self.registers
                .set(sum, lane, self.registers.get(kept, lane));
        }
    }

    fn guard(&self, guard: Option<(Row, bool)>) -> u32 {
        match guard {
            None => ALL,
            Some((row, false)) => self.registers.predicates[usize::from(row)],
            Some((row, true)) => !self.registers.predicates[usize::from(row)],
        }
    }

    /// Sends the lanes in `taken` to the branch target. The other lanes fall through.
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

    /// Executes a memory or cross-lane operation. Returns false if some required lanes haven't
    /// arrived yet.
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
            // `run` handles these operations itself.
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
