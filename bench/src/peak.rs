//! Measures the processor's peak rate of multiply-adds, which is the physical limit of a matmul.

use std::{thread, time::Instant};

use tina_model::{
    Decoder, LoraConfig,
    kernels::{self, matmul::WeightFormat},
};

/// The number of independent sums in a loop, which is enough to hide an instruction's latency.
const SUMS: u64 = 12;
const ITERATIONS: u64 = 20_000_000;
/// The best of these rounds counts, because other load can only make a round slower.
const ROUNDS: usize = 5;

/// A loop of independent instructions, and the multiply-adds that each of them performs.
type Loop = (fn(u64), u64);

/// The processor's multiply-adds per second, by the name of the arithmetic.
pub(crate) type Peaks = Vec<(&'static str, f64)>;

/// Measures the peak of each arithmetic that the processor has.
pub(crate) fn measure() -> Peaks {
    use WeightFormat::{Amx, Bf16, Blocks, F32, Int8};
    let mut peaks = Peaks::new();
    for format in [F32, Bf16, Blocks, Int8, Amx] {
        if let Some(rate) = multiply_adds_per_second(format) {
            peaks.push((kernels::numerics(format), rate));
        }
    }
    peaks
}

/// Returns the multiply-adds per second of all cores in the arithmetic of `format`, or `None` if
/// this processor has no such instructions that can be measured.
fn multiply_adds_per_second(format: WeightFormat) -> Option<f64> {
    let (run, multiply_adds) = instructions(format)?;
    let cores = thread::available_parallelism().ok()?.get();
    let mut seconds = f64::INFINITY;
    for _ in 0..ROUNDS {
        let began = Instant::now();
        thread::scope(|scope| {
            for _ in 0..cores {
                scope.spawn(|| run(ITERATIONS));
            }
        });
        seconds = seconds.min(began.elapsed().as_secs_f64());
    }
    Some((cores as u64 * ITERATIONS * SUMS * multiply_adds) as f64 / seconds)
}

#[cfg(not(target_arch = "x86_64"))]
fn instructions(_: WeightFormat) -> Option<Loop> {
    None
}

/// Chooses the instructions that the kernels use for `format` at the current SIMD level.
#[cfg(target_arch = "x86_64")]
#[allow(unsafe_code, reason = "the peak is a loop of machine instructions")]
fn instructions(format: WeightFormat) -> Option<Loop> {
    use tina_model::kernels::{
        SimdLevel,
        matmul::{MatrixUnit, matrix_unit},
        simd_level,
    };

    /// Repeats the instructions for each of the registers 0 to 11, for which `\i` stands.
    macro_rules! repeat {
        ($($instruction:literal),+) => {
            // SAFETY: the loop uses only registers that it declares as clobbered, and each
            // instruction is chosen below only if the processor has it.
            |iterations: u64| unsafe {
                std::arch::asm!(
                    "vzeroall",
                    "2:",
                    ".irp i,0,1,2,3,4,5,6,7,8,9,10,11",
                    $($instruction,)+
                    ".endr",
                    "dec rcx",
                    "jnz 2b",
                    "vzeroupper",
                    inout("rcx") iterations => _,
                    clobber_abi("C"),
                    options(nomem, nostack)
                );
            }
        };
    }
    if format == WeightFormat::Amx {
        let has_amx = matches!(matrix_unit(), Some(MatrixUnit::Amx(_)));
        return has_amx.then_some((multiply_tiles, 16 * 16 * 32 / AMX_SLOWDOWN));
    }
    let level = simd_level();
    if level == SimdLevel::Portable {
        return None;
    }
    let wide = level >= SimdLevel::Avx512;
    let vnni = if wide {
        is_x86_feature_detected!("avx512vnni")
    } else {
        is_x86_feature_detected!("avxvnni")
    };
    Some(match (format, wide, vnni) {
        (WeightFormat::F32, true, _) => (repeat!(r"vfmadd231ps zmm\i, zmm14, zmm15"), 16),
        (WeightFormat::F32, false, _) => (repeat!(r"vfmadd231ps ymm\i, ymm14, ymm15"), 8),
        (WeightFormat::Bf16, ..) if level == SimdLevel::Avx512Bf16 => {
            (repeat!(r"vdpbf16ps zmm\i, zmm14, zmm15"), 32)
        }
        (WeightFormat::Bf16, ..) => return None,
        (WeightFormat::Int8, true, true) => (repeat!(r"vpdpbusd zmm\i, zmm14, zmm15"), 64),
        (WeightFormat::Int8, false, true) => (repeat!(r"{{vex}} vpdpbusd ymm\i, ymm14, ymm15"), 32),
        (_, true, true) => (repeat!(r"vpdpwssd zmm\i, zmm14, zmm15"), 32),
        (_, false, true) => (repeat!(r"{{vex}} vpdpwssd ymm\i, ymm14, ymm15"), 16),
        (_, true, false) => (
            repeat!(
                "vpmaddwd zmm13, zmm14, zmm15",
                r"vpaddd zmm\i, zmm\i, zmm13"
            ),
            32,
        ),
        (_, false, false) => (
            repeat!(
                "vpmaddwd ymm13, ymm14, ymm15",
                r"vpaddd ymm\i, ymm\i, ymm13"
            ),
            16,
        ),
    })
}

/// An AMX instruction takes about this many times as long as a vector instruction, so its loop runs
/// fewer iterations.
#[cfg(target_arch = "x86_64")]
const AMX_SLOWDOWN: u64 = 32;

/// Multiplies tiles of zeros, with [`SUMS`] instructions in each iteration.
#[cfg(target_arch = "x86_64")]
#[allow(unsafe_code, reason = "the peak is a loop of machine instructions")]
fn multiply_tiles(iterations: u64) {
    // Palette 1 has eight tiles, and each gets 16 rows of 64 bytes.
    let mut config = [0u8; 64];
    config[0] = 1;
    for tile in 0..8 {
        config[16 + 2 * tile] = 64;
        config[48 + tile] = 16;
    }
    // SAFETY: this loop is chosen only if AMX can be used, and it releases the tiles afterwards.
    unsafe {
        std::arch::asm!(
            "ldtilecfg [rdx]",
            "2:",
            ".irp i,0,1,2,3,4,5,0,1,2,3,4,5",
            r"tdpbf16ps tmm\i, tmm6, tmm7",
            ".endr",
            "dec rcx",
            "jnz 2b",
            "tilerelease",
            in("rdx") config.as_ptr(),
            inout("rcx") iterations / AMX_SLOWDOWN => _,
            clobber_abi("C"),
            options(readonly, nostack)
        );
    }
}

/// The multiply-adds with weights that one token takes. Attention's own products aren't counted.
pub(crate) struct TokenWork {
    layers: f64,
    lora: f64,
    lm_head: f64,
}

impl TokenWork {
    pub(crate) fn new(decoder: &Decoder, lora: &LoraConfig) -> Self {
        let config = decoder.config();
        let lm_head = (config.vocab_size * config.hidden_size) as f64;
        let vocabulary_matrices = if config.tied_embeddings { 1.0 } else { 2.0 };
        Self {
            layers: config.loaded_parameter_count() as f64 - vocabulary_matrices * lm_head,
            lora: lora.parameter_count(config) as f64,
            lm_head,
        }
    }

    /// The work for a prompt token, which needs no logits.
    pub(crate) fn prefill(&self) -> f64 {
        self.layers + self.lora
    }

    pub(crate) fn decode(&self) -> f64 {
        self.prefill() + self.lm_head
    }

    /// The work of a forward and a backward pass over `tokens`, of which `targets` have a loss. The
    /// backward pass multiplies by frozen weights once, and by LoRA's twice.
    pub(crate) fn training(&self, tokens: u64, targets: u64) -> f64 {
        tokens as f64 * (2.0 * self.layers + 3.0 * self.lora) + targets as f64 * 2.0 * self.lm_head
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn training_counts_frozen_weights_twice_and_lora_three_times() {
        let work = TokenWork {
            layers: 100.0,
            lora: 10.0,
            lm_head: 30.0,
        };
        assert_eq!((work.prefill(), work.decode()), (110.0, 140.0));
        assert_eq!(work.training(5, 2), 5.0 * 230.0 + 2.0 * 60.0);
    }
}
