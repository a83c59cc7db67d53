//! Tests the dashboard with fake runs, both through its API and in a real browser.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod api;
mod browser;
mod browser_charts;
mod chromium;
mod fake_run;
mod metrics;
mod server;
mod training_data;
