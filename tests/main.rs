//! End-to-end tests that run the `tina` binary, as a single process or as a cluster. They form one
//! test executable so that linking happens only once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod chaos;
mod cluster;
mod code_reward;
mod compatibility;
mod crashes;
mod detection;
mod disk_full;
mod environments;
mod evaluation;
mod export;
mod foreign_adapters;
mod fork;
mod gpu_commands;
mod gpu_forecast;
mod gpu_memory;
mod gpu_self_test;
mod graded_rewards;
mod improve;
mod init;
mod join;
mod judge;
mod layers;
mod limits;
mod long_runs;
mod membership;
mod monitoring;
mod operation;
mod origin;
mod pass_rates;
mod pipelining;
mod python_rewards;
mod ranks;
mod reasoning;
mod resume;
mod reward;
mod reward_failures;
mod reward_programs;
mod run_folder;
mod sample;
mod security;
mod sequences;
mod sft_then_rl;
mod simulation;
mod store;
mod stored;
mod style;
mod support;
mod sweep;
mod tables;
mod tasks;
mod teacher;
mod tinker;
mod torch;
mod trackers;
mod trl_replay;
mod unequal_workers;
mod writer;
