//! Tells what kind of target a dataset has. `structures`, `label_sets`, `texts` and `scores` look at
//! a sample of the targets. If none of them fits, `short_answers` looks at all.

mod label_sets;
mod scores;
mod short_answers;
mod structures;
mod texts;

use std::collections::HashSet;

use tina_data::{
    Fields, RowFormat, Source,
    looks::{MAX_LABELS, are_classes},
    read_raw_target,
};
use tina_reward::task::{RawTarget, TaskName, word_count};

pub(crate) use self::short_answers::occurs_in;
use crate::{
    DetectError,
    columns::Columns,
    table::{LAYOUT_ROWS, first_rows},
};

/// The number of rows that are examined. Labels only show that they recur in a large sample.
const SAMPLE_ROWS: usize = 2_000;
/// An answer of more words than this is a text, even if it is repeated.
const MAX_LABEL_WORDS: usize = 12;

/// What a dataset's references are. The method, the instruction, the reward and `data.task` all
/// follow from this.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetKind {
    /// Test cases for the code that the model writes.
    Tests,
    /// Data that only the user's reward function understands, or nothing at all.
    CheckerData,
    /// Tool calls.
    Calls,
    /// The letter of a multiple-choice option.
    Choice,
    /// One of these class labels, each in its most frequent spelling.
    Label(Vec<String>),
    /// A span or number that is extracted from the question, such as the total of a receipt.
    Extract,
    /// A number that has to be calculated.
    Number,
    /// Such a number in most examples, and something else in a few.
    MostlyNumber,
    /// A mathematical answer other than a plain number, such as an expression or an equation.
    Formula,
    /// A few words that don't occur in the question.
    Words,
    /// A worked answer.
    Reasoning,
    /// All labels that apply.
    Labels,
    Record,
    Entities,
    /// An edited copy of the input.
    Rewrite,
    Text,
    /// A number on a scale.
    Score,
    /// A whole text, which has no separate question.
    Document,
}

/// The kinds that have a task to themselves, which writes and measures their targets.
const OWN_TASKS: [(TargetKind, TaskName); 8] = [
    (TargetKind::Reasoning, TaskName::Reasoning),
    (TargetKind::Labels, TaskName::Labels),
    (TargetKind::Record, TaskName::Record),
    (TargetKind::Entities, TaskName::Entities),
    (TargetKind::Rewrite, TaskName::Rewrite),
    (TargetKind::Text, TaskName::Text),
    (TargetKind::Score, TaskName::Score),
    (TargetKind::Document, TaskName::Document),
];

impl TargetKind {
    /// Returns the value of `data.task` for this kind.
    pub(crate) fn task(&self) -> TaskName {
        match (self, OWN_TASKS.iter().find(|(kind, _)| kind == self)) {
            (_, Some((_, task))) => *task,
            (Self::Label(_), None) => TaskName::Label,
            (_, None) => TaskName::Answer,
        }
    }

    /// Returns the kind of a task's targets, or `None` if the task has several.
    pub(crate) fn from_task(task: TaskName) -> Option<Self> {
        let found = OWN_TASKS.iter().find(|(_, own)| *own == task);
        found.map(|(kind, _)| kind.clone())
    }

    pub(crate) fn has_own_task(&self) -> bool {
        OWN_TASKS.iter().any(|(kind, _)| kind == self)
    }

    /// Whether the model can learn the task from the references. On the result of a calculation
    /// alone, SFT would only teach it to guess.
    pub fn suits_sft(&self) -> bool {
        self.has_own_task()
            || matches!(
                self,
                Self::Label(_) | Self::Extract | Self::Words | Self::Calls
            )
    }

    pub(crate) fn is_number(&self) -> bool {
        matches!(self, Self::Number | Self::MostlyNumber)
    }

    /// Whether the references are only for a reward function, and nothing that the model writes.
    pub fn is_for_checker(&self) -> bool {
        matches!(self, Self::Tests | Self::CheckerData)
    }
}

/// A kind of target, and why it was chosen.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) kind: TargetKind,
    /// The reason, to follow the word "because".
    pub(crate) reason: String,
}

impl Target {
    pub(crate) fn new(kind: TargetKind, reason: &str) -> Self {
        let reason = reason.to_owned();
        Self { kind, reason }
    }

    pub(crate) fn for_short_answers(kind: TargetKind) -> Self {
        let reason = match &kind {
            TargetKind::Label(labels) => &format!("each answer is one of {} labels", labels.len()),
            TargetKind::Calls => "the answers are tool calls",
            TargetKind::Choice => "the rows have choices",
            TargetKind::Extract => "the answers are parts of the text",
            TargetKind::Number => "the answers are numbers",
            TargetKind::MostlyNumber => "most answers are numbers",
            TargetKind::Formula => "the answers are formulas",
            _ => "the answers are a few words",
        };
        Self::new(kind.clone(), reason)
    }
}

/// Recognizes a kind from the name of the targets' column and a sample of them.
type Recognizer = fn(&str, &[RawTarget]) -> Option<Target>;

/// The more specific kinds come first.
const RECOGNIZERS: [Recognizer; 7] = [
    structures::entities,
    structures::record,
    texts::reasoning,
    scores::score,
    texts::rewrite,
    label_sets::labels,
    texts::text,
];

/// Returns the kind of the dataset's targets, or `None` if they are short answers. Which kind of
/// short answer they are can only be told from all rows.
pub(crate) fn from_sample(
    source: &Source,
    columns: &Columns,
    format: &RowFormat,
) -> Result<Option<Target>, DetectError> {
    if let Some(language) = columns.language() {
        let reason = format!("the answers are translations into {language}");
        return Ok(Some(Target::new(TargetKind::Text, &reason)));
    }
    let files = source.files()?;
    let rows = first_rows(source, format.repairs, SAMPLE_ROWS)?.rows;
    let first = &rows[..rows.len().min(LAYOUT_ROWS)];
    let mut format = format.clone();
    if columns.has_references {
        format.answer_fields.clear();
    }
    let format = format.completed(first, &Fields::from_rows(first).with_labels(&files));
    if format.tools.is_some() || format.choice_answer.is_some() {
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
    // A label may well be a sentence.
    let is_possible = |found: &Target| {
        !has_labels || !matches!(found.kind, TargetKind::Text | TargetKind::Rewrite)
    };
    let mut candidates = RECOGNIZERS
        .iter()
        .filter_map(|recognize| recognize(&columns.answer, &sample));
    let recognized = candidates.find(is_possible);
    if columns.has_references {
        let rewrite = recognized.filter(|found| found.kind == TargetKind::Rewrite);
        let text = Target::new(TargetKind::Text, "each answer column is one reference");
        return Ok(Some(rewrite.unwrap_or(text)));
    }
    let flags = Target::new(
        TargetKind::Labels,
        "each answer column is a flag for one label",
    );
    Ok(recognized.or((!columns.answer_fields.is_empty()).then_some(flags)))
}

/// Whether the targets are a few short texts that are repeated.
fn are_labels(sample: &[RawTarget]) -> bool {
    let distinct: HashSet<&String> = sample.iter().flat_map(|raw| &raw.texts).collect();
    (2..=MAX_LABELS).contains(&distinct.len())
        && are_classes(distinct.len(), sample.len())
        && distinct
            .iter()
            .all(|text| word_count(text) <= MAX_LABEL_WORDS)
}

/// Whether there are items, and at least 80 % of them pass the test.
fn most_of<T>(items: &[T], test: impl Fn(&T) -> bool) -> bool {
    !items.is_empty() && tina_data::looks::mostly(items, test)
}
