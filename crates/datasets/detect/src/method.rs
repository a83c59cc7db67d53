//! The training methods that a config can be written for.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrainingMethod {
    Sft,
    Grpo,
    SftThenGrpo,
}

impl TrainingMethod {
    pub const ALL: [Self; 3] = [Self::Sft, Self::Grpo, Self::SftThenGrpo];

    /// Returns the value of `tina init --method`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Sft => "sft",
            Self::Grpo => "grpo",
            Self::SftThenGrpo => "sft+grpo",
        }
    }

    pub(crate) fn has_sft(self) -> bool {
        self != Self::Grpo
    }

    pub(crate) fn has_rl(self) -> bool {
        self != Self::Sft
    }
}
