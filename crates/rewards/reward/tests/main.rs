//! The integration tests of the reward functions. They share one binary, so that it is linked only
//! once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod calls;
mod sql;
