//! Describes what a run places on one GPU. `tina-config` builds the description, and `tina-model`
//! plans the GPU's memory from it, so neither of them depends on the other.

use crate::{Dtype, LoraConfig};

/// The roles that a run places on one GPU, with the settings that decide their memory use.
#[derive(Clone, Debug)]
pub struct GpuWorkload {
    /// The data type of the base model's weights.
    pub dtype: Dtype,
    pub lora: LoraConfig,
    /// The number of processes on the GPU. A learner rank and a worker may share a process.
    pub processes: usize,
    /// The number of rollout workers on the GPU.
    pub workers: usize,
    /// The number of sequences that a worker samples at a time.
    pub slots: usize,
    /// Whether the learner or one of its ranks is on the GPU.
    pub trains: bool,
    pub micro_batch_tokens: usize,
    pub completions_per_step: usize,
    /// The number of frozen adapters that the learner holds, for the reference and the teacher.
    pub frozen_adapters: usize,
    /// Whether the reference model is also run, for the KL term.
    pub runs_reference: bool,
    /// Whether sampling and training alternate, instead of being pipelined.
    pub is_synchronous: bool,
}

/// The default micro-batch size in tokens on a CPU. On a GPU, the default is at least this large.
pub const MICRO_BATCH_TOKENS: u32 = 1024;

/// The largest batches that a process of a run computes.
#[derive(Clone, Debug, PartialEq)]
pub struct BatchSizes {
    pub lora: LoraConfig,
    /// The maximum length of a prompt plus its completion.
    pub sequence_tokens: usize,
    /// The number of sequences that a worker decodes at a time.
    pub decoding_rows: usize,
    /// `None` if the process only samples.
    pub training: Option<TrainingSizes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrainingSizes {
    /// `None` selects the default for the device.
    pub micro_batch_tokens: Option<usize>,
    /// The number of sequences in a step.
    pub sequences: usize,
    /// How many of a teacher's top tokens the loss compares, if any.
    pub top_k: Option<usize>,
}
