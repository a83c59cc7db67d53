//! The `reasoning_steps` reward counts markers of step-by-step reasoning: `min(1, markers /
//! steps)`.
//!
//! Source: `reasoning_steps_reward` in Open-R1's `src/open_r1/rewards.py`, which the Tina paper
//! copies. A marker is `Step 3:`, a numbered line (`3.`), a bullet (`-` or `*` after a newline) or
//! one of `First,` `Second,` `Next,` `Finally,`. Contrary to its docstring, the published pattern
//! lacks the multiline flag, so there a number only counts at the start of the text.

use regex::regex;
use tina_config_schema::section;

use crate::{Compat, CompletionView, RewardScore, Rule, RuleOutput};

section! {
    /// Counts markers of step-by-step (chain-of-thought) reasoning, such as numbered steps.
    ReasoningSteps {
        /// Number of reasoning markers that earns the full reward of 1.
        #[range = 1..]
        steps: u32 = 3;
        /// Reproduce the scores of this published implementation: `tina`, `open-r1`,
        /// `open-r1-base`.
        #[check = Compat::one_of(&Compat::EARLY)]
        compat: Option<Compat> = None;
    }
}

impl Rule for ReasoningSteps {
    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        self.value(completion.reply.text()).into()
    }
}

impl ReasoningSteps {
    fn value(&self, text: &str) -> RewardScore {
        let signs = match self.compat {
            None => regex!(r"(?m)Step \d+:|^\d+\.|\n-|\n\*|First,|Second,|Next,|Finally,"),
            Some(_) => regex!(r"Step \d+:|^\d+\.|\n-|\n\*|First,|Second,|Next,|Finally,"),
        };
        let found = signs.find_iter(text).take(self.steps as usize).count();
        RewardScore::Scored(found as f64 / f64::from(self.steps))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_markers_are_counted_up_to_the_required_number() {
        let rule = |compat| ReasoningSteps { steps: 3, compat };
        let (meant, published) = (rule(None), rule(Some(Compat::Tina)));
        for (text, by_meaning, as_published) in [
            ("Step 1: a\nStep 2: b", 2.0 / 3.0, 2.0 / 3.0),
            ("1. a\n2. b\n3. c\n4. d", 1.0, 1.0 / 3.0),
            ("First, a\n- b\n* c", 1.0, 1.0),
            ("plain", 0.0, 0.0),
        ] {
            assert_eq!(meant.value(text), RewardScore::Scored(by_meaning), "{text}");
            assert_eq!(
                published.value(text),
                RewardScore::Scored(as_published),
                "{text}"
            );
        }
    }
}
