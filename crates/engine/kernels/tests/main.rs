//! Tests of attention and matmuls. As unit tests, they would make cargo compile all of these kernels
//! a second time.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod attention;
mod floats;
mod matmul;
