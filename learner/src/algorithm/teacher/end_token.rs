//! Makes the teacher's end token count as the student's (`sampling.end_token`). Otherwise a chat model
//! would penalise every ending of a base model, in favour of a token that the base model can't write.

use tina_model::TopK;
use tina_proto::v1::EndToken;
use tina_trainer::{Trainer, TrainingSequence};

use super::{
    Teacher,
    proof::{ending_with, last_probability},
};
use crate::error::LearnerError;

/// The teacher scores this many sequences once more for each end token.
const MAX_MEASURED_SEQUENCES: usize = 2;

#[derive(Clone, Debug, PartialEq)]
pub struct EndTokens {
    student: u32,
    /// All tokens that end a completion, including the student's.
    all: Vec<u32>,
}

impl EndTokens {
    pub(crate) fn new(student: &str, all: &[EndToken]) -> Option<Self> {
        Some(Self {
            student: all.iter().find(|token| token.text == student)?.id,
            all: all.iter().map(|token| token.id).collect(),
        })
    }

    /// Gives the student's token the probability of the teacher's likeliest end token at each position.
    /// The two change places, so the probabilities still add up to 1.
    pub(super) fn rename_in(&self, top_k: &mut TopK) {
        let k = top_k.k;
        let logprobs = top_k.logprobs.chunks(k + 1);
        for (tokens, logprobs) in top_k.tokens.chunks_mut(k.max(1)).zip(logprobs) {
            let ends = (0..k).filter(|at| self.all.contains(&tokens[*at]));
            let Some(likeliest) = ends.max_by(|a, b| logprobs[*a].total_cmp(&logprobs[*b])) else {
                continue;
            };
            match tokens.iter().position(|token| *token == self.student) {
                Some(own) => tokens.swap(own, likeliest),
                None => tokens[likeliest] = self.student,
            }
        }
    }
}

impl Teacher {
    /// Exchanges the student's end token with the teacher's in the teacher's inputs.
    pub(super) fn translate_endings(
        &self,
        trainer: &Trainer,
        inputs: &mut [TrainingSequence],
    ) -> Result<(), LearnerError> {
        let Some(ends) = &self.settings.end_tokens else {
            return Ok(());
        };
        let teachers = self.own_end_token(trainer, ends, inputs)?;
        for input in inputs {
            let translated = exchanged(input, [ends.student, teachers]);
            // A constraint only allows the end tokens of the student's own files.
            let grammars = trainer.options.grammars.as_ref();
            if grammars.is_none_or(|grammars| translated.allowed(grammars).is_ok()) {
                *input = translated;
            }
        }
        Ok(())
    }

    /// Returns the end token that the teacher prefers where the student has ended. It is measured anew for
    /// each batch, so that a replayed step needs no state.
    fn own_end_token(
        &self,
        trainer: &Trainer,
        ends: &EndTokens,
        inputs: &[TrainingSequence],
    ) -> Result<u32, LearnerError> {
        let mut ended = Vec::new();
        for input in inputs.iter().filter(|input| !input.has_zero_weight()) {
            if input.tokens.last() == Some(&ends.student) {
                ended.push(TrainingSequence::new(
                    input.prompt.clone(),
                    input.tokens.clone(),
                ));
            }
        }
        ended.truncate(MAX_MEASURED_SEQUENCES);
        if ended.is_empty() {
            return Ok(ends.student);
        }

        let mut preferred = ends.student;
        let mut highest = 0.0;
        for token in &ends.all {
            let with_token = Vec::from_iter(ended.iter().map(|one| ending_with(one, *token)));
            let probability = last_probability(&self.score(trainer, &with_token)?.logprobs);
            if probability > highest {
                preferred = *token;
                highest = probability;
            }
        }
        Ok(preferred)
    }
}

/// Exchanges two tokens wherever the policy has sampled them.
fn exchanged(sequence: &TrainingSequence, [one, other]: [u32; 2]) -> TrainingSequence {
    let mut tokens = sequence.tokens.to_vec();
    for (at, token) in tokens.iter_mut().enumerate() {
        if sequence.is_trained(at) && [one, other].contains(token) {
            *token = if *token == one { other } else { one };
        }
    }
    TrainingSequence {
        tokens: tokens.into(),
        ..sequence.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_students_end_token_takes_the_place_of_the_teachers_likeliest() {
        let ends = EndTokens {
            student: 0,
            all: vec![0, 1, 2],
        };
        let mut top_k = TopK::new(3);
        for tokens in [[2, 7, 0], [7, 1, 2], [0, 2, 7], [7, 8, 9]] {
            top_k.push(&tokens, &[-0.5, -1.5, -2.5, -3.0]);
        }
        ends.rename_in(&mut top_k);
        assert_eq!(top_k.tokens, [0, 7, 2, 7, 0, 2, 0, 2, 7, 7, 8, 9]);
    }

    #[test]
    fn the_end_tokens_of_an_episodes_context_stay() {
        let episode = TrainingSequence {
            is_target: Some([true, true, false, true].into()),
            ..TrainingSequence::new([2], vec![7, 0, 2, 2])
        };
        assert_eq!(*exchanged(&episode, [0, 2]).tokens, [7, 2, 2, 0]);
    }
}
