//! Tests of the emulator itself: the results that it computes and the faults that it detects.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod coalescing;
mod faults;
mod fragments;
mod gpu;
mod instructions;
mod program;
