//! Measures the KV memory traffic of attention during training. Each thread block loads all keys
//! and values that its queries attend to, so more queries per block mean fewer loads.

use half::bf16;
use tina_gpu_emulator::{bytes_loaded, with_gpu};

use crate::gpu::{Gpu, Parameters};

/// The attention shape of Qwen2.5-1.5B.
const HEADS: usize = 12;
const KV_HEADS: usize = 2;
const WIDTH: usize = 128;

/// The number of tokens per thread block. In the forward pass a block handles all query heads of a
/// KV head, and in the backward pass one query head.
#[derive(Clone, Copy)]
struct Tiles {
    forward: usize,
    backward: usize,
}

const NOW: Tiles = Tiles {
    forward: 128 / (HEADS / KV_HEADS),
    backward: 128,
};
/// The tile sizes at commit b4f79bc, whose forward blocks had 16 query rows.
const REFERENCE: Tiles = Tiles {
    forward: 16 / (HEADS / KV_HEADS),
    backward: 64,
};

impl Tiles {
    /// Predicts the bytes of keys and values that one layer loads for a sequence, in the forward
    /// and backward passes together.
    fn loads(self, tokens: usize) -> u64 {
        // Each tile loads the keys up to its last token, rounded up to a multiple of `step`.
        let seen = |tile: usize, step: usize| -> usize {
            let tiles = (0..tokens).step_by(tile);
            let last = tiles.map(|first| tokens.min(first + tile));
            last.map(|last| last.next_multiple_of(step)).sum()
        };
        let forward = KV_HEADS * seen(self.forward, 64);
        let of_queries = HEADS * seen(self.backward, 32);
        // Each thread block that computes key and value gradients loads its own keys and values
        // only once.
        let of_keys = HEADS * tokens.next_multiple_of(self.backward);
        let key_and_value = 2 * WIDTH * size_of::<bf16>();
        ((forward + of_queries + of_keys) * key_and_value) as u64
    }
}

/// Measures the bytes of keys and values that are loaded, by running the kernels on the emulator.
fn counted(tokens: usize) -> u64 {
    let mut gpu = Gpu::new();
    let pages = tokens.div_ceil(16);
    let cache = gpu.put(&vec![bf16::ZERO; pages * KV_HEADS * 2 * 16 * WIDTH]);
    let packed = gpu.put(&vec![bf16::ZERO; tokens * 2 * KV_HEADS * WIDTH]);
    let rows = gpu.put(&vec![bf16::ZERO; tokens * HEADS * WIDTH]);
    let table = gpu.put(&(0..pages as i32).collect::<Vec<_>>());
    let places: Vec<i32> = (0..tokens as i32).flat_map(|at| [at, 0]).collect();
    let tiles = |most: usize| {
        let firsts = (0..tokens).step_by(most);
        firsts.map(move |first| [first as i32, most.min(tokens - first) as i32])
    };
    let of_prefill: Vec<i32> = tiles(NOW.forward).flatten().collect();
    let parameters = Parameters::default()
        .and(rows)
        .and(gpu.put(&of_prefill))
        .and(gpu.room::<bf16>(tokens * HEADS * WIDTH))
        .and(0u64)
        .and((HEADS * WIDTH) as i32);
    let parameters = parameters
        .and(cache)
        .and(table)
        .and(gpu.put(&places))
        .and(pages as i32)
        .and(HEADS as i32)
        .and(KV_HEADS as i32)
        .and(i32::MAX)
        .and((KV_HEADS * 2 * 16 * WIDTH) as i32)
        .and(0i32);
    let grid = [KV_HEADS, of_prefill.len() / 2, 1];
    gpu.launch("flash_attention_128", grid, 256, parameters);

    let pass = Parameters::default()
        .and(rows)
        .and(packed)
        .and(rows)
        .and(gpu.put(&vec![0f32; 2 * tokens * HEADS]))
        .and(0u64)
        .and((HEADS * WIDTH) as i32)
        .and(HEADS as i32)
        .and(KV_HEADS as i32)
        .and(0i32);
    let of_keys = tiles(NOW.backward).map(|[first, count]| {
        let behind = tokens as i32 - first;
        [first, count, first, 0, behind, 0]
    });
    let of_queries =
        tiles(NOW.backward).map(|[first, count]| [first, count, 0, 0, 0, first + count]);
    let of_keys: Vec<i32> = of_keys.flatten().collect();
    let of_queries: Vec<i32> = of_queries.flatten().collect();
    for (name, tiles, outs) in [("dkv", of_keys, 2), ("dq", of_queries, 1)] {
        let mut parameters = pass.clone().and(gpu.put(&tiles));
        for _ in 0..outs {
            parameters = parameters.and(gpu.room::<bf16>(tokens * HEADS * WIDTH));
        }
        let (name, grid) = (
            format!("attention_backward_{name}_128"),
            [HEADS, tiles.len() / 6, 1],
        );
        gpu.launch(&name, grid, 256, parameters);
    }
    bytes_loaded(cache).unwrap() + bytes_loaded(packed).unwrap()
}

/// Loads are proportional to the number of sequences, so one sequence represents a batch of 4 x
/// 4,096 tokens. Emulating that would take hours, so the test validates `Tiles::loads` on a short
/// sequence and then uses the formula.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn attention_loads_a_quarter_of_the_keys_and_values_that_it_did() -> Result<(), String> {
    with_gpu(|| {
        // The emulator measured this value with the kernels of commit b4f79bc.
        assert_eq!(REFERENCE.loads(150), 11_796_480);
        assert_eq!(NOW.loads(150), counted(150));
        let (now, before) = (NOW.loads(4096), REFERENCE.loads(4096));
        assert!(4 * now <= before, "{now} bytes, {before} before");
    })
}
