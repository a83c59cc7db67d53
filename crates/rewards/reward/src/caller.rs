//! The `caller` reward: a Python function in the script that started the run. The coordinator sends
//! the completions to that script.

use tina_config_schema::section;

use crate::{CompletionView, RewardScore, Rule, RuleOutput};

section! {
    /// A reward function in the Python script that started the run (`docs/python.md`). The package
    /// `tina_rl` writes this kind, and no other command can compute it.
    Caller {}
}

impl Rule for Caller {
    fn may_measure_accuracy(&self) -> bool {
        true
    }

    fn scores_whole_steps(&self) -> bool {
        true
    }

    fn score(&self, _: &CompletionView<'_>) -> RuleOutput {
        RewardScore::Unscored("the Python function was not called".to_owned()).into()
    }
}
