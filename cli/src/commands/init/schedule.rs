//! Chooses the length, batch size and evaluation interval of a supervised fine-tuning (SFT) run.

use std::ops::RangeInclusive;

use tina_data::answer_kinds::AnswerKind;

/// The number of training examples per distinct answer (class label). This is enough for
/// SmolLM2-135M to learn to classify 150 intents.
const EXAMPLES_PER_ANSWER: usize = 50;
/// The bounds on the number of training examples. With short questions, the maximum takes
/// SmolLM2-135M ten minutes on two cores.
const EXAMPLES: RangeInclusive<usize> = 2_500..=7_500;
/// The number of training examples for extraction tasks, where the answer occurs in the question.
/// Such tasks need few examples.
const EXTRACTION_EXAMPLES: usize = 480;
/// The number of training examples for tool calling, which needs many because arguments are harder
/// to learn than labels. Training on them takes SmolLM2-135M half an hour on two cores.
const TOOL_CALL_EXAMPLES: usize = 6_400;
/// The maximum number of epochs, which limits training on a small dataset.
const MAX_EPOCHS: usize = 3;
/// The minimum and maximum batch size. Within this range, the batch size is reduced so that a run
/// has at least `MIN_STEPS` steps.
const BATCH_SIZES: RangeInclusive<usize> = 8..=32;
const MIN_STEPS: usize = 20;
/// The length in tokens from which questions count as long. Long questions are trained in smaller
/// batches, with the instruction placed after the question.
const LONG_QUESTION_TOKENS: usize = 100;
/// The minimum and maximum number of held-out examples. With 200 examples, the confidence interval
/// for accuracy is at most 14 percentage points wide.
const HELD_OUT: RangeInclusive<usize> = 100..=200;
/// The bounds on the number of evaluations, including those before and after training.
const EVALUATIONS: RangeInclusive<usize> = 2..=9;

/// The properties of a dataset that determine its schedule.
#[derive(Clone, Copy, Debug)]
pub(super) struct DatasetStats<'a> {
    pub(super) answers: &'a AnswerKind,
    /// The total number of examples, including those that will be held out.
    pub(super) count: usize,
    pub(super) different_answers: usize,
    /// The mean number of tokens per question.
    pub(super) question_tokens: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Schedule {
    pub(super) steps: usize,
    pub(super) prompts_per_step: usize,
    pub(super) held_out: usize,
    /// The number of steps between evaluations, or 0 to evaluate only before and after training.
    pub(super) eval_every: usize,
}

impl DatasetStats<'_> {
    pub(super) fn are_long(&self) -> bool {
        self.question_tokens >= LONG_QUESTION_TOKENS
    }

    /// Returns the schedule of a run that uses only SFT.
    pub(super) fn schedule(&self) -> Schedule {
        let max_held_out = self.count / 4;
        let trained_on = self.count - max_held_out.min(*HELD_OUT.end());
        let wanted = match self.answers {
            AnswerKind::Extract => EXTRACTION_EXAMPLES,
            AnswerKind::Calls => TOOL_CALL_EXAMPLES,
            _ => clamp(EXAMPLES_PER_ANSWER * self.different_answers, EXAMPLES),
        };
        let examples = wanted.min(MAX_EPOCHS * trained_on);
        let prompts_per_step = if self.are_long() {
            *BATCH_SIZES.start()
        } else {
            clamp((examples / MIN_STEPS).next_power_of_two() / 2, BATCH_SIZES)
        };
        let steps = examples.div_ceil(prompts_per_step).max(1);
        // Evaluate half as many examples in total as are trained on. Evaluating an example costs 40
        // % as much as training on it, so evaluation takes 20 % as long as training.
        let answered = examples / 2;
        let held_out = clamp(answered / EVALUATIONS.end(), HELD_OUT).min(max_held_out);
        let evaluations = clamp(answered / held_out.max(1), EVALUATIONS);
        Schedule {
            steps,
            prompts_per_step,
            held_out,
            eval_every: match evaluations - 1 {
                1 => 0,
                parts => steps.div_ceil(parts),
            },
        }
    }
}

fn clamp(value: usize, range: RangeInclusive<usize>) -> usize {
    value.clamp(*range.start(), *range.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(answers: AnswerKind, numbers: [usize; 3]) -> [usize; 4] {
        let [count, different_answers, question_tokens] = numbers;
        let stats = DatasetStats {
            answers: &answers,
            count,
            different_answers,
            question_tokens,
        };
        let Schedule {
            steps,
            prompts_per_step,
            held_out,
            eval_every,
        } = stats.schedule();
        [steps, prompts_per_step, held_out, eval_every]
    }

    #[test]
    fn a_run_is_as_long_as_its_answers_are_many_and_evaluations_take_a_fifth_of_it() {
        let labels = || AnswerKind::Labels(Vec::new());
        assert_eq!(schedule(labels(), [7_500, 150, 12]), [235, 32, 200, 30]);
        assert_eq!(schedule(labels(), [5_000, 2, 25]), [79, 32, 138, 10]);
        assert_eq!(
            schedule(AnswerKind::Extract, [600, 500, 400]),
            [60, 8, 100, 0]
        );
        // Small datasets are trained for three epochs.
        assert_eq!(schedule(labels(), [320, 4, 20]), [23, 32, 80, 8]);
        assert_eq!(schedule(AnswerKind::Words, [12, 12, 20]), [4, 8, 3, 2]);
        assert_eq!(schedule(AnswerKind::Words, [1, 1, 1]), [1, 8, 0, 0]);
    }
}
