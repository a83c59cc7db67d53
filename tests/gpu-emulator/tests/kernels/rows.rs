//! Tests the kernels `embedding`, `rms_norm`, `silu_and_mul` and `gelu_and_mul`, with the shapes of SmolLM2-135M and
//! Qwen2.5-1.5B.

use half::bf16;
use tina_gpu_emulator::{bytes_loaded, with_gpu};

use crate::gpu::{Gpu, LinearInput, Parameters, halves, numbers};

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn embedding_rows_become_the_residual_stream_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let (mut gpu, hidden) = (Gpu::new(), 576);
        let embedding = numbers(1, 5 * hidden, 1.0);
        let (tokens, table) = (gpu.put(&[4, -1, 2]), gpu.put(&halves(&embedding)));
        let h = gpu.room::<f32>(3 * hidden);
        let parameters = Parameters::default()
            .and(tokens)
            .and(table)
            .and(h)
            .and(hidden as i32)
            .and(2f32);
        gpu.launch("embedding", [3, 1, 1], 128, parameters);
        let row = |token: usize| -> Vec<f32> {
            let row = &embedding[token * hidden..(token + 1) * hidden];
            row.iter().map(|x| 2.0 * x).collect()
        };
        assert_eq!(
            gpu.get::<f32>(h, 3 * hidden),
            [row(4), vec![0.0; hidden], row(2)].concat()
        );
    })
}

/// Checks RMSNorm of `h`, `[rows, inner]`, and the fused x Aᵀ. `which` selects the rows, and
/// defaults to all.
fn norm(h: &[f32], which: Option<&[i32]>, inner: usize, lora_columns: usize) -> Vec<bf16> {
    let (mut gpu, weight, eps) = (Gpu::new(), numbers(2, inner, 2.0), 1e-5);
    let rows = which.map_or(h.len() / inner, <[i32]>::len);
    let out = LinearInput::new(&mut gpu, rows, inner, lora_columns);
    let list = which.map_or(0, |which| gpu.put(which));
    let parameters = Parameters::default()
        .and(gpu.put(h))
        .and(list)
        .and(gpu.put(&weight));
    out.write(&mut gpu, "rms_norm", parameters.and(eps as f32));
    let expected = (0..rows).flat_map(|row| {
        let row = which.map_or(row, |which| which[row] as usize);
        let row = &h[row * inner..(row + 1) * inner];
        let mean = row.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>() / inner as f64;
        let scale = 1.0 / (mean + eps).sqrt();
        row.iter()
            .zip(&weight)
            .map(move |(x, w)| f64::from(*x) * f64::from(*w) * scale)
    });
    out.check(&mut gpu, &expected.collect::<Vec<_>>());
    out.get(&mut gpu)
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_norm_also_writes_the_lora_hidden_state_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        for (rows, inner, lora_columns) in
            [(1, 576, 64), (19, 576, 0), (18, 1536, 128), (3, 64, 192)]
        {
            let h = numbers(3, rows * inner, 30.0);
            let all = norm(&h, None, inner, lora_columns);
            // Check batch invariance: a row must give the same bits in a batch of one as in the full
            // batch.
            let last = norm(&h[(rows - 1) * inner..], None, inner, lora_columns);
            assert_eq!(all[(rows - 1) * (inner + lora_columns)..], last);
        }
        norm(&numbers(3, 5 * 576, 30.0), Some(&[4, 0]), 576, 0);
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_block_with_whole_rows_reads_them_twice_and_gives_the_same_bits() -> Result<(), String> {
    with_gpu(|| {
        let (rows, inner) = (18, 1536);
        let h = numbers(3, rows * inner, 30.0);
        let mut gpu = Gpu::new();
        let at = gpu.put(&h);
        let mut out = LinearInput::new(&mut gpu, rows, inner, 96);
        out.blocks = 1;
        let weight = gpu.put(&numbers(2, inner, 2.0));
        let parameters = Parameters::default().and(at).and(0u64).and(weight);
        out.write(&mut gpu, "rms_norm", parameters.and(1e-5f32));

        assert_eq!(bytes_loaded(at).unwrap(), 2 * size_of_val(&h[..]) as u64);
        assert_eq!(out.get(&mut gpu), norm(&h, None, inner, 96));
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_mlps_gate_also_writes_the_lora_hidden_state_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        gate("silu_and_mul", |x| x / (1.0 + (-x).exp()));
        gate("gelu_and_mul", |x| {
            let inner = (2.0 / std::f64::consts::PI).sqrt() * (x + 0.044_715 * x.powi(3));
            0.5 * x * (1.0 + inner.tanh())
        });
    })
}

fn gate(kernel: &str, activation: fn(f64) -> f64) {
    for (rows, inner, lora_columns) in [(17, 1536, 64), (2, 8960, 64)] {
        let mut gpu = Gpu::new();
        let gate_up = numbers(4, rows * 2 * inner, 12.0);
        let out = LinearInput::new(&mut gpu, rows, inner, lora_columns);
        let parameters = Parameters::default().and(gpu.put(&halves(&gate_up)));
        out.write(&mut gpu, kernel, parameters);
        let expected = gate_up.chunks_exact(2 * inner).flat_map(|row| {
            let (gate, up) = row.split_at(inner);
            gate.iter()
                .zip(up)
                .map(move |(gate, up)| activation(f64::from(*gate)) * f64::from(*up))
        });
        out.check(&mut gpu, &expected.collect::<Vec<_>>());
    }
}
