//! The `python` reward: a function with the signature of verl or of TRL. This module defines its
//! config keys, and the coordinator calls the function.

use tina_config_schema::{Arguments, positive_to, section};

use crate::{CompletionView, RequestScope, RewardScore, Rule, RuleOutput};

section! {
    /// A custom reward function in a Python file, as in verl: `compute_score(data_source,
    /// solution_str, ground_truth, extra_info)`, or as in TRL: `reward(completions, **kwargs)`.
    /// `docs/reward-reference.md` describes the arguments.
    Python {
        /// The Python file (verl's `custom_reward_function.path`). If it isn't in the directory
        /// where tina is started, it is looked up next to the config.
        #[public = Location]
        path: String;
        /// The name of the function or callable object, or of a factory or class that makes it.
        #[public = Text]
        function: String = "compute_score".to_owned();
        /// Further keyword arguments of the function (verl's `reward_kwargs`), or the arguments of
        /// its factory or class.
        #[public = Arguments]
        kwargs: Arguments = Arguments::default();
        /// Whether `solution_str` begins with the prompt, as it did in early versions of verl.
        with_prompt: bool = false;
        /// `ground_truth` is only the part of the reference answer after this marker, such as `####`
        /// in GSM8K. A number there loses its thousands separators. Unset: the whole answer.
        #[public = Text]
        ground_truth_after: Option<String> = None;
        /// What a function that takes a batch, as TRL's do, gets in one call. `step`: all completions
        /// of a step or evaluation, ordered by group; `completion`: a list of one. Unset: `step`.
        per: Option<RequestScope> = None;
        /// Whether a TRL function gets prompts and completions as lists of messages instead of text.
        /// Unset: if the row's `prompt` is such a list, or the file's code has `[0]["content"]`.
        conversational: Option<bool> = None;
        /// The Python interpreter, which must have the packages that the file imports.
        #[change = EachStart]
        #[public = Location]
        interpreter: String = "python3".to_owned();
        /// Number of processes, each of which makes one call at a time.
        #[change = EachStart]
        #[unit = "processes"]
        #[range = 1..=256]
        slots: u32 = 1;
        /// Time limit for one completion. A process that exceeds it is killed and restarted, and
        /// the call has failed. A call for a whole step gets this much per completion.
        #[change = EachStart]
        #[unit = "s"]
        #[range = positive_to(86_400.0)]
        timeout_s: f64 = 30.0;
        /// Additional time for a process to import the file. Unset: 60.
        #[change = EachStart]
        #[unit = "s"]
        #[range = positive_to(86_400.0)]
        start_timeout_s: Option<f64> = None;
    }
}

impl Rule for Python {
    fn may_measure_accuracy(&self) -> bool {
        true
    }

    fn scores_whole_steps(&self) -> bool {
        self.per == Some(RequestScope::Step)
    }

    fn score(&self, _: &CompletionView<'_>) -> RuleOutput {
        RewardScore::Unscored("the reward function was not called".to_owned()).into()
    }
}
