//! Tasks. A task is a kind of target, such as a set of labels or a JSON record. It says how the
//! target is written, which instruction suits it, and how an output is
//! measured. A config names its task in `data.task`.
//!
//! - Each task is one module that implements [`Task`], and has a [`TaskName`].
//! - `matches` counts true and false positives for F1 scores, and `error_rate` counts edits.
//!   `output` finds the answer in a completion.

mod answer;
mod document;
mod entities;
mod error_rate;
mod label;
mod labels;
mod matches;
mod output;
mod reasoning;
mod record;
mod rewrite;
mod score;
mod target_error;
mod text;

use serde_json::Value;
use tina_config_schema::choices;

pub use self::{
    entities::{has_no_entities, is_annotation},
    error_rate::Errors,
    labels::{NO_LABEL, read_flag, read_labels, split_labels},
    output::Output,
    record::{is_record, json_schema},
    score::parse_score,
    target_error::TargetError,
    text::SUMMARIES,
};

choices! {
    /// The name of a task.
    TaskName {
        Answer = "answer",
        Reasoning = "reasoning",
        Label = "label",
        Labels = "labels",
        Record = "record",
        Entities = "entities",
        Rewrite = "rewrite",
        Text = "text",
        Score = "score",
        Document = "document",
    }
}

choices! {
    /// A measure of one output, from 0 to 1, that can serve as a reward.
    MetricName {
        ExactMatch = "exact_match",
        F1 = "f1",
        ErrorRate = "error_rate",
        Chrf = "chrf",
        RougeL = "rouge_l",
        AbsoluteError = "absolute_error",
    }
}

impl TaskName {
    /// Whether the task compares outputs with their references itself. The other tasks leave that
    /// to the answer verifier.
    pub fn has_own_metrics(self) -> bool {
        !self.task().reward_metrics().is_empty()
    }

    pub fn task(self) -> &'static dyn Task {
        match self {
            Self::Answer => &answer::Answer,
            Self::Reasoning => &reasoning::Reasoning,
            Self::Label => &label::Label,
            Self::Labels => &labels::Labels,
            Self::Record => &record::Record,
            Self::Entities => &entities::Entities,
            Self::Rewrite => &rewrite::Rewrite,
            Self::Text => &text::Text,
            Self::Score => &score::Score,
            Self::Document => &document::Document,
        }
    }
}

/// A row's target as the dataset has it.
#[derive(Clone, Debug, Default)]
pub struct RawTarget {
    /// The target's value. A JSON or Python literal in a text cell has been parsed, and class
    /// numbers have been replaced by their names. It is null if the row has none.
    pub value: Value,
    /// The value as plain texts, each of which is a correct answer. This is empty if the value is
    /// empty or is a structure.
    pub texts: Vec<String>,
    /// The reasoning that the target's message has in a field of its own.
    pub reasoning: Option<String>,
    /// The row's input.
    pub input: String,
    /// The tokens of the input, if the dataset has it as a list.
    pub tokens: Vec<String>,
}

impl RawTarget {
    /// Returns the texts of a target that may also be several columns, each with one reference.
    fn references(&self) -> Result<Vec<String>, TargetError> {
        let columns = self
            .value
            .as_object()
            .into_iter()
            .flat_map(|fields| fields.values());
        let mut texts = self.texts.clone();
        if texts.is_empty() {
            texts.extend(columns.filter_map(output::scalar));
        }
        if texts.is_empty() {
            return Err(TargetError::NotText);
        }
        Ok(texts)
    }
}

/// What an instruction may mention about a dataset.
#[derive(Clone, Copy, Debug)]
pub struct Description<'a> {
    /// The target column's name in plain words, unless that name is generic.
    pub subject: Option<&'a str>,
    /// All targets, as the task writes them.
    pub targets: &'a [&'a str],
}

/// A measure of a whole evaluation.
#[derive(Clone, Debug, PartialEq)]
pub struct Metric {
    /// The name, such as `micro_f1`. A name with a slash is a detail, such as `f1/city`.
    pub name: String,
    pub value: f64,
}

impl Metric {
    fn new(name: impl Into<String>, value: f64) -> Self {
        let name = name.into();
        Self { name, value }
    }
}

pub trait Task: Sync {
    /// Writes a row's target as the model should. Each text is a correct answer.
    fn write_target(&self, raw: &RawTarget) -> Result<Vec<String>, TargetError> {
        if raw.texts.is_empty() {
            return Err(TargetError::NotText);
        }
        Ok(raw.texts.clone())
    }

    /// Whether rows with the same input complement each other. Otherwise only the first is kept.
    fn merges_rows(&self) -> bool {
        false
    }

    /// Combines the targets of all rows with the same input. By default, each is a correct answer.
    fn merge(&self, targets: Vec<String>) -> Vec<String> {
        let mut distinct = Vec::new();
        for target in targets {
            if !distinct.contains(&target) {
                distinct.push(target);
            }
        }
        distinct
    }

    /// Returns the prompt's instruction, or `None` if it depends on the kind of short answer.
    fn instruction(&self, _data: Description<'_>) -> Option<String> {
        None
    }

    /// Returns the task's own reward metrics, starting with the default one. The list is empty if
    /// the answer verifier scores this task.
    fn reward_metrics(&self) -> &'static [MetricName] {
        &[]
    }

    /// Whether the output equals one of its references, in everything that counts for this task.
    fn is_exact_match(&self, output: &Output<'_>) -> bool {
        let text = output::normalize(output.text);
        let mut references = output.references.iter();
        references.any(|reference| output::normalize(reference) == text)
    }

    /// Computes one of [`Task::reward_metrics`] for a single output.
    fn reward(&self, _metric: MetricName, output: &Output<'_>) -> f64 {
        f64::from(self.is_exact_match(output))
    }

    /// Measures an evaluation. Exact match is left out, because every evaluation reports it.
    fn metrics(&self, _outputs: &[Output<'_>]) -> Vec<Metric> {
        Vec::new()
    }
}

/// Estimates the number of words in a text. Chinese, Japanese and Thai have no spaces, so every two
/// of their characters count as a word.
pub fn word_count(text: &str) -> usize {
    let words = text.split_whitespace();
    words
        .map(|word| (word.chars().filter(|letter| is_unspaced(*letter)).count() / 2).max(1))
        .sum()
}

fn is_unspaced(letter: char) -> bool {
    matches!(letter, '\u{e00}'..='\u{e7f}' | '\u{3040}'..='\u{9fff}')
}

/// Joins tokens with spaces, except next to a character of a script that has none.
pub fn join_tokens(tokens: &[String]) -> String {
    let mut text = String::new();
    for token in tokens {
        if !text.is_empty() && !text.ends_with(is_unspaced) && !token.starts_with(is_unspaced) {
            text.push(' ');
        }
        text += token;
    }
    text
}

/// Whether a word of a column's name, such as `ner` in `ner_tags`, is one of `words`.
pub fn is_named(column: &str, words: &[&str]) -> bool {
    let name = column.to_lowercase();
    let mut parts = name.split(|c: char| !c.is_alphabetic());
    parts.any(|part| words.contains(&part))
}

/// Lists names for an instruction, or returns `None` if there are too many for a prompt.
fn list_names(names: impl IntoIterator<Item = String>) -> Option<String> {
    const MAX_LISTED: usize = 30;
    let names: Vec<String> = names.into_iter().collect();
    let separator = if names.iter().any(|name| name.contains(',')) {
        "; "
    } else {
        ", "
    };
    (1..=MAX_LISTED)
        .contains(&names.len())
        .then(|| names.join(separator))
}

#[cfg(test)]
mod testing {
    use super::*;

    pub(crate) fn raw(input: &str, value: Value) -> RawTarget {
        RawTarget {
            reasoning: None,
            texts: output::scalar(&value)
                .filter(|text| !text.is_empty())
                .into_iter()
                .collect(),
            value,
            input: input.to_owned(),
            tokens: Vec::new(),
        }
    }

    pub(crate) fn output<'a>(text: &'a str, references: &[&'a str]) -> Output<'a> {
        Output {
            text,
            references: references.to_vec(),
            ..Output::default()
        }
    }

    #[track_caller]
    pub(crate) fn assert_metric(metrics: &[Metric], name: &str, expected: f64) {
        let found = metrics.iter().find(|metric| metric.name == name);
        assert!(
            found.is_some_and(|found| (found.value - expected).abs() < 1e-9),
            "{name}: {metrics:?}"
        );
    }
}
