//! Runs and commands on emulated GPUs.

mod documented_commands;
mod forecast;
mod memory;
mod real_model;
mod self_test;
mod training;
