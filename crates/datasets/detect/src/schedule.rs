//! Chooses the length, batch size and evaluation interval of a supervised fine-tuning (SFT) run.

use std::ops::RangeInclusive;

use crate::{TargetKind, recipe::Recipe};

/// The number of training examples per distinct answer (class label). This is enough for
/// SmolLM2-135M to learn to classify 150 intents.
const EXAMPLES_PER_ANSWER: usize = 50;
/// The bounds on the number of training examples.
const EXAMPLES: RangeInclusive<usize> = 2_500..=7_500;
/// The number of training examples for extraction tasks, where the answer occurs in the question.
/// Such tasks need few examples.
const EXTRACTION_EXAMPLES: usize = 480;
/// The number of training examples for tool calling, which needs many because arguments are harder
/// to learn than labels.
const TOOL_CALL_EXAMPLES: usize = 6_400;
/// The most examples that a task with long targets is trained on.
const LONG_TARGET_EXAMPLES: usize = 6_400;
/// The number of tokens that a task with long targets is trained on.
const TOKEN_BUDGET: usize = 80_000;
/// The number of tokens that the chat template adds to each example.
const TURN_TOKENS: usize = 6;
/// The batch size of such a task. Each of its examples has many target tokens.
const LONG_TARGET_BATCH: usize = 16;
/// The number of evaluations of such a task after the first, each of which writes all its targets.
const LONG_TARGET_EVALUATIONS: usize = 3;
/// The maximum number of epochs, which limits training on a small dataset.
const MAX_EPOCHS: usize = 3;
/// The minimum and maximum batch size. Within this range, the batch size is reduced so that a run
/// has at least `MIN_STEPS` steps.
const BATCH_SIZES: RangeInclusive<usize> = 8..=32;
const MIN_STEPS: usize = 20;
const SHORT_RUN_BATCH: usize = 16;
/// The length in tokens from which questions count as long. Long questions are trained in smaller
/// batches, with the instruction placed after the question.
const LONG_QUESTION_TOKENS: usize = 100;
/// The minimum and maximum number of held-out examples. With 200 examples, the confidence interval
/// for accuracy is at most 14 percentage points wide.
const HELD_OUT: RangeInclusive<usize> = 100..=200;
/// The bounds on the number of evaluations, including those before and after training.
const EVALUATIONS: RangeInclusive<usize> = 2..=9;
/// The time to evaluate an example and compute its loss, relative to the time to train on it.
const EVALUATION_COST: f64 = 0.7;
/// The share of a time budget that evaluations may take.
const EVALUATION_SHARE: f64 = 0.2;

/// The properties of a dataset that determine its schedule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DatasetStats<'a> {
    pub(crate) kind: &'a TargetKind,
    /// The number of examples. The held-out ones are among them, unless there are `others`.
    pub(crate) count: usize,
    /// The number of further rows, which SFT can't train on. They are as likely to be held out.
    pub(crate) without_solution: usize,
    /// The number of examples in the dataset's own validation split.
    pub(crate) others: Option<usize>,
    pub(crate) different_answers: usize,
    /// The mean number of tokens per question.
    pub(crate) question_tokens: usize,
    /// The mean number of tokens per answer.
    pub(crate) answer_tokens: usize,
    pub(crate) is_small_model: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Schedule {
    pub(crate) steps: usize,
    pub(crate) prompts_per_step: usize,
    pub(crate) held_out: usize,
    /// The number of steps between evaluations, or 0 to evaluate only before and after training.
    pub(crate) eval_every: usize,
    pub(crate) warmup_steps: usize,
    pub(crate) recipe: Recipe,
    /// The recipe that the run gets if a time budget makes it long.
    long_recipe: Recipe,
}

impl Schedule {
    /// Chooses the recipe for the run's current length, and returns whether it changed.
    pub(crate) fn update_recipe(&mut self) -> bool {
        let examples = self.steps.saturating_mul(self.prompts_per_step);
        let recipe = Recipe::for_length(examples, self.long_recipe);
        if recipe == self.recipe {
            return false;
        }
        if recipe == Recipe::Short {
            self.prompts_per_step = self.prompts_per_step.min(SHORT_RUN_BATCH);
            self.steps = examples / self.prompts_per_step;
        }
        // The defaults have no warm-up of their own, so the run keeps the one that it has.
        if recipe != Recipe::Defaults {
            self.warmup_steps = recipe.warmup_steps(self.steps);
        }
        self.recipe = recipe;
        true
    }

    /// Changes the length so that training and evaluations together take as long as `budget` steps.
    pub(crate) fn fit_to(&mut self, budget: f64) {
        let evaluation = EVALUATION_COST * self.held_out as f64 / self.prompts_per_step as f64;
        let affordable = (EVALUATION_SHARE * budget / evaluation) as usize;
        let evaluations = clamp(affordable, EVALUATIONS);
        let steps = ((budget - evaluations as f64 * evaluation) as usize).max(1);
        self.warmup_steps = self.warmup_steps.min(steps / 4);
        self.eval_every = steps.div_ceil(evaluations - 1);
        self.steps = steps;
    }
}

impl DatasetStats<'_> {
    pub(crate) fn are_long(&self) -> bool {
        self.question_tokens >= LONG_QUESTION_TOKENS
    }

    /// Returns the schedule of a run that uses only SFT.
    pub(crate) fn schedule(&self) -> Schedule {
        if self.kind.has_own_task() {
            self.for_long_targets()
        } else {
            self.for_short_answers()
        }
    }

    /// Returns the recipe for a long run. [`Recipe::Long`] is limited to tasks like those on which
    /// its accuracy was measured, and to models near the size of SmolLM2-135M.
    fn long_recipe(&self) -> Recipe {
        let has_labels_or_calls = matches!(self.kind, TargetKind::Label(_) | TargetKind::Calls);
        if self.is_small_model && has_labels_or_calls {
            Recipe::Long
        } else {
            Recipe::Defaults
        }
    }

    pub(crate) fn max_held_out(&self) -> usize {
        self.others
            .unwrap_or((self.count + self.without_solution) / 4)
    }

    pub(crate) fn trained_on(&self, held_out: usize) -> usize {
        let rows = (self.count + self.without_solution).max(1);
        match self.others {
            Some(_) => self.count,
            None => self.count - self.count * held_out / rows,
        }
    }

    fn for_long_targets(&self) -> Schedule {
        let held_out = self.max_held_out().min(*HELD_OUT.start());
        let affordable = TOKEN_BUDGET / (self.question_tokens + self.answer_tokens + TURN_TOKENS);
        let examples = affordable
            .clamp(EXTRACTION_EXAMPLES, LONG_TARGET_EXAMPLES)
            .min(MAX_EPOCHS * self.trained_on(held_out));
        let recipe = Recipe::for_length(examples, self.long_recipe());
        let is_small = examples < 2 * MIN_STEPS * LONG_TARGET_BATCH;
        let prompts_per_step = if is_small || self.are_long() {
            *BATCH_SIZES.start()
        } else {
            LONG_TARGET_BATCH
        };
        let steps = examples.div_ceil(prompts_per_step).max(1);
        Schedule {
            steps,
            prompts_per_step,
            held_out,
            eval_every: steps.div_ceil(LONG_TARGET_EVALUATIONS),
            warmup_steps: recipe.warmup_steps(steps).max(steps / 20),
            recipe,
            long_recipe: self.long_recipe(),
        }
    }

    fn for_short_answers(&self) -> Schedule {
        let max_held_out = self.max_held_out();
        let trained_on = self.trained_on(max_held_out.min(*HELD_OUT.end()));
        let wanted = match self.kind {
            TargetKind::Extract => EXTRACTION_EXAMPLES,
            TargetKind::Calls => TOOL_CALL_EXAMPLES,
            _ => clamp(EXAMPLES_PER_ANSWER * self.different_answers, EXAMPLES),
        };
        let examples = wanted.min(MAX_EPOCHS * trained_on);
        let recipe = Recipe::for_length(examples, self.long_recipe());
        let batch = clamp((examples / MIN_STEPS).next_power_of_two() / 2, BATCH_SIZES);
        let prompts_per_step = if self.are_long() {
            *BATCH_SIZES.start()
        } else if recipe == Recipe::Short {
            batch.min(SHORT_RUN_BATCH)
        } else {
            batch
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
            warmup_steps: recipe.warmup_steps(steps),
            recipe,
            long_recipe: self.long_recipe(),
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

    fn schedule(answers: TargetKind, numbers: [usize; 3]) -> [usize; 4] {
        let [count, different_answers, question_tokens] = numbers;
        let stats = DatasetStats {
            kind: &answers,
            count,
            without_solution: 0,
            others: None,
            different_answers,
            question_tokens,
            answer_tokens: 30,
            is_small_model: false,
        };
        let Schedule {
            steps,
            prompts_per_step,
            held_out,
            eval_every,
            ..
        } = stats.schedule();
        [steps, prompts_per_step, held_out, eval_every]
    }

    #[test]
    fn steps_scale_with_the_dataset_and_evaluations_take_a_fifth_of_the_run() {
        let labels = || TargetKind::Label(Vec::new());
        assert_eq!(schedule(labels(), [7_500, 150, 12]), [235, 32, 200, 30]);
        assert_eq!(schedule(labels(), [5_000, 2, 25]), [79, 32, 138, 10]);
        assert_eq!(
            schedule(TargetKind::Extract, [600, 500, 400]),
            [60, 8, 100, 0]
        );
        // Small datasets are trained for three epochs.
        assert_eq!(schedule(labels(), [320, 4, 20]), [45, 16, 80, 15]);
        assert_eq!(schedule(TargetKind::Words, [12, 12, 20]), [4, 8, 3, 2]);
        assert_eq!(schedule(TargetKind::Words, [1, 1, 1]), [1, 8, 0, 0]);
    }

    #[test]
    fn a_budget_is_shared_by_steps_and_evaluations() {
        let fitted = |budget| {
            let mut schedule = Schedule {
                steps: 50,
                prompts_per_step: 14,
                held_out: 100,
                eval_every: 10,
                warmup_steps: 2,
                recipe: Recipe::Short,
                long_recipe: Recipe::Defaults,
            };
            schedule.fit_to(budget);
            [schedule.steps, schedule.eval_every, schedule.warmup_steps]
        };
        // An evaluation takes as long as five steps.
        assert_eq!(fitted(101.0), [81, 27, 2]);
        assert_eq!(fitted(1_000.5), [955, 120, 2]);
        assert_eq!(fitted(0.1), [1, 1, 0]);
    }

    const TOOL_CALLS: DatasetStats<'static> = DatasetStats {
        kind: &TargetKind::Calls,
        count: 10_000,
        without_solution: 0,
        others: None,
        different_answers: 10_000,
        question_tokens: 14,
        answer_tokens: 50,
        is_small_model: true,
    };

    #[test]
    fn only_small_models_on_labels_or_tool_calls_get_the_recipe_for_long_runs() {
        let long = TOOL_CALLS.schedule();
        assert_eq!(long.recipe, Recipe::Long);
        assert_eq!(
            [long.steps, long.eval_every, long.warmup_steps],
            [200, 25, 8]
        );
        let short = DatasetStats {
            count: 400,
            ..TOOL_CALLS
        };
        assert_eq!(short.schedule().recipe, Recipe::Short);
        let large = DatasetStats {
            is_small_model: false,
            ..TOOL_CALLS
        };
        assert_eq!(large.schedule().recipe, Recipe::Defaults);
        let words = DatasetStats {
            kind: &TargetKind::Words,
            ..TOOL_CALLS
        };
        assert_eq!(words.schedule().recipe, Recipe::Defaults);
    }

    #[test]
    fn worked_answers_are_held_out_as_often_as_other_rows() {
        let stats = DatasetStats {
            count: 48,
            without_solution: 352,
            ..TOOL_CALLS
        };
        assert_eq!([stats.max_held_out(), stats.trained_on(100)], [100, 36]);
    }

    #[test]
    fn a_large_budget_buys_steps_and_at_most_nine_evaluations() {
        let mut schedule = TOOL_CALLS.schedule();
        schedule.fit_to(1_000.0);
        // Each of the nine evaluations takes as long as 4.375 steps.
        assert_eq!([schedule.steps, schedule.eval_every], [960, 120]);
    }

    #[test]
    fn the_recipe_follows_the_length_that_a_budget_allows() {
        let mut schedule = TOOL_CALLS.schedule();
        schedule.fit_to(1_000.0);
        assert!(!schedule.update_recipe());
        schedule.fit_to(30.0);
        assert!(schedule.update_recipe());
        assert_eq!(schedule.recipe, Recipe::Short);
        assert_eq!([schedule.prompts_per_step, schedule.warmup_steps], [16, 4]);
    }

    #[test]
    fn long_targets_are_trained_on_for_a_number_of_tokens() {
        let steps = |count, answer_tokens| {
            let stats = DatasetStats {
                kind: &TargetKind::Text,
                count,
                without_solution: 0,
                others: None,
                different_answers: count,
                question_tokens: 14,
                answer_tokens,
                is_small_model: true,
            };
            stats.schedule().steps
        };
        assert_eq!(steps(100_000, 30), (TOKEN_BUDGET / 50).div_ceil(16));
        assert_eq!(steps(100_000, 1_000), EXTRACTION_EXAMPLES / 8);
        assert_eq!(steps(80, 30), (3_usize * 60).div_ceil(8));
    }
}
