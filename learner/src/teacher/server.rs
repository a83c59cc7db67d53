//! Gets the teacher's log-probs from an inference server. They are at temperature 1, over the whole
//! vocabulary.

use std::sync::Arc;

use tina_http_client::openai::OpenAiServer;
use tina_model::{TopK, kernels::operations};
use tina_trainer::{TrainError, Trainer, TrainingSequence};

use super::begin_progress;
use crate::error::LearnerError;

/// The batch size of requests to a teacher server. It is small so that responses arrive quickly.
const TEXTS_PER_REQUEST: usize = 16;

/// Requests the teacher's log-probs for the trained tokens of each sequence from a server.
pub(super) fn logprobs(
    server: &OpenAiServer,
    trainer: &Trainer,
    sequences: &[TrainingSequence],
) -> Result<Vec<Arc<[f32]>>, LearnerError> {
    begin_progress(trainer, sequences);
    let mut logprobs = vec![Arc::default(); sequences.len()];
    let computed: Vec<usize> = (0..sequences.len())
        .filter(|index| !sequences[*index].has_zero_weight())
        .collect();

    for indices in computed.chunks(TEXTS_PER_REQUEST) {
        if trainer.options.progress.is_cancelled() {
            return Err(TrainError::Cancelled.into());
        }

        let texts: Vec<Vec<u32>> = indices
            .iter()
            .map(|index| &sequences[*index])
            .map(|sequence| [&*sequence.prompt, &*sequence.tokens].concat())
            .collect();
        for (index, scored) in indices.iter().zip(server.score(&texts)?) {
            let sequence = &sequences[*index];
            let completion = scored.logprobs.into_iter().skip(sequence.prompt.len());
            logprobs[*index] = completion
                .take(sequence.tokens.len())
                .enumerate()
                .filter(|(position, _)| sequence.is_trained(*position))
                .filter_map(|(_, logprob)| logprob)
                .collect();
        }

        trainer.options.progress.add(indices.len());
        // A colocated worker is paused meanwhile, and would otherwise be taken for stuck.
        operations::record();
    }
    Ok(logprobs)
}

/// Requests the teacher's top `k` tokens at the trained tokens of each sequence. A sequence with weight 0
/// gets no positions.
pub(super) fn top_k(
    _server: &OpenAiServer,
    _trainer: &Trainer,
    _k: usize,
    _sequences: &[TrainingSequence],
) -> Result<Vec<TopK>, LearnerError> {
    Err(TrainError::NoTeacherLogProbs.into())
}
