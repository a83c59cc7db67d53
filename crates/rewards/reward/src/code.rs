//! The `code` reward: whether the Python code of a completion passes the tests of its row.
//!
//! This module has the config keys and everything that needs no process. `blocks` finds the code,
//! `cases` reads the tests, and `signature` finds the function that they call. `tina-scoring` runs
//! the code.

mod blocks;
mod cases;
mod signature;

use tina_config_schema::{choices, positive_to, section};

pub use tina_verifier::same_output;

pub use self::{
    blocks::code_blocks,
    cases::{Cases, TEST_FIELDS, TestFormatError, Tests, reference_solution},
    signature::missing_signature,
};
use crate::{CompletionView, RewardScore, Rule, RuleOutput};

choices! {
    /// How generated code is kept from the rest of the machine.
    Isolation {
        Bubblewrap = "bubblewrap",
        /// The code runs with the user's files and network.
        None = "none",
    }
}

section! {
    /// Runs the completion's Python code on the tests of its row, in a sandbox: 1 if all pass, else
    /// 0. `docs/code.md` has the formats of tests.
    Code {
        /// The field with the tests. Unset: the first of tests, test_list, test, test_cases,
        /// input_output, verification_info and reward_model.ground_truth that the row has.
        #[public = Text]
        tests_field: Option<String> = None;
        /// Whether the reward is the share of the tests that pass.
        partial: bool = false;
        /// `none` runs the model's code with your files and your network. Choose it only inside a
        /// container or virtual machine that has nothing to lose.
        #[change = EachStart]
        sandbox: Isolation = Isolation::Bubblewrap;
        /// The Python interpreter, version 3.10 or later. The code can import its packages.
        #[change = EachStart]
        #[public = Location]
        interpreter: String = "python3".to_owned();
        /// Number of completions that are tested at once. Unset: the number of cores.
        #[change = EachStart]
        #[unit = "processes"]
        #[range = 1..=256]
        slots: Option<u32> = None;
        /// CPU time that the code may take for one test.
        #[change = EachStart]
        #[unit = "s"]
        #[range = positive_to(3_600.0)]
        timeout_s: f64 = 3.0;
        /// Address space that the code may use.
        #[change = EachStart]
        #[unit = "MB"]
        #[range = 64..=1_048_576]
        memory_mb: u32 = 1024;
    }
}

impl Default for Code {
    fn default() -> Self {
        Self {
            tests_field: None,
            partial: false,
            sandbox: Isolation::Bubblewrap,
            interpreter: "python3".to_owned(),
            slots: None,
            timeout_s: 3.0,
            memory_mb: 1024,
        }
    }
}

impl Rule for Code {
    fn measures_accuracy(&self) -> bool {
        true
    }

    fn score(&self, _: &CompletionView<'_>) -> RuleOutput {
        RewardScore::Unscored("the tests were not run".to_owned()).into()
    }
}
