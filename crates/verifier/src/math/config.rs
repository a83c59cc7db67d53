//! How answers are read and compared, as plain data.

use super::{
    equal::Comparison,
    extract::{Extraction, LatexExtraction},
    parse::Repairs,
};

/// Everything that a verdict depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MathConfig {
    pub(crate) reference: Extraction,
    pub(crate) answer: Extraction,
    pub(crate) comparison: Comparison,
    /// Compare the other way round, the completion as if it were the gold. The length rewards of
    /// Tina and Open-R1 call `verify(answer, reference)`, which differs where `verify` is not symmetric.
    pub(crate) swapped: bool,
}

impl MathConfig {
    /// math-verify 0.9.0 as it is without arguments: `verify(parse(reference), parse(completion))`.
    pub fn reference() -> Self {
        Self {
            reference: Extraction::REFERENCE,
            answer: Extraction::REFERENCE,
            comparison: Comparison {
                float_rounding: 6,
                set_relation: false,
            },
            swapped: false,
        }
    }

    /// The paper's accuracy reward (`tina/post_train_hf/rewards.py`; Open-R1's and TRL's is the
    /// same): the gold as the reference reads it, first find only; of the completion LaTeX alone,
    /// boxes first, nothing without an anchor.
    pub fn tina() -> Self {
        let boxed = LatexExtraction {
            anywhere: false,
            boxed_priority: Some(0),
            repairs: Repairs {
                units: true,
                equations: true,
                ..Repairs::default()
            },
        };
        Self {
            reference: Extraction {
                first_only: true,
                ..Extraction::REFERENCE
            },
            answer: Extraction {
                latex: Some(boxed),
                ..Extraction::LATEX
            },
            ..Self::reference()
        }
    }

    /// The length rewards of Tina and Open-R1: as [`MathConfig::tina`], but the gold is looked for in LaTeX only.
    pub fn reversed() -> Self {
        Self {
            reference: Extraction::LATEX,
            swapped: true,
            ..Self::tina()
        }
    }
}

impl Extraction {
    /// The default arguments of the reference's `parse`: LaTeX, then as typed; the first that parses.
    pub(crate) const REFERENCE: Self = Self {
        latex: Some(LatexExtraction::REFERENCE),
        typed: true,
        first_only: false,
    };

    /// LaTeX alone, as `LatexExtractionConfig()` finds it, first find only.
    const LATEX: Self = Self {
        typed: false,
        first_only: true,
        ..Self::REFERENCE
    };
}

impl LatexExtraction {
    /// The reference's `LatexExtractionConfig()`.
    pub(crate) const REFERENCE: Self = Self {
        anywhere: true,
        boxed_priority: Some(50),
        repairs: Repairs::SLIPS,
    };
}
