//! Training methods and backends.

mod advantage_function;
mod advice;
mod distillation;
mod distillation_top_k;
mod end_tokens;
mod exploration;
mod metrics;
mod pass_rates;
mod pure_distillation;
mod reasoning;
mod remote_teacher;
mod sft_targets;
mod sft_then_rl;
mod teacher_proof;
mod torch;
