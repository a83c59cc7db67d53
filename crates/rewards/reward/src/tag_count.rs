//! The `tag_count` reward gives partial credit for each expected tag that occurs exactly once.

use tina_config_schema::{choices, section};

use crate::{CompletionView, RewardScore, Rule, RuleOutput};

choices! {
    /// The set of expected tags.
    TagRule {
        /// `<think>\n` and `\n</think>\n` each earn 0.5 (`tag_count_reward` in the paper's
        /// `tina/post_train_hf/rewards.py`).
        Tina = "tina",
        /// `<think>\n`, `\n</think>\n`, `\n<answer>\n` and `\n</answer>` each earn 0.25
        /// (`tag_count_reward` in Open-R1's `src/open_r1/rewards.py`).
        OpenR1 = "open-r1",
    }
}

section! {
    /// Fraction of the expected tags that occur exactly once in the completion.
    TagCount {
        /// The expected tags.
        rule: TagRule = TagRule::Tina;
    }
}

impl Rule for TagCount {
    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        score(self.rule, &completion.text_with_prefilled_tags()).into()
    }
}

/// Returns the fraction of the expected tags that occur exactly once in `text`.
fn score(rule: TagRule, text: &str) -> RewardScore {
    let tags: &[&str] = match rule {
        TagRule::Tina => &["<think>\n", "\n</think>\n"],
        TagRule::OpenR1 => &["<think>\n", "\n</think>\n", "\n<answer>\n", "\n</answer>"],
    };
    let once = tags.iter().filter(|tag| text.matches(**tag).count() == 1);
    RewardScore::Scored(once.count() as f64 / tags.len() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_counts_when_it_occurs_once() {
        let all = "<think>\na\n</think>\n<answer>\nb\n</answer>";
        for (text, tina, open_r1) in [
            (all, 1.0, 1.0),
            ("a\n</think>\nb", 0.5, 0.25),
            ("<think>\n<think>\na\n</think>\n", 0.5, 0.25),
            ("", 0.0, 0.0),
        ] {
            assert_eq!(
                score(TagRule::Tina, text),
                RewardScore::Scored(tina),
                "{text:?}"
            );
            assert_eq!(
                score(TagRule::OpenR1, text),
                RewardScore::Scored(open_r1),
                "{text:?}"
            );
        }
    }
}
