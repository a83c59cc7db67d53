//! Compares matmuls with a computation in f64, and with scalar references bit for bit.

use half::bf16;
use tina_kernels::{
    SimdLevel,
    blocks::{BLOCK, Bits, Blocks},
    matmul::*,
    simd_level, thread_pool,
};

use crate::floats::{bits, values};

fn coarse(values: &[f32]) -> Vec<f32> {
    values.iter().map(|v| bf16::from_f32(*v).to_f32()).collect()
}

/// Test shapes as (rows, K, N). They cover full and partial tiles, one panel and many, K larger
/// than a cache block, and odd K.
const SHAPES: [(usize, usize, usize); 14] = [
    (1, 3, 5),
    (8, 64, 48),
    (9, 33, 50),
    (3, 1, 1),
    (7, 2501, 17),
    (5, 4097, 33),
    (100, 576, 192),
    (97, 40, 64),
    (3, 16, 1),
    (4, 64, 200),
    (17, 2, 100),
    (53, 31, 16),
    (30, 30, 32),
    (2, 128, 99),
];

/// The inputs for every term of the epilogue.
struct Extras {
    bias: Vec<f32>,
    lora_hidden: Vec<f32>,
    stride: usize,
    b: Packed,
    add: Vec<f32>,
}

impl Extras {
    const RANK: usize = 5;

    fn new(rows: usize, columns: usize) -> Self {
        let stride = Self::RANK + 2;
        Self {
            bias: values(columns, 21),
            lora_hidden: values(rows * stride, 22),
            stride,
            b: Packed::direct(&values(Self::RANK * columns, 23), Self::RANK, columns),
            add: values(rows * columns, 24),
        }
    }

    fn epilogue(&self, row: usize, rows: usize) -> Epilogue<'_> {
        let n = self.bias.len();
        Epilogue {
            bias: Some(&self.bias),
            lora: Some(LoraTerm {
                lora_hidden: &self.lora_hidden[row * self.stride..(row + rows) * self.stride],
                stride: self.stride,
                b: &self.b,
            }),
            add: Addend::Rows(&self.add[row * n..(row + rows) * n]),
        }
    }

    /// Applies the epilogue to one sum with scalar operations.
    fn follow(&self, row: usize, column: usize, mut sum: f32) -> f32 {
        let mut b = vec![0f32; Self::RANK];
        self.b.column(column, &mut b);
        sum += self.bias[column];
        for (hidden, b) in self.lora_hidden[row * self.stride..].iter().zip(&b) {
            sum = hidden.mul_add(*b, sum);
        }
        sum + self.add[row * self.bias.len() + column]
    }

    fn at(&self, row: usize, column: usize) -> f64 {
        let mut b = vec![0f32; Self::RANK];
        self.b.column(column, &mut b);
        let hidden = &self.lora_hidden[row * self.stride..];
        let lora: f64 = hidden
            .iter()
            .zip(&b)
            .map(|(x, b)| f64::from(*x) * f64::from(*b))
            .sum();
        f64::from(self.bias[column]) + lora + f64::from(self.add[row * self.bias.len() + column])
    }
}

#[test]
fn matmuls_equal_f64_at_every_level_for_both_packings() {
    for ((m, k, n), format) in SHAPES.iter().flat_map(|s| FORMATS.map(|f| (*s, f))) {
        let (mut x, mut w) = (values(m * k, 1), values(k * n, 2));
        if matches!(format, WeightFormat::Bf16 | WeightFormat::Amx) {
            (x, w) = (coarse(&x), coarse(&w));
        }
        let w_t: Vec<f32> = (0..n * k).map(|i| w[(i % k) * n + i / k]).collect();
        let extras = Extras::new(m, n);
        for level in levels_of(format) {
            let mut out = vec![f32::NAN; m * n];
            let packed = FrozenMatrix::direct(&w, k, n, format);
            matmul_at(
                level,
                MatmulInput::F32(&x),
                &packed,
                &mut out,
                extras.epilogue(0, m),
            );
            for (r, c) in (0..m).flat_map(|r| (0..n).map(move |c| (r, c))) {
                let want: f64 = (0..k)
                    .map(|i| f64::from(x[r * k + i]) * f64::from(w[i * n + c]))
                    .sum();
                let error = (f64::from(out[r * n + c]) - want - extras.at(r, c)).abs();
                let tolerance = match format {
                    WeightFormat::F32 | WeightFormat::Bf16 => 1e-4,
                    // The LoRA term's input is rounded to bf16, too.
                    WeightFormat::Amx => 2e-3,
                    WeightFormat::Blocks => 5e-3,
                    // The error of one product has a standard deviation of 5e-4.
                    WeightFormat::Int8 => 3e-3 * (k as f64).sqrt(),
                };
                assert!(
                    error < tolerance,
                    "{m} {k} {n} {format:?} {level:?}: {error}"
                );
            }
            let mut again = vec![0f32; m * n];
            let packed = FrozenMatrix::transposed(&w_t, n, k, format);
            matmul_at(
                level,
                MatmulInput::F32(&x),
                &packed,
                &mut again,
                extras.epilogue(0, m),
            );
            assert_eq!(bits(&out), bits(&again));
        }
    }
}

const FORMATS: [WeightFormat; 5] = [
    WeightFormat::F32,
    WeightFormat::Bf16,
    WeightFormat::Blocks,
    WeightFormat::Int8,
    WeightFormat::Amx,
];

/// The SIMD levels of this machine that support a weight format.
fn levels_of(format: WeightFormat) -> impl Iterator<Item = SimdLevel> {
    SimdLevel::supported()
        .filter(move |level| format != WeightFormat::Bf16 || *level == SimdLevel::Avx512Bf16)
}

#[test]
fn a_row_alone_has_the_bits_it_has_in_any_batch() {
    for format in FORMATS {
        for (k, n) in [(67, 100), (130, 16), (65, 20), (64, 48)] {
            let (x, w) = (values(70 * k, 3), values(k * n, 4));
            let w = FrozenMatrix::direct(&w, k, n, format);
            let extras = Extras::new(70, n);
            for level in levels_of(format) {
                let rows = |first: usize, m: usize| {
                    let mut out = vec![0f32; m * n];
                    let x = MatmulInput::F32(&x[first * k..(first + m) * k]);
                    matmul_at(level, x, &w, &mut out, extras.epilogue(first, m));
                    bits(&out)
                };
                let alone: Vec<u32> = (0..70).flat_map(|r| rows(r, 1)).collect();
                for m in 1..=70 {
                    let first = 70 - m;
                    assert_eq!(rows(first, m), alone[first * n..], "{m} {k} {n} {level:?}");
                }
            }
        }
    }
}

#[test]
fn matmuls_in_one_loop_give_the_bits_of_separate_ones_with_any_number_of_threads() {
    const COLUMNS: [usize; 3] = [700, 16, 70];
    let threads_before = thread_pool::max_threads();
    for format in FORMATS {
        if !levels_of(format).any(|level| level == simd_level()) {
            continue;
        }
        // With few threads, tasks join columns in the last shape, whose x is larger than a cache block.
        for (m, k) in [(1, 600), (13, 2100), (42, 577), (205, 64), (89, 1130)] {
            let x = values(m * k, 3);
            let x = MatmulInput::F32(&x);
            // A matrix of another kind needs its own conversion of x.
            let formats = [
                format,
                format,
                if m == 42 { WeightFormat::F32 } else { format },
            ];
            let weights: [_; 3] = std::array::from_fn(|i| {
                FrozenMatrix::direct(&values(k * COLUMNS[i], 4), k, COLUMNS[i], formats[i])
            });
            let extras = COLUMNS.map(|n| Extras::new(m, n));

            thread_pool::set_max_threads(1);
            let mut want = COLUMNS.map(|n| vec![f32::NAN; m * n]);
            for i in 0..3 {
                matmul(x, &weights[i], &mut want[i], extras[i].epilogue(0, m));
            }

            for threads in [2, 3, 64] {
                thread_pool::set_max_threads(threads);
                let mut got = COLUMNS.map(|n| vec![f32::NAN; m * n]);
                let mut projections = Vec::new();
                for ((w, out), extras) in weights.iter().zip(&mut got).zip(&extras) {
                    let epilogue = extras.epilogue(0, m);
                    projections.push(Projection { w, out, epilogue });
                }
                project_all(x, &mut projections, 1.0);
                assert_eq!(
                    bits(&got.concat()),
                    bits(&want.concat()),
                    "{format:?} {m} {threads}"
                );
            }
        }
    }
    thread_pool::set_max_threads(threads_before);
}

#[test]
fn fused_multiply_adds_give_the_scalar_bits_at_every_level() {
    for (m, k, n) in SHAPES {
        let (x, w) = (values(m * k, 5), values(k * n, 6));
        let packed = FrozenMatrix::direct(&w, k, n, WeightFormat::F32);
        let extras = Extras::new(m, n);
        let mut want = vec![0f32; m * n];
        for (r, c) in (0..m).flat_map(|r| (0..n).map(move |c| (r, c))) {
            let sum = (0..k).fold(0f32, |a, i| x[r * k + i].mul_add(w[i * n + c], a));
            want[r * n + c] = extras.follow(r, c, sum);
        }
        for level in SimdLevel::supported() {
            let mut out = vec![0f32; m * n];
            matmul_at(
                level,
                MatmulInput::F32(&x),
                &packed,
                &mut out,
                extras.epilogue(0, m),
            );
            assert_eq!(bits(&out), bits(&want), "{m} {k} {n} {level:?}");
        }
    }
}

/// Emulates one step of the bf16 dot-product instruction, which adds the odd product first and
/// rounds each sum to nearest.
fn dot_step(sum: f32, x: [f32; 2], w: [f32; 2]) -> f32 {
    x[0].mul_add(w[0], x[1].mul_add(w[1], sum))
}

#[test]
fn the_dot_product_gives_its_scalar_reference_bits() {
    let level = SimdLevel::Avx512Bf16;
    if SimdLevel::supported().all(|l| l != level) {
        return;
    }
    for (m, k, n) in SHAPES {
        let (x, w) = (coarse(&values(m * k, 7)), coarse(&values(k * n, 8)));
        let packed = FrozenMatrix::direct(&w, k, n, WeightFormat::Bf16);
        let mut out = vec![0f32; m * n];
        matmul_at(
            level,
            MatmulInput::F32(&x),
            &packed,
            &mut out,
            Epilogue::default(),
        );
        for (r, c) in (0..m).flat_map(|r| (0..n).map(move |c| (r, c))) {
            let mut sum = 0f32;
            for i in (0..k).step_by(2) {
                let pair =
                    |at: &dyn Fn(usize) -> f32| [at(i), if i + 1 < k { at(i + 1) } else { 0.0 }];
                sum = dot_step(sum, pair(&|i| x[r * k + i]), pair(&|i| w[i * n + c]));
            }
            assert_eq!(sum.to_bits(), out[r * n + c].to_bits(), "{m} {k} {n}");
        }
    }
}

#[test]
fn a_processor_without_bf16_dot_products_rejects_bf16_matmuls() {
    let w = FrozenMatrix::direct(&[1.0; 32], 2, 16, WeightFormat::Bf16);
    let run = || {
        let (x, mut out) = ([1.0; 2], [0.0; 16]);
        matmul_at(
            SimdLevel::Portable,
            MatmulInput::F32(&x),
            &w,
            &mut out,
            Epilogue::default(),
        );
    };
    let refused = std::panic::catch_unwind(run).unwrap_err();
    let message = refused.downcast_ref::<&str>();
    assert_eq!(
        message,
        Some(&"matmul: this processor has no bf16 dot products")
    );
}

#[test]
fn bf16_inputs_and_f32_inputs_rounded_to_bf16_give_the_same_bits() {
    let (m, k, n) = (13, 35, 70);
    let x = values(m * k, 9);
    let rounded: Vec<bf16> = x.iter().map(|v| bf16::from_f32(*v)).collect();
    for format in FORMATS {
        let w = FrozenMatrix::direct(&values(k * n, 10), k, n, format);
        for level in levels_of(format) {
            let (mut a, mut b) = (vec![0f32; m * n], vec![0f32; m * n]);
            let x = coarse(&x);
            matmul_at(level, MatmulInput::F32(&x), &w, &mut a, Epilogue::default());
            matmul_at(
                level,
                MatmulInput::Bf16(&rounded),
                &w,
                &mut b,
                Epilogue::default(),
            );
            assert_eq!(bits(&a), bits(&b));
        }
    }
}

/// Builds a quantized `[columns, inner]` matrix with positive and negative scales, whose stored
/// integers cover their full range.
fn blocks(columns: usize, inner: usize, bits: Bits) -> Blocks {
    let count = columns * inner / BLOCK;
    let half = |v: f32| half::f16::from_f32(v);
    let scales = values(2 * count, 31);
    let scales = scales.as_chunks::<2>().0.iter().map(|s| match bits {
        Bits::Four => [half(s[0]), half(s[1])],
        Bits::Eight => [half(s[0] / 16.0), half::f16::ZERO],
    });
    let level = |v: f32| match bits {
        Bits::Four => ((v + 0.5) * 15.99) as i8,
        Bits::Eight => (v * 255.9).round() as i8,
    };
    Blocks {
        rows: columns,
        inner,
        bits,
        scales: scales.collect(),
        levels: values(columns * inner, 32).into_iter().map(level).collect(),
    }
}

/// One column of a quantized matrix: the scale and offset of each block, and the quantized
/// integers.
struct Column {
    scales: Vec<[f32; 2]>,
    levels: Vec<i64>,
    /// The largest integer that activations are quantized to when they are multiplied by this
    /// column.
    largest: f32,
}

impl Column {
    fn stored(w: &Blocks, n: usize) -> Self {
        let blocks = w.inner / BLOCK;
        let scales = &w.scales[n * blocks..(n + 1) * blocks];
        let levels = &w.levels[n * w.inner..(n + 1) * w.inner];
        Self {
            scales: scales.iter().map(|s| s.map(half::f16::to_f32)).collect(),
            levels: levels.iter().map(|l| i64::from(*l)).collect(),
            largest: 32_767.0,
        }
    }

    /// Quantizes float weights to integers of magnitude up to 8,191, with a quantization step that
    /// is a power of two.
    fn rounded(w: &[f32]) -> Self {
        let step = |w: &[f32]| {
            let most = w.iter().fold(0f32, |most, w| most.max(w.abs()));
            let step = (most.log2().floor() - 12.0).exp2();
            if most / step > 8_191.0 {
                2.0 * step
            } else {
                step
            }
        };
        let scales: Vec<f32> = w.chunks(BLOCK).map(step).collect();
        let level = |(i, w): (usize, &f32)| (w / scales[i / BLOCK]).round_ties_even() as i64;
        Self {
            levels: w.iter().enumerate().map(level).collect(),
            scales: scales.into_iter().map(|d| [d, 0.0]).collect(),
            largest: 8_191.0,
        }
    }

    /// Quantizes float weights for W8A8, where each block's largest magnitude becomes 127.
    fn bytes(w: &[f32]) -> Self {
        let step = |w: &[f32]| w.iter().fold(0f32, |most, w| most.max(w.abs())) / 127.0;
        let scales: Vec<f32> = w.chunks(BLOCK).map(step).collect();
        let level =
            |(i, w): (usize, &f32)| (w * scales[i / BLOCK].recip()).round_ties_even() as i64;
        Self {
            levels: w.iter().enumerate().map(level).collect(),
            scales: scales.into_iter().map(|d| [d, 0.0]).collect(),
            largest: 127.0,
        }
    }

    /// The reference dot product of a row with this column: an integer sum over each block of 32,
    /// which is then scaled.
    fn dot(&self, x: &[f32]) -> f32 {
        let blocks = x.chunks(BLOCK).zip(self.levels.chunks(BLOCK));
        blocks
            .zip(&self.scales)
            .fold(0f32, |sum, ((x, w), [d, m])| {
                let most = x.iter().fold(0f32, |most, x| most.max(x.abs()));
                let inverse = self.largest / most;
                let level = |x: &f32| (x * inverse).round_ties_even() as i64;
                let x: Vec<i64> = x.iter().map(level).collect();
                let dot: i64 = x.iter().zip(w).map(|(x, w)| x * w).sum();
                assert!(i32::try_from(dot).is_ok());
                let scale = most / self.largest;
                let sum = (dot as f32).mul_add(d * scale, sum);
                m.mul_add(scale * x.iter().sum::<i64>() as f32, sum)
            })
    }
}

/// Checks that a quantized matmul is bit-identical to the reference at every SIMD level, and within
/// `tolerance` of the float matmul.
fn check_blocks(
    k: usize,
    columns: &[Column],
    packed: &FrozenMatrix,
    dense: &[f32],
    tolerance: f64,
) {
    let n = columns.len();
    assert_eq!((packed.inner(), packed.columns()), (k, n));
    for m in [1, 3, 7, 50] {
        let (x, extras) = (values(m * k, 33), Extras::new(m, n));
        let mut want = vec![0f32; m * n];
        for (r, c) in (0..m).flat_map(|r| (0..n).map(move |c| (r, c))) {
            let x = &x[r * k..(r + 1) * k];
            let sum = columns[c].dot(x);
            let terms = x.iter().zip(&dense[c * k..(c + 1) * k]);
            let exact: f64 = terms.map(|(x, w)| f64::from(*x) * f64::from(*w)).sum();
            let error = (f64::from(sum) - exact).abs();
            assert!(error < tolerance, "{m} {k} {n}: {error}");
            want[r * n + c] = extras.follow(r, c, sum);
        }
        for level in SimdLevel::supported() {
            let mut out = vec![f32::NAN; m * n];
            matmul_at(
                level,
                MatmulInput::F32(&x),
                packed,
                &mut out,
                extras.epilogue(0, m),
            );
            assert_eq!(bits(&out), bits(&want), "{m} {k} {n} {level:?}");
        }
    }
}

#[test]
fn matrices_in_blocks_give_the_scalar_reference_bits_at_every_level() {
    for (k, n) in [(32, 5), (96, 48), (1056, 33)] {
        for (bits_of_a_level, bytes) in [(Bits::Four, 20), (Bits::Eight, 36)] {
            let w = blocks(n, k, bits_of_a_level);
            let dense: Vec<f32> = (0..n * k).map(|i| w.weight(i)).collect();
            let packed = FrozenMatrix::from_blocks(&w);
            let columns: Vec<Column> = (0..n).map(|c| Column::stored(&w, c)).collect();
            check_blocks(k, &columns, &packed, &dense, 1e-2);
            let mut column = vec![0f32; k];
            for c in 0..n {
                packed.column(c, &mut column);
                assert_eq!(bits(&column), bits(&dense[c * k..(c + 1) * k]));
            }
            assert_eq!(packed.bytes(), n.div_ceil(16) * 16 * k / BLOCK * bytes);
        }
    }
    // Float weights are quantized when packed. K = 70 leaves a partial last block.
    for (k, n) in [(70, 20), (1056, 33), (2100, 55)] {
        let w = values(k * n, 34);
        let transposed: Vec<f32> = (0..n * k).map(|i| w[i % k * n + i / k]).collect();
        let columns: Vec<Column> = transposed.chunks(k).map(Column::rounded).collect();
        let packed = FrozenMatrix::direct(&w, k, n, WeightFormat::Blocks);
        check_blocks(k, &columns, &packed, &transposed, 1e-2);
        let columns: Vec<Column> = transposed.chunks(k).map(Column::bytes).collect();
        let packed = FrozenMatrix::direct(&w, k, n, WeightFormat::Int8);
        check_blocks(k, &columns, &packed, &transposed, 0.1);
    }
}

/// Returns the output bits of a matmul at every SIMD level that supports the format.
fn matmul_bits(x: &[f32], w: &FrozenMatrix, format: WeightFormat) -> Vec<Vec<u32>> {
    let matmul_at = |level| {
        let mut out = vec![f32::NAN; x.len() / w.inner() * w.columns()];
        matmul_at(level, MatmulInput::F32(x), w, &mut out, Epilogue::default());
        bits(&out)
    };
    levels_of(format).map(matmul_at).collect()
}

#[test]
fn a_packing_made_from_that_of_the_transpose_gives_the_bits_of_one_made_directly() {
    // One buffer is reused for all matrices, so it both grows and shrinks.
    let mut room = None;
    let mut check = |forward: &FrozenMatrix, format| {
        let (k, n) = (forward.columns(), forward.inner());
        let mut w = vec![0f32; k * n];
        for (i, row) in w.chunks_exact_mut(n).enumerate() {
            forward.column(i, row);
        }
        let direct = FrozenMatrix::direct(&w, k, n, format);
        let made = forward.transpose(&mut room);
        assert_eq!((made.inner(), made.columns()), (k, n));
        assert_eq!(made.bytes(), direct.bytes());
        assert_eq!(forward.bytes_of_transpose(), direct.bytes());
        let column = |w: &FrozenMatrix, i| {
            let mut column = vec![0f32; k];
            w.column(i, &mut column);
            bits(&column)
        };
        assert!((0..n).all(|i| column(made, i) == column(&direct, i)));
        let x = values(3 * k, 42);
        let same = matmul_bits(&x, made, format) == matmul_bits(&x, &direct, format);
        assert!(same, "{k} {n} {format:?}");
    };
    for ((_, k, n), format) in SHAPES.iter().flat_map(|s| FORMATS.map(|f| (*s, f))) {
        check(
            &FrozenMatrix::transposed(&values(k * n, 41), k, n, format),
            format,
        );
    }
    for (k, n) in [(5, 32), (33, 96), (48, 1056)] {
        for bits in [Bits::Four, Bits::Eight] {
            check(
                &FrozenMatrix::from_blocks(&blocks(k, n, bits)),
                WeightFormat::Blocks,
            );
        }
    }
}

#[test]
fn non_finite_inputs_propagate_through_quantized_matmuls() {
    let four_bits = FrozenMatrix::from_blocks(&blocks(16, 64, Bits::Four));
    let int8 = FrozenMatrix::direct(&values(64 * 16, 36), 64, 16, WeightFormat::Int8);
    for wrong in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
        let mut x = values(64, 35);
        x[40] = wrong;
        for w in [&four_bits, &int8] {
            let outputs = matmul_bits(&x, w, WeightFormat::Blocks).concat();
            assert!(
                outputs.iter().all(|y| !f32::from_bits(*y).is_finite()),
                "{wrong}"
            );
        }
    }
}

#[test]
fn the_epilogue_can_accumulate_into_the_output() {
    let (m, k, n) = (6, 24, 20);
    let (x, w) = (values(m * k, 11), values(k * n, 12));
    let before = values(m * n, 13);
    for format in FORMATS {
        let w = FrozenMatrix::direct(&w, k, n, format);
        for level in levels_of(format) {
            let (mut a, mut b) = (before.clone(), vec![0f32; m * n]);
            let epilogue = |add| Epilogue {
                add,
                ..Epilogue::default()
            };
            matmul_at(
                level,
                MatmulInput::F32(&x),
                &w,
                &mut a,
                epilogue(Addend::Out),
            );
            matmul_at(
                level,
                MatmulInput::F32(&x),
                &w,
                &mut b,
                epilogue(Addend::Rows(&before)),
            );
            assert_eq!(bits(&a), bits(&b));
        }
    }
}

#[test]
fn a_scaled_matmul_overwrites_the_output_with_the_scaled_result() {
    let (m, k, n) = (5, 24, 20);
    let (x, w) = (values(m * k, 14), Packed::direct(&values(k * n, 15), k, n));
    for level in SimdLevel::supported() {
        let at = |scale, from: f32| {
            let mut out = vec![from; m * n];
            matmul_scaled_at(level, &x, &w, &mut out, scale);
            out
        };
        let unscaled = at(1.0, f32::NAN);
        let scaled: Vec<f32> = unscaled.iter().map(|p| 2.5 * p).collect();
        assert_eq!(at(2.5, f32::NAN), scaled);
    }
}

#[test]
fn columns_come_back_as_they_went_in() {
    let (n, k) = (21, 11);
    let w = values(n * k, 16);
    for (format, want) in [
        (WeightFormat::F32, w.clone()),
        (WeightFormat::Bf16, coarse(&w)),
    ] {
        let packed = FrozenMatrix::transposed(&w, n, k, format);
        let mut row = vec![0f32; k];
        for i in 0..n {
            packed.column(i, &mut row);
            assert_eq!(row, want[i * k..(i + 1) * k]);
        }
        let groups = n.div_ceil(16) * if format == WeightFormat::F32 { 11 } else { 6 };
        assert_eq!(packed.bytes(), groups * 64);
    }
}

#[test]
fn a_memory_mapped_matrix_gives_correct_results() {
    // The matrix is larger than a huge page, so its memory is mapped.
    let (m, k, n) = (3, 701, 1601);
    let (x, w) = (coarse(&values(m * k, 25)), coarse(&values(k * n, 26)));
    for format in [WeightFormat::F32, fastest_format()] {
        let packed = FrozenMatrix::direct(&w, k, n, format);
        assert!(packed.bytes() > 2 << 20);
        let mut out = vec![0f32; m * n];
        matmul(MatmulInput::F32(&x), &packed, &mut out, Epilogue::default());
        let want: f64 = (0..k)
            .map(|i| f64::from(x[2 * k + i]) * f64::from(w[i * n + n - 1]))
            .sum();
        assert!((f64::from(out[m * n - 1]) - want).abs() < 2e-3);
    }
}

#[test]
fn lora_gradients_give_the_scalar_bits_at_every_level() {
    for (rows, rank, n) in [
        (1, 1, 1),
        (40, 16, 100),
        (333, 5, 48),
        (7, 19, 577),
        (2, 8, 47),
    ] {
        let (u, x) = (values(rows * rank, 17), values(rows * n, 18));
        let before = values(rank * n, 19);
        let mut want = before.clone();
        for (r, c) in (0..rank).flat_map(|r| (0..n).map(move |c| (r, c))) {
            let step = |sum: f32, row: usize| u[row * rank + r].mul_add(x[row * n + c], sum);
            let sum = (0..rows).fold(0f32, step);
            want[r * n + c] = 0.75f32.mul_add(sum, want[r * n + c]);
        }
        for level in SimdLevel::supported() {
            let mut out = before.clone();
            lora_gradient_at(level, &u, rank, &x, 0.75, &mut out);
            assert_eq!(bits(&out), bits(&want), "{rows} {rank} {n} {level:?}");
        }
    }
}

#[test]
fn a_level_that_the_processor_lacks_is_rejected() {
    let w = Packed::direct(&[1.0; 16], 1, 16);
    for level in SimdLevel::ALL {
        let product = || matmul_scaled_at(level, &[1.0], &w, &mut [0.0; 16], 1.0);
        let gradient = || lora_gradient_at(level, &[1.0], 1, &[1.0], 1.0, &mut [0.0]);

        let is_supported = SimdLevel::supported().any(|supported| supported == level);
        assert_eq!(std::panic::catch_unwind(product).is_ok(), is_supported);
        assert_eq!(std::panic::catch_unwind(gradient).is_ok(), is_supported);
    }
}
