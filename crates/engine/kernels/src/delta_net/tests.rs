use super::*;
use crate::SimdLevel;

const HEADS: DeltaHeads = DeltaHeads {
    keys: 2,
    values: 4,
    key_width: 5,
    value_width: 48,
};

fn wave(n: usize, step: f32) -> Vec<f32> {
    (0..n).map(|i| ((i + 1) as f32 * step).sin()).collect()
}

/// Returns test inputs for n rows: q, k, v and gates.
fn rows(n: usize) -> [Vec<f32>; 4] {
    let gates = wave(n * 2 * HEADS.values, 0.77);
    [
        wave(n * HEADS.key_row(), 0.31),
        wave(n * HEADS.key_row(), 0.47),
        wave(n * HEADS.value_row(), 0.23),
        gates.iter().map(|x| 0.6 + 0.35 * x).collect(),
    ]
}

fn input(given: &[Vec<f32>; 4]) -> DeltaRows<'_> {
    let [q, k, v, gates] = given;
    let heads = HEADS;
    DeltaRows {
        heads,
        q,
        k,
        v,
        gates,
    }
}

/// Returns a prompt of 20 tokens with two completions, followed by an independent sequence.
fn segments() -> [Segment; 4] {
    let segment = |start, len, prefix| Segment { start, len, prefix };
    [
        segment(0, 20, vec![]),
        segment(20, 3, vec![(0, 20)]),
        segment(23, 17, vec![(0, 20)]),
        segment(40, 2, vec![]),
    ]
}

/// Computes the reference result from the recurrence, in f64.
fn reference(given: &[Vec<f64>; 4]) -> Vec<f64> {
    let [q, k, v, gates] = given;
    let DeltaHeads {
        keys,
        values,
        key_width,
        value_width,
    } = HEADS;
    let previous = previous_rows(&segments());
    let mut states: Vec<Vec<f64>> = Vec::new();
    let mut out = vec![0.0; v.len()];
    for (row, previous) in previous.iter().enumerate() {
        let mut state = match previous {
            Some(row) => states[*row].clone(),
            None => vec![0.0; HEADS.state()],
        };
        for head in 0..values {
            let state = &mut state[head * key_width * value_width..][..key_width * value_width];
            let key = row * HEADS.key_row() + head * keys / values * key_width;
            let (q, k) = (&q[key..][..key_width], &k[key..][..key_width]);
            let at = row * HEADS.value_row() + head * value_width;
            let gate = 2 * row * values + head;
            let (decay, rate) = (gates[gate], gates[gate + values]);
            state.iter_mut().for_each(|s| *s *= decay);
            for j in 0..value_width {
                let read: f64 = (0..key_width)
                    .map(|i| state[i * value_width + j] * k[i])
                    .sum();
                let update = rate * (v[at + j] - read);
                for i in 0..key_width {
                    state[i * value_width + j] += k[i] * update;
                    out[at + j] += state[i * value_width + j] * q[i];
                }
            }
        }
        states.push(state);
    }
    out
}

fn wide(given: &[Vec<f32>; 4]) -> [Vec<f64>; 4] {
    given
        .each_ref()
        .map(|x| x.iter().map(|x| f64::from(*x)).collect())
}

#[test]
fn rows_are_those_of_the_definition() {
    let given = rows(42);
    let mut out = vec![0.0; 42 * HEADS.value_row()];
    forward(input(&given), &segments(), &mut out);
    for (found, want) in out.iter().zip(reference(&wide(&given))) {
        assert!(
            (f64::from(*found) - want).abs() < 1e-4 * (1.0 + want.abs()),
            "{found} {want}"
        );
    }
}

fn empty_state() -> Vec<f32> {
    vec![0.0; HEADS.state() + HEADS.saved_inputs()]
}

#[test]
fn rejected_tokens_leave_no_trace() {
    let given = rows(42);
    let mut whole = vec![0.0; 42 * HEADS.value_row()];
    forward(input(&given), &segments(), &mut whole);
    let (mut state, mut pieces) = (empty_state(), vec![0.0; whole.len()]);
    // Each pass begins after the accepted tokens of the one before, and so repeats the rejected ones.
    for (rows, accepted, tokens) in [
        (0..6, 0, 4),
        (2..5, 0, 2),
        (4..5, 1, 1),
        (5..10, 1, 4),
        (10..12, 4, 1),
        (11..20, 0, 0),
    ] {
        let mut runs = [DeltaSequence {
            rows: rows.clone(),
            state: &mut state,
            speculation: Speculation { accepted, tokens },
        }];
        advance(input(&given), &mut runs, &mut pieces);
        let floats = rows.start * HEADS.value_row()..rows.end * HEADS.value_row();
        assert_eq!(pieces[floats.clone()], whole[floats], "{rows:?}");
    }
}

#[test]
fn a_sequence_has_the_same_bits_in_pieces_and_at_every_level() {
    let given = rows(42);
    let mut whole = vec![0.0; 42 * HEADS.value_row()];
    forward(input(&given), &segments(), &mut whole);
    let mut pieces = vec![0.0; whole.len()];
    let (mut first, mut other) = (empty_state(), empty_state());
    for (rows, of_other) in [
        (0..7, 40..41),
        (7..8, 41..42),
        (8..20, 42..42),
        (20..23, 42..42),
    ] {
        let run = |rows, state| DeltaSequence {
            rows,
            state,
            speculation: Speculation::default(),
        };
        let mut runs = [run(rows, &mut first[..]), run(of_other, &mut other[..])];
        advance(input(&given), &mut runs, &mut pieces);
    }
    let width = HEADS.value_row();
    assert_eq!(pieces[..23 * width], whole[..23 * width]);
    assert_eq!(pieces[40 * width..], whole[40 * width..]);

    for level in SimdLevel::supported() {
        let mut found = vec![0.0; 20 * width];
        for head in 0..HEADS.values {
            let mut state = vec![0.0; HEADS.head_state()];
            let out = Shared::new(&mut found);
            run_rows(
                level,
                &input(&given).head(head),
                0..20,
                &mut state,
                Some(&out),
            );
        }
        assert_eq!(found, whole[..20 * width], "{level:?}");
    }
}

#[test]
fn gradients_are_those_of_the_definition() {
    let given = rows(42);
    let d_out = wave(42 * HEADS.value_row(), 1.3);
    let mut found = given.each_ref().map(|x| vec![f32::NAN; x.len()]);
    backward(
        input(&given),
        &segments(),
        &d_out,
        found.each_mut().map(|d| &mut d[..]),
    );
    let loss = |given: &[Vec<f64>; 4]| -> f64 {
        let out = reference(given);
        out.iter()
            .zip(&d_out)
            .map(|(out, d)| out * f64::from(*d))
            .sum()
    };
    let given = wide(&given);
    for (which, found) in found.iter().enumerate() {
        for at in (0..found.len()).step_by(found.len() / 23) {
            let moved = |by: f64| {
                let mut given = given.clone();
                given[which][at] += by;
                loss(&given)
            };
            let mut want = (moved(1e-5) - moved(-1e-5)) / 2e-5;
            // A decay's gradient is that of its logarithm.
            if which == 3 && at % (2 * HEADS.values) < HEADS.values {
                want *= given[which][at];
            }
            let error = (f64::from(found[at]) - want).abs();
            assert!(
                error < 1e-3 * (1.0 + want.abs()),
                "{which}[{at}]: {} {want}",
                found[at]
            );
        }
    }
}

#[test]
fn a_convolution_sees_the_last_tokens_and_its_gradient_reaches_them() {
    let (channels, taps) = (300, 4);
    let convolution = Convolution::new(&wave(channels * taps, 0.7), taps).with_silu();
    let (x, d_out) = (wave(42 * channels, 0.19), wave(42 * channels, 0.9));
    let previous = previous_rows(&segments());
    let run = |x: &[f32]| {
        let mut out = vec![0.0; x.len()];
        convolution.forward(x, &previous, &mut out);
        out
    };
    let out = run(&x);
    // The second token of the second completion depends on the completion's first token and on the
    // last two tokens of the prompt.
    let sum: f32 = [18, 19, 23, 24]
        .iter()
        .enumerate()
        .map(|(tap, row)| x[row * channels + 7] * ((7 * taps + tap + 1) as f32 * 0.7).sin())
        .sum();
    let want = sum / (1.0 + (-sum).exp());
    assert!((out[24 * channels + 7] - want).abs() < 1e-5);

    let (mut d, mut d_x) = (d_out.clone(), vec![0.0; x.len()]);
    convolution.backward(&x, &previous, &mut d, &mut d_x);
    let loss = |x: &[f32]| -> f64 {
        let products = run(x).into_iter().zip(&d_out);
        products
            .map(|(out, d)| f64::from(out) * f64::from(*d))
            .sum()
    };
    for at in [
        7,
        19 * channels + 299,
        18 * channels,
        22 * channels + 5,
        39 * channels,
    ] {
        let moved = |by: f32| {
            let mut x = x.clone();
            x[at] += by;
            loss(&x)
        };
        let want = (moved(1e-2) - moved(-1e-2)) / 2e-2;
        assert!(
            (f64::from(d_x[at]) - want).abs() < 2e-3 * (1.0 + want.abs()),
            "{at}"
        );
    }
}

#[test]
fn gates_and_their_gradient() {
    let decay = Decay {
        factor: vec![0.3, 2.0],
        bias: vec![1.0, -0.5],
    };
    let x = [0.4f32, -1.2, 0.9, 3.0];
    let run = |x: &[f32]| {
        let mut out = vec![0.0; 4];
        gates(&decay, x, &mut out);
        out
    };
    let found = run(&x);
    let softplus = |x: f32| x.exp().ln_1p();
    let want = [
        (-0.3 * softplus(1.4)).exp(),
        (-2.0 * softplus(-1.7)).exp(),
        1.0 / (1.0 + (-0.9f32).exp()),
        1.0 / (1.0 + (-3.0f32).exp()),
    ];
    let d = [0.7, -1.1, 0.4, 2.0];
    let mut d_x = [0.0; 4];
    gates_backward(&decay, &x, &found, &d, &mut d_x);
    for at in 0..4 {
        assert!((found[at] - want[at]).abs() < 1e-6);
        let moved = |by: f32| {
            let mut x = x;
            x[at] += by;
            let gate = run(&x)[at];
            if at < 2 { gate.ln() } else { gate }
        };
        let slope = (moved(1e-2) - moved(-1e-2)) / 2e-2;
        assert!((d_x[at] - d[at] * slope).abs() < 1e-3, "{at}");
    }
}
