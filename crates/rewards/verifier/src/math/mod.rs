//! The math verifier, which checks whether a completion's final answer is equivalent to a reference
//! answer.
//!
//! - [`MathConfig::verify`] is the entry point.
//! - [`extract`] locates the answer, [`parse`] turns it into an [`expr::Expr`], and [`equal`]
//!   compares two expressions. `measure` handles units of measure, and [`fuel`] bounds the work of
//!   all of them.
//!
//! `docs/reward-reference.md` describes extraction and equivalence, and lists the differences from
//! math-verify.

pub(crate) mod config;
pub(crate) mod equal;
pub(crate) mod expr;
pub(crate) mod extract;
pub(crate) mod fuel;
pub(crate) mod measure;
pub(crate) mod parse;
mod read;
pub(crate) mod verify;

pub use config::MathConfig;
pub use verify::{Difference, UnscoredReason, Verification, VerifyOutcome};

#[cfg(test)]
mod agreement_tests;
