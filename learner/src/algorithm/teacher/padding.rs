//! Models of one family may pad their vocabulary to different sizes, so a policy can sample a padding id
//! that its teacher has no embedding for.

use std::sync::Arc;

use tina_model::Decoder;
use tina_trainer::TrainingSequence;

#[derive(Clone, Copy)]
pub(super) struct TeacherVocabulary {
    last_token: u32,
}

impl TeacherVocabulary {
    pub(super) fn of(teacher: &Decoder) -> Self {
        Self {
            last_token: teacher.config().vocab_size as u32 - 1,
        }
    }

    /// The teacher reads its last token instead of one that it lacks. That is usually padding too.
    pub(super) fn replace_unknown_tokens(
        self,
        sequences: &[TrainingSequence],
    ) -> Vec<TrainingSequence> {
        let replaced = |sequence: &TrainingSequence| TrainingSequence {
            prompt: self.known_tokens(&sequence.prompt),
            tokens: self.known_tokens(&sequence.tokens),
            ..sequence.clone()
        };
        sequences.iter().map(replaced).collect()
    }

    /// Unchanged tokens keep their allocation, by which the completions of a prompt are recognized.
    fn known_tokens(self, tokens: &Arc<[u32]>) -> Arc<[u32]> {
        if tokens.iter().all(|token| *token <= self.last_token) {
            return tokens.clone();
        }
        tokens
            .iter()
            .map(|token| self.last_token.min(*token))
            .collect()
    }

    /// Gives the targets that the teacher lacks a probability of 0, instead of their replacement's.
    pub(super) fn forbid_unknown_targets(
        self,
        sequences: &[TrainingSequence],
        logprobs: &mut [Arc<[f32]>],
    ) {
        for (sequence, logprobs) in sequences.iter().zip(logprobs) {
            let is_target = |at: usize| sequence.is_target.as_ref().is_none_or(|mask| mask[at]);
            let targets = (0..sequence.tokens.len()).filter(|at| is_target(*at));
            for (logprob, at) in Arc::make_mut(logprobs).iter_mut().zip(targets) {
                if sequence.tokens[at] > self.last_token {
                    *logprob = f32::NEG_INFINITY;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_target_that_the_teacher_lacks_becomes_impossible() {
        let vocabulary = TeacherVocabulary { last_token: 5 };
        let sequences = [TrainingSequence {
            is_target: Some([false, true, true].into()),
            ..TrainingSequence::new([1], [7, 5, 6])
        }];
        let inputs = vocabulary.replace_unknown_tokens(&sequences);
        assert_eq!(*inputs[0].tokens, [5, 5, 5]);
        assert!(Arc::ptr_eq(&inputs[0].prompt, &sequences[0].prompt));

        let mut logprobs = [Arc::from([-1.0, -2.0])];
        vocabulary.forbid_unknown_targets(&sequences, &mut logprobs);
        assert_eq!(*logprobs[0], [-1.0, f32::NEG_INFINITY]);
    }
}
