//! What the tests of all crates share. This crate depends on no other crate of Tina, so any of them can
//! have it as a dev-dependency.
//!
//! - [`http`] is a mock HTTP server on loopback.
//! - [`model_without_weights`] writes a model's config and tokenizer.
//! - [`skip()`] and [`python_or_skip`] skip a test that needs something that the machine lacks.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

pub mod http;
mod model;
mod skip;

pub use model::model_without_weights;
pub use skip::{python_or_skip, skip};
