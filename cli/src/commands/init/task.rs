//! Chooses the task of a dataset from a sample of its targets.

use std::collections::HashSet;

use tina_data::{Fields, RowFormat, Source, answer_kinds::MAX_LABELS, read_raw_target};
use tina_task::{RawTarget, TaskName, word_count};

use super::{
    columns::Columns,
    examples::{LAYOUT_ROWS, first_rows},
};
use crate::Failure;

/// The number of rows that are examined. Labels only show that they recur in a large sample.
const SAMPLE_ROWS: usize = 2_000;
/// A set of repeated answers counts as labels if each occurs this often on average.
const ROWS_PER_LABEL: usize = 5;
/// An answer of more words than this is a text, even if it is repeated.
const MAX_LABEL_WORDS: usize = 12;

pub(super) struct TaskChoice {
    pub(super) name: TaskName,
    /// Why this task was chosen, to follow the word "because".
    pub(super) reason: String,
}

impl TaskChoice {
    pub(super) fn new(name: TaskName, reason: &str) -> Self {
        let reason = reason.to_owned();
        Self { name, reason }
    }
}

/// Parses the value of `--task`.
pub(crate) fn task_name(text: &str) -> Result<TaskName, String> {
    let found = TaskName::ALL.into_iter().find(|task| task.as_str() == text);
    found.ok_or_else(|| {
        format!(
            "the tasks are {}",
            TaskName::ALL.map(TaskName::as_str).join(", ")
        )
    })
}

/// Returns the dataset's task, or `None` if its targets are short answers. Which kind of short
/// answer they are can only be told from all rows.
pub(super) fn recognize(
    source: &Source,
    columns: &Columns,
    format: &RowFormat,
) -> Result<Option<TaskChoice>, Failure> {
    if columns.has_documents {
        return Ok(Some(TaskChoice::new(
            TaskName::Document,
            "there are texts, but no answers",
        )));
    }
    if let Some(language) = columns.language() {
        return Ok(Some(TaskChoice::new(
            TaskName::Text,
            &format!("the answers are translations into {language}"),
        )));
    }
    let files = source.files()?;
    let rows = first_rows(source, SAMPLE_ROWS)?;
    let first = &rows[..rows.len().min(LAYOUT_ROWS)];
    let mut format = format.clone();
    if columns.has_references {
        format.answer_fields.clear();
    }
    let format = format.completed(first, &Fields::from_rows(first).with_labels(&files));
    if columns.has_tests || format.tools.is_some() || format.choice_answer.is_some() {
        return Ok(None);
    }
    let kept = rows
        .iter()
        .filter(|row| format.filter.iter().all(|filter| filter.keeps(row)));
    let mut sample: Vec<RawTarget> = kept
        .filter_map(|row| read_raw_target(row, &format))
        .collect();
    if !columns.question_fields.is_empty() {
        // Rows with equal features are different cases, and not several labels of one case.
        let mut inputs = HashSet::new();
        sample.retain(|raw| inputs.insert(raw.input.clone()));
    }
    let has_labels = are_labels(&sample);
    let recognized = TaskName::RECOGNIZED.into_iter().find_map(|name| {
        // A label may well be a sentence.
        if has_labels && [TaskName::Text, TaskName::Rewrite].contains(&name) {
            return None;
        }
        let reason = name.task().recognize(&columns.answer, &sample)?;
        Some(TaskChoice { name, reason })
    });
    if columns.has_references {
        let is_rewrite = |task: &TaskChoice| task.name == TaskName::Rewrite;
        let text = || TaskChoice::new(TaskName::Text, "each answer column is one reference");
        return Ok(Some(recognized.filter(is_rewrite).unwrap_or_else(text)));
    }
    let of_several = || {
        TaskChoice::new(
            TaskName::Labels,
            "each answer column is a flag for one label",
        )
    };
    Ok(recognized.or_else(|| (!columns.answer_fields.is_empty()).then(of_several)))
}

/// Whether the targets are a few short texts that are repeated.
fn are_labels(sample: &[RawTarget]) -> bool {
    let distinct: HashSet<&String> = sample.iter().flat_map(|raw| &raw.texts).collect();
    (2..=MAX_LABELS).contains(&distinct.len())
        && ROWS_PER_LABEL * distinct.len() <= sample.len()
        && distinct
            .iter()
            .all(|text| word_count(text) <= MAX_LABEL_WORDS)
}
