//! Training methods and backends.

mod distillation;
mod pass_rates;
mod reasoning;
mod sft_then_rl;
mod torch;
