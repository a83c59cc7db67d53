//! Compares AMX with its scalar model on one small matmul, before AMX is first used.

use super::{AmxUnavailable, MatrixUnit, multiply};
use crate::{
    matmul::{Epilogue, FrozenMatrix, LoraTerm, MatmulInput, Packed, WeightFormat, tile::Finish},
    scatter::mix,
};

/// Three tiles of rows by three of columns use every shape of the microkernel.
const ROWS: usize = 37;
const COLUMNS: usize = 40;
const INNER: usize = 200;
const RANK: usize = 8;

/// Returns pseudo-random values between -1 and 1. None is subnormal.
fn values(count: usize, seed: u64) -> Vec<f32> {
    let value = |index: usize| f32::from(mix(seed << 32 | index as u64) as i16) / 32_768.0;
    (0..count).map(value).collect()
}

/// Returns the results of the test's matmul on `unit`.
pub(super) fn results(unit: MatrixUnit) -> Vec<f32> {
    let x = values(ROWS * INNER, 1);
    let weights = values(INNER * COLUMNS, 2);
    let w = FrozenMatrix::direct(&weights, INNER, COLUMNS, WeightFormat::Amx);
    let lora = LoraTerm {
        lora_hidden: &values(ROWS * RANK, 3),
        stride: RANK,
        b: &Packed::direct(&values(RANK * COLUMNS, 4), RANK, COLUMNS),
    };
    let finish = Finish {
        scale: 1.0,
        epilogue: Epilogue {
            lora: Some(lora),
            ..Epilogue::default()
        },
    };

    let mut out = vec![0.0; ROWS * COLUMNS];
    multiply(unit, MatmulInput::F32(&x), &w, &mut out, finish);
    out
}

/// Checks that a unit's [`results`] are bit-identical to the model's.
pub(super) fn compare_with_model(found: &[f32]) -> Result<(), AmxUnavailable> {
    let expected = results(MatrixUnit::Emulated);
    let pairs = found.iter().zip(&expected);
    let wrong = pairs.filter(|(a, b)| a.to_bits() != b.to_bits()).count();
    if wrong > 0 {
        let total = expected.len();
        return Err(AmxUnavailable::SelfTest { wrong, total });
    }
    Ok(())
}
