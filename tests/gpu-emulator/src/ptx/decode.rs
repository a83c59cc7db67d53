//! Decodes memory, warp-level and control flow instructions. `arithmetic.rs` handles the rest.
//! Quoted titles refer to sections of the chapter "Instructions" in the PTX manual.

use super::names::size;
use super::parse::Operand;
use super::{Access, Atomic, CopyAsync, Exchange, Operation, Reduction, Register};
use super::{SHARED_WINDOW, Space, arithmetic};
use crate::fault::{Fault, Result};
use crate::registers::{Row, one};

/// Returns an instruction's operation and its FLOPs per lane.
pub(super) fn decode(opcode: &str, operands: &[Operand]) -> Result<(Operation, u32)> {
    let parts: Vec<&str> = opcode.split('.').collect();
    let operation = match parts[0] {
        "ld" | "st" => access(&parts, operands),
        "atom" | "red" => atomic(&parts, operands),
        "cp" => copy(&parts, operands),
        "cvta" => cvta(&parts, operands),
        // The PTX manual describes the next opcodes under "Warp-Level Matrix Instructions".
        "ldmatrix" => load_matrix(&parts, operands),
        "mma" => multiply(&parts, operands),
        // The PTX manual describes the next opcodes under "Control Flow Instructions". The branch
        // target is a placeholder, which the parser fills in once all labels are known.
        "bra" => Some(Operation::Branch(0)),
        "ret" | "exit" => Some(Operation::Return),
        // The PTX manual describes the next opcodes under "Parallel Synchronization and
        // Communication Instructions".
        "membar" | "fence" if parts.last() == Some(&"cta") => Some(Operation::Nothing),
        "membar" | "fence" => Some(Operation::Fence),
        "bar" | "barrier" | "shfl" | "vote" | "redux" | "activemask" => {
            communicate(&parts, operands)
        }
        _ => lanes(&parts, operands),
    };
    let weight = match parts[0] {
        _ if parts.last() != Some(&"f32") => 0,
        // One `mma` does 16 x 8 x 16 multiply-adds, spread over 32 lanes.
        "mma" => 128,
        "fma" => 2,
        "add" | "sub" | "mul" | "div" | "rcp" | "sqrt" | "rsqrt" | "ex2" | "lg2" => 1,
        _ => 0,
    };
    let unknown = || format!("the emulator doesn't support `{opcode}` with these operands");
    Ok((operation.ok_or_else(|| Fault::refused(unknown()))?, weight))
}

fn row(operand: &Operand) -> Option<Row> {
    match operand {
        Operand::Value(register) => Some(register.row),
        Operand::Predicate(row, false) => Some(*row),
        _ => None,
    }
}

fn lanes(parts: &[&str], operands: &[Operand]) -> Option<Operation> {
    let mut parts = parts.to_vec();
    let mut found = Vec::new();
    for (index, operand) in operands.iter().enumerate() {
        match operand {
            // A `mov` with a two-element vector operand either unpacks a register (`mov.b32 {a, b},
            // c`) or packs one (`mov.b32 c, {a, b}`).
            Operand::Vector(halves) if parts[0] != "cvt" && halves.len() == 2 => {
                parts[0] = if index == 0 { "unpack" } else { "pack" };
                found.extend(halves.iter().map(|half| half.row));
            }
            operand => found.push(row(operand)?),
        }
    }
    let mut rows = [0; 5];
    rows.get_mut(..found.len())?.copy_from_slice(&found);
    arithmetic::compute(&parts).map(|compute| Operation::Lanes(compute, rows))
}

/// Whether a modifier is a cache hint, memory ordering or scope. The emulator runs sequentially, so
/// it ignores these.
fn is_hint(part: &str) -> bool {
    let known = "weak volatile relaxed acquire release acq_rel gpu sys cta ca cg cs lu cv wb wt";
    known.split(' ').any(|known| known == part)
        || part.starts_with("L1::")
        || part.starts_with("L2::")
}

/// Splits modifiers such as those of `ld.global.nc.v4.u32` into the state space, the vector length
/// and the rest.
fn space<'a>(parts: &[&'a str]) -> (Space, usize, Vec<&'a str>) {
    let (mut space, mut count, mut rest) = (Space::Generic, 1, Vec::new());
    for part in parts {
        match *part {
            "global" => space = Space::Global,
            "nc" => space = Space::Constant,
            "shared" | "shared::cta" => space = Space::Shared,
            "param" => space = Space::Parameter,
            "v2" => count = 2,
            "v4" => count = 4,
            part if is_hint(part) => {}
            part => rest.push(part),
        }
    }
    (space, count, rest)
}

fn registers(operand: &Operand) -> Option<Vec<Register>> {
    match operand {
        Operand::Value(register) => Some(vec![*register]),
        Operand::Vector(registers) => Some(registers.clone()),
        _ => None,
    }
}

/// Decodes `ld` and `st` ("Data Movement and Conversion Instructions").
fn access(parts: &[&str], operands: &[Operand]) -> Option<Operation> {
    let [name, middle @ .., kind] = parts else {
        return None;
    };
    let (space, count, rest) = space(middle);
    let (make, address, registers): (fn(Access) -> _, _, _) = match operands {
        [to, Operand::Address(from)] if *name == "ld" => (Operation::Load, *from, registers(to)?),
        [Operand::Address(to), from] if *name == "st" => (Operation::Store, *to, registers(from)?),
        _ => return None,
    };
    let (bytes, signed) = (size(kind).ok()?, kind.starts_with('s'));
    let fits = rest.is_empty() && registers.len() == count && count * bytes <= 16;
    fits.then(|| {
        make(Access {
            space,
            bytes,
            signed,
            registers,
            address,
        })
    })
}

fn reduction(how: &str, kind: &str) -> Option<Reduction> {
    Some(match (how, kind) {
        ("add", "f32") => Reduction::AddFloat,
        ("add", "u32" | "s32") => Reduction::Add,
        ("min", "s32") => Reduction::MinSigned,
        ("max", "s32") => Reduction::MaxSigned,
        ("min", "u32") => Reduction::Min,
        ("max", "u32") => Reduction::Max,
        ("and", "b32") => Reduction::And,
        ("or", "b32") => Reduction::Or,
        ("xor", "b32") => Reduction::Xor,
        _ => return None,
    })
}

/// Decodes `atom` and `red`.
fn atomic(parts: &[&str], operands: &[Operand]) -> Option<Operation> {
    let [_, middle @ .., kind] = parts else {
        return None;
    };
    let (space, 1, rest) = space(middle) else {
        return None;
    };
    let [how] = rest[..] else { return None };
    let (old, address, value) = match operands {
        [old, Operand::Address(address), value] => (Some(row(old)?), *address, row(value)?),
        [Operand::Address(address), value] => (None, *address, row(value)?),
        _ => return None,
    };
    let how = reduction(how, kind)?;
    Some(Operation::Atomic(Atomic {
        space,
        how,
        old,
        address,
        value,
    }))
}

/// Decodes `cp.async` and its commit and wait instructions.
fn copy(parts: &[&str], operands: &[Operand]) -> Option<Operation> {
    match (&parts[1..], operands) {
        (["async", "commit_group"], []) => Some(Operation::CopyCommit),
        (["async", "wait_all"], []) => Some(Operation::CopyWait(None)),
        (["async", "wait_group"], [groups]) => Some(Operation::CopyWait(Some(row(groups)?))),
        (
            ["async", hints @ ..],
            [
                Operand::Address(to),
                Operand::Address(from),
                bytes,
                rest @ ..,
            ],
        ) => {
            let known =
                |part: &&str| is_hint(part) || part.starts_with("shared") || *part == "global";
            let (to, from, bytes) = (*to, *from, row(bytes)?);
            let valid = rest.first().map_or(Some(bytes), row)?;
            let copy = CopyAsync {
                to,
                from,
                bytes,
                valid,
            };
            hints.iter().all(known).then_some(Operation::Copy(copy))
        }
        _ => None,
    }
}

/// Decodes `cvta`. Shared memory has its own window in the generic address space.
fn cvta(parts: &[&str], operands: &[Operand]) -> Option<Operation> {
    let [to, from] = operands else { return None };
    let compute = match &parts[1..] {
        ["to", "shared", "u64"] => one(|address: u64| address.wrapping_sub(SHARED_WINDOW)),
        ["shared", "u64"] => one(|address: u64| address + SHARED_WINDOW),
        ["to", "global", "u64"] | ["global", "u64"] => one(|address: u64| address),
        _ => return None,
    };
    Some(Operation::Lanes(compute, [row(to)?, row(from)?, 0, 0, 0]))
}

fn rows<const N: usize>(operand: &Operand) -> Option<[Row; N]> {
    let rows: Vec<Row> = registers(operand)?
        .iter()
        .map(|register| register.row)
        .collect();
    rows.try_into().ok()
}

fn load_matrix(parts: &[&str], operands: &[Operand]) -> Option<Operation> {
    let ["ldmatrix", "sync", "aligned", "m8n8", count, rest @ ..] = parts else {
        return None;
    };
    let [to, Operand::Address(from)] = operands else {
        return None;
    };
    let transposed = match rest {
        ["shared" | "shared::cta", "b16"] => false,
        ["trans", "shared" | "shared::cta", "b16"] => true,
        _ => return None,
    };
    let to: Vec<Row> = registers(to)?.iter().map(|register| register.row).collect();
    let fits = *count == format!("x{}", to.len()) && [1, 2, 4].contains(&to.len());
    fits.then_some(Operation::LoadMatrix(transposed, to, *from))
}

fn multiply(parts: &[&str], operands: &[Operand]) -> Option<Operation> {
    let known = "mma.sync.aligned.m16n8k16.row.col.f32.bf16.bf16.f32";
    let [d, a, b, c] = operands else { return None };
    let operation = Operation::Multiply(rows(d)?, rows(a)?, rows(b)?, rows(c)?);
    (parts.join(".") == known).then_some(operation)
}

/// Decodes `bar`, `bar.warp.sync`, `shfl.sync`, `vote.sync`, `redux.sync` and `activemask`.
fn communicate(parts: &[&str], operands: &[Operand]) -> Option<Operation> {
    let (how, rows) = match (parts, operands) {
        (["bar", "warp", "sync"], [members]) => return Some(Operation::WarpBarrier(row(members)?)),
        // Every barrier is treated as barrier 0, which covers the whole block.
        (["bar" | "barrier", "sync", ..], [Operand::Value(_)]) => return Some(Operation::Barrier),
        (["activemask", "b32"], [to]) => return Some(Operation::ActiveMask(row(to)?)),
        (["shfl", "sync", how, "b32"], [to, from, by, clamp, members]) => {
            let make = match *how {
                "up" => Exchange::Up,
                "down" => Exchange::Down,
                "bfly" => Exchange::Butterfly,
                "idx" => Exchange::Index,
                _ => return None,
            };
            let (to, found) = match to {
                Operand::Both(to, found) => (to.row, Some(*found)),
                to => (row(to)?, None),
            };
            (
                make(row(by)?, row(clamp)?, found),
                [to, row(from)?, row(members)?],
            )
        }
        (["vote", "sync", how, _], [to, Operand::Predicate(from, contrary), members]) => {
            let make = match *how {
                "all" => Exchange::All,
                "any" => Exchange::Any,
                "ballot" => Exchange::Ballot,
                _ => return None,
            };
            (make(*contrary), [row(to)?, *from, row(members)?])
        }
        (["redux", "sync", how, kind], [to, from, members]) => {
            let how = reduction(how, kind).filter(|how| *how != Reduction::AddFloat)?;
            (Exchange::Reduce(how), [row(to)?, row(from)?, row(members)?])
        }
        _ => return None,
    };
    Some(Operation::Exchange(how, rows))
}
