//! Runs and commands on GPUs.

mod distillation;
mod doctor;
mod documented_commands;
mod driver_faults;
mod fallback_to_torch;
mod fixtures;
mod forecast;
mod memory;
#[allow(dead_code, reason = "the tests need only the portable kernels")]
#[path = "../../crates/engine/model/src/cuda/ptx/mod.rs"]
mod ptx;
mod real_model;
mod real_size;
mod self_test;
mod skypilot;
mod training;
mod utilization;
