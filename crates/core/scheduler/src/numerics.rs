//! The arithmetic that a worker or the learner has reported, such as `cpu-f32-fused` or `cuda-bf16`.

use std::fmt;

use tina_proto::v1::DeviceInfo;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Numerics {
    /// Tina's own CPU kernels give the same bits wherever they have the same name.
    Cpu(String),
    /// GPUs and PyTorch round differently from one batch or machine to the next. A process that hasn't
    /// reported its arithmetic is treated like them.
    Other(String),
}

impl Numerics {
    pub(crate) fn from_device(device: Option<&DeviceInfo>) -> Self {
        let name = device.map_or_else(String::new, |device| device.numerics.clone());
        if name.starts_with("cpu") {
            Self::Cpu(name)
        } else {
            Self::Other(name)
        }
    }

    pub(crate) fn is_cpu(&self) -> bool {
        matches!(self, Self::Cpu(_))
    }

    /// Whether both compute exactly the same log-probs from the same weights.
    pub(crate) fn is_bit_identical_to(&self, other: &Self) -> bool {
        self.is_cpu() && self == other
    }
}

impl fmt::Display for Numerics {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Cpu(name) | Self::Other(name)) = self;
        out.write_str(name)
    }
}
