//! What the tests of all crates share. This crate depends on no other crate of Tina, so any of them can
//! have it as a dev-dependency.
//!
//! - [`http`] is a mock HTTP server on loopback.
//! - [`skip()`] and [`python_or_skip`] skip a test that needs something that the machine lacks.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

pub mod http;
mod skip;

pub use skip::{python_or_skip, skip};
