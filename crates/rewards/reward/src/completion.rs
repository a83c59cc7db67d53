//! The borrowed view of a completion that reward functions score, with a cache that they share.

use std::{borrow::Cow, cell::RefCell};

use tina_reply::{ParsedReply, prefilled_tags};
use tina_verifier::{Verification, VerifyOutcome};

use crate::{Compat, ReferenceAnswer, Verifier, rule::LengthRewardError};

/// The available information about a completion's tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompletionTokens<'a> {
    /// Neither the token ids nor their count is known, so rewards that count tokens leave the
    /// completion unscored.
    Unknown,
    /// The number of tokens, including the stop token.
    Count(usize),
    Ids(&'a [u32]),
}

impl CompletionTokens<'_> {
    pub fn count(&self) -> Option<usize> {
        match self {
            Self::Unknown => None,
            Self::Count(count) => Some(*count),
            Self::Ids(ids) => Some(ids.len()),
        }
    }
}

/// The input of a reward function.
#[derive(Debug)]
pub struct CompletionView<'a> {
    /// The completion and its prompt. Of the special tokens, the completion has only the tags of
    /// reasoning and tool calls.
    pub reply: ParsedReply<'a>,
    pub tokens: CompletionTokens<'a>,
    pub reference: &'a ReferenceAnswer,
    /// True if the completion was truncated by the token limit.
    pub truncated: bool,
    /// The cached verifier results, so that each verifier runs only once per completion even if
    /// several rewards use it.
    pub outcomes: OutcomeCache,
}

/// Caches each verifier's result for one completion.
#[derive(Debug, Default)]
pub struct OutcomeCache(RefCell<Vec<(Verifier, Verification)>>);

impl CompletionView<'_> {
    /// Returns the completion, prefixed with any tags that end the prompt. For example, a chat
    /// template that ends in `<think>` has already opened that tag.
    pub(crate) fn text_with_prefilled_tags(&self) -> Cow<'_, str> {
        match prefilled_tags(self.reply.prompt()) {
            "" => self.reply.text().into(),
            opened => format!("{opened}{}", self.reply.text()).into(),
        }
    }

    pub(crate) fn outcome(&self, verifier: Verifier) -> VerifyOutcome {
        self.verification(verifier).outcome
    }

    /// Returns the answer that the verifier extracted from the completion.
    pub fn answer(&self, verifier: Verifier) -> Option<String> {
        self.verification(verifier).answer
    }

    fn verification(&self, verifier: Verifier) -> Verification {
        let OutcomeCache(outcomes) = &self.outcomes;
        if let Some((_, known)) = outcomes
            .borrow()
            .iter()
            .find(|(cached, _)| *cached == verifier)
        {
            return known.clone();
        }
        let verification = verifier.verify(self.reference, &self.reply);
        outcomes.borrow_mut().push((verifier, verification.clone()));
        verification
    }

    pub(crate) fn length(&self) -> Result<u64, LengthRewardError> {
        let count = self.tokens.count().map(|count| count as u64);
        count.ok_or(LengthRewardError::NoTokenCount)
    }

    /// Returns the completion's length in tokens and whether its answer is correct, or the reason
    /// why either is unknown. If `compat` selects the Tina paper's code or Open-R1, the length is
    /// in characters (like Python's `len`), and every answer counts as correct if there is no
    /// reference answer.
    pub(crate) fn measure(
        &self,
        verifier: Verifier,
        compat: Option<Compat>,
    ) -> Result<(u64, bool), LengthRewardError> {
        let outcome = self.outcome(verifier);
        if Compat::is_early(compat) {
            let characters = self.reply.text().chars().count() as u64;
            return Ok((characters, outcome.is_correct_as_published()));
        }
        Ok((self.length()?, outcome.correctness()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        RewardScore, Rule, RuleOutput,
        format::{Format, FormatRule},
        tag_count::{TagCount, TagRule},
    };

    #[test]
    fn a_tag_that_the_prompt_opened_counts() {
        let text = "\nhm\n</think>\n<answer>\n4\n</answer>";
        let format = |rule| Format {
            rule,
            language: None,
        };
        let score = |rule: &dyn Rule, prompt: &str, text: &str| {
            let reference = ReferenceAnswer::read("4");
            rule.score(&CompletionView {
                reply: ParsedReply::without_template(text, prompt),
                tokens: CompletionTokens::Unknown,
                reference: &reference,
                truncated: false,
                outcomes: OutcomeCache::default(),
            })
        };
        let scored = |value| RuleOutput::Score(RewardScore::Scored(value));
        let (think, open_r1) = (format(FormatRule::Think), format(FormatRule::OpenR1));
        let tags = TagCount {
            rule: TagRule::OpenR1,
        };
        let rules: [(&dyn Rule, f64); 3] = [(&think, 0.0), (&open_r1, 0.0), (&tags, 0.75)];
        for (at, (rule, alone)) in rules.into_iter().enumerate() {
            for (prompt, expected) in [
                ("2 + 2?<|im_end|>\n<|im_start|>assistant\n<think>", 1.0),
                ("2 + 2? Use <think> and </think>.\n", alone),
                ("", alone),
            ] {
                assert_eq!(score(rule, prompt, text), scored(expected), "{at} {prompt}");
            }
        }
        // The prompt may end with `<think>` and a newline, or with an already closed `<think>`
        // block, as it does when thinking is disabled.
        assert_eq!(score(&open_r1, "?<think>\n", &text[1..]), scored(1.0));
        let closed = "assistant\n<think>\n\n</think>\n\n";
        assert_eq!(score(&think, closed, "4"), scored(1.0));
    }
}
