//! Datasheet figures of the GPUs that Tina knows by name, for `--gpu` and for the metrics of utilization.

use std::str::FromStr;

use serde::{Serialize, Serializer};

use crate::GpuSpeed;

#[derive(Clone, Copy, Debug)]
pub struct GpuKind {
    /// The GPU's model name, or `None` if only its memory size is known.
    pub name: Option<&'static str>,
    /// The memory size in bytes.
    pub memory: f64,
    pub speed: Option<GpuSpeed>,
}

/// Each row has the name, memory in GB, bandwidth in TB/s, and dense bf16 TFLOP/s with f32
/// accumulation. A name without its form factor means the SXM module.
const KINDS: [(&str, f64, f64, f64); 21] = [
    ("RTX 3070", 8.0, 0.448, 40.6),
    ("RTX 4060", 8.0, 0.272, 30.2),
    ("RTX 5060", 8.0, 0.448, 38.4),
    ("RTX 3060", 12.0, 0.360, 25.5),
    ("RTX 4070", 12.0, 0.504, 58.3),
    ("RTX 5070", 12.0, 0.672, 61.7),
    ("RTX 4080", 16.0, 0.717, 97.5),
    ("RTX 5070 Ti", 16.0, 0.896, 87.9),
    ("RTX 5080", 16.0, 0.960, 112.6),
    ("RTX 3090", 24.0, 0.936, 71.0),
    ("RTX 4090", 24.0, 1.008, 165.2),
    ("A10", 24.0, 0.600, 125.0),
    ("L4", 24.0, 0.300, 121.0),
    ("RTX 5090", 32.0, 1.792, 209.5),
    ("A6000", 48.0, 0.768, 154.8),
    ("L40S", 48.0, 0.864, 362.0),
    ("A100 PCIe", 80.0, 1.935, 312.0),
    ("A100 SXM", 80.0, 2.039, 312.0),
    ("H100 PCIe", 80.0, 2.0, 756.0),
    ("H100 SXM", 80.0, 3.35, 989.0),
    ("H200 SXM", 141.0, 4.8, 989.0),
];

/// The driver's names for the variants whose figures are above. NVL and 40 GB cards have other peaks.
const PRODUCT_NAMES: [(&str, &str); 3] = [
    ("NVIDIA A100 80GB PCIe", "A100 PCIe"),
    ("NVIDIA A100-SXM4-80GB", "A100"),
    ("NVIDIA H100 80GB HBM3", "H100"),
];

/// A text is neither the name of a known GPU nor a memory size.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a size such as 12GB, or one of {}", KINDS.map(|kind| kind.0).join(", "))]
pub struct UnknownGpu;

impl GpuKind {
    /// Creates a GPU description from only a memory size in GB. The GPU's speed is unknown.
    fn from_size(gb: f64) -> Self {
        Self {
            name: None,
            memory: gb * 1e9,
            speed: None,
        }
    }

    /// Looks up the name that the driver reports.
    pub fn from_product_name(name: &str) -> Option<Self> {
        let variant = PRODUCT_NAMES.iter().find(|(product, _)| *product == name);
        variant.map_or(name, |(_, kind)| kind).parse().ok()
    }
}

impl Serialize for GpuKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields = serde_json::json!({
            "name": self.name,
            "memory_bytes": self.memory as u64,
            "bytes_per_second": self.speed.map(|speed| speed.bandwidth),
            "flops_per_second": self.speed.map(|speed| speed.flops),
        });
        fields.serialize(serializer)
    }
}

impl FromStr for GpuKind {
    type Err = UnknownGpu;

    /// Parses `RTX 3060`, `rtx3060`, `3060` or a size such as `12GB`.
    fn from_str(text: &str) -> Result<Self, UnknownGpu> {
        let wanted = short(text);
        let known = KINDS.into_iter().find(|kind| {
            let name = short(kind.0);
            name == wanted || name.strip_suffix("sxm") == Some(&wanted)
        });
        if let Some((name, memory, bandwidth, flops)) = known {
            return Ok(Self {
                name: Some(name),
                speed: Some(GpuSpeed {
                    bandwidth: bandwidth * 1e12,
                    flops: flops * 1e12,
                }),
                ..Self::from_size(memory)
            });
        }

        let size = wanted.strip_suffix("gb").and_then(|gb| gb.parse().ok());
        let size = size.filter(|gb| (1.0..=1000.0).contains(gb));
        size.map(Self::from_size).ok_or(UnknownGpu)
    }
}

/// Normalizes a GPU name by removing case, spaces and brand prefixes.
fn short(name: &str) -> String {
    let mut name = name.to_lowercase().replace(' ', "");
    for maker in ["nvidia", "geforce", "rtx"] {
        name = name.trim_start_matches(maker).to_owned();
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_without_a_form_factor_means_sxm() {
        for (text, name) in [
            ("H100", "H100 SXM"),
            ("h100 sxm", "H100 SXM"),
            ("NVIDIA H100 PCIe", "H100 PCIe"),
            ("a100", "A100 SXM"),
        ] {
            assert_eq!(text.parse::<GpuKind>().unwrap().name, Some(name));
        }
    }

    #[test]
    fn a_product_is_not_taken_for_a_variant_with_other_peaks() {
        for (product, kind) in [
            ("NVIDIA H200", Some("H200 SXM")),
            ("NVIDIA H100 80GB HBM3", Some("H100 SXM")),
            ("NVIDIA A100-SXM4-80GB", Some("A100 SXM")),
            ("NVIDIA A100 80GB PCIe", Some("A100 PCIe")),
            ("NVIDIA RTX A6000", Some("A6000")),
            ("NVIDIA GeForce RTX 4090", Some("RTX 4090")),
            ("NVIDIA H100 PCIe", Some("H100 PCIe")),
            ("NVIDIA H100 80GB HBM3 MIG 1g.10gb", None),
            ("NVIDIA GeForce RTX 4060 Laptop GPU", None),
            ("NVIDIA A10G", None),
        ] {
            let found = GpuKind::from_product_name(product);
            assert_eq!(found.and_then(|kind| kind.name), kind, "{product}");
        }
    }

    #[test]
    fn cards_are_known_by_name_and_by_size() {
        let memory = |text: &str| text.parse::<GpuKind>().map(|kind| kind.memory / 1e9);
        for (text, gb) in [
            ("RTX 3060", 12.0),
            ("rtx3060", 12.0),
            ("NVIDIA GeForce RTX 5070 Ti", 16.0),
            ("3090", 24.0),
            ("h100", 80.0),
            ("12GB", 12.0),
            ("7.5 gb", 7.5),
        ] {
            assert_eq!(memory(text), Ok(gb), "{text}");
        }
        for text in ["", "RTX", "GTX 1080", "12", "0GB", "-8GB", "nanGB", "1e9GB"] {
            assert!(
                memory(text).unwrap_err().to_string().contains("12GB"),
                "{text}"
            );
        }
    }
}
