//! Finds the column names of a table whose first row has headings for groups of columns, and makes
//! names unique.

use super::field_names::is_known;
use crate::rows::place_name;

/// Returns the names in the second row, if the first is a title in several cells or has headings of
/// column groups. Such a row has gaps, and the row below it has more of the usual column names.
pub(crate) fn names_below_headings(rows: &[&[String]]) -> Option<Vec<String>> {
    let [upper, lower, rest @ ..] = rows else {
        return None;
    };
    // A class label such as "question" looks like a column name, but it recurs in its column.
    let recurs =
        |column: usize, cell: &String| rest.iter().any(|row| row.get(column) == Some(cell));
    let known = |row: &[String]| {
        let cells = row.iter().enumerate();
        cells
            .filter(|(column, cell)| is_known(cell) && !recurs(*column, cell))
            .count()
    };
    let pairs = || upper.iter().zip(*lower);
    let has_gap = pairs().any(|(above, below)| above.is_empty() && !below.is_empty());
    let has_number = lower.iter().any(|cell| cell.parse::<f64>().is_ok());
    if !has_gap || has_number || upper.len() != lower.len() || known(lower) <= known(upper) {
        return None;
    }
    // A name that is merged across both rows is stored in the upper one.
    let names = pairs().map(|(above, below)| if below.is_empty() { above } else { below });
    Some(names.cloned().collect())
}

/// Says that a row above the header was skipped, in case it is data. Rows count from 1.
pub(crate) fn warning(header: usize, skipped: usize) -> String {
    format!(
        "row {header} is read as the header, and row {skipped} isn't read as data; if that is wrong, \
         put the column names in the first row"
    )
}

/// Names unnamed columns by position, and numbers repeated names, so that no column is lost.
pub(crate) fn unique_names(names: Vec<String>) -> Vec<String> {
    let mut unique: Vec<String> = Vec::new();
    for (place, name) in names.iter().enumerate() {
        let base = if name.is_empty() {
            place_name(place)
        } else {
            name.clone()
        };
        let mut candidate = base.clone();
        let mut count = 1;
        while unique.contains(&candidate) || candidate != *name && names.contains(&candidate) {
            count += 1;
            candidate = format!("{base}_{count}");
        }
        unique.push(candidate);
    }
    unique
}
