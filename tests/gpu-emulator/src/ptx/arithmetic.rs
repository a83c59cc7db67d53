//! Decodes the instructions that each lane computes independently. Quoted titles refer to sections
//! of the chapter "Instructions" in the PTX manual.

use crate::registers::{Compute, four, one, split, three, two};
use crate::rounding::perturbed;

/// Rounds to bf16, ties to even (`cvt.rn.bf16.f32`).
pub(crate) fn to_bf16(value: f32) -> u16 {
    let bits = value.to_bits();
    if value.is_nan() {
        return 0x7fff;
    }
    ((bits + 0x7fff + (bits >> 16 & 1)) >> 16) as u16
}

/// Converts the bits of a bf16 to f32.
pub(crate) fn from_bf16(bits: u16) -> f32 {
    f32::from_bits(u32::from(bits) << 16)
}

fn halves(bits: u32) -> (u16, u16) {
    (bits as u16, (bits >> 16) as u16)
}

fn join(low: u16, high: u16) -> u32 {
    u32::from(low) | u32::from(high) << 16
}

macro_rules! closure {
    ($type:ty, ($($arg:ident),*), $body:expr) => { |$($arg: $type),*| -> $type { $body } };
}

/// Instantiates a closure for each listed PTX operand type, and selects the one that matches the
/// instruction's type suffix.
macro_rules! typed {
    ($kind:expr, $make:ident, $args:tt => $body:expr; $($name:literal $type:ty),*) => {
        match $kind { $($name => Some($make(closure!($type, $args, $body))),)* _ => None }
    };
}

macro_rules! integers {
    ($kind:expr, $make:ident, $args:tt => $body:expr) => {
        typed!($kind, $make, $args => $body;
            "s16" i16, "u16" u16, "s32" i32, "u32" u32, "s64" i64, "u64" u64)
    };
}

macro_rules! bits {
    ($kind:expr, $make:ident, $args:tt => $body:expr) => {
        typed!($kind, $make, $args => $body; "pred" bool, "b16" u16, "b32" u32, "b64" u64)
    };
}

/// Returns the implementation of an opcode that was split at its dots, such as `["add", "s32"]`, or
/// `None` if it is unsupported.
pub(crate) fn compute(parts: &[&str]) -> Option<Compute> {
    let (&kind, &name) = (parts.last()?, parts.first()?);
    let middle = &parts[1..parts.len().max(2) - 1];
    match name {
        "cvt" => super::convert::compute(parts),
        "setp" => compare(parts),
        _ if kind == "f32" => float(name, middle),
        _ => integer(name, middle, kind).or_else(|| logic(name, middle, kind)),
    }
}

/// Decodes the "Integer Arithmetic Instructions".
fn integer(name: &str, middle: &[&str], kind: &str) -> Option<Compute> {
    match (name, middle) {
        ("add", []) => integers!(kind, two, (a, b) => a.wrapping_add(b)),
        ("sub", []) => integers!(kind, two, (a, b) => a.wrapping_sub(b)),
        ("mul", ["lo"]) => integers!(kind, two, (a, b) => a.wrapping_mul(b)),
        ("mad", ["lo"]) => integers!(kind, three, (a, b, c) => a.wrapping_mul(b).wrapping_add(c)),
        ("mul", ["wide"]) => match kind {
            "s16" => Some(two(|a: i16, b: i16| i32::from(a) * i32::from(b))),
            "u16" => Some(two(|a: u16, b: u16| u32::from(a) * u32::from(b))),
            "s32" => Some(two(|a: i32, b: i32| i64::from(a) * i64::from(b))),
            "u32" => Some(two(|a: u32, b: u32| u64::from(a) * u64::from(b))),
            _ => None,
        },
        ("mul", ["hi"]) => match kind {
            "s32" => Some(two(|a: i32, b: i32| {
                ((i64::from(a) * i64::from(b)) >> 32) as i32
            })),
            "u32" => Some(two(|a: u32, b: u32| {
                ((u64::from(a) * u64::from(b)) >> 32) as u32
            })),
            "s64" => Some(two(|a: i64, b: i64| {
                ((i128::from(a) * i128::from(b)) >> 64) as i64
            })),
            "u64" => Some(two(|a: u64, b: u64| {
                ((u128::from(a) * u128::from(b)) >> 64) as u64
            })),
            _ => None,
        },
        // On a GPU, division by zero gives all ones, and the remainder is the dividend.
        ("div", []) => integers!(kind, two, (a, b) => a.checked_div(b).unwrap_or(!0)),
        ("rem", []) => integers!(kind, two, (a, b) => a.checked_rem(b).unwrap_or(a)),
        ("min", []) => integers!(kind, two, (a, b) => a.min(b)),
        ("max", []) => integers!(kind, two, (a, b) => a.max(b)),
        ("neg", []) => typed!(kind, one, (a) => a.wrapping_neg(); "s16" i16, "s32" i32, "s64" i64),
        ("abs", []) => typed!(kind, one, (a) => a.wrapping_abs(); "s16" i16, "s32" i32, "s64" i64),
        ("popc", []) if kind == "b32" => Some(one(|a: u32| a.count_ones())),
        ("popc", []) if kind == "b64" => Some(one(|a: u64| a.count_ones())),
        ("clz", []) if kind == "b32" => Some(one(|a: u32| a.leading_zeros())),
        ("clz", []) if kind == "b64" => Some(one(|a: u64| a.leading_zeros())),
        ("brev", []) => typed!(kind, one, (a) => a.reverse_bits(); "b32" u32, "b64" u64),
        ("bfind", []) if kind == "u32" => Some(one(|a: u32| 31u32.wrapping_sub(a.leading_zeros()))),
        ("bfind", ["shiftamt"]) if kind == "u32" => Some(one(|a: u32| match a {
            0 => u32::MAX,
            a => a.leading_zeros(),
        })),
        ("bfe", []) if kind == "u32" => Some(three(|a: u32, start: u32, len: u32| {
            let len = len & 255;
            let cut = if len < 32 { (1 << len) - 1 } else { u32::MAX };
            a.checked_shr(start & 255).unwrap_or(0) & cut
        })),
        ("bfi", []) if kind == "b32" => Some(four(|a: u32, b: u32, start: u32, len: u32| {
            insert(a.into(), b.into(), start, len) as u32
        })),
        ("bfi", []) if kind == "b64" => Some(four(insert)),
        _ => None,
    }
}

/// Inserts the lowest `len` bits of `a` into `b` at bit `start`.
fn insert(a: u64, b: u64, start: u32, len: u32) -> u64 {
    let field = 1u64.checked_shl(len & 255).map_or(u64::MAX, |bit| bit - 1);
    let cut = field.checked_shl(start & 255).unwrap_or(0);
    a.checked_shl(start & 255).unwrap_or(0) & cut | b & !cut
}

fn width(kind: &str) -> Option<&'static str> {
    Some(match kind {
        "pred" => "pred",
        "b16" | "u16" | "s16" => "b16",
        "b32" | "u32" | "s32" | "f32" => "b32",
        "b64" | "u64" | "s64" => "b64",
        _ => return None,
    })
}

fn choose<T>(a: T, b: T, first: bool) -> T {
    if first { a } else { b }
}

/// Decodes the "Logic and Shift Instructions", and `mov`, `selp` and `prmt`.
fn logic(name: &str, middle: &[&str], kind: &str) -> Option<Compute> {
    match (name, middle) {
        ("and", []) => bits!(kind, two, (a, b) => a & b),
        ("or", []) => bits!(kind, two, (a, b) => a | b),
        ("xor", []) => bits!(kind, two, (a, b) => a ^ b),
        ("not", []) => bits!(kind, one, (a) => !a),
        ("shl", []) => match kind {
            "b16" => Some(two(|a: u16, by: u32| a.checked_shl(by).unwrap_or(0))),
            "b32" => Some(two(|a: u32, by: u32| a.checked_shl(by).unwrap_or(0))),
            "b64" => Some(two(|a: u64, by: u32| a.checked_shl(by).unwrap_or(0))),
            _ => None,
        },
        // A signed shift by more than the width fills the result with the sign bit.
        ("shr", []) => match kind {
            "b16" | "u16" => Some(two(|a: u16, by: u32| a.checked_shr(by).unwrap_or(0))),
            "b32" | "u32" => Some(two(|a: u32, by: u32| a.checked_shr(by).unwrap_or(0))),
            "b64" | "u64" => Some(two(|a: u64, by: u32| a.checked_shr(by).unwrap_or(0))),
            "s16" => Some(two(|a: i16, by: u32| a >> by.min(15))),
            "s32" => Some(two(|a: i32, by: u32| a >> by.min(31))),
            "s64" => Some(two(|a: i64, by: u32| a >> by.min(63))),
            _ => None,
        },
        ("prmt", []) => Some(three(|a: u32, b: u32, selector: u32| {
            let bytes = u64::from(b) << 32 | u64::from(a);
            (0..4).fold(0, |out, at| {
                let choice = selector >> (4 * at) & 15;
                let byte = (bytes >> (8 * (choice & 7))) as u8;
                // If the selector's highest bit is set, the byte's sign bit is replicated.
                let byte = if choice & 8 == 0 {
                    byte
                } else {
                    ((byte as i8) >> 7) as u8
                };
                out | u32::from(byte) << (8 * at)
            })
        })),
        // A move depends only on the width of its type.
        ("mov", []) => bits!(width(kind)?, one, (a) => a),
        ("selp", []) => match width(kind)? {
            "b16" => Some(three(choose::<u16>)),
            "b32" => Some(three(choose::<u32>)),
            "b64" => Some(three(choose::<u64>)),
            _ => None,
        },
        // The decoder turns `mov.b32 d, {a, b}` into `pack`, and the reverse into `unpack`.
        ("pack", []) if kind == "b32" => Some(two(join)),
        ("pack", []) if kind == "b64" => Some(two(|low: u32, high: u32| {
            u64::from(low) | u64::from(high) << 32
        })),
        ("unpack", []) if kind == "b32" => Some(split(halves)),
        ("unpack", []) if kind == "b64" => Some(split(|a: u64| (a as u32, (a >> 32) as u32))),
        _ => None,
    }
}

/// Decodes the "Floating Point Instructions". Approximate instructions use the host's full
/// precision, unless rounding is perturbed.
fn float(name: &str, middle: &[&str]) -> Option<Compute> {
    let known = ["rn", "approx", "full", "ftz"];
    let down = middle.contains(&"rm");
    if middle
        .iter()
        .any(|part| !known.contains(part) && *part != "rm")
        || down && name != "fma"
    {
        return None;
    }
    Some(match name {
        "add" => two(|a: f32, b: f32| a + b),
        "sub" => two(|a: f32, b: f32| a - b),
        "mul" => two(|a: f32, b: f32| a * b),
        "div" => two(|a: f32, b: f32| a / b),
        // The product is exact in f64, so only the sum rounds (and once more to f32).
        "fma" if down => three(|a: f32, b: f32, c: f32| {
            let exact = f64::from(a) * f64::from(b) + f64::from(c);
            let near = exact as f32;
            if f64::from(near) > exact {
                near.next_down()
            } else {
                near
            }
        }),
        "fma" => {
            three(|a: f32, b: f32, c: f32| (f64::from(a) * f64::from(b) + f64::from(c)) as f32)
        }
        // If one operand is NaN, `min` and `max` return the other operand.
        "min" => two(|a: f32, b: f32| a.min(b)),
        "max" => two(|a: f32, b: f32| a.max(b)),
        "neg" => one(|a: f32| -a),
        "abs" => one(|a: f32| a.abs()),
        "rcp" if middle.contains(&"approx") => one(|a: f32| perturbed(1.0 / a)),
        "rcp" => one(|a: f32| 1.0 / a),
        "sqrt" => one(|a: f32| a.sqrt()),
        "rsqrt" => one(|a: f32| perturbed(1.0 / a.sqrt())),
        "ex2" => one(|a: f32| perturbed(a.exp2())),
        "lg2" => one(|a: f32| perturbed(a.log2())),
        "mov" | "selp" => return logic(name, middle, "b32"),
        _ => return None,
    })
}

macro_rules! comparison {
    ($how:expr, $type:ty) => {
        match $how {
            "eq" => Some(two(|a: $type, b: $type| a == b)),
            "ne" => Some(two(|a: $type, b: $type| a != b)),
            "lt" | "lo" => Some(two(|a: $type, b: $type| a < b)),
            "le" | "ls" => Some(two(|a: $type, b: $type| a <= b)),
            "gt" | "hi" => Some(two(|a: $type, b: $type| a > b)),
            "ge" | "hs" => Some(two(|a: $type, b: $type| a >= b)),
            _ => None,
        }
    };
}

fn unordered(a: f32, b: f32) -> bool {
    a.is_nan() | b.is_nan()
}

/// Decodes `setp` ("Comparison and Selection Instructions").
fn compare(parts: &[&str]) -> Option<Compute> {
    let (how, kind) = match parts {
        [_, how, kind] | [_, how, "ftz", kind] => (*how, *kind),
        _ => return None,
    };
    match kind {
        "s16" => comparison!(how, i16),
        "u16" | "b16" => comparison!(how, u16),
        "s32" => comparison!(how, i32),
        "u32" | "b32" => comparison!(how, u32),
        "s64" => comparison!(how, i64),
        "u64" | "b64" => comparison!(how, u64),
        // Comparisons that end in `u` are unordered, so they are true if an operand is NaN.
        "f32" => Some(match how {
            "ne" => two(|a: f32, b: f32| a != b && !unordered(a, b)),
            "equ" => two(|a: f32, b: f32| a == b || unordered(a, b)),
            "neu" => two(|a: f32, b: f32| a != b),
            "ltu" => two(|a: f32, b: f32| a < b || unordered(a, b)),
            "leu" => two(|a: f32, b: f32| a <= b || unordered(a, b)),
            "gtu" => two(|a: f32, b: f32| a > b || unordered(a, b)),
            "geu" => two(|a: f32, b: f32| a >= b || unordered(a, b)),
            "num" => two(|a: f32, b: f32| !unordered(a, b)),
            "nan" => two(unordered),
            _ => return comparison!(how, f32),
        }),
        _ => None,
    }
}
