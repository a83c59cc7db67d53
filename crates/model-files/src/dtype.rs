use std::str::FromStr;

use tina_kernels::blocks::BlockFormat;

use crate::error::{ModelError, Result};

/// The type in which frozen weights are computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dtype {
    /// bf16 on a GPU, which has no other type. On a CPU f32 if the model is stored in f32 or f16, and else bf16.
    #[default]
    Auto,
    F32,
    /// 16 bits with the range of f32. Sums are computed in f32.
    Bf16,
    /// Blocks of 32 weights with one scale, as in GGUF files. Sums are computed in f32.
    Blocks(BlockFormat),
}

impl Dtype {
    const NAMED: [(Self, &str); 6] = [
        (Self::Auto, "auto"),
        (Self::F32, "f32"),
        (Self::Bf16, "bf16"),
        (Self::Blocks(BlockFormat::Q8_0), "q8_0"),
        (Self::Blocks(BlockFormat::Q4_1), "q4_1"),
        (Self::Blocks(BlockFormat::Q4_0), "q4_0"),
    ];

    /// The type's name in a config.
    pub fn as_str(self) -> &'static str {
        let named = Self::NAMED.into_iter().find(|(dtype, _)| *dtype == self);
        named.map_or("", |(_, name)| name)
    }
}

tina_config_schema::by_name!(Dtype, Dtype::NAMED.map(|(dtype, _)| dtype), Dtype::as_str);

impl FromStr for Dtype {
    type Err = ModelError;

    fn from_str(text: &str) -> Result<Self> {
        let named = Self::NAMED.into_iter().find(|(_, name)| *name == text);
        named.map(|(dtype, _)| dtype).ok_or_else(|| {
            let known = Self::NAMED.map(|(_, name)| name).join(", ");
            ModelError::Unsupported(format!("dtype {text:?}; known are {known}"))
        })
    }
}
