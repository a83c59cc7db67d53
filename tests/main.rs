//! End-to-end tests that run the `tina` binary, as a single process or as a cluster. They form one
//! test executable so that linking happens only once. `README.md` says where a new test goes.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod cluster;
mod commands;
mod data;
mod faults;
mod fixtures;
mod gpu;
mod layers;
mod lifecycle;
mod rewards;
mod runs;
mod security;
mod style;
mod tinker;
mod training;
mod trl_replay;
