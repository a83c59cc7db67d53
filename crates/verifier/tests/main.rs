//! Tests of whole verdicts: one program, so that all is linked once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod properties;
mod references;
