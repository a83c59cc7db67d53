//! The speed that a GPU is assumed to reach. The forecast, the dry run and the simulation of layouts
//! share these figures. None was measured with Tina.
//!
//! Those for decoding are a least-squares line through the times per token that vLLM and SGLang take
//! for Qwen2.5-1.5B in bf16, at eight requests on seven cards from L4 to B200. The times are published
//! in `data/catalog.csv` of <https://github.com/spheronai/gpu-benchmarks>.

/// The fraction of the peak bandwidth that a decoding pass reaches.
pub const DECODING_BANDWIDTH_SHARE: f64 = 0.84;
/// The time of a decoding pass that depends neither on the card nor on the batch.
pub const DECODING_OVERHEAD_SECONDS: f64 = 1.5e-3;
/// The fraction of the peak FLOP/s that kernels reach, and of the peak bandwidth outside decoding.
/// This is a guess.
pub const EFFICIENCY: f64 = 0.5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_decoding_costs_fit_the_published_times() {
        const WEIGHT_GB: f64 = 3.09;
        for (card, gb_per_second, published_ms) in [
            ("L4", 300.0, 13.6),
            ("A40", 696.0, 7.2),
            ("L40S", 864.0, 5.6),
            ("RTX 4090", 1008.0, 5.3),
            ("A100 80GB PCIe", 1935.0, 3.8),
            ("H100 SXM", 3350.0, 2.3),
            ("B200", 8000.0, 1.8),
        ] {
            let reading = WEIGHT_GB / (DECODING_BANDWIDTH_SHARE * gb_per_second);
            let error = 1e3 * (reading + DECODING_OVERHEAD_SECONDS) / published_ms - 1.0;
            assert!(error.abs() < 0.15, "{card}: {error}");
        }
    }
}
