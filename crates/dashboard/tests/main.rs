//! The page against made-up runs, and in a real browser.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod answers;
mod browser;
mod chromium;
mod made_up;
mod server;
