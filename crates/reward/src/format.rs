//! `format`: 1 where the completion keeps to a form, else 0. Published rules, by name.

use regex::regex;
use tina_config_schema::{choices, section};

use crate::{CompletionView, Finding, Rule, Verdict};

choices! {
    /// A published rule of form.
    FormatRule {
        /// `\n</think>\n` stands in it exactly once; occurrences don't overlap. `<think>` is part of the
        /// paper's prompt, so it is not asked for (Tina `tina/post_train_hf/rewards.py`,
        /// `format_reward`; the same in Open-RS).
        Tina = "tina",
        /// `^<think>\n.*?\n</think>\n<answer>\n.*?\n</answer>$` at the start of the text; `$` is any
        /// line's end, so a new line may follow (Open-R1 `src/open_r1/rewards.py`, `format_reward`).
        OpenR1 = "open-r1",
        /// `^<think>.*?</think>\s*<answer>.*?</answer>$` (the same at the commit that Tina starts from,
        /// 7041fbc).
        OpenR1Base = "open-r1-base",
        /// `<think>` at the start and nowhere else, and `</think>` after it (TRL
        /// `trl/rewards/format_rewards.py`, `think_format_reward`).
        Think = "think",
        /// As `OpenR1`, with a fenced block of the language in the answer (Open-R1,
        /// `get_code_format_reward`).
        Code = "code",
    }
}

section! {
    /// 1 if the completion has the required format, else 0; `docs/rewards.md` lists the formats.
    Format {
        /// The required format.
        rule: FormatRule = FormatRule::Tina;
        /// For rule `code`: the language of the fenced code block. Unset: python.
        language: Option<String> = None;
    }
}

impl Rule for Format {
    fn validate(&self) -> Option<(&'static str, &'static str)> {
        let odd = self.language.is_some() && self.rule != FormatRule::Code;
        odd.then_some(("language", "is for rule \"code\""))
    }

    fn score(&self, completion: &CompletionView<'_>) -> Finding {
        Verdict::Scored(f64::from(self.keeps(&completion.turn()))).into()
    }
}

impl Format {
    fn keeps(&self, text: &str) -> bool {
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

/// The answer of a text in Open-R1's format. Where tags are repeated it is the longest possible
/// one, so that it contains every other.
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

    fn score(format: &Format, text: &str) -> Verdict {
        Verdict::Scored(f64::from(format.keeps(text)))
    }

    #[test]
    fn each_rule_has_its_own_form() {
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
                let expected = Verdict::Scored(f64::from(expected));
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
        // These are all texts of up to six pieces.
        let mut texts = vec!["<think>\n".to_owned()];
        for _ in 0..6 {
            let longer = |text: &String| pieces.map(|piece| format!("{text}{piece}"));
            texts = texts.iter().flat_map(longer).collect();
            for text in &texts {
                assert_eq!(format.keeps(text), published.is_match(text), "{text:?}");
            }
        }
    }

    #[test]
    fn a_language_is_text_and_no_pattern() {
        let format = format(FormatRule::Code, "c++");
        let text = "<think>\na\n</think>\n<answer>\n```c++\nb\n```\n</answer>";
        assert_eq!(score(&format, text), Verdict::Scored(1.0));
    }
}
