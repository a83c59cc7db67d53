//! Gets the teacher's log-probs from an inference server. They are at temperature 1, over the whole
//! vocabulary.

use std::sync::Arc;

use tina_http_client::openai::{OpenAiServer, PromptedText, TopToken, TopTokensRequest};
use tina_model::{TopK, kernels::operations};
use tina_trainer::{TrainError, Trainer, TrainingSequence};

use super::{UnfitTeacher, begin_progress};
use crate::error::LearnerError;

/// The batch size of requests to a teacher server. It is small so that responses arrive quickly.
const TEXTS_PER_REQUEST: usize = 16;

/// A request for top tokens has at most this many tokens, unless one sequence is longer. At k = 128,
/// vLLM's response to them has about 40 MB.
const TOP_K_TOKENS_PER_REQUEST: usize = 4096;

/// The probability of the other tokens is 1 minus that of the top k, so anything less is rounding.
const MIN_REST_PROBABILITY: f64 = 1e-6;

/// SGLang's context must have room for this many tokens after a text, and vLLM's for one.
pub(super) const SPARE_TOKENS: usize = 7;

/// Has the server score a text of `tokens` tokens, which repeats `sequence`. Otherwise a short context,
/// or a lack of memory for prompt log-probs, would only show once completions have grown.
pub(super) fn check_longest(
    server: &OpenAiServer,
    sequence: &TrainingSequence,
    tokens: usize,
) -> Result<(), UnfitTeacher> {
    let repeated = sequence.prompt.iter().chain(&*sequence.tokens).cycle();
    let scored = server.score(&[repeated.take(tokens).copied().collect()]);
    operations::record();
    scored
        .map(drop)
        .map_err(|error| UnfitTeacher::LongestSequence {
            tokens,
            source: Box::new(error),
        })
}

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
    server: &OpenAiServer,
    trainer: &Trainer,
    k: usize,
    sequences: &[TrainingSequence],
) -> Result<Vec<TopK>, LearnerError> {
    // The policy would be pushed forever towards tokens that it can't sample.
    if sequences
        .iter()
        .any(|sequence| !sequence.grammars.is_empty())
    {
        return Err(LearnerError::ConstraintWithTeacherServer);
    }

    begin_progress(trainer, sequences);
    let vocab_size = trainer.decoder().config().vocab_size;
    let k = k.min(vocab_size);
    let mut top_k = vec![TopK::new(k); sequences.len()];

    for indices in top_k_batches(sequences) {
        if trainer.options.progress.is_cancelled() {
            return Err(TrainError::Cancelled.into());
        }

        let texts = indices
            .iter()
            .map(|index| prompted_text(&sequences[*index]));
        let request = TopTokensRequest {
            texts: &Vec::from_iter(texts),
            k,
            vocab_size,
        };
        for (index, positions) in indices.iter().zip(server.top_tokens(&request)?) {
            for (position, tokens) in positions.iter().enumerate() {
                if sequences[*index].is_trained(position) {
                    push_position(&mut top_k[*index], tokens, vocab_size);
                }
            }
        }

        trainer.options.progress.add(indices.len());
        operations::record();
    }
    Ok(top_k)
}

/// Divides the indices of the sequences that have a weight into requests.
fn top_k_batches(sequences: &[TrainingSequence]) -> Vec<Vec<usize>> {
    let mut batches: Vec<Vec<usize>> = Vec::new();
    let mut batch_tokens = 0;
    for (index, sequence) in sequences.iter().enumerate() {
        if sequence.has_zero_weight() {
            continue;
        }

        let tokens = sequence.prompt.len() + sequence.tokens.len();
        batch_tokens += tokens;
        match batches.last_mut() {
            Some(batch)
                if batch.len() < TEXTS_PER_REQUEST && batch_tokens <= TOP_K_TOKENS_PER_REQUEST =>
            {
                batch.push(index);
            }
            _ => {
                batches.push(vec![index]);
                batch_tokens = tokens;
            }
        }
    }
    batches
}

fn prompted_text(sequence: &TrainingSequence) -> PromptedText {
    PromptedText {
        tokens: [&*sequence.prompt, &*sequence.tokens].concat(),
        prompt_len: sequence.prompt.len(),
    }
}

/// Appends a position's top tokens, and the log-prob of all others.
fn push_position(top_k: &mut TopK, tokens: &[TopToken], vocab_size: usize) {
    let sum: f64 = tokens.iter().map(|top| f64::from(top.logprob).exp()).sum();
    let rest = if tokens.len() == vocab_size {
        0.0
    } else {
        (1.0 - sum).max(MIN_REST_PROBABILITY)
    };

    let ids = Vec::from_iter(tokens.iter().map(|top| top.id));
    let mut logprobs = Vec::from_iter(tokens.iter().map(|top| top.logprob));
    logprobs.push(rest.ln() as f32);
    top_k.push(&ids, &logprobs);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_for_top_tokens_are_limited_in_texts_and_tokens() {
        let sequence = |tokens: usize| TrainingSequence::new([1], vec![2; tokens]);
        let mut sequences = Vec::from([5000, 3584, 3584, 9, 500, 20].map(sequence));
        sequences[3].weight = 0.0.into();
        let expected = [vec![0], vec![1], vec![2, 4], vec![5]];
        assert_eq!(top_k_batches(&sequences), expected);

        let batches = top_k_batches(&vec![sequence(3); 20]);
        assert_eq!(Vec::from_iter(batches.iter().map(Vec::len)), [16, 4]);
    }

    #[test]
    fn the_rest_has_the_missing_probability_or_the_floor() {
        for (probabilities, vocab_size, expected) in [
            ([0.5_f32, 0.25], 9, 0.25),
            ([1.0, 1e-4], 9, 1e-6),
            ([0.75, 0.2499], 2, 0.0),
        ] {
            let tokens = [0, 1].map(|id| TopToken {
                id,
                logprob: probabilities[id as usize].ln(),
            });
            let mut top_k = TopK::new(2);
            push_position(&mut top_k, &tokens, vocab_size);

            let rest = top_k.logprobs_at(0)[2].exp();
            assert!((rest - expected).abs() <= 1e-5 * expected, "{rest}");
        }
    }
}
