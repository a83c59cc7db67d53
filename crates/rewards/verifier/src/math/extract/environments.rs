//! Finds the LaTeX math environments in a text: `$…$`, `$$…$$`, `\(…\)`, `\[…\]`, ` […] `, and a
//! bare `\frac{1}{2}`.

use std::ops::Range;

use regex::regex;

#[derive(Clone, Debug)]
pub(super) struct Environment {
    pub(super) start: usize,
    /// The exclusive end offset, including a trailing percent sign.
    pub(super) end: usize,
    /// The range of the content, without the delimiters.
    pub(super) inside: Range<usize>,
    pub(super) percent: bool,
    pub(super) boxed: bool,
}

/// Returns all math environments from left to right, in one pass over the text.
pub(super) fn environments(text: &str) -> Vec<Environment> {
    let mut all = Vec::new();
    let mut at = 0;
    // Find the last occurrence of each closing delimiter up front. Unclosed opening delimiters then
    // need no search to the end of the text, which would take quadratic time.
    let last = ["$$", "\\]", "\\)"].map(|close| text.rfind(close).unwrap_or(0));
    let next = |at: usize| text.get(at..)?.find(['$', '\\', '[', '-']);
    while let Some(found) = next(at) {
        let start = at + found;
        let Some((inside, end)) = environment(text, start, last) else {
            // Skip a character that is escaped by a backslash.
            let escaped = matches!(text.as_bytes()[start..], [b'\\', b'\\' | b'$', ..]);
            at = start + if escaped { 2 } else { 1 };
            continue;
        };
        let rest = text.get(end..).unwrap_or_default();
        let percent = regex!(r"^\s*(?:\\?%|[Pp]ercent(?:age)?|[Pp]ct)").find(rest);
        let content = text.get(inside.clone()).unwrap_or_default();
        let (open, close) = (content.find("\\boxed{"), content.rfind('}'));
        let boxed = open.is_some_and(|open| close > Some(open + "\\boxed{".len()));
        at = end + percent.map_or(0, |percent| percent.end());
        all.push(Environment {
            start,
            end: at,
            inside,
            percent: percent.is_some(),
            boxed,
        });
    }
    all
}

/// Returns the content range and the end offset of the environment that starts at `start`.
fn environment(text: &str, start: usize, last: [usize; 3]) -> Option<(Range<usize>, usize)> {
    let fraction = regex!(r"^-?\\frac\{-?\d+(?:[.,]\d+)?\}\{-?\d+(?:[.,]\d+)?\}");
    let rest = text.get(start..)?;
    let before = text.get(..start)?.chars().next_back();
    if rest.starts_with(['-', '\\'])
        && let Some(found) = fraction.find(rest)
    {
        let end = start + found.end();
        return Some((start..end, end));
    }
    if rest.starts_with('[') {
        let length = rest.get(1..)?.find(['\n', '[', ']'])?;
        let close = start + 1 + length;
        let remainder = text.get(close..)?.strip_prefix(']')?.chars().next()?;
        let is_delimited = before?.is_whitespace() && remainder.is_whitespace() && length > 0;
        return is_delimited.then_some((start + 1..close, close + 1));
    }
    if before == Some('\\') {
        return None;
    }
    let (open, close, lines, last) = match rest.as_bytes() {
        [b'$', b'$', ..] => ("$$", "$$", true, last[0]),
        // A `$` after a digit is a currency sign.
        [b'$', ..] if !before.is_some_and(|c| c.is_ascii_digit()) => ("$", "$", false, usize::MAX),
        [b'\\', b'[', ..] => ("\\[", "\\]", true, last[1]),
        [b'\\', b'(', ..] => ("\\(", "\\)", false, last[2]),
        _ => return None,
    };
    let from = start + open.len();
    if last < from {
        return None;
    }
    let rest = text.get(from..)?;
    let line = rest.split('\n').next()?;
    let line = if lines { rest } else { line };
    // An escaped dollar sign doesn't close the environment.
    let mut ends = line.match_indices(close).map(|(at, _)| at);
    let length = ends.find(|at| !line.get(..*at).is_some_and(|inside| inside.ends_with('\\')))?;
    (length > 0).then_some((from..from + length, from + length + close.len()))
}
