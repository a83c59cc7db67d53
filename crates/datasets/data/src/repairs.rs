//! The repairs of `data.repairs`. Each changes text that is valid as it stands, so none applies unasked.

use encoding_rs::Encoding;
use tina_config::Repair;
use tina_reward::task::TaskName;

use crate::DataError;

/// What a config says about files that can't simply be read as they are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Repairs {
    wanted: [bool; Repair::ALL.len()],
    /// The value of `data.encoding`.
    pub(crate) encoding: Option<&'static Encoding>,
    /// Whether a `.txt` file has one document in each line, even if its lines look like rows of a table.
    pub(crate) is_corpus: bool,
}

impl Repairs {
    pub const NONE: Self = Self {
        wanted: [false; Repair::ALL.len()],
        encoding: None,
        is_corpus: false,
    };
    pub const ALL: Self = Self {
        wanted: [true; Repair::ALL.len()],
        ..Self::NONE
    };

    pub fn from_list(list: &[Repair]) -> Self {
        Self {
            wanted: Repair::ALL.map(|repair| list.contains(&repair)),
            ..Self::NONE
        }
    }

    /// Adds `data.task`. Another `question_field` than these names the column of a table.
    #[must_use]
    pub fn for_task(mut self, task: Option<TaskName>, question_field: &str) -> Self {
        self.is_corpus =
            task == Some(TaskName::Document) && ["question", "text"].contains(&question_field);
        self
    }

    /// Adds `data.encoding`, and fails if it names none.
    pub fn with_encoding(mut self, label: Option<&str>) -> Result<Self, DataError> {
        let Some(label) = label else {
            return Ok(self);
        };
        let found = Encoding::for_label_no_replacement(label.as_bytes());
        let unknown = || {
            DataError::Other(format!(
                "data.encoding: {label:?} is unknown; write a name such as \"windows-1252\", \
                 \"iso-8859-2\", \"shift_jis\" or \"gbk\""
            ))
        };
        self.encoding = Some(found.ok_or_else(unknown)?);
        Ok(self)
    }

    pub(crate) fn has(self, repair: Repair) -> bool {
        self.wanted[repair as usize]
    }

    pub(crate) fn with(mut self, repair: Repair) -> Self {
        self.wanted[repair as usize] = true;
        self
    }
}

const LOOKS_LIKE_LATEX: &str =
    r"has an escape that looks like LaTeX, as \frac is a form feed and then rac";

/// Returns the error for JSON whose escapes may be LaTeX commands. `place` says where they are.
pub(crate) fn doubtful_escapes(place: &str) -> DataError {
    DataError::Other(format!(
        "{place} {LOOKS_LIKE_LATEX}. Add \"backslashes\" to data.repairs if it is LaTeX, or \
         \"json_escapes\" to read it as JSON does; `tina init` takes either with --repair"
    ))
}

/// Returns the warning for text that looks damaged, and was read as it is. `place` says where it is.
pub(crate) fn warning(repair: Repair, place: &str) -> String {
    let (finding, effect) = match repair {
        Repair::Backslashes | Repair::JsonEscapes => (LOOKS_LIKE_LATEX, "keep such backslashes"),
        Repair::Quotes => (
            "has a cell in single quotes, or a quoted cell whose lines look like rows",
            "remove single quotes, and end such cells with their line",
        ),
        Repair::Spaces => (
            "has a word or a number with spaces around it",
            "trim all cells",
        ),
        Repair::MissingValues => (
            "has a cell such as NaN or #N/A",
            "read these as missing values",
        ),
        Repair::ExtraHeaders => ("looks like a further header row", "skip such rows"),
        Repair::EndMarkers => (
            "has an answer that ends with a marker such as </s> or ###",
            "remove such markers",
        ),
        Repair::Literals => (
            "has a text that looks like a list or an object",
            "use its items instead",
        ),
    };
    let name = repair.as_str();
    format!(
        "{place} {finding}. It is read as it is; to {effect}, add {name:?} to data.repairs, or \
         --repair {name} to `tina init`",
    )
}
