//! Benchmarks of the CPU kernels. Throughput counts floating-point operations for matmuls, and
//! bytes read or written for other kernels, so "Gelem/s" means GFLOP/s or GB/s.
//!
//!     cargo bench -p tina-bench --features criterion --bench kernels -- matmul
//!     RAYON_NUM_THREADS=1 cargo bench -p tina-bench --features criterion --bench kernels

use std::{hint::black_box, time::Duration};

use criterion::{
    BenchmarkGroup, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main,
    measurement::WallTime,
};
use half::{bf16, f16};
use tina_model::{
    Bits, Blocks, Distribution, SamplingScratch,
    kernels::{
        self,
        bf16::to_bf16,
        matmul::{
            Addend, Epilogue, FrozenMatrix, LoraTerm, MatmulInput, Packed, WeightFormat,
            lora_gradient, matmul, matmul_scaled,
        },
        rows, thread_pool,
    },
};

/// The hidden size of the smallest model. The next constants are its MLP width, vocabulary size and
/// LoRA rank.
const HIDDEN: usize = 576;
const WIDE: usize = 1536;
const VOCABULARY: usize = 49_152;
const RANK: usize = 16;

fn values(n: usize, seed: u64) -> Vec<f32> {
    kernels::random::uniform(n, 0.0, 0.5, seed)
}

fn rounded(x: &[f32]) -> Vec<bf16> {
    let mut out = vec![bf16::ZERO; x.len()];
    to_bf16(x, &mut out);
    out
}

fn group<'a>(c: &'a mut Criterion, name: &str) -> BenchmarkGroup<'a, WallTime> {
    let mut group = c.benchmark_group(name);
    group
        .sample_size(20)
        .warm_up_time(Duration::from_millis(100))
        .measurement_time(Duration::from_millis(400));
    group
}

/// Creates a frozen weight matrix in the given `format`. A quantized matrix has 4 bits per weight.
fn frozen(k: usize, n: usize, format: WeightFormat) -> FrozenMatrix {
    let w = values(k * n, 2);
    if format != WeightFormat::Blocks {
        return FrozenMatrix::direct(&w, k, n, format);
    }
    let levels = w.iter().map(|w| ((w + 0.5) * 15.9) as i8);
    FrozenMatrix::from_blocks(&Blocks {
        rows: n,
        inner: k,
        bits: Bits::Four,
        scales: vec![[f16::from_f32(0.06), f16::from_f32(-0.5)]; k * n / 32],
        levels: levels.collect(),
    })
}

fn matmuls(c: &mut Criterion) {
    let _hot = thread_pool::keep_awake();
    for format in [WeightFormat::F32, kernels::matmul::fastest_format()] {
        let mut group = group(c, &format!("matmul/{}", kernels::numerics(format)));
        for (m, k, n) in [
            (1, HIDDEN, WIDE),
            (4, HIDDEN, WIDE),
            (16, HIDDEN, WIDE),
            (512, HIDDEN, HIDDEN),
            (512, HIDDEN, WIDE),
            (1024, WIDE, HIDDEN),
            (1, HIDDEN, VOCABULARY),
            (8, HIDDEN, VOCABULARY),
            (64, HIDDEN, VOCABULARY),
        ] {
            let x = values(m * k, 1);
            let x_rounded = rounded(&x);
            let rows = match format {
                WeightFormat::Bf16 => MatmulInput::Bf16(&x_rounded),
                _ => MatmulInput::F32(&x),
            };
            let w = frozen(k, n, format);
            let mut out = vec![0f32; m * n];
            group.throughput(Throughput::Elements((2 * m * k * n) as u64));
            group.bench_function(BenchmarkId::from_parameter(format!("{m}x{k}x{n}")), |b| {
                b.iter(|| matmul(black_box(rows), &w, &mut out, Epilogue::default()));
            });
        }
        let (m, k, n) = (512, HIDDEN, HIDDEN);
        let x = values(m * k, 1);
        let w = frozen(k, n, format);
        let lora_hidden = values(m * RANK, 3);
        let b = Packed::direct(&values(RANK * n, 4), RANK, n);
        let residual = values(m * n, 5);
        let mut out = vec![0f32; m * n];
        group.throughput(Throughput::Elements((2 * m * (k + RANK) * n) as u64));
        group.bench_function("512x576x576, rounding, LoRA, residual", |bench| {
            bench.iter(|| {
                let then = Epilogue {
                    bias: None,
                    lora: Some(LoraTerm {
                        lora_hidden: &lora_hidden,
                        stride: RANK,
                        b: &b,
                    }),
                    add: Addend::Rows(&residual),
                };
                matmul(black_box(MatmulInput::F32(&x)), &w, &mut out, then);
            });
        });
    }
}

fn thin_matmuls(c: &mut Criterion) {
    let _hot = thread_pool::keep_awake();
    let mut group = group(c, "thin");
    for (m, k, rank) in [
        (1, HIDDEN, 3 * RANK),
        (16, HIDDEN, RANK),
        (512, HIDDEN, RANK),
        (512, WIDE, RANK),
    ] {
        let x = values(m * k, 1);
        let a = Packed::transposed(&values(rank * k, 2), rank, k);
        let mut lora_hidden = vec![0f32; m * rank];
        group.throughput(Throughput::Elements((2 * m * k * rank) as u64));
        group.bench_function(format!("x·Aᵀ {m}x{k}x{rank}"), |b| {
            b.iter(|| matmul_scaled(black_box(&x), &a, &mut lora_hidden, 2.0));
        });
    }
    for (m, n) in [(512, HIDDEN), (512, WIDE), (4096, HIDDEN)] {
        let (u, x) = (values(m * RANK, 1), values(m * n, 2));
        let mut out = vec![0f32; RANK * n];
        group.throughput(Throughput::Elements((2 * m * n * RANK) as u64));
        group.bench_function(format!("gradient {m}x{n}x{RANK}"), |b| {
            b.iter(|| lora_gradient(black_box(&u), RANK, &x, 0.5, &mut out));
        });
    }
}

fn row_kernels(c: &mut Criterion) {
    let _hot = thread_pool::keep_awake();
    let mut group = group(c, "rows");
    let (m, n) = (512, HIDDEN);
    let (x, y, weight) = (values(m * n, 1), values(m * n, 2), values(n, 3));
    let (mut out, mut d) = (vec![0f32; m * n], vec![0f32; m * n]);
    let mut half = vec![bf16::ZERO; m * n];
    let bytes = |per: usize| Throughput::Elements((per * m * n) as u64);
    group.throughput(bytes(8));
    group.bench_function("rms_norm", |b| {
        b.iter(|| rows::rms_norm(black_box(&x), &weight, 1e-5, &mut out, None));
    });
    group.throughput(bytes(10));
    group.bench_function("rms_norm, rounded", |b| {
        b.iter(|| {
            let half = Some(half.as_mut_slice());
            rows::rms_norm(black_box(&x), &weight, 1e-5, &mut out, half);
        });
    });
    group.throughput(bytes(12));
    group.bench_function("rms_norm_backward", |b| {
        b.iter(|| rows::rms_norm_backward(black_box(&x), &weight, 1e-5, &y, &mut out));
    });
    group.throughput(bytes(14));
    group.bench_function("silu_mul, rounded", |b| {
        b.iter(|| {
            rows::gate_mul(
                rows::Activation::Silu,
                black_box(&y),
                &y,
                &mut out,
                Some(&mut half),
            )
        });
    });
    group.throughput(bytes(20));
    group.bench_function("silu_mul_backward", |b| {
        b.iter(|| {
            rows::gate_mul_backward(
                rows::Activation::Silu,
                black_box(&y),
                &y,
                &y,
                &mut out,
                &mut d,
            )
        });
    });
    let angles = values(m * 32, 4);
    group.throughput(bytes(8));
    group.bench_function("rotate_in_place", |b| {
        b.iter(|| {
            rows::apply_rope_in_place(black_box(&mut out), n, 0..n, &angles, &angles, 1.0, 64)
        });
    });
    group.throughput(bytes(6));
    group.bench_function("to_bf16", |b| b.iter(|| to_bf16(black_box(&y), &mut half)));
    group.finish();
}

fn distributions(c: &mut Criterion) {
    let mut group = group(c, "distribution");
    let logits: Vec<f32> = values(VOCABULARY, 1).iter().map(|x| 12.0 * x).collect();
    let (mut gradient, mut scratch) = (logits.clone(), SamplingScratch::default());
    let full = Distribution::FULL;
    group.throughput(Throughput::Elements(4 * VOCABULARY as u64));
    group.bench_function("log_prob", |b| {
        b.iter(|| full.log_prob(black_box(&logits), 77, &mut scratch));
    });
    group.bench_function("log_prob_gradient", |b| {
        b.iter(|| full.log_prob_gradient(black_box(&mut gradient), 77, 1.0, &mut scratch));
    });
    let top_p = Distribution {
        top_p: 0.95,
        ..full
    };
    let top_k = Distribution { top_k: 50, ..full };
    for (name, how) in [
        ("sample", full),
        ("sample top_p", top_p),
        ("sample top_k", top_k),
    ] {
        group.bench_function(name, |b| {
            b.iter(|| how.sample(black_box(&logits), 0.7, &mut scratch));
        });
    }
}

fn calls(c: &mut Criterion) {
    let _hot = thread_pool::keep_awake();
    let mut group = group(c, "thread_pool");
    group.bench_function("for_each", |b| {
        b.iter(|| {
            thread_pool::for_each(black_box(2 * thread_pool::threads()), |i| {
                black_box(i);
            })
        });
    });
}

criterion_group!(
    benches,
    calls,
    matmuls,
    thin_matmuls,
    row_kernels,
    distributions
);
criterion_main!(benches);
