//! Checks that the answer verifier measures the task. It accepts an answer in any notation, so if the
//! task is to change the notation, a model scores by copying its prompt.

use tina_data::{Example, looks::mostly};
use tina_reply::ParsedReply;
use tina_reward::Verifier;

use super::Draft;
use crate::{Request, TargetKind, rewards::Rewards};

/// The largest number of examples whose prompts are verified.
const VERIFIED_EXAMPLES: usize = 100;
const PROBLEM: &str =
    "the answer verifier accepts a copy of the question as the answer in most rows";

impl Draft {
    /// Replaces a reward that accepts copies of the prompts with exact match, or else warns about it.
    pub(super) fn guard_against_copies(&mut self, examples: &[Example], request: &Request) {
        let kind = &self.target.kind;
        let uses_verifier =
            !kind.task().has_own_metrics() && !kind.is_for_checker() && *kind != TargetKind::Calls;
        if !uses_verifier || self.has_given_reward || !accepts_most_copies(examples) {
            return;
        }

        // Exact match only suits a model that SFT teaches to write the bare reference answer. With RL
        // alone, it would hardly ever be rewarded. A task that the user has named keeps its reward.
        let is_literal = matches!(
            kind,
            TargetKind::Words | TargetKind::Extract | TargetKind::Label(_)
        );
        let learns_references = self.sft.is_some() && self.columns.solution.is_none();
        let note = if is_literal && learns_references && request.task.is_none() {
            self.rewards = Rewards::exact_match();
            format!("reward: exact match, because {PROBLEM}")
        } else {
            format!(
                "warning: {PROBLEM}, so accuracy may not measure the task; to check the notation \
                 too, give your own function with --reward FILE"
            )
        };
        self.rewards.notes.push(note);
    }
}

fn accepts_most_copies(examples: &[Example]) -> bool {
    let every = examples.len().div_ceil(VERIFIED_EXAMPLES).max(1);
    let sample: Vec<&Example> = examples.iter().step_by(every).collect();
    !sample.is_empty() && mostly(&sample, |example| accepts_copy(example))
}

/// Whether the verifier accepts the example's prompt, although that doesn't contain the reference
/// answer. If it does, the task is to find or choose the answer, and the notation doesn't matter.
fn accepts_copy(example: &Example) -> bool {
    if example.prompt.contains(example.answer.text()) {
        return false;
    }

    let copy = ParsedReply::without_template(&example.prompt, &example.prompt);
    let outcome = Verifier::General.verify(&example.answer, &copy).outcome;
    outcome.is_correct() == Some(true)
}

#[cfg(test)]
mod tests {
    use tina_reward::ReferenceAnswer;

    use super::*;

    fn example(prompt: &str, answer: &str) -> Example {
        Example {
            prompt: prompt.to_owned(),
            answer: ReferenceAnswer::read(answer),
            ..Example::default()
        }
    }

    #[test]
    fn a_copy_passes_for_a_change_of_notation_but_not_for_a_calculation() {
        for (prompt, answer, expected) in [
            ("14 July 2019", "2019-07-14", true),
            ("3:15 pm", "15:15", true),
            ("ada lovelace", "Ada Lovelace", true),
            ("forty-two", "42", true),
            ("42", "42", false),
            ("Order 12 from Ada. Total: $45.20", "45.20", false),
            ("Please send a desk to Leeds.", "Leeds", false),
            ("Is 7 prime? Answer yes or no.", "yes", false),
            ("Capital of Italy?\nA. Paris\nB. Rome", "B", false),
            ("12 + 7", "19", false),
            ("What is 12 + 7?", "19", false),
            ("Expand $(x+11)^2$.", "x^2+22x+121", false),
        ] {
            assert_eq!(accepts_copy(&example(prompt, answer)), expected, "{prompt}");
        }
    }

    #[test]
    fn a_few_accepted_copies_do_not_count() {
        let mut examples = vec![example("forty-two", "42"); 4];
        examples.push(example("12 + 7", "19"));
        assert!(accepts_most_copies(&examples));
        assert!(!accepts_most_copies(&examples[3..]));
        assert!(!accepts_most_copies(&[]));
    }
}
