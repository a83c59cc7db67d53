//! Tests the backward pass on the emulation of AMX, and also on the hardware if this machine has it.

use super::*;
use crate::floats::values;

/// Returns the Euclidean distance of two vectors, relative to the length of the second.
fn relative_error(got: &[f32], want: &[f32]) -> f32 {
    let distance: f32 = got.iter().zip(want).map(|(a, b)| (a - b) * (a - b)).sum();
    (distance / want.iter().map(|b| b * b).sum::<f32>()).sqrt()
}

fn random_inputs(heads: Heads, rows: usize, window: usize) -> Inputs {
    let scaled = |count, seed| values(count, seed).iter().map(|x| 3.0 * x).collect();
    Inputs {
        window,
        q: scaled(rows * heads.query_row(), 1),
        k: scaled(rows * heads.key_row(), 2),
        v: values(rows * heads.key_row(), 3),
    }
}

#[test]
fn gradients_are_those_in_f32_to_the_precision_of_bf16_however_they_are_shared_out() {
    for (heads, window) in SHAPES {
        let (mut rows, mut segments) = pass();
        if [16, 24].contains(&heads.width) {
            segments.push(own(rows, 530));
            segments.push(Segment {
                start: rows + 530,
                len: 40,
                prefix: vec![(rows, 520)],
            });
            rows += 570;
        }
        let x = random_inputs(heads, rows, window);
        let mut probe = values(x.q.len(), 4);
        if heads.keys == 1 {
            // Gradient filtering leaves gaps, which can be longer than a sliding window.
            probe[20 * heads.query_row()..110 * heads.query_row()].fill(0.0);
        }

        let want = gradients(&x, heads, &segments, &probe, (simd_level(), 1));
        let on = |unit, threads| {
            let how = (simd_level(), threads);
            gradients_on(Some(unit), &x, heads, &segments, &probe, how)
        };
        let got = on(MatrixUnit::Emulated, 1);
        for (got, want) in got.iter().zip(&want) {
            let error = relative_error(got, want);
            assert!(error > 0.0 && error < 0.006, "{heads:?} {window}: {error}");
            let largest = want.iter().fold(0.0, |max, b| b.abs().max(max));
            for (index, (a, b)) in got.iter().zip(want).enumerate() {
                assert!((a - b).abs() < 0.02 * largest, "{heads:?} {index}: {a} {b}");
            }
        }
        for unit in MatrixUnit::available().unwrap() {
            for (again, got) in on(unit, 1000).iter().zip(&got) {
                assert_eq!(bits(again), bits(got), "{heads:?} {window} {unit:?}");
            }
        }
    }
}

#[test]
fn large_biases_of_queries_and_keys_leave_the_gradients_right() {
    // Every score is about 2,000, where bf16 has a spacing of 8.
    let (heads, segments) = (shape(2, 1, 128), [own(0, 100)]);
    let mut x = random_inputs(heads, 100, NO_WINDOW);
    x.q.chunks_mut(heads.width).for_each(|q| q[5] += 75.0);
    x.k.chunks_mut(heads.width)
        .for_each(|k| k[5] = 300.0 + k[5] / 10.0);
    let probe = values(x.q.len(), 4);
    assert_close_to_f32(&x, heads, &segments, &probe);
}

#[test]
fn a_branch_may_leave_its_prefix_behind_its_window() {
    let branch = Segment {
        start: 200,
        len: 200,
        prefix: vec![(0, 10)],
    };
    let heads = shape(2, 1, 16);
    let x = random_inputs(heads, 400, 70);
    assert_close_to_f32(&x, heads, &[own(0, 200), branch], &values(x.q.len(), 4));
}

fn assert_close_to_f32(x: &Inputs, heads: Heads, segments: &[Segment], probe: &[f32]) {
    let how = (simd_level(), 1);
    let want = gradients(x, heads, segments, probe, how);
    for unit in MatrixUnit::available().unwrap() {
        let got = gradients_on(Some(unit), x, heads, segments, probe, how);
        for (name, (got, want)) in ["q", "k", "v"].iter().zip(got.iter().zip(&want)) {
            let error = relative_error(got, want);
            assert!(error < 0.01, "{unit:?}, {name}: {error}");
        }
    }
}

#[test]
fn a_nan_reaches_the_gradients_and_none_stays_in_the_buffers() {
    let (heads, segments) = (shape(3, 1, 20), [own(0, 45)]);
    let x = random_inputs(heads, 45, NO_WINDOW);
    let probe = values(x.q.len(), 4);
    let poison = vec![f32::NAN; x.q.len()];
    for unit in MatrixUnit::available().unwrap() {
        let with = |probe| gradients_on(Some(unit), &x, heads, &segments, probe, (simd_level(), 1));
        let before = with(&probe);
        assert!(with(&poison).iter().flatten().all(|d| d.is_nan()));
        assert_eq!(with(&probe), before, "{unit:?}");
    }
}
