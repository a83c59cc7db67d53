//! Applies `data.repairs` to the cells of a table, in whichever format it is.

use serde_json::Value;
use tina_config::Repair;

use super::{object::Row, reading::FileReading};

/// Markers that spreadsheets and NumPy write for missing values.
const NO_VALUES: [&str; 8] = [
    "#N/A", "#DIV/0!", "#NAME?", "#NULL!", "#NUM!", "#REF!", "#VALUE!", "NaN",
];

/// Replaces the markers of missing values by null, if that is asked for.
pub(super) fn repair_missing_values(row: &mut Row, number: usize, how: &FileReading) {
    let is_marker = |cell: &Value| cell.as_str().is_some_and(|text| NO_VALUES.contains(&text));
    if row.values().any(is_marker) && how.may_repair(Repair::MissingValues, number) {
        for cell in row.values_mut().filter(|cell| is_marker(cell)) {
            *cell = Value::Null;
        }
    }
}

/// Warns about a label or a number with spaces around it, which a filter doesn't match. Around a longer
/// text, spaces are common and harmless.
pub(super) fn check_spaces<'a>(
    mut cells: impl Iterator<Item = &'a str>,
    number: usize,
    how: &FileReading,
) {
    let is_padded_word = |cell: &str| {
        let word = cell.trim_matches(' ');
        !word.is_empty() && word.len() < cell.len() && !word.contains(char::is_whitespace)
    };
    if cells.any(is_padded_word) {
        how.suspect(Repair::Spaces, number);
    }
}
