//! The completion that rewards score: a view of what the caller has, with a cache that the rewards share.

use std::{borrow::Cow, cell::RefCell};

use tina_verifier::{Judgement, Outcome};

use crate::{Compat, Judge, ReferenceAnswer};

/// What is known of a completion's tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tokens<'a> {
    /// Nothing: rewards that count tokens can't judge.
    Unknown,
    /// How many there are, the token that ended the completion among them.
    Count(usize),
    Ids(&'a [u32]),
}

impl Tokens<'_> {
    pub fn count(&self) -> Option<usize> {
        match self {
            Self::Unknown => None,
            Self::Count(count) => Some(*count),
            Self::Ids(ids) => Some(ids.len()),
        }
    }
}

/// A completion as rewards see it.
#[derive(Debug)]
pub struct CompletionView<'a> {
    /// Its text, special tokens left out.
    pub text: &'a str,
    pub tokens: Tokens<'a>,
    pub reference: &'a ReferenceAnswer,
    /// The whole text that the model was to continue; empty: not known.
    pub prompt: &'a str,
    /// It was cut off by the token limit.
    pub truncated: bool,
    /// Whether its answer is right is judged once, however many rewards ask.
    pub outcomes: OutcomeCache,
}

/// What judges said of a completion's answer so far.
#[derive(Debug, Default)]
pub struct OutcomeCache(RefCell<Vec<(Judge, Judgement)>>);

impl CompletionView<'_> {
    /// The text with the tags before it that the prompt ends in: a template that ends in `<think>` has
    /// opened it.
    pub(crate) fn turn(&self) -> Cow<'_, str> {
        const TAGS: [&str; 3] = ["<think>", "</think>", "<answer>"];
        let mut before = self.prompt.trim_end();
        while let Some(rest) = TAGS.iter().find_map(|tag| before.strip_suffix(tag)) {
            before = rest.trim_end();
        }
        match self.prompt[before.len()..].trim_start() {
            "" => self.text.into(),
            opened => format!("{opened}{}", self.text).into(),
        }
    }

    pub(crate) fn outcome(&self, verifier: Judge) -> Outcome {
        self.verification(verifier).outcome
    }

    /// What the judge takes for the completion's answer.
    pub fn answer(&self, verifier: Judge) -> Option<String> {
        self.verification(verifier).answer
    }

    fn verification(&self, verifier: Judge) -> Judgement {
        let OutcomeCache(outcomes) = &self.outcomes;
        if let Some((_, known)) = outcomes
            .borrow()
            .iter()
            .find(|(judge, _)| *judge == verifier)
        {
            return known.clone();
        }
        let verification = verifier.explain(self.reference, self.text, self.prompt);
        outcomes.borrow_mut().push((verifier, verification.clone()));
        verification
    }

    pub(crate) fn length(&self) -> Result<u64, String> {
        let count = self.tokens.count().map(|count| count as u64);
        count.ok_or_else(|| "the number of its tokens is not known".to_owned())
    }

    /// Its length in tokens, and whether its answer is right; or why one of them is not known. Early
    /// published code has the length in characters (as Python counts them, Unicode scalar values), and
    /// every answer right where there is no gold answer.
    pub(crate) fn measure(
        &self,
        verifier: Judge,
        compat: Option<Compat>,
    ) -> Result<(u64, bool), String> {
        let outcome = self.outcome(verifier);
        if Compat::is_early(compat) {
            let characters = self.text.chars().count() as u64;
            return Ok((characters, outcome.published()));
        }
        Ok((self.length()?, outcome.decided()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Finding, Rule, Verdict,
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
                text,
                tokens: Tokens::Unknown,
                reference: &reference,
                prompt,
                truncated: false,
                outcomes: OutcomeCache::default(),
            })
        };
        let scored = |value| Finding::Verdict(Verdict::Scored(value));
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
        // Opened with a new line; opened and closed at once, as where thinking is switched off.
        assert_eq!(score(&open_r1, "?<think>\n", &text[1..]), scored(1.0));
        let closed = "assistant\n<think>\n\n</think>\n\n";
        assert_eq!(score(&think, closed, "4"), scored(1.0));
    }
}
