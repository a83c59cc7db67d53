//! An evaluation suite, and the built-in benchmarks.

use tina_config::PromptStyle;

/// The name of the suite that consists of the run's held-out examples.
pub const HELD_OUT: &str = "held-out";

/// The built-in benchmark suites, each as its name, its dataset on the Hugging Face Hub, and its
/// split. The list has GSM8K's test split and the datasets that the Tina paper evaluates on
/// (`scripts/eval/run_eval_custom_tasks.py` of shangshang-wang/Tina).
pub(super) const SUITES: [(&str, &str, &str); 7] = [
    ("aime24", "HuggingFaceH4/aime_2024", "default/train"),
    ("aime25", "yentinglin/aime_2025", "default/train"),
    ("amc23", "knoveleng/AMC-23", "default/train"),
    ("math500", "HuggingFaceH4/MATH-500", "default/test"),
    ("minerva", "knoveleng/Minerva-Math", "default/train"),
    ("gpqa", "Idavidrein/gpqa", "gpqa_diamond/train"),
    ("gsm8k", "openai/gsm8k", "main/test"),
];

#[derive(Clone, Debug, PartialEq)]
pub struct Suite {
    /// No other suite of the same evaluation has this name.
    pub name: String,
    /// The file or Hub dataset to read the examples from, or `None` for the run's held-out set.
    pub source: Option<String>,
    pub style: PromptStyle,
    /// The built-in benchmark that the suite or its file is named after.
    pub(super) builtin: Option<&'static str>,
    /// Whether doubtful escapes are read as they are, for a run that has begun that way.
    pub(crate) accepts_doubts: bool,
    /// The [`crate::ReaderOptions::whole_rows`] of the run, so that a row gives the same prompt as in training.
    pub(crate) whole_rows: bool,
}

impl Suite {
    /// Whether the suite has its own verifier. The paper's prompt asks for an answer in a format that the
    /// run's rewards may not know, so it makes a benchmark of any file.
    pub(crate) fn is_benchmark(&self) -> bool {
        self.builtin.is_some() || self.style == PromptStyle::Paper
    }

    /// Returns the suite as it would be prompted in training, to find the examples that were trained on.
    #[must_use]
    pub fn as_in_training(&self) -> Self {
        Self {
            style: PromptStyle::Config,
            ..self.clone()
        }
    }
}
