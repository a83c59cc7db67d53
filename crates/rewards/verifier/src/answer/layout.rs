//! Structured reference answers: grids, multi-line steps, lists and JSON objects. Separators are
//! ignored. The order of the items matters, except for an object's fields.

use serde_json::Value;
use tina_reply::literal;

use super::{figure::without_number, find::AnswerExtractor, read::ParsedAnswer, text};
use crate::pattern::patterns;

/// The maximum number of opening brackets that are tried as the start of a list or an object.
const OPENINGS: usize = 20;

patterns! {
    /// Matches an integer that is written as a decimal, and captures the text around its decimals.
    /// Example: `[5.0]`.
    INTEGER_WITH_ZERO_DECIMALS = r"([^\d.]\d+)\.0+([^\d.])";
}

impl ParsedAnswer {
    /// Returns whether the answer is multi-line, a list or an object, and is not a mathematical
    /// expression.
    pub(super) fn is_laid_out(&self) -> bool {
        let listed = self.written.starts_with(['[', '{']) || self.written.contains('\n');
        listed && self.tree.is_none() && self.letter.is_none()
    }

    /// Returns whether the answer is data rather than prose: a list, an object, or lines with equal
    /// word counts.
    pub(super) fn is_data(&self) -> bool {
        let lengths = lengths(&self.written);
        let equal = lengths
            .array_windows()
            .all(|[before, after]| before == after);
        self.is_laid_out() && (equal || data(&self.written).is_some())
    }
}

/// Parses a list or an object in JSON or Python syntax.
pub(super) fn data(text: &str) -> Option<Value> {
    let text = text.to_lowercase().replace("none", "null");
    // 5.0 is normalized to 5.
    let text = INTEGER_WITH_ZERO_DECIMALS.replace_all(&text, "$1$2");
    let value = literal::read(&text, &literal::PYTHON)?;
    (value.is_array() || value.is_object()).then_some(value)
}

/// Converts a JSON list of several rows of numbers into text with one line per row.
pub(super) fn grid_in_lines(text: &str) -> Option<String> {
    let rows: Vec<Vec<serde_json::Number>> = serde_json::from_str(text).ok()?;
    let line = |row: &Vec<_>| {
        let numbers: Vec<String> = row.iter().map(ToString::to_string).collect();
        numbers.join(" ")
    };
    (rows.len() > 1).then(|| rows.iter().map(line).collect::<Vec<_>>().join("\n"))
}

/// Returns the word count of each line of a text, or of each item of a list.
fn lengths(text: &str) -> Vec<usize> {
    let count = |line: &str| line.split_whitespace().count();
    let lines = text.lines().map(without_number).map(count);
    match data(text) {
        Some(Value::Array(parts)) => {
            let count = |part: &Value| count(part.as_str().unwrap_or("1"));
            parts.iter().map(count).collect()
        }
        _ => lines.filter(|length| *length > 0).collect(),
    }
}

/// Returns whether two structured answers have the same items.
pub(super) fn same_parts(reference: &str, answer: &str) -> bool {
    // `[[7, 0], [6, 9]]` also matches the two lines `7 0` and `6 9`.
    let bare = |text: &str| {
        let lines: Vec<&str> = text.lines().map(without_number).collect();
        text::key(&lines.join("\n").replace(['[', ']', '"', '\'', ','], " "))
    };
    match (data(reference), data(answer)) {
        (Some(reference), Some(answer)) => reference == answer,
        _ => bare(reference) == bare(answer),
    }
}

impl AnswerExtractor<'_> {
    /// Extracts a structured answer, such as a grid, a list or a JSON object. The candidates are
    /// the whole text, `stated` (the text after a phrase such as "the answer is"), a bracketed
    /// literal, and a block of lines with the expected shape. A candidate that matches the
    /// reference answer is preferred.
    pub(super) fn laid_out(&mut self, text: &str, stated: Option<&str>) -> Option<ParsedAnswer> {
        let reference = self.reference.written.as_str();
        let (open, close) = (reference.chars().next()?, reference.chars().next_back()?);
        let end = text.rfind(close).map_or(0, |at| at + close.len_utf8());
        let openings = text.match_indices(open).rev().take(OPENINGS);
        let listed =
            openings.filter_map(|(at, _)| text.get(at..end).filter(|part| data(part).is_some()));
        let (wanted, all) = (lengths(reference), lengths(text));
        let mut lines: Vec<&str> = text.lines().collect();
        lines.retain(|line| !line.trim().is_empty());
        let mut blocks = all.windows(wanted.len().max(1));
        let at = blocks.rposition(|block| block == wanted);
        let block = at.and_then(|at| Some(lines.get(at..at + wanted.len())?.join("\n")));
        let found = [Some(text), stated, listed.last(), block.as_deref()];
        let mut found = found.into_iter().flatten();
        let correct = found.clone().find(|found| same_parts(reference, found));
        let answer = correct.or_else(|| found.next_back())?;
        Some(ParsedAnswer::read(answer, false, self.fuel))
    }
}
