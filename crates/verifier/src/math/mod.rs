//! Whether a completion's final answer equals a gold answer.
//!
//! - [`MathConfig::verify`]: the verdict.
//! - [`extract`]: where in a text the answer stands. [`parse`]: from its text to an [`expr::Expr`].
//!   [`equal`]: whether two trees are the same answer.
//!   `measure`: units of measure. [`fuel`]: what bounds all of them.
//!
//! `docs/rewards.md` says what is found, what is equal, and where this differs from math-verify.

pub(crate) mod config;
pub(crate) mod equal;
pub(crate) mod expr;
pub(crate) mod extract;
pub(crate) mod fuel;
pub(crate) mod measure;
pub(crate) mod parse;
mod read;
pub(crate) mod verdict;

pub use config::MathConfig;
pub use verdict::{Difference, Judgement, Outcome, Unjudged};

#[cfg(test)]
mod agreement_tests;
