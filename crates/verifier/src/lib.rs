//! Whether a text has the gold answer. Rewards need only [`ReferenceAnswer`] and the [`Judgement`] that it returns.
//!
//! - `answer`: finds and compares answers as a person would. Its `rules` say what an answer is.
//! - `math`: reads and compares mathematics. [`MathConfig`] gives the verdicts of published code.
//! - `number`: exact numbers in text. [`literal`]: lists and objects in text, as JSON or Python writes them.
//!
//! Every verdict takes bounded work, whatever the text is, and none depends on a clock or on chance.

mod answer;
pub mod literal;
mod math;
mod number;
mod pattern;

use std::hash::{DefaultHasher, Hash, Hasher as _};

pub use answer::{Comma, Kind, ReferenceAnswer};
pub use math::{Difference, Judgement, MathConfig, Outcome, Unjudged, parse::ParseError};

/// A number that looks random, and is the same in every run.
pub fn hash(what: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}

/// What a text says behind its last thought, or all of it if there is none.
pub fn behind_thoughts(text: &str) -> &str {
    text.rsplit_once("</think>").map_or(text, |(_, said)| said)
}
