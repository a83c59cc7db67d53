//! Reads tables whose cells are separated by several characters, as in `So dull ||| negative`. They
//! have no header and no quoting.

use super::{
    error::MalformedRow,
    text::{Text, checked},
};
use crate::{
    looks::mostly,
    rows::{RawRow, Row, Rows, from_lines, is_empty, place_name},
};

const SEPARATORS: [&str; 10] = [
    "+++$+++", "||||", "|||", "####", "_!_", "<SEP>", "<sep>", "[SEP]", " :: ", " => ",
];
/// Number of lines that are examined to find the separator.
const SAMPLE: usize = 100;

/// Returns the separator that most lines have, unless they are JSON or separated by tabs.
pub(crate) fn separator_in(start: &[u8]) -> Option<&'static str> {
    let text = String::from_utf8_lossy(start);
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    let lines: Vec<&str> = lines.take(SAMPLE).collect();
    let first = lines.first()?.trim_start();
    if first.starts_with(['{', '[']) || mostly(&lines, |line| line.contains('\t')) {
        return None;
    }
    let mut separators = SEPARATORS.into_iter();
    separators.find(|separator| mostly(&lines, |line| line.contains(separator)))
}

/// Reads each line as a row with the fields `column_1`, `column_2` and so on.
pub(crate) fn rows(input: Text, name: &str, separator: &'static str) -> Rows {
    from_lines(input, name, is_empty, move |number, line| {
        RawRow::ready(number, row(&line, separator))
    })
}

fn row(line: &[u8], separator: &str) -> Result<Row, MalformedRow> {
    let cells = checked(line)?.split(separator).enumerate();
    Ok(cells
        .map(|(place, cell)| (place_name(place), cell.trim().into()))
        .collect())
}

#[cfg(test)]
mod tests {
    use crate::formats::testing::first_rows_of;

    #[test]
    fn the_separator_is_found_and_json_that_contains_it_stays_json() {
        let read = |text| first_rows_of(&[("a.txt", text)], "a.txt").unwrap();
        assert_eq!(
            read("So, dull ||| bad\r\n\nFine|||good\n"),
            r#"[{"column_1":"So, dull","column_2":"bad"},{"column_1":"Fine","column_2":"good"}]"#
        );
        assert_eq!(read(r#"{"a": "x #### 1"}"#), r#"[{"a":"x #### 1"}]"#);
    }
}
