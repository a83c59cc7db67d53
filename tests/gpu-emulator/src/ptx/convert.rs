//! Decodes `cvt` (PTX manual, "Data Movement and Conversion Instructions").

use half::f16;

use super::arithmetic::{from_bf16, to_bf16};
use crate::registers::{Compute, one, two};

macro_rules! from_integer {
    ($to:expr, $from:ty) => {
        match $to {
            "s8" => Some(one(|a: $from| a as i8)),
            "u8" => Some(one(|a: $from| a as u8)),
            "s16" => Some(one(|a: $from| a as i16)),
            "u16" => Some(one(|a: $from| a as u16)),
            "s32" => Some(one(|a: $from| a as i32)),
            "u32" => Some(one(|a: $from| a as u32)),
            "s64" => Some(one(|a: $from| a as i64)),
            "u64" => Some(one(|a: $from| a as u64)),
            "f32" => Some(one(|a: $from| a as f32)),
            _ => None,
        }
    };
}

/// Returns the implementation of a `cvt` with the given rounding mode, destination type and source
/// type.
pub(super) fn compute(parts: &[&str]) -> Option<Compute> {
    let &[_, ref how @ .., to, from] = parts else {
        return None;
    };
    if how
        .iter()
        .any(|part| !["rn", "rni", "rzi", "rmi", "rpi", "sat", "ftz"].contains(part))
    {
        return None;
    }
    match from {
        "s8" => from_integer!(to, i8),
        "u8" => from_integer!(to, u8),
        "s16" => from_integer!(to, i16),
        "u16" => from_integer!(to, u16),
        "s32" => from_integer!(to, i32),
        "u32" => from_integer!(to, u32),
        "s64" => from_integer!(to, i64),
        "u64" => from_integer!(to, u64),
        "bf16" if to == "f32" => Some(one(from_bf16)),
        "f16" if to == "f32" => Some(one(|bits: u16| f16::from_bits(bits).to_f32())),
        "f32" => from_float(how, to),
        _ => None,
    }
}

fn from_float(how: &[&str], to: &str) -> Option<Compute> {
    let round: fn(f32) -> f32 = match how {
        _ if how.contains(&"rni") => f32::round_ties_even,
        _ if how.contains(&"rzi") => f32::trunc,
        _ if how.contains(&"rmi") => f32::floor,
        _ if how.contains(&"rpi") => f32::ceil,
        _ => |a| a,
    };
    Some(match to {
        // Both PTX and Rust saturate out-of-range values, and convert NaN to 0.
        "s32" => one(move |a: f32| round(a) as i32),
        "u32" => one(move |a: f32| round(a) as u32),
        "s64" => one(move |a: f32| round(a) as i64),
        "u64" => one(move |a: f32| round(a) as u64),
        // Saturation clamps to [0, 1] and maps NaN to 0. `expf` relies on this.
        "f32" if how.contains(&"sat") => {
            one(|a: f32| if a.is_nan() { 0.0 } else { a.clamp(0.0, 1.0) })
        }
        "f32" => one(round),
        "bf16" => one(to_bf16),
        // When two values are packed into `bf16x2`, the first source operand goes to the upper 16
        // bits.
        "bf16x2" => {
            two(|high: f32, low: f32| u32::from(to_bf16(high)) << 16 | u32::from(to_bf16(low)))
        }
        _ => return None,
    })
}
