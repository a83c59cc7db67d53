//! Integration tests of the coordinator. They form one binary so that linking happens only once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod prompts;
mod start;
mod support;
