//! Fuzz targets for the messages between the learner's data-parallel ranks.

use tina_learner::ranks::trial;

use crate::wire::BATCH_LIMITS;

/// Validates the input as a job that rank 0 sends to another rank, without computing it.
pub fn rank_commands(bytes: &[u8]) -> Option<()> {
    trial::try_job(bytes, &BATCH_LIMITS).then_some(())
}

/// Returns the seed input: a job for a data-parallel rank, with an adapter and two micro-batches.
pub fn rank_commands_seeds() -> Vec<Vec<u8>> {
    vec![trial::job()]
}

/// Validates the input as the results and gradients that another rank sends to rank 0.
pub fn rank_messages(bytes: &[u8]) -> Option<()> {
    trial::try_answer(bytes).then_some(())
}

/// Returns the seed input: a data-parallel rank's message with the gradient of one micro-batch.
pub fn rank_messages_seeds() -> Vec<Vec<u8>> {
    vec![trial::answer()]
}
