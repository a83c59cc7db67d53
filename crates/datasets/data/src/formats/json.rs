//! Reads rows from JSON Lines or from a JSON document. A document is a list of rows, an object that
//! wraps such a list, or a sequence of multi-line objects.

use std::{
    io::{BufRead as _, BufReader, Cursor, Read as _},
    ops::Range,
};

use serde::de::IgnoredAny;
use serde_json::Value;

use super::{
    conversation::is_turn,
    field_names::is_question,
    object::{exact, object_of_line_as},
    reading::FileReading,
    tables,
    text::{Text, checked, is_blank},
};
use crate::{
    DataError, ReaderOptions,
    rows::{RawRow, Rows, are_cells, from_lines},
};

/// Keys that identify the list of rows in a document with several lists.
const WRAPPERS: [&str; 7] = [
    "data",
    "rows",
    "problems",
    "questions",
    "examples",
    "items",
    "instances",
];

/// The JSON key of the list of rows in a document that has several lists but none of the keys in
/// `WRAPPERS`.
const TRAIN: &str = "train";

/// Reads a file row by row. Rows are numbered by line in JSON Lines, and sequentially in a document.
/// `name` is used in error messages.
pub(crate) fn rows(mut input: Text, name: &str, how: &FileReading) -> Result<Rows, DataError> {
    let unreadable = |error| DataError::unreadable(name, error);
    // Read up to the second non-empty line, which is enough to tell JSON Lines from a document.
    let (mut start, mut filled) = (Vec::new(), Vec::new());
    while filled.len() < 2 {
        let from = start.len();
        if input.read_until(b'\n', &mut start).map_err(unreadable)? == 0 {
            break;
        }
        if !is_blank(&start[from..]) {
            filled.push(from..start.len());
        }
    }
    let first = filled
        .first()
        .map_or(&b""[..], |line| start[line.clone()].trim_ascii());
    let (is_list, is_object) = (first.starts_with(b"["), first.starts_with(b"{"));
    let is_alone = filled.len() < 2;
    if is_list || is_object && (is_alone || !is_whole(first)) {
        input.read_to_end(&mut start).map_err(unreadable)?;
        // This may still be JSON Lines with a malformed first row, so check the last line.
        let mut lines = start.rsplit(|byte| *byte == b'\n');
        let last = lines.find(|line| !is_blank(line));
        if is_list || is_alone || !last.is_some_and(is_whole) {
            let text = start[filled[0].start..].trim_ascii_end();
            let text = text.strip_suffix(b"```").unwrap_or(text);
            return document(text.to_vec(), name, how);
        }
    }
    let input = BufReader::new(Box::new(Cursor::new(start).chain(input)) as Box<_>);
    let how = how.clone();
    Ok(from_lines(input, name, is_blank, move |number, line| {
        RawRow::json(number, line, &how)
    }))
}

/// Returns whether the text is a complete JSON value.
fn is_whole(text: &[u8]) -> bool {
    let text = checked(text).ok();
    text.is_some_and(|text| serde_json::from_str::<IgnoredAny>(&exact(text)).is_ok())
}

/// Reads the rows of a JSON document.
fn document(text: Vec<u8>, name: &str, how: &FileReading) -> Result<Rows, DataError> {
    let options = how.options;
    let outer = values(&text, 0..text.len());
    let mut rows = Vec::new();
    if let [root] = &outer[..] {
        let children = child_ranges(&text, root);
        if text[root.start] == b'[' {
            rows = children;
        } else if let Some(list) = wrapped(&text, children, name, options)? {
            for row in child_ranges(&text, &list) {
                rows.push(unwrap_viewer_row(&text, &row).unwrap_or(row));
            }
        } else if let Ok(object) = object_of_line_as(&text[root.clone()], options)
            && let Some(table) = tables::rows(&object, options)
        {
            return Ok(table);
        } else {
            rows.push(root.clone());
        }
    } else {
        for value in outer {
            rows.extend(rows_in_value(&text, value));
        }
    }

    let rows = rows.into_iter().enumerate();
    let how = how.clone();
    Ok(Box::new(rows.map(move |(index, row)| {
        Ok(RawRow::json(index + 1, text[row].to_vec(), &how))
    })))
}

/// Returns the rows in one of several top-level values. A list of scalars is itself a row.
fn rows_in_value(text: &[u8], value: Range<usize>) -> Vec<Range<usize>> {
    if text[value.start] != b'[' {
        return vec![value];
    }

    let items = child_ranges(text, &value);
    let are_rows = items
        .first()
        .is_none_or(|first| b"[{".contains(&text[first.start]));
    if are_rows { items } else { vec![value] }
}

/// Returns the ranges of a list's items or of an object's keys and values. The closing bracket may
/// be missing.
fn child_ranges(text: &[u8], value: &Range<usize>) -> Vec<Range<usize>> {
    let ends = (text[value.start], text[value.end - 1]);
    let is_closed = value.len() > 1 && matches!(ends, (b'[', b']') | (b'{', b'}'));
    values(text, value.start + 1..value.end - usize::from(is_closed))
}

/// Finds the list of rows in a wrapper object, given the object's keys and values in `members`.
/// Returns `None` if the object is itself a row.
fn wrapped(
    text: &[u8],
    members: Vec<Range<usize>>,
    name: &str,
    options: &'static ReaderOptions,
) -> Result<Option<Range<usize>>, DataError> {
    let mut lists: Vec<(String, &Range<usize>)> = Vec::new();
    // pandas' `split` orientation stores the column names separately from the rows.
    let mut keys = members.iter().step_by(2);
    let has_names = keys.any(|key| &text[key.clone()] == b"\"columns\"");
    for member in members.as_chunks::<2>().0 {
        let key: String = serde_json::from_slice(&text[member[0].clone()]).unwrap_or_default();
        let first = child_ranges(text, &member[1]).into_iter().next();
        let first =
            first.and_then(|first| serde_json::from_str(&exact(checked(&text[first]).ok()?)).ok());
        if is_question(&key) {
            return Ok(None);
        }
        let is_row = match &first {
            Some(Value::Object(row)) => !is_turn(row, options),
            Some(Value::Array(cells)) if options.lenient_json => are_cells(cells) && !has_names,
            _ => false,
        };
        if text[member[1].start] == b'[' && is_row {
            lists.push((key, &member[1]));
        }
    }
    let known = lists
        .iter()
        .filter(|(key, _)| WRAPPERS.contains(&key.as_str()));
    let train = lists.iter().find(|(key, _)| key == TRAIN);
    match (&lists[..], &known.collect::<Vec<_>>()[..], train) {
        ([], ..) => Ok(None),
        ([(_, list)], ..) | (_, [(_, list)], _) | (_, [], Some((_, list))) => {
            Ok(Some((*list).clone()))
        }
        _ => {
            let lists: Vec<&str> = lists.iter().map(|(key, _)| key.as_str()).collect();
            let (first, all) = (lists[0], lists.join(", "));
            Err(DataError::Other(format!(
                "{name}: the file has several lists, {all}; extract the list of examples to a separate file: \
                 jq -c '.{first}[]' {name} > train.jsonl"
            )))
        }
    }
}

/// Unwraps a row in the format of the Hugging Face dataset viewer: `{"row_idx": …, "row": …}`.
fn unwrap_viewer_row(text: &[u8], row: &Range<usize>) -> Option<Range<usize>> {
    let members = child_ranges(text, row);
    let named = |name: &[u8]| {
        let mut pairs = members.as_chunks::<2>().0.iter();
        pairs
            .find(|pair| &text[pair[0].clone()] == name)
            .map(|pair| pair[1].clone())
    };
    named(b"\"row_idx\"").and_then(|_| named(b"\"row\""))
}

/// Returns the ranges of consecutive JSON values in `part`. This only tracks quotes and brackets,
/// so a malformed row still gets its own range and is rejected later by the parser.
fn values(text: &[u8], part: Range<usize>) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    let (mut depth, mut start) = (0_usize, None);
    let mut at = part.start;
    while at < part.end {
        let from = *start.get_or_insert(at);
        let closes = match text[at] {
            b'"' => {
                at += 1;
                while at < part.end && text[at] != b'"' {
                    at += if text[at] == b'\\' { 2 } else { 1 };
                }
                true
            }
            b'{' | b'[' => {
                depth += 1;
                false
            }
            b'}' | b']' => {
                depth = depth.saturating_sub(1);
                true
            }
            b',' | b':' | b' ' | b'\t' | b'\r' | b'\n' if depth == 0 => {
                if from < at {
                    found.push(from..at);
                }
                start = None;
                false
            }
            _ => false,
        };
        at += 1;
        if closes && depth == 0 {
            found.push(from..at.min(part.end));
            start = None;
        }
    }
    found.extend(start.map(|from| from..part.end));
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::formats::text::utf8;

    fn read(text: &str) -> Result<Vec<(usize, Option<i64>)>, String> {
        let input = utf8(Cursor::new(text.to_owned().into_bytes())).unwrap();
        let rows =
            rows(input, "p.json", &FileReading::default()).map_err(|error| error.to_string())?;
        let parsed = rows.map(|row| row.unwrap().parse());
        Ok(parsed
            .map(|(number, row)| (number, row.ok().and_then(|row| row["n"].as_i64())))
            .collect())
    }

    #[test]
    fn rows_are_found_in_lines_and_in_documents() {
        let two = Ok(vec![(1, Some(1)), (2, Some(2))]);
        for text in [
            "{\"n\": 1}\n{\"n\": 2}\n",
            "{\"n\": 1}\r\n{\"n\": 2}",
            "{\"n\": 1}\r{\"n\": 2}\r",
            "[{\"n\": 1},{\"n\": 2}]",
            "\n[\n  {\"n\": 1, \"x\": \"]}\\\"\"},\n  {\n\"n\": 2\n}\n]\n",
            "{\n\"n\": 1\n}\n{\n\"n\": 2\n}\n",
            "{\"n\": 1},\n{\"n\": 2},\n",
            "{\"n\": 1},\n{\"n\": 2}\n",
            "```json\n[\n{\"n\": 1}, {\"n\": 2}\n]\n```\n",
            "// Sums\n[{\"n\": 1}, {\"n\": 2}]",
            "{\"data\": [{\"n\": 1}, {\"n\": 2, \"x\": NaN}]}\n\n",
            "{\"version\": 1.10,\n\"features\": [{\"x\": 1}], \"rows\": [{\"n\": 1}, {\"n\": 2}]}",
        ] {
            assert_eq!(read(text), two, "{text}");
        }
        let viewer = "{\"features\": [{\"name\": \"n\"}], \"rows\": [{\"row_idx\": 0, \"row\": {\"n\": 1}}, \
                      {\"row_idx\": 1, \"row\": {\"n\": 2}}]}";
        assert_eq!(read(viewer), two);
        assert_eq!(read("{\"n\": {\"0\": 1, \"1\": 2}}"), two);
        assert_eq!(
            read("{\"n\": 1, \"steps\": [1, 2]}"),
            Ok(vec![(1, Some(1))])
        );
        let row = "{\"n\": 1, \"question\": \"?\", \"steps\": [{\"a\": 1}]}";
        assert_eq!(read(row), Ok(vec![(1, Some(1))]));
        let row = "{\"n\": 1, \"messages\": [{\"role\": \"user\", \"content\": \"?\"}]}";
        assert_eq!(read(row), Ok(vec![(1, Some(1))]));
        let fenced = "```jsonl\n{\"n\": 1}\n# More\n{\"n\": 2}\n```";
        assert_eq!(read(fenced), Ok(vec![(2, Some(1)), (4, Some(2))]));
        assert_eq!(read("[]"), Ok(vec![]));
        assert_eq!(read(" \n\n"), Ok(vec![]));
    }

    #[test]
    fn malformed_json_invalidates_only_its_row() {
        let bad_first = "{\"n\": 1\n{\"n\": 2}\n";
        assert_eq!(read(bad_first), Ok(vec![(1, None), (2, Some(2))]));
        assert_eq!(read("\n[1]\n"), Ok(vec![(1, None)]));
        let broken = Ok(vec![(1, Some(1)), (2, None), (3, Some(3))]);
        assert_eq!(read("[{\"n\": 1}, {\"n\" 2},\n{\"n\": 3}"), broken);
        assert_eq!(
            read("{\"data\":\n[{\"n\": 1}, {\"n\" 2}, {\"n\": 3}]\n}"),
            broken
        );
        let error = read("{\"a\": [{\"n\": 1}], \"b\": [{\"n\": 2}]}").unwrap_err();
        assert!(
            error.contains("a, b") && error.contains("jq -c '.a[]'"),
            "{error}"
        );
    }
}
