//! Rule-based verifiers that check a completion against a reference answer. Reward functions only
//! need [`ReferenceAnswer`] and the [`Verification`] that it returns.
//!
//! - `answer` is the general verifier, which extracts and compares answers of all kinds. Its
//!   `rules` define what an answer is.
//! - `math` parses and compares mathematical expressions. [`MathConfig`] reproduces math-verify.
//! - `number` extracts exact numbers from text.
//! - [`same_output`] compares the output of a program with the expected one.
//! - [`similarity`] gives partial credit: chrF, ROUGE-L and edit distances. It also counts repetitions.
//!
//! Verification is deterministic, and takes bounded work for any input. ROUGE-L and edit distances are
//! not bounded: they take time in proportion to the product of both lengths.

mod answer;
mod math;
mod number;
mod pattern;
mod program_output;
pub mod similarity;

use std::hash::{DefaultHasher, Hash, Hasher as _};

pub use answer::{CommaStyle, ReferenceAnswer, ReferenceAnswerKind};
pub use math::{
    Difference, MathConfig, UnscoredReason, Verification, VerifyOutcome, parse::ParseError,
};
pub use program_output::same_output;

/// Returns a deterministic hash, which is the same in every run.
pub fn hash(what: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}

/// Returns a path in this crate's `tests` folder.
#[cfg(test)]
fn test_file(name: &str) -> std::path::PathBuf {
    let package = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    package.join("tests").join(name)
}
