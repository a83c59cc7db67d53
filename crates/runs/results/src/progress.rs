//! The progress of a round of sampling.

/// How far the samples of a step or evaluation have come.
#[derive(Clone, Copy, Debug)]
pub struct RoundProgress {
    pub total: usize,
    /// The number of samples that are scored and in the journal.
    pub done: usize,
    /// Whether all samples have arrived from the workers.
    pub is_sampled: bool,
}
