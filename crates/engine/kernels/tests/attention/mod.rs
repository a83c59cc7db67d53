//! Compares attention with a computation in f64, and checks that every way to compute a row gives the same bits.

use tina_kernels::{SimdLevel, attention::*, matmul::MatrixUnit, simd_level};

use crate::floats::bits;

mod amx;

/// The head configurations and sliding windows to test.
const SHAPES: [(Heads, usize); 9] = [
    (shape(4, 2, 8), NO_WINDOW),
    (shape(9, 3, 64), NO_WINDOW),
    (shape(4, 4, 16), NO_WINDOW),
    (shape(7, 1, 80), NO_WINDOW),
    (shape(4, 1, 128), NO_WINDOW),
    (shape(3, 1, 20), NO_WINDOW),
    (shape(4, 2, 8), 19),
    (shape(5, 1, 24), 515),
    (shape(2, 1, 16), 70),
];

const LENGTHS: [usize; 8] = [1, 15, 16, 17, 31, 33, 100, 600];

const fn shape(queries: usize, keys: usize, width: usize) -> Heads {
    Heads {
        queries,
        keys,
        width,
    }
}

fn wave(n: usize, step: f32) -> Vec<f32> {
    (0..n)
        .map(|i| (i as f32 * step).sin() + 0.3 * (i as f32 * 0.011).cos())
        .collect()
}

fn own(start: usize, len: usize) -> Segment {
    Segment {
        start,
        len,
        prefix: Vec::new(),
    }
}

/// Selects rows of a matrix.
fn pick(m: &[f32], row: usize, rows: impl IntoIterator<Item = usize>) -> Vec<f32> {
    rows.into_iter()
        .flat_map(|r| m[r * row..(r + 1) * row].to_vec())
        .collect()
}

/// Returns the key rows that a query row attends to, in order.
fn seen(segments: &[Segment], row: usize, window: usize) -> Vec<usize> {
    let s = segments
        .iter()
        .find(|s| (s.start..s.start + s.len).contains(&row))
        .unwrap();
    let before = s.prefix.iter().flat_map(|(start, len)| *start..start + len);
    let all: Vec<usize> = before.chain(s.start..=row).collect();
    all[all.len().saturating_sub(window)..].to_vec()
}

fn naive(heads: Heads, q: &[f32], k: &[f32], v: &[f32], row: usize, seen: &[usize]) -> Vec<f64> {
    let width = heads.width;
    let mut out = Vec::new();
    for h in 0..heads.queries {
        let at = h / heads.group_size() * width;
        let q = &q[row * heads.query_row() + h * width..][..width];
        let score = |j: &usize| {
            let k = &k[j * heads.key_row() + at..][..width];
            let terms = q.iter().zip(k).map(|(a, b)| f64::from(*a) * f64::from(*b));
            terms.sum::<f64>() / (width as f64).sqrt()
        };
        let s: Vec<f64> = seen.iter().map(score).collect();
        let max = s.iter().cloned().fold(f64::NEG_INFINITY, f64::max);
        let e: Vec<f64> = s.iter().map(|s| (s - max).exp()).collect();
        let sum: f64 = e.iter().sum();
        for d in 0..width {
            let value = |j: usize| f64::from(v[j * heads.key_row() + at + d]);
            out.push(seen.iter().zip(&e).map(|(j, e)| e / sum * value(*j)).sum());
        }
    }
    out
}

/// Builds a packed batch whose prompts end on and near page boundaries. The last prefix tree has
/// nested branches.
fn pass() -> (usize, Vec<Segment>) {
    let mut segments = Vec::new();
    let mut at = 0;
    for (prompt, completions) in [
        (5, vec![3, 20]),
        (16, vec![1, 16, 17]),
        (33, vec![40, 2]),
        (70, vec![]),
    ] {
        let prefix = vec![(at, prompt)];
        segments.push(own(at, prompt));
        at += prompt;
        for len in completions {
            segments.push(Segment {
                start: at,
                len,
                prefix: prefix.clone(),
            });
            at += len;
        }
    }
    let root = at;
    segments.push(own(root, 37));
    for (len, prefix) in [
        (20, vec![(root, 30)]),
        (9, vec![(root, 30), (root + 37, 3)]),
        (18, vec![(root, 30), (root + 37, 3), (root + 57, 8)]),
        (1, vec![(root, 2)]),
    ] {
        let start = segments.last().map_or(0, |last| last.start + last.len);
        segments.push(Segment { start, len, prefix });
        at = start + len;
    }
    (at, segments)
}

struct Inputs {
    window: usize,
    q: Vec<f32>,
    k: Vec<f32>,
    v: Vec<f32>,
}

fn inputs(heads: Heads, rows: usize, window: usize) -> Inputs {
    Inputs {
        window,
        q: wave(rows * heads.query_row(), 0.7),
        k: wave(rows * heads.key_row(), 0.43),
        v: wave(rows * heads.key_row(), 1.3),
    }
}

impl Inputs {
    fn forward(&self, heads: Heads, segments: &[Segment]) -> Vec<f32> {
        let mut out = vec![f32::NAN; self.q.len()];
        forward(self.all(heads, segments), &mut out, None);
        out
    }

    fn all<'a>(&'a self, heads: Heads, segments: &'a [Segment]) -> AttentionRows<'a> {
        AttentionRows {
            heads,
            q: &self.q,
            k: &self.k,
            v: &self.v,
            segments,
            window: self.window,
        }
    }

    fn rows(&self, heads: Heads, rows: &[usize]) -> Self {
        Self {
            window: self.window,
            q: pick(&self.q, heads.query_row(), rows.iter().copied()),
            k: pick(&self.k, heads.key_row(), rows.iter().copied()),
            v: pick(&self.v, heads.key_row(), rows.iter().copied()),
        }
    }
}

#[test]
fn rows_see_their_prompt_and_their_own_past_only() {
    for (heads, window) in SHAPES {
        let (rows, segments) = pass();
        let x = inputs(heads, rows, window);
        let out = x.forward(heads, &segments);
        for row in 0..rows {
            let want = naive(heads, &x.q, &x.k, &x.v, row, &seen(&segments, row, window));
            for (a, b) in out[row * heads.query_row()..].iter().zip(want) {
                assert!(
                    (f64::from(*a) - b).abs() < 1e-5,
                    "{heads:?} row {row}: {a} against {b}"
                );
            }
        }
    }
}

#[test]
fn long_rows_are_right_across_chunks() {
    let heads = shape(3, 1, 16);
    let x = inputs(heads, 1100, NO_WINDOW);
    let out = x.forward(heads, &[own(0, 1100)]);
    for row in [511, 512, 513, 1023, 1024, 1099] {
        let all: Vec<usize> = (0..=row).collect();
        let want = naive(heads, &x.q, &x.k, &x.v, row, &all);
        for (a, b) in out[row * heads.query_row()..].iter().zip(want) {
            assert!(
                (f64::from(*a) - b).abs() < 1e-5,
                "row {row}: {a} against {b}"
            );
        }
    }
}

#[test]
fn a_completion_after_a_shared_prompt_has_the_bits_it_has_alone() {
    for (heads, window) in SHAPES {
        let (rows, segments) = pass();
        let x = inputs(heads, rows, window);
        let out = x.forward(heads, &segments);
        for s in &segments {
            let whole = seen(&segments, s.start + s.len - 1, NO_WINDOW);
            let alone = x.rows(heads, &whole).forward(heads, &[own(0, whole.len())]);
            let want = pick(&out, heads.query_row(), whole);
            assert_eq!(bits(&alone), bits(&want), "{heads:?} {s:?}");
        }
    }
}

#[test]
fn one_by_one_and_in_chunks_over_pages_gives_the_bits_of_a_pass() {
    let cases = SHAPES.map(|shape| [KvDtype::F32, KvDtype::F16].map(|dtype| (shape, dtype)));
    for ((heads, window), dtype) in cases.into_iter().flatten() {
        for len in LENGTHS.into_iter().chain([1050]) {
            let (row, key_row) = (heads.query_row(), heads.key_row());
            let mut x = inputs(heads, len, window);
            dtype.round(&mut x.k);
            dtype.round(&mut x.v);
            let want = bits(&x.forward(heads, &[own(0, len)]));
            let mut pages = Pages::new(heads, dtype, 2, 4);
            let mut table: Vec<u32> = Vec::new();
            while table.len() * PAGE < len {
                table.extend(pages.grow().rev());
            }
            let mut out = vec![0.0; len * row];
            for i in 0..len {
                let keys = i * key_row..(i + 1) * key_row;
                write(&mut pages, 1, &table, i, &x.k[keys.clone()], &x.v[keys]);
                let span = Span {
                    start: 0,
                    len: 1,
                    first: i,
                    table: &table,
                    window,
                };
                let queries = i * row..(i + 1) * row;
                attend(
                    &pages,
                    1,
                    &[span],
                    &x.q[queries.clone()],
                    &mut out[queries],
                    None,
                );
            }
            assert_eq!(bits(&out), want, "{heads:?}: one by one, {len}");
            for chunk in [1, 7, 16, 37, 512] {
                if chunk == 1 && len > 100 {
                    continue;
                }
                let mut out = vec![0.0; len * row];
                for first in (0..len).step_by(chunk) {
                    let n = chunk.min(len - first);
                    let keys = first * key_row..(first + n) * key_row;
                    write(&mut pages, 0, &table, first, &x.k[keys.clone()], &x.v[keys]);
                    let span = Span {
                        start: 0,
                        len: n,
                        first,
                        table: &table,
                        window,
                    };
                    let queries = first * row..(first + n) * row;
                    attend(
                        &pages,
                        0,
                        &[span],
                        &x.q[queries.clone()],
                        &mut out[queries],
                        None,
                    );
                }
                assert_eq!(bits(&out), want, "{heads:?}: in chunks of {chunk}, {len}");
            }
        }
    }
}

#[test]
fn an_f16_cache_is_half_as_large_and_gives_the_same_bits_at_every_level() {
    let heads = shape(4, 2, 24);
    let bytes = |dtype| Pages::page_bytes(heads, dtype, 3);
    assert_eq!(2 * bytes(KvDtype::F16), bytes(KvDtype::F32));
    let mut x = inputs(heads, 21, NO_WINDOW);
    KvDtype::F16.round(&mut x.k);
    KvDtype::F16.round(&mut x.v);
    let want = bits(&x.forward(heads, &[own(0, 21)]));
    let mut pages = Pages::new(heads, KvDtype::F16, 1, 4);
    let all: Vec<u32> = pages.grow().collect();
    let (written, table) = all.split_at(2);
    write(&mut pages, 0, written, 0, &x.k, &x.v);
    for i in 0..21 {
        pages.copy_position((written[i / PAGE], i % PAGE), (table[i / PAGE], i % PAGE));
    }
    let span = Span {
        start: 0,
        len: 21,
        first: 0,
        table,
        window: NO_WINDOW,
    };
    for level in SimdLevel::supported() {
        let mut out = vec![0.0; x.q.len()];
        attend_at(level, &pages, 0, &[span], &x.q, &mut out, None);
        assert_eq!(bits(&out), want, "{level:?}");
    }
}

#[test]
fn levels_give_the_same_bits() {
    for (heads, window) in SHAPES {
        let (rows, mut segments) = pass();
        segments.push(own(rows, 530));
        let rows = rows + 530;
        let x = inputs(heads, rows, window);
        let want = bits(&x.forward(heads, &segments));
        for lower in [SimdLevel::Portable, SimdLevel::Avx2] {
            if lower < simd_level() {
                let mut out = vec![0.0; x.q.len()];
                forward_at(lower, x.all(heads, &segments), &mut out, None);
                assert_eq!(bits(&out), want, "{heads:?} {lower:?}");
            }
        }
    }
}

#[test]
fn what_stands_beyond_a_sequence_is_never_looked_at() {
    let heads = shape(4, 2, 24);
    // The longer sequence takes the path that copies blocks of keys and values.
    for len in [21, 261] {
        let x = inputs(heads, len, NO_WINDOW);
        let want = bits(&x.forward(heads, &[own(0, len)]));
        let mut pages = Pages::new(heads, KvDtype::F32, 1, 32);
        let table: Vec<u32> = pages.grow().collect();
        let poison = vec![f32::NAN; 32 * PAGE * heads.key_row()];
        write(&mut pages, 0, &table, 0, &poison, &poison);
        write(&mut pages, 0, &table, 0, &x.k, &x.v);
        let mut out = vec![0.0; x.q.len()];
        let span = Span {
            start: 0,
            len,
            first: 0,
            table: &table,
            window: NO_WINDOW,
        };
        attend_at(simd_level(), &pages, 0, &[span], &x.q, &mut out, None);
        assert_eq!(bits(&out), want);
    }
}

/// Returns the gradients with respect to q, k and v, using `probe` as the gradient of the attention
/// output.
fn gradients(
    x: &Inputs,
    heads: Heads,
    segments: &[Segment],
    probe: &[f32],
    how: (SimdLevel, usize),
) -> [Vec<f32>; 3] {
    gradients_on(None, x, heads, segments, probe, how)
}

fn gradients_on(
    unit: Option<MatrixUnit>,
    x: &Inputs,
    heads: Heads,
    segments: &[Segment],
    probe: &[f32],
    how: (SimdLevel, usize),
) -> [Vec<f32>; 3] {
    let rows = x.q.len() / heads.query_row();
    let (mut out, mut stats) = (vec![0.0; x.q.len()], vec![0.0; rows * heads.stats_row()]);
    forward(x.all(heads, segments), &mut out, Some(&mut stats));
    let mut d = [&x.q, &x.k, &x.v].map(|m| vec![f32::NAN; m.len()]);
    let to = d.each_mut().map(|d| &mut d[..]);
    let (level, threads) = how;
    let rows = x.all(heads, segments);
    backward_at(level, unit, threads, rows, &out, &stats, probe, to);
    d
}

/// Writes keys and values to a sequence, from position `first` on.
fn write(pages: &mut Pages, layer: usize, table: &[u32], first: usize, k: &[f32], v: &[f32]) {
    let span = Span {
        start: 0,
        len: k.len() / pages.heads().key_row(),
        first,
        table,
        window: NO_WINDOW,
    };
    pages.write(layer, &PageWrites::new(&[span]), k, v);
}

/// Computes reference gradients in f64.
fn naive_gradients(x: &Inputs, heads: Heads, segments: &[Segment], probe: &[f32]) -> [Vec<f64>; 3] {
    let (width, query_row, key_row) = (heads.width, heads.query_row(), heads.key_row());
    let mut d = [&x.q, &x.k, &x.v].map(|m| vec![0f64; m.len()]);
    let dot = |a: &[f32], b: &[f32]| -> f64 {
        a.iter()
            .zip(b)
            .map(|(a, b)| f64::from(*a) * f64::from(*b))
            .sum()
    };
    let scale = 1.0 / (width as f64).sqrt();
    for row in 0..x.q.len() / query_row {
        let seen = seen(segments, row, x.window);
        for h in 0..heads.queries {
            let at = row * query_row + h * width;
            let key = |j: usize| j * key_row + h / heads.group_size() * width;
            let (q, d_out) = (&x.q[at..at + width], &probe[at..at + width]);
            let s: Vec<f64> = seen
                .iter()
                .map(|j| dot(q, &x.k[key(*j)..key(*j) + width]) * scale)
                .collect();
            let max = s.iter().cloned().fold(f64::NEG_INFINITY, f64::max);
            let sum: f64 = s.iter().map(|s| (s - max).exp()).sum();
            let p: Vec<f64> = s.iter().map(|s| (s - max).exp() / sum).collect();
            let d_p: Vec<f64> = seen
                .iter()
                .map(|j| dot(d_out, &x.v[key(*j)..key(*j) + width]))
                .collect();
            let mean: f64 = p.iter().zip(&d_p).map(|(p, d)| p * d).sum();
            for (i, j) in seen.iter().enumerate() {
                let d_s = p[i] * (d_p[i] - mean) * scale;
                for c in 0..width {
                    d[0][at + c] += d_s * f64::from(x.k[key(*j) + c]);
                    d[1][key(*j) + c] += d_s * f64::from(q[c]);
                    d[2][key(*j) + c] += p[i] * f64::from(d_out[c]);
                }
            }
        }
    }
    d
}

#[test]
fn gradients_equal_those_in_f64_however_they_are_shared_out() {
    compare_gradients_with_f64(|_| true);
}

#[test]
fn rows_without_a_gradient_are_skipped_without_changing_the_result() {
    compare_gradients_with_f64(|row| row % 7 == 2 || row % 50 > 40);
}

fn compare_gradients_with_f64(has_gradient: fn(usize) -> bool) {
    for (heads, window) in SHAPES {
        let (rows, mut segments) = pass();
        let long = 530 * usize::from([16, 24].contains(&heads.width));
        if long > 0 {
            segments.push(own(rows, long));
            segments.push(Segment {
                start: rows + long,
                len: 40,
                prefix: vec![(rows, long)],
            });
        }
        let rows = rows + long + 40 * usize::from(long > 0);
        let x = inputs(heads, rows, window);
        let mut probe = wave(x.q.len(), 0.9);
        for (row, values) in probe.chunks_mut(heads.query_row()).enumerate() {
            if !has_gradient(row) {
                values.fill(0.0);
            }
        }
        let got = gradients(&x, heads, &segments, &probe, (simd_level(), 1));
        let want = naive_gradients(&x, heads, &segments, &probe);
        for (got, want) in got.iter().zip(&want) {
            for (i, (a, b)) in got.iter().zip(want).enumerate() {
                let error = (f64::from(*a) - b).abs();
                assert!(
                    error < 2e-5 * (1.0 + b.abs()),
                    "{heads:?} {i}: {a} against {b}"
                );
            }
        }
        for how in [
            (simd_level(), 1000),
            (simd_level(), 24),
            (SimdLevel::Avx2, 1),
            (SimdLevel::Portable, 1000),
        ] {
            if how.0 < simd_level() && heads.width > 64 {
                continue;
            }
            let again = gradients(&x, heads, &segments, &probe, how);
            for (a, b) in got.iter().zip(&again) {
                assert_eq!(bits(a), bits(b), "{heads:?} {how:?}");
            }
        }
    }
}

#[test]
fn gradients_of_a_branch_whose_window_has_left_its_prefix_equal_those_in_f64() {
    // The branch leaves the first segment after 10 tokens, and its window soon contains none of
    // them. Heads of this width fill more than one panel.
    let heads = shape(2, 1, 80);
    let branch = Segment {
        start: 300,
        len: 250,
        prefix: vec![(0, 10)],
    };
    let segments = [own(0, 300), branch];
    let x = inputs(heads, 550, 20);
    let probe = wave(x.q.len(), 0.9);

    let got = gradients(&x, heads, &segments, &probe, (simd_level(), 1));
    let want = naive_gradients(&x, heads, &segments, &probe);
    for (got, want) in got.iter().flatten().zip(want.iter().flatten()) {
        let error = (f64::from(*got) - want).abs();
        assert!(error < 2e-5 * (1.0 + want.abs()), "{got} against {want}");
    }
}

#[test]
fn gradients_equal_finite_differences() {
    let heads = shape(4, 2, 8);
    let (rows, segments) = pass();
    let x = inputs(heads, rows, NO_WINDOW);
    let probe = wave(x.q.len(), 0.9);
    let got = gradients(&x, heads, &segments, &probe, (simd_level(), 1));
    let loss = |x: &Inputs| -> f64 {
        let out = x.forward(heads, &segments);
        out.iter()
            .zip(&probe)
            .map(|(o, p)| f64::from(*o) * f64::from(*p))
            .sum()
    };
    let h = 1e-2f32;
    for i in (0..x.k.len()).step_by(397) {
        for which in 0..3 {
            let nudged = |by: f32| {
                let mut x = Inputs {
                    window: x.window,
                    q: x.q.clone(),
                    k: x.k.clone(),
                    v: x.v.clone(),
                };
                [&mut x.q, &mut x.k, &mut x.v][which][i] += by;
                loss(&x)
            };
            let want = ((nudged(h) - nudged(-h)) / (2.0 * f64::from(h))) as f32;
            let got = got[which][i];
            assert!(
                (got - want).abs() < 5e-3 * (1.0 + want.abs()),
                "{which} {i}: {got} against {want}"
            );
        }
    }
}
