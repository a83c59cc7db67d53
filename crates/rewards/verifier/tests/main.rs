//! The integration tests of the verifier. They share one binary, so that it is linked only once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod properties;
mod references;
