//! The model crate's integration tests. They form one binary, so that linking happens only once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod adapters;
mod backends;
mod export;
mod export_rounding;
mod gpu;
mod gpu_algorithms;
mod gpu_learning;
mod gpu_sliced;
mod launches;
mod parity;
mod real_size;
mod same_bits;
mod same_bits_smollm2;
mod saved_again;
mod sources;
mod sources_smollm2;
