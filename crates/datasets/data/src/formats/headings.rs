//! Finds the column names of a table whose first row has headings for groups of columns, and makes
//! names unique.

use std::collections::{HashMap, HashSet};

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

/// Says which field a column with a repeated or missing name has got, because it may be the one that is meant.
pub(crate) fn renamed_warnings<'a>(
    header: impl IntoIterator<Item = &'a str>,
    fields: impl IntoIterator<Item = &'a str>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (place, (name, field)) in header.into_iter().zip(fields).enumerate() {
        if name.is_empty() && place > 0 && !field.is_empty() {
            warnings.push(format!(
                "column {} has no name in the header, so it is read as {field:?}",
                place + 1
            ));
        } else if !name.is_empty() && name != field {
            warnings.push(format!(
                "the header has {name:?} more than once, so column {} is read as {field:?}; check that the one \
                 you mean is used",
                place + 1
            ));
        }
    }
    warnings
}

/// Names unnamed columns by position, and numbers repeated names, so that no column is lost.
pub(crate) fn unique_names(names: Vec<String>) -> Vec<String> {
    let written: HashSet<&String> = names.iter().collect();
    let mut counts = HashMap::new();
    let mut taken = HashSet::new();
    let mut unique = Vec::new();
    for (place, name) in names.iter().enumerate() {
        let base = if name.is_empty() {
            place_name(place)
        } else {
            name.clone()
        };
        let mut candidate = base.clone();
        // The count goes on from the name's last repetition, so that many of them take linear time.
        let count = counts.entry(base.clone()).or_insert(1);
        while candidate != *name && written.contains(&candidate) || !taken.insert(candidate.clone())
        {
            *count += 1;
            candidate = format!("{base}_{count}");
        }
        unique.push(candidate);
    }
    unique
}
