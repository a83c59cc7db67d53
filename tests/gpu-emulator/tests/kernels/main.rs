//! Runs Tina's shipped GPU kernels on the emulator or on a card, and compares each with an f64 reference.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod attention;
mod dropout;
mod gpu;
mod loads;
mod modules;
#[allow(dead_code, reason = "the tests need only the portable kernels")]
#[path = "../../../../crates/engine/model/src/cuda/ptx/mod.rs"]
mod ptx;
mod rows;
mod sampling;
mod sliced;
mod switch;
mod training;
