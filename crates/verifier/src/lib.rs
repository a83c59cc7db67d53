//! Rule-based verifiers that check a completion against a reference answer. Reward functions only
//! need [`ReferenceAnswer`] and the [`Verification`] that it returns.
//!
//! - `answer` is the general verifier, which extracts and compares answers of all kinds. Its
//!   `rules` define what an answer is.
//! - `math` parses and compares mathematical expressions. [`MathConfig`] reproduces math-verify.
//! - `number` extracts exact numbers from text.
//! - [`similarity`] gives partial credit: chrF, ROUGE-L and edit distances.
//!
//! Verification is deterministic, and takes bounded work for any input.

mod answer;
mod math;
mod number;
mod pattern;
pub mod similarity;

use std::hash::{DefaultHasher, Hash, Hasher as _};

pub use answer::{CommaStyle, ReferenceAnswer, ReferenceAnswerKind};
pub use math::{
    Difference, MathConfig, UnscoredReason, Verification, VerifyOutcome, parse::ParseError,
};

/// Returns a deterministic hash, which is the same in every run.
pub fn hash(what: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}
