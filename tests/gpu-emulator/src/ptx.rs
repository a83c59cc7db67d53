//! Decodes PTX text into kernels. An unsupported instruction fails at load time, with an error that
//! quotes it.

mod arithmetic;
mod convert;
mod decode;
mod names;
mod parse;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) use arithmetic::{from_bf16, to_bf16};

use crate::fault::{Fault, Result};
use crate::registers::{Compute, Registers, Row};

/// A module's kernels by name.
pub struct Module {
    kernels: BTreeMap<String, Kernel>,
    /// Whether the module was loaded from a stand-in for a cubin.
    pub(crate) is_machine_code: bool,
}

impl Module {
    /// Parses compiler-generated PTX. `parse.rs` lists the unsupported features.
    pub fn new(text: &str) -> Result<Self> {
        let behind_prefix = text.strip_prefix(crate::MACHINE_CODE_PREFIX);
        Ok(Self {
            kernels: parse::module(behind_prefix.unwrap_or(text))?,
            is_machine_code: behind_prefix.is_some(),
        })
    }

    /// Looks up a kernel by name.
    pub fn kernel(&self, name: &str) -> Result<&Kernel> {
        let missing = || Fault::refused(format!("the module has no kernel `{name}`"));
        self.kernels.get(name).ok_or_else(missing)
    }

    /// Returns the names of all kernels.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.kernels.keys().map(String::as_str)
    }
}

/// A decoded kernel, which corresponds to one `.entry` directive in the PTX.
#[derive(Default)]
pub struct Kernel {
    pub(crate) name: String,
    pub(crate) code: Vec<Instruction>,
    /// A warp's initial registers. Constants are preloaded, and everything else is 0.
    pub(crate) registers: Registers,
    /// The register files of earlier launches.
    used_registers: Mutex<Vec<Registers>>,
    pub(crate) specials: Vec<(Special, Row)>,
    /// Offset and size of each parameter.
    pub parameters: Vec<(usize, usize)>,
    /// Bytes of shared memory that the kernel itself declares.
    pub shared: usize,
    /// The maximum number of threads per block, from `.maxntid`.
    pub threads: usize,
}

impl Kernel {
    /// Returns the register files that later warps may take over, because copying `registers` takes
    /// longer than a small launch. As on a GPU, a register then starts with its last value.
    pub(crate) fn used_registers(&self) -> MutexGuard<'_, Vec<Registers>> {
        (self.used_registers.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    /// The total size of the kernel's parameters, in bytes.
    pub fn parameter_bytes(&self) -> usize {
        self.parameters
            .last()
            .map_or(0, |(offset, size)| offset + size)
    }
}

/// A decoded instruction: its guard predicate and whether that is negated, its operation, its FLOPs
/// per lane, and its source line and text.
pub(crate) struct Instruction {
    pub(crate) guard: Option<(Row, bool)>,
    pub(crate) operation: Operation,
    pub(crate) weight: u32,
    pub(crate) line: u32,
    pub(crate) text: String,
}

/// A special register (PTX manual, "Special Registers").
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Special {
    Thread(usize),
    Threads(usize),
    Block(usize),
    Blocks(usize),
    Lane,
    Warp,
    /// `%lanemask_lt`: the mask of the warp's lanes that have a lower index than the current lane.
    LanesBelow,
}

/// A state space (PTX manual, "State Spaces").
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Space {
    Parameter,
    Global,
    /// Global memory read through the non-coherent cache (`ld.global.nc`), which doesn't see writes
    /// of the same launch.
    Constant,
    Shared,
    /// Global or shared memory, depending on the address.
    Generic,
}

/// The base address of shared memory in the generic address space.
pub(crate) const SHARED_WINDOW: u64 = 0x1_0000_0000_0000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Address {
    pub(crate) base: Register,
    pub(crate) offset: i64,
}

/// A register of up to 32 bits, or of 64 bits if `wide` is set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Register {
    pub(crate) row: Row,
    pub(crate) wide: bool,
}

/// A load or store of `bytes` bytes per register, contiguous in memory.
pub(crate) struct Access {
    pub(crate) space: Space,
    pub(crate) bytes: usize,
    pub(crate) signed: bool,
    pub(crate) registers: Vec<Register>,
    pub(crate) address: Address,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Reduction {
    Add,
    AddFloat,
    Min,
    Max,
    MinSigned,
    MaxSigned,
    And,
    Or,
    Xor,
}

pub(crate) struct Atomic {
    pub(crate) space: Space,
    pub(crate) how: Reduction,
    /// The register that receives the previous value.
    pub(crate) old: Option<Row>,
    pub(crate) address: Address,
    pub(crate) value: Row,
}

/// A `cp.async` of `bytes` bytes. Only the first `valid` bytes are read, and the rest are filled
/// with zeros.
pub(crate) struct CopyAsync {
    pub(crate) to: Address,
    pub(crate) from: Address,
    pub(crate) bytes: Row,
    pub(crate) valid: Row,
}

/// An operation that exchanges values between the lanes of a warp.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Exchange {
    /// The `shfl` modes. Their operands are the lane offset or index, the clamp, and the predicate
    /// that is set if the source lane is in range.
    Up(Row, Row, Option<Row>),
    Down(Row, Row, Option<Row>),
    Butterfly(Row, Row, Option<Row>),
    Index(Row, Row, Option<Row>),
    /// The `vote` modes. The flag is true if the predicate is negated.
    All(bool),
    Any(bool),
    Ballot(bool),
    /// A `redux` reduction across lanes.
    Reduce(Reduction),
}

pub(crate) enum Operation {
    /// An operation that each lane computes independently.
    Lanes(Compute, [Row; 5]),
    Branch(usize),
    Return,
    /// A memory fence, which orders this block's accesses with those of other blocks.
    Fence,
    Nothing,
    Load(Access),
    Store(Access),
    Atomic(Atomic),
    Copy(CopyAsync),
    CopyCommit,
    /// Waits until at most the given number of copy groups are pending. `None` waits for all
    /// copies.
    CopyWait(Option<Row>),
    /// The operands are the destination, the source, and the mask of participating lanes.
    Exchange(Exchange, [Row; 3]),
    ActiveMask(Row),
    WarpBarrier(Row),
    Barrier,
    /// An `ldmatrix`. The flag says whether the matrices are transposed.
    LoadMatrix(bool, Vec<Row>, Address),
    /// An `mma`, with the operands D, A, B and C.
    Multiply([Row; 4], [Row; 4], [Row; 2], [Row; 4]),
}
