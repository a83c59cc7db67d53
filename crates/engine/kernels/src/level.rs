//! Detects the processor's SIMD instruction sets and chooses the one that the kernels use.

use std::sync::OnceLock;

use crate::matmul::has_amx_instructions;

/// This environment variable limits the kernels to the instructions of an older processor, which
/// has no [`MatrixUnit`](crate::matmul::MatrixUnit), or asks for such a unit by name.
pub const LEVEL_VARIABLE: &str = "TINA_CPU";

/// The values of [`LEVEL_VARIABLE`] that select a matrix unit. Other kernels use the fastest level.
pub(crate) const AMX: &str = "amx";
pub(crate) const AMX_EMULATED: &str = "amx-emulated";

/// The SIMD instruction set that the kernels use. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SimdLevel {
    /// Uses only the compilation target's baseline instructions, which include NEON on aarch64.
    Portable,
    /// x86-64 with AVX2, FMA and F16C.
    Avx2,
    /// x86-64 with AVX-512 F, BW, DQ and VL.
    Avx512,
    Avx512Bf16,
}

/// [`LEVEL_VARIABLE`] names an unknown SIMD level, or one that this processor doesn't support.
#[derive(Debug, thiserror::Error)]
#[error(
    "not supported: {}={wanted}; this processor supports {known}",
    LEVEL_VARIABLE
)]
pub struct UnsupportedSimdLevel {
    wanted: String,
    known: String,
}

impl SimdLevel {
    /// All SIMD levels, from the most basic to the most advanced.
    pub const ALL: [Self; 4] = [Self::Portable, Self::Avx2, Self::Avx512, Self::Avx512Bf16];

    /// Returns the levels that this processor supports.
    pub fn supported() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(|level| *level <= highest())
    }

    /// Kernels that are given a level call this before they use its instructions.
    pub(crate) fn assert_supported(self) {
        assert!(self <= highest(), "this processor doesn't support {self:?}");
    }

    /// The value of [`LEVEL_VARIABLE`] that selects this level.
    pub fn name(self) -> &'static str {
        match self {
            Self::Portable => "portable",
            Self::Avx2 => "avx2",
            Self::Avx512 => "avx512",
            Self::Avx512Bf16 => "avx512-bf16",
        }
    }
}

/// Returns the SIMD level in use: the one that [`LEVEL_VARIABLE`] names, or else the fastest for
/// this processor. An invalid value is ignored here, because [`check_simd_level`] rejects it at startup.
pub fn simd_level() -> SimdLevel {
    static LEVEL: OnceLock<SimdLevel> = OnceLock::new();
    *LEVEL.get_or_init(|| check_simd_level().unwrap_or_else(|_| best_simd_level()))
}

/// Returns the SIMD level to use, or an error if the environment variable [`LEVEL_VARIABLE`] has an
/// unsupported value. Programs call this function at startup.
pub fn check_simd_level() -> Result<SimdLevel, UnsupportedSimdLevel> {
    let wanted = std::env::var_os(LEVEL_VARIABLE).unwrap_or_default();
    let wanted = wanted.to_string_lossy();
    if ["", AMX, AMX_EMULATED].contains(&&*wanted) {
        return Ok(best_simd_level());
    }

    named(&wanted, highest()).map_err(|mut error| {
        if has_amx_instructions() {
            error.known += &format!(", {AMX}");
        }
        error
    })
}

fn named(wanted: &str, highest: SimdLevel) -> Result<SimdLevel, UnsupportedSimdLevel> {
    let here = || SimdLevel::ALL.into_iter().filter(|level| *level <= highest);
    let level = here().find(|level| level.name() == wanted);
    level.ok_or_else(|| UnsupportedSimdLevel {
        wanted: wanted.to_owned(),
        known: here().map(SimdLevel::name).collect::<Vec<_>>().join(", "),
    })
}

/// Returns the fastest SIMD level for this processor. Whether bf16 dot-product instructions help
/// depends on the vendor. On Intel (Sapphire Rapids) they take four times as long as an f32
/// multiply-add, which halves matmul throughput. On AMD (Zen 4) they double it.
fn best_simd_level() -> SimdLevel {
    #[cfg(target_arch = "x86_64")]
    if highest() == SimdLevel::Avx512Bf16 {
        let maker = std::arch::x86_64::__cpuid(0);
        let name = [maker.ebx, maker.edx, maker.ecx].map(u32::to_le_bytes);
        if name.concat() == *b"GenuineIntel" {
            return SimdLevel::Avx512;
        }
    }
    highest()
}

#[cfg(target_arch = "x86_64")]
fn highest() -> SimdLevel {
    let avx2 = is_x86_feature_detected!("avx2")
        && is_x86_feature_detected!("fma")
        && is_x86_feature_detected!("f16c");
    let avx512 = is_x86_feature_detected!("avx512f")
        && is_x86_feature_detected!("avx512bw")
        && is_x86_feature_detected!("avx512dq")
        && is_x86_feature_detected!("avx512vl");
    if !avx2 {
        SimdLevel::Portable
    } else if !avx512 {
        SimdLevel::Avx2
    } else if is_x86_feature_detected!("avx512bf16") {
        SimdLevel::Avx512Bf16
    } else {
        SimdLevel::Avx512
    }
}

#[cfg(not(target_arch = "x86_64"))]
fn highest() -> SimdLevel {
    SimdLevel::Portable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_is_chosen_by_its_name_where_the_processor_has_it() {
        for level in SimdLevel::ALL {
            assert_eq!(named(level.name(), SimdLevel::Avx512Bf16).unwrap(), level);
        }
        for wrong in ["avx512-bf16", "sse9"] {
            let error = named(wrong, SimdLevel::Avx512).unwrap_err().to_string();
            assert_eq!(
                error,
                format!(
                    "not supported: TINA_CPU={wrong}; this processor supports portable, avx2, avx512"
                )
            );
        }
    }
}
