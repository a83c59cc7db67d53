//! The `format` reward: 1 if the completion has the required format, else 0.
//! `docs/reward-reference.md` lists the format rules.

use regex::regex;
use tina_config_schema::{choices, section};

use crate::{CompletionView, RewardScore, Rule, RuleOutput};

choices! {
    /// A format rule from a published implementation.
    FormatRule {
        /// The completion contains `\n</think>\n` exactly once, counting non-overlapping
        /// occurrences. `<think>` is not required, because it is part of the paper's prompt
        /// (`format_reward` in the paper's `tina/post_train_hf/rewards.py`, and the same in
        /// Open-RS).
        Tina = "tina",
        /// The completion matches `^<think>\n.*?\n</think>\n<answer>\n.*?\n</answer>$`, where `$`
        /// is the end of any line, so more lines may follow (`format_reward` in Open-R1's
        /// `src/open_r1/rewards.py`).
        OpenR1 = "open-r1",
        /// The completion matches `^<think>.*?</think>\s*<answer>.*?</answer>$` (Open-R1's
        /// `format_reward` at commit 7041fbc, which the paper's code is based on).
        OpenR1Base = "open-r1-base",
        /// The completion starts with its only `<think>`, and `</think>` follows later
        /// (`think_format_reward` in TRL's `trl/rewards/format_rewards.py`).
        Think = "think",
        /// Like `OpenR1`, but the answer must contain a fenced code block in the configured
        /// language (Open-R1's `get_code_format_reward`).
        Code = "code",
    }
}

section! {
    /// 1 if the completion has the required format, else 0; `docs/reward-reference.md` lists the
    /// formats.
    Format {
        /// The required format of the `<think>` and `<answer>` tags; `docs/reward-reference.md`
        /// lists the formats.
        rule: FormatRule = FormatRule::Tina;
        /// For rule `code`: the language of the fenced code block. Unset: python.
        #[public = Text]
        language: Option<String> = None;
    }
}

impl Rule for Format {
    fn validate(&self) -> Option<(&'static str, &'static str)> {
        let odd = self.language.is_some() && self.rule != FormatRule::Code;
        odd.then_some(("language", "only applies to rule \"code\""))
    }

    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        RewardScore::Scored(f64::from(
            self.is_match(&completion.text_with_prefilled_tags()),
        ))
        .into()
    }
}

impl Format {
    fn is_match(&self, text: &str) -> bool {
        match self.rule {
            FormatRule::Tina => text.matches("\n</think>\n").count() == 1,
            FormatRule::Think => {
                let ends = |rest: &str| !rest.contains("<think>") && rest.contains("</think>");
                text.strip_prefix("<think>").is_some_and(ends)
            }
            FormatRule::OpenR1 => open_r1_answer(text).is_some(),
            FormatRule::OpenR1Base => {
                regex!(r"(?s)^<think>.*</think>\s*<answer>.*</answer>(?:\n|$)").is_match(text)
            }
            FormatRule::Code => {
                let fence = format!("```{}", self.language.as_deref().unwrap_or("python"));
                let block = open_r1_answer(text).and_then(|answer| answer.split_once(&fence));
                block.is_some_and(|(_, code)| code.contains("```"))
            }
        }
    }
}

/// Returns the content of the `<answer>` tags of a completion in Open-R1's format. If tags are
/// repeated, the longest match is returned, because it contains all the others.
fn open_r1_answer(text: &str) -> Option<&str> {
    let format = regex!(r"(?s)^<think>\n.*?\n</think>\n<answer>\n(.*)\n</answer>(?:\n|$)");
    Some(format.captures(text)?.get(1)?.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format(rule: FormatRule, language: &str) -> Format {
        Format {
            rule,
            language: Some(language.to_owned()),
        }
    }

    fn score(format: &Format, text: &str) -> RewardScore {
        RewardScore::Scored(f64::from(format.is_match(text)))
    }

    #[test]
    fn each_rule_has_its_own_format() {
        let texts = [
            "<think>\na\n</think>\n<answer>\nb\n</answer>",
            "<think>a</think> <answer>b</answer>",
            "a\n</think>\nb",
            "<think>a</think>b",
            "<think>\na\n</think>\n<answer>\n```rust\nb\n```\n</answer>",
            "x<think>\na\n</think>\n<answer>\nb\n</answer>",
            "<think>\na\n</think>\n<answer>\nb\n</answer>\nmore",
            "<think>\na\n</think>\n<answer>\nb\n</answer> more",
        ];
        for (rule, expected) in [
            (FormatRule::Tina, [1, 0, 1, 0, 1, 1, 1, 1]),
            (FormatRule::OpenR1, [1, 0, 0, 0, 1, 0, 1, 0]),
            (FormatRule::OpenR1Base, [1, 1, 0, 0, 1, 0, 1, 0]),
            (FormatRule::Think, [1, 1, 0, 1, 1, 0, 1, 1]),
            (FormatRule::Code, [0, 0, 0, 0, 1, 0, 0, 0]),
        ] {
            let format = format(rule, "rust");
            for (text, expected) in texts.iter().zip(expected) {
                let expected = RewardScore::Scored(f64::from(expected));
                assert_eq!(score(&format, text), expected, "{rule:?} {text:?}");
            }
        }
    }

    #[test]
    fn code_is_found_where_the_published_pattern_finds_it() {
        let published = regex!(
            r"(?s)^<think>\n.*?\n</think>\n<answer>\n.*?```rust.*?```.*?\n</answer>(?:\n|$)"
        );
        let pieces = [
            "\n</think>\n<answer>\n",
            "\n</answer>",
            "\n",
            "```rust",
            "```",
        ];
        let format = format(FormatRule::Code, "rust");
        // Check every text that can be built by concatenating up to six of the test fragments.
        let mut texts = vec!["<think>\n".to_owned()];
        for _ in 0..6 {
            let longer = |text: &String| pieces.map(|piece| format!("{text}{piece}"));
            texts = texts.iter().flat_map(longer).collect();
            for text in &texts {
                assert_eq!(format.is_match(text), published.is_match(text), "{text:?}");
            }
        }
    }

    #[test]
    fn the_language_name_is_escaped_in_the_regex() {
        let format = format(FormatRule::Code, "c++");
        let text = "<think>\na\n</think>\n<answer>\n```c++\nb\n```\n</answer>";
        assert_eq!(score(&format, text), RewardScore::Scored(1.0));
    }
}
