//! Reads text files in which each line starts with a label, as in fastText: `__label__good I loved
//! it` or `0 So dull`. A line may also end with its label, as in `Sales fell.@negative`.

use std::collections::HashSet;

use serde_json::Value;

use super::{
    error::MalformedRow,
    text::{Text, checked, is_blank},
};
use crate::rows::{RawRow, Row, Rows, from_lines, place_name};

const MARK: &str = "__label__";
/// Number of lines that are examined to detect whether each line starts with a class label.
const SAMPLE: usize = 500;
/// The first word of each line is treated as a class label only if the average number of lines per
/// distinct first word reaches this minimum.
const LINES_PER_LABEL: usize = 3;

/// Returns whether the lines start with labels.
pub(crate) fn are_in(start: &[u8]) -> bool {
    let Some(end) = start.iter().rposition(|byte| *byte == b'\n') else {
        return false;
    };
    let lines = start[..end].split(|byte| *byte == b'\n').take(SAMPLE);
    let labels = lines.map(|line| {
        let (label, text) = std::str::from_utf8(line).ok()?.split_once(' ')?;
        let is_class = label.split_once(':').is_some_and(|(class, _)| {
            !class.is_empty() && class.bytes().all(|byte| byte.is_ascii_uppercase())
        });
        let is_label = label.parse::<u8>().is_ok() || label.starts_with(MARK) || is_class;
        (is_label && !text.trim().is_empty()).then_some(label)
    });
    let labels: Option<Vec<&str>> = labels.collect();
    labels.is_some_and(|labels| {
        let different = labels.iter().collect::<HashSet<_>>().len();
        labels.iter().all(|label| label.starts_with(MARK))
            || different > 1 && LINES_PER_LABEL * different <= labels.len()
    })
}

/// Reads each line as a row with the label in `column_1` and the text in `column_2`.
pub(crate) fn rows(input: Text, name: &str) -> Rows {
    from_lines(input, name, is_blank, |number, line| {
        RawRow::ready(number, row(&line))
    })
}

/// Splits a line such as `Sales fell.@negative` into its text and its label.
fn split_final_label(line: &str) -> Option<(&str, &str)> {
    let (text, label) = line.trim().rsplit_once('@')?;
    let is_word = !label.is_empty() && label.chars().all(char::is_alphanumeric);
    (is_word && text.contains(' ')).then_some((text, label))
}

/// Returns whether the lines end with labels.
pub(crate) fn are_at_ends(start: &[u8]) -> bool {
    let text = String::from_utf8_lossy(start);
    let whole_lines = text.rsplit_once('\n').map_or("", |(lines, _)| lines);
    let lines = whole_lines.lines().take(SAMPLE);
    let labels: Option<Vec<&str>> = lines.map(|line| Some(split_final_label(line)?.1)).collect();
    labels.is_some_and(|labels| {
        let different = labels.iter().collect::<HashSet<_>>().len();
        different > 0 && LINES_PER_LABEL * different <= labels.len()
    })
}

/// Reads each line that ends with a label as a row with the fields `text` and `label`.
pub(crate) fn rows_with_final_labels(input: Text, name: &str) -> Rows {
    from_lines(input, name, is_blank, |number, line| {
        RawRow::ready(number, row_with_final_label(&line))
    })
}

fn row_with_final_label(line: &[u8]) -> Result<Row, MalformedRow> {
    let (text, label) = split_final_label(checked(line)?).ok_or(MalformedRow::NoFinalLabel)?;
    Ok(Row::from_iter([
        ("text".to_owned(), text.trim().into()),
        ("label".to_owned(), label.into()),
    ]))
}

fn row(line: &[u8]) -> Result<Row, MalformedRow> {
    let mut text = checked(line)?.trim();
    let mut labels = Vec::new();
    while let Some((label, rest)) = text.split_once(' ') {
        if !labels.is_empty() && !label.starts_with(MARK) {
            break;
        }
        labels.push(label.strip_prefix(MARK).unwrap_or(label));
        text = rest;
    }
    let label = match &labels[..] {
        [one] => Value::from(*one),
        several => Value::from(several.to_vec()),
    };
    Ok([label, text.into()]
        .into_iter()
        .enumerate()
        .map(|(at, cell)| (place_name(at), cell))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::formats::text::utf8;

    #[test]
    fn labels_are_told_from_the_first_words_of_sentences() {
        let lines = |line: &dyn Fn(usize) -> String| (0..12).map(line).collect::<String>();
        for (text, row) in [
            (
                lines(&|n| format!("{} film {n}\n", n % 2)),
                r#"{"column_1":"0","column_2":"film 0"}"#,
            ),
            (
                lines(&|n| format!("__label__a{} film {n}\n", n % 2)),
                r#"{"column_1":"a0","column_2":"film 0"}"#,
            ),
            (
                lines(&|n| format!("__label__a __label__b{} {n}\n", n % 2)),
                r#"{"column_1":["a","b0"],"column_2":"0"}"#,
            ),
            (
                lines(&|n| format!("{}:x Who is {n} ?\n", ["HUM", "LOC"][n % 2])),
                r#"{"column_1":"HUM:x","column_2":"Who is 0 ?"}"#,
            ),
        ] {
            assert!(are_in(text.as_bytes()), "{text}");
            let input = utf8(std::io::Cursor::new(text.into_bytes())).unwrap();
            let first = rows(input, "p").next().unwrap().unwrap().parse().1.unwrap();
            assert_eq!(Value::Object(first).to_string(), row);
        }
        for text in [
            lines(&|n| format!("{} is number {n}?\n", ["Who", "What"][n % 2])),
            lines(&|n| format!("{n} is a number\n")),
            "0 alone".to_owned(),
            String::new(),
        ] {
            assert!(!are_in(text.as_bytes()), "{text}");
        }
    }
}
