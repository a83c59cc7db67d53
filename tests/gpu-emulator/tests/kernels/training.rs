//! Tests the training kernels by comparing their gradients with f64 references.

use std::f64::consts::LN_2;

use half::bf16;
use tina_gpu_emulator::{bytes_loaded, with_gpu};

use crate::gpu::{Gpu, Parameters, close, halves, numbers};

fn wide(values: &[f32]) -> Vec<f64> {
    values.iter().map(|x| f64::from(*x)).collect()
}

fn rounded(values: &[f64]) -> Vec<bf16> {
    values.iter().copied().map(bf16::from_f64).collect()
}

fn from_bf16(values: &[bf16]) -> Vec<f64> {
    values.iter().map(|x| x.to_f64()).collect()
}

fn dot(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

/// Computes the gradient of d · f(x) by finite differences.
fn gradient(x: &[f64], d: &[f64], f: impl Fn(&[f64]) -> Vec<f64>) -> Vec<f64> {
    let moved = |i: usize, by: f64| {
        let mut x = x.to_vec();
        x[i] += by;
        dot(d, &f(&x))
    };
    let h = 1e-5;
    (0..x.len())
        .map(|i| (moved(i, h) - moved(i, -h)) / (2.0 * h))
        .collect()
}

fn norm(x: &[f64], weight: &[f64]) -> Vec<f64> {
    let scale = 1.0 / (dot(x, x) / x.len() as f64 + 1e-5).sqrt();
    x.iter().zip(weight).map(|(x, w)| x * w * scale).collect()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn norm_backward_accumulates_into_the_residual_gradient_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let (rows, inner, lora_columns) = (5, 192, 16);
        let (h, weight) = (numbers(1, rows * inner, 3.0), numbers(2, inner, 2.0));
        let dx = numbers(3, rows * (inner + lora_columns), 1.0);
        let before = numbers(4, rows * inner, 1.0);
        let expected = h
            .chunks_exact(inner)
            .zip(dx.chunks_exact(inner + lora_columns));
        let expected = expected
            .flat_map(|(h, d)| gradient(&wide(h), &wide(&d[..inner]), |x| norm(x, &wide(&weight))));
        let expected: Vec<f64> = expected.collect();
        for begins in [true, false] {
            let mut gpu = Gpu::new();
            let d = if begins {
                gpu.room::<f32>(rows * inner)
            } else {
                gpu.put(&before)
            };
            let half = gpu.room::<bf16>(rows * inner);
            let parameters = Parameters::default()
                .and(gpu.put(&h))
                .and(gpu.put(&weight))
                .and(1e-5f32)
                .and(gpu.put(&halves(&dx)))
                .and(lora_columns as i32)
                .and(d)
                .and(half)
                .and(rows as i32)
                .and(inner as i32)
                .and(i32::from(begins));
            gpu.launch(
                "rms_norm_backward",
                [rows.div_ceil(4), 1, 1],
                128,
                parameters,
            );
            let sum = expected.iter().zip(&before);
            let sum: Vec<f64> = sum
                .map(|(e, b)| e + if begins { 0.0 } else { f64::from(*b) })
                .collect();
            close(&wide(&gpu.get::<f32>(d, rows * inner)), &sum, 1e-5);
            let half = from_bf16(&gpu.get::<bf16>(half, rows * inner));
            close(&half, &sum, 0.004);
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn output_norm_forward_and_backward_match_the_reference_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let (rows, inner) = (5, 192);
        // The offset gives the weights more precision than bf16 can represent.
        let weight = numbers(2, inner, 2.0)
            .into_iter()
            .map(|weight| weight + 0.001);
        let (x, weight) = (numbers(1, rows * inner, 3.0), weight.collect::<Vec<f32>>());
        let before = numbers(3, rows * inner, 1.0);
        let d = numbers(4, rows * inner, 1.0);
        let mut gpu = Gpu::new();
        let (next, dx) = (
            gpu.room::<f32>(rows * inner),
            gpu.room::<bf16>(rows * inner),
        );
        let of_norm = Parameters::default()
            .and(gpu.put(&x))
            .and(gpu.put(&weight))
            .and(1e-5f32);
        let forward = of_norm.clone().and(gpu.put(&before)).and(next);
        let backward = of_norm.and(gpu.put(&d)).and(dx);
        for (name, parameters) in [
            ("rms_norm_residual", forward),
            ("rms_norm_residual_backward", backward),
        ] {
            let parameters = parameters.and(rows as i32).and(inner as i32);
            gpu.launch(name, [rows.div_ceil(4), 1, 1], 128, parameters);
        }
        let rows_of =
            |values: &[f32]| -> Vec<Vec<f64>> { values.chunks_exact(inner).map(wide).collect() };
        let (x, before, d) = (rows_of(&x), rows_of(&before), rows_of(&d));
        let weight = wide(&weight);
        let sums = x.iter().zip(&before).flat_map(|(x, before)| {
            let normed = norm(x, &weight).into_iter();
            normed
                .zip(before)
                .map(|(x, before)| x + before)
                .collect::<Vec<_>>()
        });
        close(
            &wide(&gpu.get::<f32>(next, rows * inner)),
            &sums.collect::<Vec<_>>(),
            1e-5,
        );
        let slopes = x.iter().zip(&d);
        let slopes = slopes.flat_map(|(x, d)| gradient(x, d, |x| norm(x, &weight)));
        close(
            &from_bf16(&gpu.get::<bf16>(dx, rows * inner)),
            &slopes.collect::<Vec<_>>(),
            0.004,
        );
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn gated_activation_backward_is_correct_in_place_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        gate_back("silu_and_mul_backward", |x| x / (1.0 + (-x).exp()));
        gate_back("gelu_and_mul_backward", |x| {
            let inner = (2.0 / std::f64::consts::PI).sqrt() * (x + 0.044_715 * x.powi(3));
            0.5 * x * (1.0 + inner.tanh())
        });
    })
}

fn gate_back(kernel: &str, activation: fn(f64) -> f64) {
    let (rows, inner, lora_columns) = (3, 64, 16);
    let gate_up = numbers(4, rows * 2 * inner, 4.0);
    let d = numbers(5, rows * (inner + lora_columns), 1.0);
    let mut gpu = Gpu::new();
    let place = gpu.put(&halves(&gate_up));
    let parameters = Parameters::default()
        .and(place)
        .and(gpu.put(&halves(&d)))
        .and(0u64)
        .and(0u64)
        .and(rows as i32)
        .and(inner as i32)
        .and(lora_columns as i32)
        .with(&crate::dropout::no_modules());
    gpu.launch(kernel, [1, 1, 1], 128, parameters);
    let forward = |x: &[f64]| {
        let (gate, up) = x.split_at(inner);
        let pairs = gate.iter().zip(up);
        pairs.map(|(g, u)| activation(*g) * u).collect()
    };
    let rows_of = gate_up
        .chunks_exact(2 * inner)
        .zip(d.chunks_exact(inner + lora_columns));
    let expected = rows_of.flat_map(|(x, d)| gradient(&wide(x), &wide(&d[..inner]), forward));
    let found = from_bf16(&gpu.get::<bf16>(place, rows * 2 * inner));
    close(&found, &expected.collect::<Vec<_>>(), 0.004);
}

/// Checks the RoPE backward kernel on two rows with four query heads and two KV heads.
fn rotate(width: usize, norms: bool) {
    let (heads, kv_heads, rows, positions) = (4, 2, 2, [5, 1]);
    let all = heads + 2 * kv_heads;
    let qkv = numbers(1, rows * all * width, 2.0);
    let weight = numbers(2, width, 2.0);
    let parts = [3, 4, 5].map(|seed| numbers(seed, rows * heads * width, 1.0));
    let rope_angle =
        |position: usize, i: usize| (position as f64 * 0.9f64.powi(i as i32)).sin_cos();
    let rope_table = (0..8).flat_map(|at| (0..width / 2).map(move |i| rope_angle(at, i)));
    let rope_table: Vec<f32> = rope_table
        .flat_map(|(sin, cos)| [cos as f32, sin as f32])
        .collect();
    let mut gpu = Gpu::new();
    let [q, k, v] = [0, 1, 2].map(|i| gpu.put(&halves(&parts[i])));
    let norm_at = if norms { gpu.put(&weight) } else { 0 };
    let d = gpu.room::<bf16>(rows * all * width);
    let rope_table = gpu.put(&rope_table);
    let parameters = Parameters::default()
        .and(q)
        .and(k)
        .and(v)
        .and(0u64)
        .and(gpu.put(&qkv))
        .and(0u64)
        .and(norm_at)
        .and(norm_at)
        .and(rope_table)
        .and(rope_table)
        .and(0u64)
        .and(1e-5f32)
        .and(rows as i32)
        .and(width as i32 / 2)
        .and(0i32)
        .and(0i32)
        .and(0i32)
        .and(gpu.put(&positions.map(|p| [p, 0]).concat()))
        .and(d)
        .and(heads as i32)
        .and(kv_heads as i32);
    let blocks = (rows * all).div_ceil(4);
    let name = format!("rope_backward_{width}");
    gpu.launch(&name, [blocks, 1, 1], 128, parameters);

    let mut expected = Vec::new();
    for (row, position) in positions.into_iter().enumerate() {
        for head in 0..all {
            let x = wide(&qkv[(row * all + head) * width..][..width]);
            let part = |part: usize, head: usize| {
                wide(&parts[part][(row * heads + head) * width..][..width])
            };
            let (d, scale) = match head {
                0..4 => (part(0, head), 1.0 / (width as f64).sqrt()),
                _ => {
                    let (which, first) = (1 + (head - heads) / kv_heads, head % kv_heads * 2);
                    let pairs = part(which, first).into_iter().zip(part(which, first + 1));
                    let scale = if which == 1 { LN_2 } else { 1.0 };
                    (pairs.map(|(a, b)| a + b).collect(), scale)
                }
            };
            if head >= heads + kv_heads {
                expected.extend(d);
                continue;
            }
            let forward = |x: &[f64]| {
                let x = if norms {
                    norm(x, &wide(&weight))
                } else {
                    x.to_vec()
                };
                let mut out = x.clone();
                for i in 0..width / 2 {
                    let ((sin, cos), other) = (rope_angle(position as usize, i), i + width / 2);
                    out[i] = scale * (x[i] * cos - x[other] * sin);
                    out[other] = scale * (x[other] * cos + x[i] * sin);
                }
                out
            };
            expected.extend(gradient(&x, &d, forward));
        }
    }
    let found = from_bf16(&gpu.get::<bf16>(d, rows * all * width));
    close(&found, &expected, 0.004);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn rope_backward_matches_finite_differences_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        rotate(64, false);
        rotate(128, true);
        rotate(256, true);
        rotate(512, true);
    })
}

/// A segment of a packed batch: its first row, its length, and the prompt that it continues.
type Segment = (usize, usize, Option<(usize, usize)>);
const SEGMENTS: [Segment; 5] = [
    (0, 150, None),
    (150, 37, Some((0, 150))),
    (187, 3, Some((0, 150))),
    (190, 9, None),
    (199, 40, Some((190, 9))),
];

/// Checks the attention backward kernels. `window` is the sliding window, and 0 disables it.
fn attend(heads: usize, kv_heads: usize, width: usize, window: usize) {
    let (rows, lora_columns) = (239, 16);
    let pitch = heads * width + lora_columns;
    let q = numbers(1, rows * heads * width, 0.6);
    let kv = numbers(2, rows * 2 * kv_heads * width, 1.0);
    let d = numbers(3, rows * pitch, 1.0);
    let (q64, kv64, d64) = (wide(&q), wide(&kv), wide(&d));
    let mut mixed = vec![0.0; rows * pitch];
    let mut totals = vec![0f32; rows * heads];
    let [mut dq, mut dk, mut dv] = [(); 3].map(|()| vec![0.0; rows * heads * width]);
    let mut places = Vec::new();
    for (start, count, prefix) in SEGMENTS {
        let before = prefix.map_or(0..0, |(start, len)| start..start + len);
        places.extend((before.len()..before.len() + count).flat_map(|at| [at as i32, 0]));
        for (row, head) in (start..start + count).flat_map(|r| (0..heads).map(move |h| (r, h))) {
            let at = (row * heads + head) * width;
            let (q, out) = (&q64[at..at + width], row * pitch + head * width);
            let side = |key: usize, value: usize| {
                let head = value * kv_heads + head / (heads / kv_heads);
                &kv64[(key * 2 * kv_heads + head) * width..][..width]
            };
            let keys: Vec<usize> = before.clone().chain(start..=row).collect();
            let unseen = match window {
                0 => 0,
                _ => keys.len().saturating_sub(window),
            };
            let keys = &keys[unseen..];
            let exps: Vec<f64> = keys.iter().map(|k| dot(q, side(*k, 0)).exp2()).collect();
            let sum: f64 = exps.iter().sum();
            totals[row * heads + head] = sum.log2() as f32;
            for (key, exp) in keys.iter().zip(&exps) {
                let mixed = mixed[out..out + width].iter_mut();
                mixed
                    .zip(side(*key, 1))
                    .for_each(|(m, v)| *m += exp / sum * v);
            }
            let d = &d64[out..out + width];
            let all = dot(d, &mixed[out..out + width]);
            for (key, exp) in keys.iter().zip(&exps) {
                let (p, to) = (exp / sum, (key * heads + head) * width);
                let ds = p * (dot(d, side(*key, 1)) - all);
                for i in 0..width {
                    dq[at + i] += ds * side(*key, 0)[i];
                    dk[to + i] += ds * q[i];
                    dv[to + i] += p * d[i];
                }
            }
        }
    }
    let mut gpu = Gpu::new();
    let (totals, mixed) = (gpu.put(&totals), gpu.put(&rounded(&mixed)));
    let (d, sums) = (gpu.put(&halves(&d)), gpu.room::<f32>(rows * heads * 2));
    let parameters = Parameters::default().and(totals).and(mixed).and(d);
    let parameters = parameters
        .and(sums)
        .and(pitch as i32)
        .and(heads as i32)
        .and(width as i32)
        .and(rows as i32);
    let grid = [(rows * heads).div_ceil(4), 1, 1];
    gpu.launch("attention_backward_preprocess", grid, 128, parameters);

    let pass = Parameters::default()
        .and(gpu.put(&halves(&q)))
        .and(gpu.put(&halves(&kv)))
        .and(d)
        .and(sums)
        .and(gpu.put(&places))
        .and(pitch as i32)
        .and(heads as i32)
        .and(kv_heads as i32)
        .and(window as i32);
    let tiles = |over: fn(usize, usize, usize) -> [usize; 4]| -> Vec<i32> {
        let each = |(index, (start, count, _)): (usize, &(usize, usize, _))| {
            let (index, end) = (index, start + count);
            let firsts = (*start..end).step_by(128);
            let tile = move |first: usize| {
                let count = 128.min(end - first);
                [[first, count].as_slice(), &over(index, first, count)].concat()
            };
            firsts.flat_map(tile).collect::<Vec<_>>()
        };
        let all = SEGMENTS.iter().enumerate().flat_map(each);
        all.map(|x| x as i32).collect()
    };
    // A tile of keys receives gradients from all later query rows, up to the end of its sequence.
    // For a shared prompt, that includes the rows of all of its completions.
    let of_keys = tiles(|segment, first, _| {
        let end = [190, 187, 190, 239, 239][segment];
        [first, 0, end - first, 0]
    });
    let of_queries = tiles(|segment, first, count| {
        let (start, _, prefix) = SEGMENTS[segment];
        let (prompt, len) = prefix.unwrap_or((0, 0));
        [prompt, start, len, first + count - start]
    });
    let outs = [(); 3].map(|()| gpu.room::<bf16>(rows * heads * width));
    let launch = |gpu: &mut Gpu, name: &str, tiles: &[i32], outs: &[u64]| {
        let parameters = pass.clone().and(gpu.put(tiles));
        let parameters = outs.iter().fold(parameters, |all, out| all.and(*out));
        let name = format!("attention_backward_{name}_{width}");
        let grid = [heads, tiles.len() / 6, width.div_ceil(128)];
        let shared = if width > 256 { 128 * (width + 12) } else { 0 };
        gpu.launch_with_shared(&name, grid, 256, shared, parameters);
    };
    launch(&mut gpu, "dq", &of_queries, &outs[..1]);
    launch(&mut gpu, "dkv", &of_keys, &outs[1..]);
    for (out, expected) in outs.into_iter().zip([dq, dk, dv]) {
        let found = from_bf16(&gpu.get::<bf16>(out, rows * heads * width));
        close(&found, &expected, 0.01);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn attention_backward_handles_shared_prompts_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        attend(3, 1, 64, 0);
        attend(2, 2, 128, 0);
        attend(2, 1, 256, 0);
        attend(1, 1, 512, 0);
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn attention_backward_handles_sliding_windows_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        attend(2, 2, 64, 30);
        attend(2, 1, 256, 141);
    })
}

/// Checks the log-prob, entropy and gradient of one token per row, with top-k truncation.
fn score(vocabulary: usize, temperature: f32, top_k: usize, tokens: &[i32]) {
    let (mut gpu, rows) = (Gpu::new(), tokens.len());
    let pitch = vocabulary.next_multiple_of(8);
    let logits = numbers(5, rows * vocabulary, 6.0);
    let (found, gradients) = (
        gpu.room::<f32>(2 * rows),
        gpu.put(&vec![bf16::ZERO; rows * pitch]),
    );
    let parameters = Parameters::default()
        .and(gpu.put(&logits))
        .and(temperature)
        .and(1f32)
        .and(0f32)
        .and(top_k as i32)
        .and(gpu.put(tokens))
        .and(found)
        .and(gradients)
        .and(vocabulary as i32)
        .and(pitch as i32);
    gpu.launch("token_logprobs", [rows, 1, 1], 1024, parameters);
    let (mut expected, mut slopes) = (Vec::new(), vec![0.0; rows * pitch]);
    for (row, token) in tokens.iter().enumerate() {
        let (token, logits) = (*token as usize, &logits[row * vocabulary..][..vocabulary]);
        let mut kept: Vec<usize> = (0..vocabulary).collect();
        kept.sort_by(|a, b| logits[*b].total_cmp(&logits[*a]).then(a.cmp(b)));
        kept.truncate(if top_k == 0 { vocabulary } else { top_k });
        if !kept.contains(&token) {
            kept.push(token);
        }
        let exp = |id: &usize| (f64::from(logits[*id]) / f64::from(temperature)).exp();
        let sum: f64 = kept.iter().map(exp).sum();
        let entropy = |id: &usize| -exp(id) / sum * (exp(id) / sum).ln();
        expected.extend([(exp(&token) / sum).ln(), kept.iter().map(entropy).sum()]);
        for id in kept {
            let own = if id == token { 1.0 } else { 0.0 };
            slopes[row * pitch + id] = own - exp(&id) / sum;
        }
    }
    close(&wide(&gpu.get::<f32>(found, 2 * rows)), &expected, 2e-6);
    close(
        &from_bf16(&gpu.get::<bf16>(gradients, rows * pitch)),
        &slopes,
        0.004,
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_log_prob_kernel_also_writes_the_gradient_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        score(5003, 0.7, 0, &[3, 4999]);
        score(1000, 1.0, 20, &[3, 700]);
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_log_prob_kernel_reads_the_logits_once_more_only_for_the_gradient() -> Result<(), String> {
    with_gpu(|| {
        let (mut gpu, vocabulary) = (Gpu::new(), 40_000);
        let d_logits = gpu.room::<bf16>(vocabulary);
        for (gradients, reads) in [(0, 1), (d_logits, 2)] {
            let logits = gpu.put(&numbers(5, vocabulary, 6.0));
            let distribution = Parameters::default()
                .and(logits)
                .and(0.7f32)
                .and(1f32)
                .and(0f32)
                .and(0i32);
            let parameters = distribution
                .and(gpu.put(&[3i32]))
                .and(gpu.room::<f32>(2))
                .and(gradients)
                .and(vocabulary as i32)
                .and(vocabulary as i32);
            gpu.launch("token_logprobs", [1, 1, 1], 1024, parameters);
            assert_eq!(
                bytes_loaded(logits).unwrap() / (4 * vocabulary as u64),
                reads
            );
        }
    })
}
