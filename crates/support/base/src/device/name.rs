//! The name of a device in a config or on the command line.

use std::{fmt, str::FromStr};

use tina_config_schema::{
    ConfigReader, FromNode, mistyped, toml,
    tree::{Node, Tree},
};

const NAMES: &str = "cpu, cuda:N, torch:cpu, torch:cuda:N or torch:mps";

/// A backend, and the hardware that it computes on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DeviceName {
    /// Tina's own CPU kernels.
    #[default]
    Cpu,
    /// Tina's own CUDA kernels, on the GPU with this index.
    Cuda(u16),
    /// PyTorch, in a child process.
    Torch(Hardware),
}

/// A processor, as PyTorch names it. Backends on the same hardware compete for its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hardware {
    Cpu,
    /// An NVIDIA GPU, or an AMD GPU with PyTorch's build for ROCm.
    Cuda(u16),
    /// Apple's GPU.
    Mps,
}

impl DeviceName {
    pub fn hardware(self) -> Hardware {
        match self {
            Self::Cpu => Hardware::Cpu,
            Self::Cuda(index) => Hardware::Cuda(index),
            Self::Torch(hardware) => hardware,
        }
    }

    pub fn is_gpu(self) -> bool {
        self.hardware() != Hardware::Cpu
    }

    /// The index of the GPU, if Tina's own CUDA kernels compute on it.
    pub fn native_gpu(self) -> Option<u16> {
        match self {
            Self::Cuda(index) => Some(index),
            Self::Cpu | Self::Torch(_) => None,
        }
    }

    /// The same hardware with the PyTorch backend.
    #[must_use]
    pub fn with_torch(self) -> Self {
        Self::Torch(self.hardware())
    }

    /// The same backend on the GPU that comes `count` after this one. Other devices have no index,
    /// and stay as they are.
    #[must_use]
    pub fn plus(self, count: u32) -> Self {
        let later = |index: u16| index.saturating_add(count.try_into().unwrap_or(u16::MAX));
        match self {
            Self::Cuda(index) => Self::Cuda(later(index)),
            Self::Torch(Hardware::Cuda(index)) => Self::Torch(Hardware::Cuda(later(index))),
            Self::Cpu | Self::Torch(_) => self,
        }
    }
}

impl fmt::Display for Hardware {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cpu => f.write_str("cpu"),
            Self::Cuda(index) => write!(f, "cuda:{index}"),
            Self::Mps => f.write_str("mps"),
        }
    }
}

impl fmt::Display for DeviceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cpu | Self::Cuda(_) => self.hardware().fmt(f),
            Self::Torch(hardware) => write!(f, "torch:{hardware}"),
        }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown device `{name}`; expected {NAMES}")]
pub struct UnknownDevice {
    name: String,
}

impl FromStr for DeviceName {
    type Err = UnknownDevice;

    fn from_str(text: &str) -> Result<Self, UnknownDevice> {
        let unknown = || UnknownDevice {
            name: text.to_owned(),
        };
        let torch = text.strip_prefix("torch:");
        let hardware = match torch.unwrap_or(text) {
            "cpu" => Hardware::Cpu,
            "mps" => Hardware::Mps,
            "cuda" => Hardware::Cuda(0),
            other => {
                let index = other.strip_prefix("cuda:").ok_or_else(unknown)?;
                Hardware::Cuda(index.parse().map_err(|_| unknown())?)
            }
        };
        match (torch, hardware) {
            (Some(_), hardware) => Ok(Self::Torch(hardware)),
            (None, Hardware::Cpu) => Ok(Self::Cpu),
            (None, Hardware::Cuda(index)) => Ok(Self::Cuda(index)),
            (None, Hardware::Mps) => Err(unknown()),
        }
    }
}

impl FromNode for DeviceName {
    fn kind() -> String {
        String::kind()
    }

    fn expected() -> String {
        NAMES.to_owned()
    }

    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        let parsed = match &node.tree {
            // A config may list several GPUs, so each needs its index.
            Tree::Text(text) if !text.ends_with("cuda") => text.parse().ok(),
            _ => None,
        };
        parsed.or_else(|| mistyped(node, path, reader))
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::String(self.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_read_as_it_is_written() {
        for text in ["cpu", "cuda:3", "torch:cpu", "torch:cuda:0", "torch:mps"] {
            assert_eq!(text.parse::<DeviceName>().unwrap().to_string(), text);
        }
        assert_eq!("cuda".parse(), Ok(DeviceName::Cuda(0)));
        for text in [
            "",
            "gpu",
            "mps",
            "torch",
            "torch:",
            "cuda:-1",
            "cuda:70000",
            "torch:torch:cpu",
        ] {
            assert!(
                text.parse::<DeviceName>()
                    .unwrap_err()
                    .to_string()
                    .contains("torch:mps"),
                "{text}"
            );
        }
    }

    #[test]
    fn further_ranks_take_the_next_gpus_of_the_same_backend() {
        for (first, third) in [
            ("cuda:1", "cuda:3"),
            ("torch:cuda:0", "torch:cuda:2"),
            ("torch:mps", "torch:mps"),
        ] {
            assert_eq!(
                first.parse::<DeviceName>().unwrap().plus(2).to_string(),
                third
            );
        }
    }
}
