//! Chooses the adapter and the optimizer of a supervised fine-tuning (SFT) run.
//! `bench/results/ablations.md` has the comparisons.

/// A run on up to this many examples is short.
const SHORT_RUN_EXAMPLES: usize = 1_200;
const SHORT_RUN_WARMUP_STEPS: usize = 4;
const LONG_RUN_WARMUP_STEPS: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipe {
    /// The config keys keep their defaults.
    Defaults,
    /// AdamW gets a short memory and a warm-up, and a small model gets a low rank.
    Short,
    /// This is like [`Self::Short`], with larger batches and a longer warm-up.
    Long,
}

impl Recipe {
    /// Returns the recipe for a run on this many examples, given the task's recipe for long runs.
    pub(crate) fn for_length(examples: usize, long_recipe: Self) -> Self {
        if examples <= SHORT_RUN_EXAMPLES {
            Self::Short
        } else {
            long_recipe
        }
    }

    pub(crate) fn warmup_steps(self, steps: usize) -> usize {
        let wanted = match self {
            Self::Defaults => 0,
            Self::Short => SHORT_RUN_WARMUP_STEPS,
            Self::Long => LONG_RUN_WARMUP_STEPS,
        };
        wanted.min(steps / 4)
    }
}
