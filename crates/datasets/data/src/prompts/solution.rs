//! Reads the worked solution that `sft.solution_field` names.

use crate::{object, rows};

/// Returns `None` if the field is missing or blank. `row` is a JSON object.
pub(crate) fn solution_in_row(row: &str, field: &str) -> Option<String> {
    let row = object(row).ok()?;
    let solution = rows::text(&*rows::field(&row, field)?);
    solution.filter(|text| !text.trim().is_empty())
}
