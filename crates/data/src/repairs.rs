//! The repairs of `data.repairs`. Each changes text that is valid as it stands, so none applies unasked.

use tina_config::Repair;

/// A set of repairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Repairs([bool; Repair::ALL.len()]);

impl Repairs {
    pub const NONE: Self = Self([false; Repair::ALL.len()]);
    pub const ALL: Self = Self([true; Repair::ALL.len()]);

    pub fn from_list(list: &[Repair]) -> Self {
        Self(Repair::ALL.map(|repair| list.contains(&repair)))
    }

    pub(crate) fn has(self, repair: Repair) -> bool {
        self.0[repair as usize]
    }

    pub(crate) fn with(mut self, repair: Repair) -> Self {
        self.0[repair as usize] = true;
        self
    }
}

/// Returns the warning for text that looks damaged, and was read as it is. `place` says where it is.
pub(crate) fn warning(repair: Repair, place: &str) -> String {
    let (finding, effect) = match repair {
        Repair::Backslashes => (
            r"has an escape that looks like LaTeX, as \frac is a form feed and then rac",
            "keep such backslashes",
        ),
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
