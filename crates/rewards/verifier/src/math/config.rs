//! The configuration of the math verifier.

use super::{
    equal::Comparison,
    extract::{Extraction, LatexExtraction},
    parse::Repairs,
};

/// All settings that affect the math verifier's result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MathConfig {
    pub(crate) reference: Extraction,
    pub(crate) answer: Extraction,
    pub(crate) comparison: Comparison,
    /// Swaps the completion and the reference answer. The length rewards of the Tina paper and
    /// Open-R1 call `verify(answer, reference)`, which matters because `verify` is not symmetric.
    pub(crate) swapped: bool,
}

impl MathConfig {
    /// Matches math-verify 0.9.0 with default arguments: `verify(parse(reference),
    /// parse(completion))`.
    pub fn math_verify() -> Self {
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

    /// Matches the Tina paper's accuracy reward (`tina/post_train_hf/rewards.py`), which Open-R1
    /// and TRL also use. The reference answer is the first match under math-verify's defaults. The
    /// completion's answer must be LaTeX: `\boxed{…}` is tried first, and other formulas count only
    /// after a word such as "answer".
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
            ..Self::math_verify()
        }
    }

    /// Matches the length rewards of the Tina paper and Open-R1. This is like [`MathConfig::tina`],
    /// but the arguments are swapped and the reference answer is extracted from LaTeX only.
    pub fn reversed() -> Self {
        Self {
            reference: Extraction::LATEX,
            swapped: true,
            ..Self::tina()
        }
    }
}

impl Extraction {
    /// The defaults of math-verify's `parse`: try LaTeX, then plain text, and use the first
    /// candidate that parses.
    pub(crate) const REFERENCE: Self = Self {
        latex: Some(LatexExtraction::REFERENCE),
        typed: true,
        first_only: false,
    };

    /// Extracts only LaTeX, like `LatexExtractionConfig()`, and uses only the first match.
    const LATEX: Self = Self {
        typed: false,
        first_only: true,
        ..Self::REFERENCE
    };
}

impl LatexExtraction {
    /// The defaults of math-verify's `LatexExtractionConfig()`.
    pub(crate) const REFERENCE: Self = Self {
        anywhere: true,
        boxed_priority: Some(50),
        repairs: Repairs::DEFAULT,
    };
}
