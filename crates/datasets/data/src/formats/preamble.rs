//! Finds the header of a table below lines about the file, such as a title and its author. Such lines
//! may have several cells, so a header differs from them only in its names or in the rows below it.

use csv::StringRecord;

use super::{
    csv::{HEADER_SEARCH_ROWS, names_its_columns},
    field_names::{is_known, is_question},
    headings::names_below_headings,
    looks::{is_date, mostly},
};

const MAX_PREAMBLE_ROWS: usize = 30;
/// A column's name has no more words than this.
const MAX_NAME_WORDS: usize = 6;

/// Returns the index of the header, if that isn't the first row. The cells have their spaces.
pub(crate) fn header_below(rows: &[&[String]]) -> Option<usize> {
    if names_below_headings(rows).is_some() {
        return None;
    }
    let candidates = 1..rows.len().saturating_sub(1).min(MAX_PREAMBLE_ROWS);
    candidates
        .into_iter()
        .find(|at| is_header(&rows[..*at], rows[*at], &rows[at + 1..]))
}

fn is_header(above: &[&[String]], row: &[String], below: &[&[String]]) -> bool {
    let is_name = |cell: &str| {
        cell.split_whitespace().count() <= MAX_NAME_WORDS
            && cell.parse::<f64>().is_err()
            && !is_date(cell)
    };
    let has_table_below = mostly(below, |other| filled(other).count() != 1);
    if filled(row).count() < 2 || !filled(row).all(is_name) || !has_table_below {
        return false;
    }

    // A class label such as "question" looks like a column's name, but it recurs in its column.
    let mut names = Vec::new();
    for (column, cell) in row.iter().enumerate() {
        if is_known(cell) && !below.iter().any(|other| other.get(column) == Some(cell)) {
            names.push(cell);
        }
    }
    let known_above = above
        .iter()
        .map(|line| known_names(line))
        .max()
        .unwrap_or(0);
    let is_set_apart = is_set_apart(above, row);

    if names.len() > known_above {
        let is_plain_header = names.len() > 1 && names.iter().any(|name| is_question(name));
        return is_set_apart || is_plain_header && above.len() < HEADER_SEARCH_ROWS;
    }
    let record = |row: &[String]| StringRecord::from_iter(row.iter().map(|cell| cell.trim()));
    is_set_apart
        && known_above == 0
        && names_its_columns(
            &record(row),
            &Vec::from_iter(below.iter().map(|row| record(row))),
        )
}

/// Whether the lines above a row don't look like rows of the same table.
fn is_set_apart(above: &[&[String]], row: &[String]) -> bool {
    let is_narrower = |line: &&[String]| filled(line).count() < filled(row).count();
    let is_remark = |line: &&[String]| {
        let is_labelled = line
            .first()
            .is_some_and(|cell| cell.trim_end().ends_with(':'));
        // In a sentence, a space follows each comma.
        is_labelled || has_spaces(line) && !has_spaces(row)
    };
    let ends_with_gap = above.last().is_some_and(|line| filled(line).count() == 0);
    ends_with_gap
        || above
            .iter()
            .all(|line| is_narrower(line) || is_remark(line))
}

fn has_spaces(line: &[String]) -> bool {
    line.iter().skip(1).any(|cell| cell.starts_with(' '))
}

/// Counts the usual names of columns. A word before a colon is the label of a value, as in `Task:`.
fn known_names(line: &[String]) -> usize {
    filled(line)
        .filter(|cell| is_known(cell) && !cell.ends_with(':'))
        .count()
}

fn filled(line: &[String]) -> impl Iterator<Item = &str> {
    line.iter()
        .map(|cell| cell.trim())
        .filter(|cell| !cell.is_empty())
}
