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
mod browser_examples;
mod browser_input;
mod browser_layout;
mod browser_readings;
mod browser_state;
mod chromium;
mod comparison;
mod fake_run;
mod live_server;
mod metrics;
mod server;
mod training_data;
