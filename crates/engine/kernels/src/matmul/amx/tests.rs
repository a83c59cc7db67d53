//! Tests of AMX matmuls. They run on the emulation, and also on the hardware if this machine has it.

use std::assert_matches;

use super::*;
use crate::{
    bf16::{round, widen},
    floats::{bits, values},
    matmul::{Addend, LoraTerm, WeightFormat},
};

fn rounded(value: f32) -> f32 {
    widen(round(value))
}

/// Continues a sum over x · w as the instructions do, with plain scalar arithmetic.
fn add_products(mut sum: f32, x: &[f32], w: &[f32]) -> f32 {
    for (x, w) in x.chunks(32).zip(w.chunks(32)) {
        let mut halves = [0f32; 2];
        for (k, (x, w)) in x.iter().zip(w).enumerate() {
            halves[k % 2] = rounded(*x).mul_add(rounded(*w), halves[k % 2]);
        }
        sum += halves[0] + halves[1];
    }
    sum
}

fn add_factor_products(sum: f32, x: &[f32], w: &[f32]) -> f32 {
    let remainders: Vec<f32> = w.iter().map(|w| w - rounded(*w)).collect();
    add_products(add_products(sum, x, w), x, &remainders)
}

fn tiled(x: &[f32], inner: usize) -> TiledRows {
    let mut tiles = TiledRows::default();
    tiles.fill(MatmulInput::F32(x), inner);
    tiles
}

/// Each case has the rows, K, N, the LoRA rank and the length of a slice of K.
const CASES: [(usize, usize, usize, usize, usize); 7] = [
    (1, 1, 1, 1, 32),
    (16, 32, 16, 16, 32),
    (37, 70, 40, 5, 96),
    (300, 64, 100, 32, 64),
    (33, 2048, 17, 40, 2048),
    (5, 2049, 33, 8, 1056),
    (18, 8960, 20, 3, 1792),
];

#[test]
fn matmuls_with_lora_give_the_scalar_bits() {
    for (rows, inner, columns, rank, slice) in CASES {
        let x = values(rows * inner, 1);
        let w = values(columns * inner, 2);
        let hidden = values(rows * (rank + 3), 3);
        let b = values(columns * rank, 4);
        let bias = values(columns, 5);
        let before = values(rows * columns, 6);

        let mut expected = before.clone();
        for (index, out) in expected.iter_mut().enumerate() {
            let (row, column) = (index / columns, index % columns);
            let x = x[row * inner..][..inner].chunks(slice);
            let w = w[column * inner..][..inner].chunks(slice);
            for (index, (x, w)) in x.zip(w).enumerate() {
                let mut sum = add_products(0.0, x, w);
                if index == 0 {
                    let hidden = &hidden[row * (rank + 3)..][..rank];
                    sum = add_factor_products(sum, hidden, &b[column * rank..][..rank]);
                    sum += bias[column];
                }
                *out += sum;
            }
        }

        let w = FrozenMatrix::transposed(&w, columns, inner, WeightFormat::Amx);
        let lora = LoraTerm {
            lora_hidden: &hidden,
            stride: rank + 3,
            b: &Packed::transposed(&b, columns, rank),
        };
        for unit in MatrixUnit::available().unwrap() {
            let nans = vec![f32::NAN; before.len()];
            for (add, mut out) in [(Addend::Out, before.clone()), (Addend::Rows(&before), nans)] {
                let epilogue = Epilogue {
                    bias: Some(&bias),
                    lora: Some(lora),
                    add,
                };
                let finish = Finish {
                    scale: 1.0,
                    epilogue,
                };
                multiply(unit, MatmulInput::F32(&x), &w, &mut out, finish);
                assert_eq!(bits(&out), bits(&expected), "{unit:?} {rows} {inner}");
            }
        }
    }
}

#[test]
fn matmuls_with_a_factor_give_the_scalar_bits() {
    for (rows, inner, _, rank, slice) in CASES {
        let x = values(rows * inner, 7);
        let a = values(rank * inner, 8);
        let mut expected = vec![0.0; rows * rank];
        for (index, out) in expected.iter_mut().enumerate() {
            let x = x[index / rank * inner..][..inner].chunks(slice);
            let a = a[index % rank * inner..][..inner].chunks(slice);
            for (x, a) in x.zip(a) {
                *out += 1.7 * add_factor_products(0.0, x, a);
            }
        }

        let a = Packed::transposed(&a, rank, inner);
        for unit in MatrixUnit::available().unwrap() {
            let mut out = vec![f32::NAN; rows * rank];
            multiply_factor(unit, &tiled(&x, inner), &a, &mut out, 1.7);
            assert_eq!(bits(&out), bits(&expected), "{unit:?} {rows} {inner}");
        }
    }
}

#[test]
fn one_update_at_the_papers_learning_rate_changes_the_output() {
    const INNER: usize = 1536;
    const RANK: usize = 16;
    // The weights have the size of a new adapter's, and are exact in bf16, so that rounding them to
    // bf16 would undo nearly every update.
    let a = values(RANK * INNER, 9);
    let a: Vec<f32> = a.iter().map(|a| rounded(a / 20.0)).collect();
    let updated: Vec<f32> = a.iter().map(|a| a + 1e-6).collect();
    let x = tiled(&[1.0; INNER], INNER);

    for unit in MatrixUnit::available().unwrap() {
        let [before, after] = [&a, &updated].map(|a| {
            let mut out = [0.0; RANK];
            multiply_factor(unit, &x, &Packed::transposed(a, RANK, INNER), &mut out, 1.0);
            out
        });
        for (before, after) in before.iter().zip(after) {
            let share = (after - before) / (1e-6 * INNER as f32);
            assert!((share - 1.0).abs() < 0.01, "{unit:?}: {share}");
        }
    }
}

#[test]
fn reused_buffers_leave_nothing_in_the_padding() {
    let mut tiles = tiled(&[f32::NAN; 64 * 64], 64);
    tiles.fill(MatmulInput::F32(&[2.0; 3 * 5]), 5);
    for unit in MatrixUnit::available().unwrap() {
        let poison = Packed::direct(&[f32::NAN; 64 * 64], 64, 64);
        multiply_factor(unit, &tiled(&[1.0; 64], 64), &poison, &mut [0.0; 64], 1.0);

        let mut out = [0.0; 3 * 2];
        let factor = Packed::direct(&[0.5; 5 * 2], 5, 2);
        multiply_factor(unit, &tiles, &factor, &mut out, 1.0);
        assert_eq!(out, [5.0; 6]);
    }
}

#[test]
fn the_self_test_notices_a_single_wrong_bit() {
    let mut results = self_test::results(MatrixUnit::Emulated);
    assert!(results.iter().all(|result| result.is_normal()));
    self_test::compare_with_model(&results).unwrap();

    results[1000] = results[1000].next_up();
    let error = self_test::compare_with_model(&results).unwrap_err();
    assert_matches!(error, AmxUnavailable::SelfTest { wrong: 1, .. });
}
