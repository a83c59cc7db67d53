//! Reads plain text with one document in each line, as `datasets` does.

use super::{
    csv::SEPARATORS,
    field_names::{is_question, is_text},
    text::{Text, checked, is_blank},
};
use crate::rows::{RawRow, Row, Rows, from_lines, is_empty};

/// Returns whether a file starts with neither JSON nor the header of a table of texts.
pub(crate) fn is_in(start: &[u8]) -> bool {
    let mut lines = start.split(|byte| *byte == b'\n');
    let first = lines.find(|line| !is_blank(line)).unwrap_or_default();
    let is_json = match first.trim_ascii() {
        [b'[', rest @ ..] => rest
            .trim_ascii()
            .first()
            .is_none_or(|next| b"[{\"".contains(next)),
        line => line.starts_with(b"{"),
    };
    let mut cells = first.split(|byte| SEPARATORS.contains(byte));
    !is_json && !cells.any(names_texts)
}

/// The tests of names disregard quotes. A bare word after a comma and a space is prose.
fn names_texts(cell: &[u8]) -> bool {
    let name = String::from_utf8_lossy(cell);
    (!name.starts_with(' ') || name.starts_with(" \"")) && (is_text(&name) || is_question(&name))
}

/// Reads each line as a row with the field `text`.
pub(crate) fn rows(input: Text, name: &str) -> Rows {
    from_lines(input, name, is_empty, |number, line| {
        let text = checked(line.strip_suffix(b"\r").unwrap_or(&line));
        let row = text.map(|text| Row::from_iter([("text".to_owned(), text.into())]));
        RawRow::ready(number, row)
    })
}
