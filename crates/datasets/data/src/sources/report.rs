//! Counts how many rows of each source were used for training, held out or skipped, and why.

use std::fmt;

use serde::{Deserialize, Serialize};
use tina_config::RunConfig;

use crate::{BadRow, GuessedEncoding};

/// Row counts for all sources.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct DataReport {
    /// The sources to train on, in the config's order.
    pub sources: Vec<SourceReport>,
    /// The report for `data.held_out_source` or `data.held_out_filter`, if either is set.
    pub held_out_source: Option<SourceReport>,
    /// The report for `sft.source` or `sft.filter`, if any step trains on it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sft_source: Option<SourceReport>,
    /// The sorted token lengths of the prompts from the training sources, including prompts that
    /// were dropped for their length.
    #[serde(skip)]
    pub prompt_tokens: Vec<u32>,
}

/// Counts how many rows of one dataset source were used or skipped. Each row is counted in only one
/// category. Runs store it as JSON with these field names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceReport {
    /// The source as it is written in the config.
    pub source: String,
    /// The field that holds the question, or `None` for built-in tasks.
    pub question_field: Option<String>,
    pub answer_field: Option<String>,
    /// Other fields that are included in the prompt, such as a passage.
    pub asked_with: Vec<String>,
    /// Fields that are used in neither the prompt nor the reference answer.
    pub not_asked: Vec<String>,
    /// Likely mistakes in the dataset, each with a suggested fix.
    pub warnings: Vec<String>,
    /// Number of examples whose answer is a choice letter, but whose prompt lists no choices.
    pub without_choices: usize,
    /// Whether the reference answers use a decimal comma, as in `3,14`.
    pub decimal_comma: bool,
    /// Whether the text has a legacy encoding, such as Windows-1252, instead of UTF-8.
    pub is_windows: bool,
    /// Those encodings, unless `data.encoding` names one.
    pub guessed_encodings: Vec<GuessedEncoding>,
    /// The fraction of prompts that are sampled from this source, if sources have weights.
    pub share: Option<f64>,
    pub rows: usize,
    /// Number of rows that couldn't be converted to examples.
    pub bad: usize,
    /// The first bad row for each distinct error.
    pub first_bad: Vec<BadRow>,
    /// Number of rows dropped by a filter.
    pub filtered: usize,
    /// The config keys of that filter, unless it is `data.filter` alone.
    pub filter_keys: Option<String>,
    /// Number of rows dropped because their reference answer isn't of the kind that `data.answer`
    /// accepts.
    pub unfit_answer: usize,
    /// Number of rows dropped as duplicates, because they repeat an earlier prompt of this source
    /// or a question from another source.
    pub repeated: usize,
    /// Number of rows that repeat a prompt with another reference answer than its first one.
    pub conflicting: usize,
    /// Number of rows whose target was merged into that of an earlier row with the same input.
    pub merged: usize,
    /// Number of rows that differ from a held-out example only in case, spacing or punctuation,
    /// and were dropped for it.
    pub near_held_out: usize,
    /// Number of rows dropped because they have a held-out example's value of `data.held_out_by`.
    pub in_held_out_group: usize,
    /// The number of such values among the held-out examples.
    pub held_out_groups: usize,
    /// Number of rows dropped because a suite of `eval.suites` has their question.
    pub in_suites: usize,
    /// Number of rows dropped by `data.max_target_tokens`.
    pub target_too_long: usize,
    /// Number of rows dropped because they also occur in `data.held_out_source`.
    pub in_held_out: usize,
    /// Number of rows dropped by `data.min_prompt_tokens`.
    pub too_short: usize,
    /// Number of rows dropped by `data.max_prompt_tokens`.
    pub too_long: usize,
    /// Number of rows dropped by `data.limit`.
    pub over_limit: usize,
    /// Number of rows dropped by `data.pass_rate` because their pass rate is too low.
    pub too_hard: usize,
    /// Number of rows dropped by `data.pass_rate` because their pass rate is too high.
    pub too_easy: usize,
    pub train: usize,
    pub held_out: usize,
}

/// Formats field names for display, truncating the list for wide tables.
pub fn first_names(names: &[String]) -> String {
    let (named, others) = names.split_at(names.len().min(20));
    let more = match others.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    named.join(", ") + &more
}

impl SourceReport {
    pub fn filter_keys(&self) -> &str {
        self.filter_keys.as_deref().unwrap_or("data.filter")
    }

    /// Describes which fields hold the question and the answer. Returns `None` for built-in tasks.
    pub fn fields(&self) -> Option<String> {
        let (question, answer) = (self.question_field.as_ref()?, self.answer_field.as_ref());
        let with = if self.asked_with.is_empty() {
            String::new()
        } else {
            format!(" with {}", self.asked_with.join(", "))
        };
        let answer = answer.map_or_else(String::new, |answer| format!(", answer: {answer:?}"));
        let comma = if self.decimal_comma {
            ", with decimal commas"
        } else {
            ""
        };
        Some(format!("question: {question:?}{with}{answer}{comma}"))
    }

    /// Returns the warnings and notes to show before training, one per line.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = self.warnings.clone();
        if !self.not_asked.is_empty() {
            notes.push(format!(
                "not in the prompt: {}",
                first_names(&self.not_asked)
            ));
        }
        if 2 * self.without_choices > self.rows {
            notes.push(format!(
                "{} examples have a choice letter as their answer, but no field with the choices was found: if \
                 there is one, add it to data.prompt_template, as in {{choices}}",
                self.without_choices
            ));
        }
        notes
    }

    /// Says where the rows went, and which key keeps them. The largest loss comes first.
    pub(crate) fn losses(&self, config: &RunConfig) -> String {
        let data = &config.data;
        let too_long = match data.max_prompt_tokens {
            0 => "longer than the model's context".to_owned(),
            limit => format!("longer than {limit} tokens (raise data.max_prompt_tokens)"),
        };
        let filtered = format!("left out by {}", self.filter_keys());
        let mut losses = [
            (self.bad, "invalid (data.bad_rows = \"fail\" shows why)"),
            (self.filtered, &*filtered),
            (
                self.unfit_answer,
                "left out for their answer by data.answer",
            ),
            (self.in_held_out, "in data.held_out_source too"),
            (self.in_suites, "in eval.suites too"),
            (self.too_long, &*too_long),
            (self.too_short, "too short (lower data.min_prompt_tokens)"),
            (
                self.target_too_long,
                "with too long an answer (raise data.max_target_tokens)",
            ),
            (
                self.repeated + self.merged,
                "duplicates (data.deduplicate = false keeps them)",
            ),
            (
                self.near_held_out,
                "near-duplicates of held-out examples (data.deduplicate = false keeps them)",
            ),
            (
                self.in_held_out_group,
                "in the group of a held-out example (data.held_out_by)",
            ),
            (self.held_out, "held out (lower data.held_out)"),
        ];
        losses.sort_by_key(|(count, _)| std::cmp::Reverse(*count));

        let mut text = format!("{}: {} rows", self.source, self.rows);
        for (count, cause) in losses.into_iter().filter(|(count, _)| *count > 0) {
            text += &format!(", {count} {cause}");
        }
        text
    }

    /// Returns a count and a description for each reason that rows were dropped.
    fn left_out(reports: &[&Self]) -> Vec<String> {
        let sum = |count: fn(&Self) -> usize| reports.iter().copied().map(count).sum::<usize>();
        let keys = reports.first().map_or("", |first| first.filter_keys());
        let filtered = format!("left out by {keys}");
        [
            (sum(|r| r.bad), "bad rows skipped"),
            (sum(|r| r.filtered), &*filtered),
            (sum(|r| r.unfit_answer), "left out for their answer"),
            (
                sum(|r| r.in_held_out),
                "left out as part of data.held_out_source",
            ),
            (
                sum(|r| r.too_short + r.too_long),
                "left out for their length",
            ),
            (
                sum(|r| r.target_too_long),
                "left out for the length of their answer",
            ),
            (
                sum(|r| r.merged),
                "merged with a row that has the same input",
            ),
            (sum(|r| r.repeated), "duplicates left out"),
            (
                sum(|r| r.near_held_out),
                "left out as near-duplicates of held-out examples",
            ),
            (
                sum(|r| r.in_held_out_group),
                "left out as part of a held-out group",
            ),
            (sum(|r| r.in_suites), "left out as part of eval.suites"),
            (sum(|r| r.over_limit), "left out by data.limit"),
            (sum(|r| r.too_hard), "left out as too hard (data.pass_rate)"),
            (sum(|r| r.too_easy), "left out as too easy (data.pass_rate)"),
        ]
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, words)| format!("{count} {words}"))
        .collect()
    }
}

impl fmt::Display for SourceReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} rows", self.source, self.rows)?;
        Self::left_out(&[self])
            .iter()
            .try_for_each(|words| write!(f, ", {words}"))
    }
}

impl DataReport {
    /// Returns the first bad row for each distinct error in each source.
    pub fn first_bad(&self) -> impl Iterator<Item = &BadRow> {
        self.all().flat_map(|report| &report.first_bad)
    }

    fn all(&self) -> impl Iterator<Item = &SourceReport> {
        let others = self.held_out_source.iter().chain(&self.sft_source);
        self.sources.iter().chain(others)
    }

    /// Formats the example counts, the dropped rows and the notes on each source.
    pub fn summary(&self) -> String {
        let mut summary = self.counts();
        if let Some(sft) = &self.sft_source {
            summary += &format!("\n{} examples for SFT, from {sft}", sft.train);
            if sft.held_out > 0 {
                summary += &format!(", {} held out", sft.held_out);
            }
        }
        if let Some(own) = &self.held_out_source
            && own.held_out < own.rows
        {
            summary += &format!("\n{} held out (data.held_out), from {own}", own.held_out);
        }
        for source in self.sources.iter().chain(&self.sft_source) {
            for note in source.notes() {
                summary += &format!("\n{}: {note}", source.source);
            }
        }
        for source in self.all() {
            for guess in &source.guessed_encodings {
                summary += &format!("\n{}: {guess}", source.source);
            }
        }
        summary
    }

    /// Formats the number of training and held-out examples, and of dropped rows.
    pub(crate) fn counts(&self) -> String {
        let sources: Vec<&SourceReport> = self.sources.iter().collect();
        let train: usize = sources.iter().map(|report| report.train).sum();
        let all = sources.iter().copied().chain(&self.held_out_source);
        let held_out: usize = all.map(|report| report.held_out).sum();
        let groups = match sources.iter().map(|report| report.held_out_groups).sum() {
            0_usize => String::new(),
            1 => " from one group".to_owned(),
            count => format!(" from {count} groups"),
        };
        let mut words = vec![
            format!("{train} examples to train on"),
            format!("{held_out} held out{groups}"),
        ];
        words.extend(SourceReport::left_out(&sources));
        words.join(", ")
    }
}
