//! The `external` reward: a custom reward function that runs as a separate program. This module
//! defines its config keys, and the coordinator runs the program.

use tina_config_schema::{choices, positive_to, section};

use crate::{CompletionView, RewardScore, Rule, RuleOutput};

choices! {
    /// How many completions a reward program receives in one request.
    RequestScope {
        /// Each completion is sent as soon as it has been sampled.
        Completion = "completion",
        /// All completions of a step or evaluation are sent together.
        Step = "step",
    }
}

section! {
    /// A custom reward function: an external program in any language. `docs/protocols.md` describes
    /// the protocol.
    External {
        /// The custom reward program and its arguments. It runs in the directory where tina is
        /// started, and reads and writes JSON lines. A file that isn't in that directory is looked
        /// up next to the config.
        #[check = program]
        #[public = Command]
        command: Vec<String>;
        /// What one request contains. `completion`: a single completion, as soon as it has been
        /// sampled; `step`: all completions of a step or evaluation, ordered by group.
        per: RequestScope = RequestScope::Completion;
        /// Number of processes, each of which handles one request at a time.
        #[change = EachStart]
        #[unit = "processes"]
        #[range = 1..=256]
        slots: u32 = 1;
        /// Time limit for one completion. A process that exceeds it is killed and restarted, and
        /// the request has failed. A request for a whole step gets this much per completion.
        #[change = EachStart]
        #[unit = "s"]
        #[range = positive_to(86_400.0)]
        timeout_s: f64 = 10.0;
        /// Additional time for a process to start, up to its first response. Unset: 60.
        #[change = EachStart]
        #[unit = "s"]
        #[range = positive_to(86_400.0)]
        start_timeout_s: Option<f64> = None;
    }
}

fn program(words: &[String]) -> Option<String> {
    let there = words.first().is_some_and(|word| !word.is_empty());
    let example = r#"must name a program, e.g. ["python3", "examples/rewards/length.py"]"#;
    (!there).then(|| example.to_owned())
}

impl Rule for External {
    fn may_measure_accuracy(&self) -> bool {
        true
    }

    fn scores_whole_steps(&self) -> bool {
        self.per == RequestScope::Step
    }

    fn score(&self, _: &CompletionView<'_>) -> RuleOutput {
        RewardScore::Unscored("the reward program was not run".to_owned()).into()
    }
}
