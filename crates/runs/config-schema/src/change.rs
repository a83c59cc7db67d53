//! What a key declares about getting another value after its run has started.

/// When a key may change. Each variant allows what those before it allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutability {
    /// The adapter or the optimiser state depends on the key.
    Never,
    Fork,
    Resume,
    /// The key only says what a run may spend, and what it keeps and reports.
    Bookkeeping,
    /// The value has to suit the machine, so neither a resumed run nor a fork inherits it.
    EachStart,
    /// The key only says where a run computes and is stored. It isn't inherited either.
    Operational,
}

/// Stored results that a change can invalidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Artifact {
    /// These are the completions that haven't been trained on yet.
    Samples,
    /// These are the rewards of those completions.
    Scores,
    Evaluations,
    PassRates,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeRule {
    pub allowed: Mutability,
    pub invalidates: &'static [Artifact],
}

impl ChangeRule {
    /// This applies if neither a key nor its section declares a rule. It suits a reward's keys.
    pub const DEFAULT: Self = Self {
        allowed: Mutability::Fork,
        invalidates: &[Artifact::Scores, Artifact::Evaluations, Artifact::PassRates],
    };

    pub fn is_resumable(self) -> bool {
        self.allowed >= Mutability::Resume
    }

    pub fn may_affect_results(self) -> bool {
        !matches!(
            self.allowed,
            Mutability::Bookkeeping | Mutability::Operational
        )
    }

    pub fn is_inherited(self) -> bool {
        self.allowed < Mutability::EachStart
    }
}
