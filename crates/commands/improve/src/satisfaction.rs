//! Decides whether a response satisfies a correction.

use serde::Serialize;
use tina_proto::v1::FinishReason;
use tina_reply::ParsedReply;
use tina_reward::{
    ReferenceAnswer, Verifier,
    calls::{ExpectedCall, parse_completion_calls, score_tool_calls},
};
use tina_serve::Correction;

/// The model's response to the prompt of a correction.
#[derive(Clone, Debug, Serialize)]
pub struct CheckedResponse {
    pub text: String,
    /// Whether the response satisfies the user's correction: the response matches the answer that
    /// the user gave as correct, or differs from the answer that the user rated as bad.
    pub meets: bool,
    /// Whether the response has the correct answer that the user gave, in any words.
    #[serde(skip)]
    is_right: bool,
}

pub(crate) fn count_satisfied(answers: &[CheckedResponse]) -> usize {
    answers.iter().filter(|answer| answer.meets).count()
}

/// Counts the responses that were right, if only in other words, and no longer are.
pub(crate) fn count_forgotten(before: &[CheckedResponse], after: &[CheckedResponse]) -> usize {
    let pairs = before.iter().zip(after);
    pairs
        .filter(|(was, is)| was.is_right && !is.is_right)
        .count()
}

/// Checks the responses to one correction's prompt. The first must be the one from before training.
pub(crate) struct CorrectionCheck<'a> {
    pub(crate) correction: &'a Correction,
    verifier: Option<Verifier>,
    /// The verifier can't tell whether a correction of the wording has been learned.
    is_about_wording: bool,
    is_first: bool,
}

impl<'a> CorrectionCheck<'a> {
    pub(crate) fn new(correction: &'a Correction, verifier: Option<Verifier>) -> Self {
        Self {
            correction,
            verifier,
            is_about_wording: false,
            is_first: true,
        }
    }

    pub(crate) fn check(&mut self, reply: &ParsedReply<'_>, end: FinishReason) -> CheckedResponse {
        // If the verifier accepts the response that was corrected, the correction is about its wording.
        if std::mem::take(&mut self.is_first) && self.is_verified(reply) {
            self.is_about_wording = true;
        }

        let wanted = ExpectedCall::from_reference(&self.correction.answer);
        let calls = parse_completion_calls(reply, &wanted);
        let is_same = if wanted.is_empty() {
            self.is_same_text(reply, end)
        } else {
            score_tool_calls(&wanted, &calls) >= 1.0
        };

        let is_verified =
            wanted.is_empty() && end != FinishReason::Length && self.is_verified(reply);
        let shown: Vec<String> = calls.iter().map(ToString::to_string).collect();
        CheckedResponse {
            text: if calls.is_empty() {
                reply.text().to_owned()
            } else {
                shown.join("\n")
            },
            meets: is_same == (self.correction.reward >= 0.5),
            is_right: self.correction.is_correct() && (is_same || is_verified),
        }
    }

    fn is_same_text(&self, reply: &ParsedReply<'_>, end: FinishReason) -> bool {
        let answer = self.correction.answer.as_str();
        if reply.text() == answer || reply.answer().map(str::trim) == Some(answer) {
            return true;
        }

        let is_truncated = end == FinishReason::Length;
        if self.correction.is_correct() {
            return !is_truncated && !self.is_about_wording && self.is_verified(reply);
        }
        // The user may have rated a response that was truncated at a lower token limit.
        is_truncated && reply.text().starts_with(answer)
    }

    fn is_verified(&self, reply: &ParsedReply<'_>) -> bool {
        self.verifier.is_some_and(|verifier| {
            let reference = ReferenceAnswer::read(&self.correction.answer);
            verifier
                .verify(&reference, reply)
                .outcome
                .reason()
                .is_none()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks responses in order. One that ends with `…` was truncated.
    fn satisfied<const N: usize>(answer: &str, reward: f64, responses: [&str; N]) -> [bool; N] {
        let correction = Correction {
            question: String::new(),
            prompt: String::new(),
            answer: answer.to_owned(),
            reward,
        };
        let mut check = CorrectionCheck::new(&correction, Some(Verifier::General));
        responses.map(|response| {
            let (text, end) = match response.strip_suffix('…') {
                Some(text) => (text, FinishReason::Length),
                None => (response, FinishReason::Stop),
            };
            check.check(&ParsedReply::without_prompt(text), end).meets
        })
    }

    #[test]
    fn a_response_that_the_verifier_accepted_has_to_become_the_typed_text() {
        let responses = ["tree)e)et)e)", "tree)e)", "tree"];
        assert_eq!(satisfied("tree", 1.0, responses), [false, false, true]);
        let responses = ["The answer is 15.", "So 15.", "<think>12 + 3</think>\n15"];
        assert_eq!(satisfied("15", 1.0, responses), [false, false, true]);
        assert_eq!(satisfied("15", 1.0, ["15"]), [true]);
    }

    #[test]
    fn a_wrong_response_may_become_correct_in_other_words_if_it_ends() {
        let responses = ["The answer is 14.", "It is 15…", "The answer is 15."];
        assert_eq!(satisfied("15", 1.0, responses), [false, false, true]);
    }

    #[test]
    fn a_rating_is_about_the_answer_after_the_reasoning() {
        let responses = ["<think>Hm.</think>Sales", "Sales and…", "Billing"];
        assert_eq!(satisfied("Sales", 0.0, responses), [false, false, true]);
    }

    #[test]
    fn an_answer_that_was_learned_in_other_words_can_be_forgotten() {
        let correction = Correction {
            question: String::new(),
            prompt: String::new(),
            answer: "15".to_owned(),
            reward: 1.0,
        };
        for (was, is, expected) in [
            ("The answer is 15.", "The answer is 14.", 1),
            ("The answer is 15.", "So 15.", 0),
            ("The answer is 15.", "15", 0),
            ("15", "14", 1),
            ("The answer is 13.", "The answer is 14.", 0),
        ] {
            let mut check = CorrectionCheck::new(&correction, Some(Verifier::General));
            let before = check.check(&ParsedReply::without_prompt(was), FinishReason::Stop);
            let after = check.check(&ParsedReply::without_prompt(is), FinishReason::Stop);
            assert_eq!(count_forgotten(&[before], &[after]), expected, "{was} {is}");
        }
    }
}
