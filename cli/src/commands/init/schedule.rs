//! How long a run learns from right answers, and how often it is evaluated meanwhile.

use std::ops::RangeInclusive;

use tina_data::answer_kinds::AnswerKind;

/// Right answers that a model sees of each kind of answer: enough for SmolLM2-135M to tell 150 intents apart.
const EXAMPLES_PER_ANSWER: usize = 50;
/// The fewest and the most examples. The most take SmolLM2-135M ten minutes on two cores, if questions are short.
const EXAMPLES: RangeInclusive<usize> = 2_500..=7_500;
/// Examples where the answer stands in the question, which is learned sooner.
const EXTRACTS: usize = 480;
/// Examples of calls, whose arguments take longer to learn than a label. They take SmolLM2-135M half an hour on two cores.
const CALLS: usize = 6_400;
/// How often a small file is gone through at most.
const PASSES: usize = 3;
/// Examples of a step, and the fewest steps that are worth large ones.
const PER_STEP: RangeInclusive<usize> = 8..=32;
const STEPS: usize = 20;
/// From this many tokens on a question is long: steps are smaller then, and the instruction stands behind it.
const LONG: usize = 100;
/// The fewest and the most held-out problems. 200 give an interval of at most 14 points.
const HELD_OUT: RangeInclusive<usize> = 100..=200;
/// The fewest and the most evaluations, with those before and after the run.
const EVALUATIONS: RangeInclusive<usize> = 2..=9;

/// What a schedule follows from.
#[derive(Clone, Copy, Debug)]
pub(super) struct Problems<'a> {
    pub(super) answers: &'a AnswerKind,
    /// Problems in all, of which some are held out.
    pub(super) count: usize,
    pub(super) different_answers: usize,
    /// The mean length of a question.
    pub(super) question_tokens: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Schedule {
    pub(super) steps: usize,
    pub(super) prompts_per_step: usize,
    pub(super) held_out: usize,
    /// Steps between two evaluations, or 0 for none between the first and the last one.
    pub(super) eval_every: usize,
}

impl Problems<'_> {
    pub(super) fn are_long(&self) -> bool {
        self.question_tokens >= LONG
    }

    /// The schedule of a run that learns from right answers alone.
    pub(super) fn schedule(&self) -> Schedule {
        let most_held_out = self.count / 4;
        let trained_on = self.count - most_held_out.min(*HELD_OUT.end());
        let wanted = match self.answers {
            AnswerKind::Extract => EXTRACTS,
            AnswerKind::Calls => CALLS,
            _ => clamp(EXAMPLES_PER_ANSWER * self.different_answers, EXAMPLES),
        };
        let examples = wanted.min(PASSES * trained_on);
        let prompts_per_step = match self.are_long() {
            true => *PER_STEP.start(),
            false => clamp((examples / STEPS).next_power_of_two() / 2, PER_STEP),
        };
        let steps = examples.div_ceil(prompts_per_step).max(1);
        // To answer a problem takes two fifths of the time that an example takes, and a fifth of the run's time is enough.
        let answered = examples / 2;
        let held_out = clamp(answered / EVALUATIONS.end(), HELD_OUT).min(most_held_out);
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
        let problems = Problems {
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
        } = problems.schedule();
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
        // Small files are gone through three times.
        assert_eq!(schedule(labels(), [320, 4, 20]), [23, 32, 80, 8]);
        assert_eq!(schedule(AnswerKind::Words, [12, 12, 20]), [4, 8, 3, 2]);
        assert_eq!(schedule(AnswerKind::Words, [1, 1, 1]), [1, 8, 0, 0]);
    }
}
