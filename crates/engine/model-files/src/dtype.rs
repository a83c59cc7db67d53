use std::str::FromStr;

use tina_kernels::blocks::BlockFormat;

use crate::error::{ModelError, Result};

/// The dtype in which the frozen base weights are held.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dtype {
    /// Chooses the dtype automatically. A GPU uses bf16, or with PyTorch f16 if it lacks bf16. A CPU
    /// uses f32 if the checkpoint is in f32 or f16, and otherwise bf16.
    #[default]
    Auto,
    F32,
    /// bfloat16 weights, with accumulation in f32.
    Bf16,
    /// float16 weights and activations, with loss scaling. Only for the PyTorch backend.
    F16,
    /// GGUF-style block quantization with one scale per 32 weights, and accumulation in f32.
    Blocks(BlockFormat),
    /// 8-bit weights and 8-bit activations, each with one scale per 32 values. Only for CPUs.
    W8A8,
}

impl Dtype {
    const NAMED: [(Self, &str); 8] = [
        (Self::Auto, "auto"),
        (Self::F32, "f32"),
        (Self::Bf16, "bf16"),
        (Self::F16, "f16"),
        (Self::Blocks(BlockFormat::Q8_0), "q8_0"),
        (Self::Blocks(BlockFormat::Q4_1), "q4_1"),
        (Self::Blocks(BlockFormat::Q4_0), "q4_0"),
        (Self::W8A8, "w8a8"),
    ];

    /// The dtype's name as it is written in a config file.
    pub fn as_str(self) -> &'static str {
        let named = Self::NAMED.into_iter().find(|(dtype, _)| *dtype == self);
        named.map_or("", |(_, name)| name)
    }

    /// Returns the dtype with which Tina's own backends load a model that was trained in this one.
    #[must_use]
    pub fn for_native_backend(self) -> Self {
        if self == Self::F16 { Self::Auto } else { self }
    }

    /// # Errors
    /// Fails if only the PyTorch backend computes in this dtype.
    pub fn check_native(self) -> Result<()> {
        if self != Self::F16 {
            return Ok(());
        }
        Err(ModelError::Unsupported(
            "f16 on Tina's own backends. Use PyTorch on every device with `--set model.backend=torch`, \
             or, except in a resumed run or a fork, set model.dtype (or --dtype) to \"auto\""
                .to_owned(),
        ))
    }

    /// Returns the dtype in which Tina's own CUDA kernels hold the weights.
    ///
    /// # Errors
    /// Fails if they don't compute in this dtype.
    pub fn for_gpu(self) -> Result<Self> {
        self.check_native()?;
        match self {
            Self::F32 => Err(ModelError::Unsupported(
                "the GPU backend computes in bf16, not in f32: set `model.dtype` to \"auto\". A resumed run or a \
                 fork keeps its dtype, so there use PyTorch with `--set model.backend=torch`"
                    .to_owned(),
            )),
            Self::F16 | Self::W8A8 => Err(ModelError::Unsupported(format!(
                "the GPU backend computes in bf16, not in {}: set `model.dtype` to \"auto\"",
                self.as_str()
            ))),
            Self::Auto | Self::Bf16 => Ok(Self::Bf16),
            Self::Blocks(_) => Ok(self),
        }
    }
}

tina_config_schema::by_name!(Dtype, Dtype::NAMED.map(|(dtype, _)| dtype), Dtype::as_str);

impl FromStr for Dtype {
    type Err = ModelError;

    fn from_str(text: &str) -> Result<Self> {
        let named = Self::NAMED.into_iter().find(|(_, name)| *name == text);
        named.map(|(dtype, _)| dtype).ok_or_else(|| {
            let known = Self::NAMED.map(|(_, name)| name).join(", ");
            ModelError::Unsupported(format!("dtype {text:?}; supported dtypes: {known}"))
        })
    }
}
