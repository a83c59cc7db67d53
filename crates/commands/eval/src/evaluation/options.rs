//! The options of an evaluation, and their validation.

use std::path::PathBuf;

use tina_config::{PromptStyle, RunConfig};

/// A run's folder that the user gave, with the overrides.
#[derive(Clone, Debug)]
pub struct RunArgument {
    pub folder: PathBuf,
    pub model: Option<String>,
    pub sets: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct EvaluationOptions {
    /// The run that `config` comes from, or `None` if it comes from a config file.
    pub run: Option<RunArgument>,
    /// The run's config. Its model, workers and seed are used.
    pub config: RunConfig,
    /// The benchmarks to evaluate on. Each entry is the name of a suite, `held-out`, or a
    /// file path.
    pub suites: Vec<String>,
    /// Whether to score completions with the run's own rewards instead of the accuracy verifier.
    /// Benchmarks always have the latter.
    pub own_rewards: bool,
    /// Whether to score the completions at all. Without scores there is no report, and rows need no answers.
    pub is_scored: bool,
    /// A directory with suites as `NAME.jsonl` or `NAME.parquet`.
    pub suite_dir: Option<PathBuf>,
    /// Whether to download missing suites from the Hugging Face Hub.
    pub download: bool,
    /// The adapters to evaluate. Each entry is `base`, a step of the run, `best`, `latest`,
    /// another run as `RUN@ADAPTER`, or a directory in PEFT format.
    pub adapters: Vec<String>,
    /// Receives a line for each adapter of a run, which says what step its name stands for.
    pub announce: fn(String),
    /// The number of completions per example.
    pub samples: u32,
    /// A temperature of 0 selects greedy decoding.
    pub temperature: f64,
    pub top_p: f64,
    /// The completion limit in tokens. It is reduced if it doesn't fit in the model's context.
    pub max_tokens: u32,
    pub prompt: PromptStyle,
    /// This replaces `prompt` for the built-in benchmarks.
    pub benchmark_prompt: PromptStyle,
    /// The maximum number of examples per suite.
    pub limit: Option<usize>,
    /// The output directory. If `None`, the output goes to a subdirectory of the run that is named
    /// after the suites and settings.
    pub out: Option<PathBuf>,
    /// Whether to start the local workers listed in the config.
    pub launch: bool,
    /// Whether to fill in [`crate::EvaluationResult::examples`].
    pub keeps_examples: bool,
}

/// An invalid command-line option.
#[derive(Debug, thiserror::Error)]
pub enum OptionError {
    #[error("--{option}: must be 1 or more")]
    Zero { option: &'static str },
    #[error("--temperature: must be 0 or more")]
    Temperature,
    #[error(
        "--samples: sampling more than 1 completion per example needs a temperature above 0: greedy \
         completions of one prompt are all the same"
    )]
    GreedySamples,
    #[error("--top-p: must be above 0 and at most 1")]
    TopP,
    #[error("--no-score: an environment scores its own episodes; omit this flag")]
    UnscoredEnvironment,
    #[error(
        "--no-score: the rows of {0} have choices, which are added to the prompt only if a row has an answer; \
         give each row a placeholder, such as A"
    )]
    ChoicesWithoutAnswers(String),
    #[error("--suite: at least one suite is required")]
    NoSuite,
    #[error("--adapter: at least one adapter is required")]
    NoAdapter,
    #[error(
        "--suite: a prompt of {prompt} tokens leaves no room for a completion in the model's context of \
         {context} tokens"
    )]
    PromptTooLong { prompt: usize, context: usize },
}

impl EvaluationOptions {
    pub(super) fn check(&self) -> Result<(), OptionError> {
        if self.samples == 0 {
            Err(OptionError::Zero { option: "samples" })
        } else if self.temperature < 0.0 || !self.temperature.is_finite() {
            Err(OptionError::Temperature)
        } else if self.samples > 1 && self.temperature == 0.0 {
            Err(OptionError::GreedySamples)
        } else if !(self.top_p > 0.0 && self.top_p <= 1.0) {
            Err(OptionError::TopP)
        } else if self.max_tokens == 0 {
            Err(OptionError::Zero {
                option: "max-tokens",
            })
        } else if self.limit == Some(0) {
            Err(OptionError::Zero { option: "limit" })
        } else if !self.is_scored && self.config.has_environment() {
            Err(OptionError::UnscoredEnvironment)
        } else if self.suites.is_empty() {
            Err(OptionError::NoSuite)
        } else if self.adapters.is_empty() {
            Err(OptionError::NoAdapter)
        } else {
            Ok(())
        }
    }
}
