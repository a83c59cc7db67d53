//! Compares the kernels that fuse LoRA dropout with a reference in f64.

use half::bf16;
use tina_gpu_emulator::with_gpu;

use crate::gpu::{Gpu, LinearInput, Parameters, close, halves, numbers};

const SEEDS: [u64; 3] = [77, 78, 5];
/// A quarter of the elements are dropped.
const THRESHOLD: i32 = 16_384;
const SCALE: f32 = 4.0 / 3.0;
/// The number of modules and the LoRA columns of each. Some need padding, or half of an MMA.
const SHAPES: [(usize, usize); 4] = [(1, 8), (2, 32), (3, 8), (3, 40)];

/// A copy of `mix` in crates/engine/kernels/src/scatter.rs.
fn mix(x: u64) -> u64 {
    let mut z = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Returns 1 for an element that a CPU keeps, and otherwise 0.
fn mask(module: usize, row: usize, column: usize) -> f64 {
    let row_seed = mix(SEEDS[module] ^ mix(row as u64));
    let random = mix(row_seed.wrapping_add(column as u64 / 4));
    f64::from((random >> (16 * (column % 4)) & 0xffff) as i32 >= THRESHOLD)
}

fn lora_dropout(gpu: &mut Gpu, rows: usize, modules: usize, rank: usize) -> Parameters {
    let row_keys: Vec<u64> = (0..rows as u64).map(mix).collect();
    let mut parameters = Parameters::default().and(gpu.put(&row_keys));
    for seed in SEEDS {
        parameters = parameters.and(seed);
    }
    for module in 1..=3 {
        parameters = parameters.and(module * rank as i32);
    }
    parameters.and(modules as i32).and(THRESHOLD).and(SCALE)
}

/// Returns the struct `LoraDropout` of a layer without LoRA modules.
pub(crate) fn no_modules() -> Parameters {
    (0..7).fold(Parameters::default(), |parameters, _| parameters.and(0u64))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn each_module_projects_its_own_masked_input_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let (rows, features) = (19, 320);
        for (modules, rank) in SHAPES {
            let lora_cols = (modules * rank).next_multiple_of(16);
            let mut gpu = Gpu::new();
            let mut out = LinearInput::new(&mut gpu, rows, features, lora_cols);
            out.dropout = lora_dropout(&mut gpu, rows, modules, rank);
            let parameters = Parameters::default()
                .and(gpu.put(&numbers(1, rows * features, 3.0)))
                .and(0u64)
                .and(gpu.put(&vec![1f32; features]))
                .and(1e-5f32);
            out.write(&mut gpu, "rms_norm", parameters);

            let found: Vec<f64> = out.get(&mut gpu).iter().map(|x| x.to_f64()).collect();
            for (row, found) in found.chunks_exact(features + lora_cols).enumerate() {
                let (x, projected) = found.split_at(features);
                assert!(!x.contains(&0.0), "the base model's input has no dropout");
                let mut expected = vec![0.0; modules * rank];
                for (k, sum) in expected.iter_mut().enumerate() {
                    for column in 0..features {
                        let weight = f64::from(SCALE * out.a[k * features + column]);
                        *sum += mask(k / rank, row, column) * x[column] * weight;
                    }
                }
                close(&projected[..modules * rank], &expected, 0.004);
            }
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn values_are_dropped_as_on_a_cpu_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let (rows, features) = (75, 128);
        for (modules, rank) in SHAPES {
            let lora_cols = (modules * rank).next_multiple_of(16);
            let stride = features + lora_cols;
            let x = numbers(1, rows * stride, 1.0);
            let before = numbers(2, rows * stride, 1.0);
            let a = numbers(3, lora_cols * features, 0.3);

            let mut gpu = Gpu::new();
            let dx = gpu.put(&halves(&before));
            let masked_x = gpu.room::<bf16>(modules * rows * features);
            let parameters = Parameters::default()
                .and(gpu.put(&halves(&x)))
                .and(dx)
                .and(gpu.put(&halves(&a)))
                .and(masked_x)
                .and(rows as i32)
                .and(features as i32)
                .and(lora_cols as i32)
                .with(&lora_dropout(&mut gpu, rows, modules, rank));
            gpu.launch("lora_dropout_backward", [2, 2, 1], 128, parameters);

            let mut expected: Vec<f64> = before.iter().copied().map(f64::from).collect();
            let masked_x = gpu.get::<bf16>(masked_x, modules * rows * features);
            for (index, masked) in masked_x.iter().enumerate() {
                let (module, row, column) = (
                    index / features / rows,
                    index / features % rows,
                    index % features,
                );
                let mask = mask(module, row, column);
                assert_eq!(masked.to_f64(), mask * f64::from(x[row * stride + column]));
                for k in module * rank..(module + 1) * rank {
                    let u = before[row * stride + features + k];
                    expected[row * stride + column] +=
                        mask * f64::from(SCALE * u * a[k * features + column]);
                }
            }
            let dx = gpu.get::<bf16>(dx, rows * stride);
            close(
                &dx.iter().map(|x| x.to_f64()).collect::<Vec<_>>(),
                &expected,
                0.004,
            );
        }
    })
}
