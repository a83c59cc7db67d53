//! `tag_count`: part marks for each tag that stands in the text exactly once.

use tina_config_schema::{choices, section};

use crate::{CompletionView, Finding, Rule, Verdict};

choices! {
    /// Which tags count.
    TagRule {
        /// A half each for `<think>\n` and `\n</think>\n` (Tina `tina/post_train_hf/rewards.py`,
        /// `tag_count_reward`).
        Tina = "tina",
        /// A quarter each for `<think>\n`, `\n</think>\n`, `\n<answer>\n` and `\n</answer>` (Open-R1
        /// `src/open_r1/rewards.py`, `tag_count_reward`).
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
    fn score(&self, completion: &CompletionView<'_>) -> Finding {
        score(self.rule, &completion.turn()).into()
    }
}

/// The number of tags that stand in `text` exactly once, over the number of tags.
fn score(rule: TagRule, text: &str) -> Verdict {
    let tags: &[&str] = match rule {
        TagRule::Tina => &["<think>\n", "\n</think>\n"],
        TagRule::OpenR1 => &["<think>\n", "\n</think>\n", "\n<answer>\n", "\n</answer>"],
    };
    let once = tags.iter().filter(|tag| text.matches(**tag).count() == 1);
    Verdict::Scored(once.count() as f64 / tags.len() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_counts_when_it_stands_there_once() {
        let all = "<think>\na\n</think>\n<answer>\nb\n</answer>";
        for (text, tina, open_r1) in [
            (all, 1.0, 1.0),
            ("a\n</think>\nb", 0.5, 0.25),
            ("<think>\n<think>\na\n</think>\n", 0.5, 0.25),
            ("", 0.0, 0.0),
        ] {
            assert_eq!(
                score(TagRule::Tina, text),
                Verdict::Scored(tina),
                "{text:?}"
            );
            assert_eq!(
                score(TagRule::OpenR1, text),
                Verdict::Scored(open_r1),
                "{text:?}"
            );
        }
    }
}
