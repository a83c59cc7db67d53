//! Boxes, and what is inside of them as `extract_boxed_content` of latex2sympy2_extended 1.11 has it.

use std::{borrow::Cow, ops::Range};

use regex::regex;

use super::Boxes;

/// The byte offsets of a closed `\boxed{…}` or `\fbox{…}`.
pub(crate) struct ClosedBox {
    pub(crate) start: usize,
    /// What stands between its braces.
    pub(crate) inside: Range<usize>,
}

/// All closed boxes that hold something, in their order, and the start of a box that is not closed. It takes one pass
/// over the text.
pub(crate) fn boxes(text: &str) -> (Vec<ClosedBox>, Option<usize>) {
    let bytes = text.as_bytes();
    // Open braces: where the command stands, if it is a box, and where the inside starts.
    let mut open: Vec<(Option<usize>, usize)> = Vec::new();
    let mut closed = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        match bytes[at] {
            b'\\' => {
                let rest = &bytes[at + 1..];
                let mut names = ["boxed", "fbox"].iter();
                let command = names.find(|name| rest.starts_with(name.as_bytes()));
                // `\\boxed`: a slip.
                let doubled = rest.starts_with(b"\\boxed") || rest.starts_with(b"\\fbox");
                let after = at + 1 + command.map_or(usize::from(!doubled), |name| name.len());
                let spaces = bytes.iter().skip(after).take_while(|b| **b == b' ').count();
                if command.is_some() && bytes.get(after + spaces) == Some(&b'{') {
                    open.push((Some(at), after + spaces + 1));
                    at = after + spaces + 1;
                } else {
                    // The brace of `\{` is text.
                    at = after;
                }
                continue;
            }
            b'{' => open.push((None, at + 1)),
            b'}' => {
                if let Some((Some(start), from)) = open.pop() {
                    let inside = from..at;
                    closed.push(ClosedBox { start, inside });
                }
            }
            _ => {}
        }
        at += 1;
    }
    closed.sort_unstable_by_key(|one| one.start);
    closed.retain(|one| !text[one.inside.clone()].trim().is_empty());
    (closed, open.into_iter().find_map(|(command, _)| command))
}

/// The text that `which` boxes of `text` hold, joined by commas; all of `text` if it has no box.
///
/// From the last box back. A box that is not closed holds the rest of the text, and counts only if it is
/// the last. [`Boxes::Last`] takes an earlier box in if fewer than 10 characters lie between; or
/// fewer than 70 with a comma, semicolon, "and" or "or" among them, if it holds something else. Equal
/// neighbours count once.
pub(super) fn contents(text: &str, which: Boxes) -> Cow<'_, str> {
    let part = |from: usize, to: usize| text.get(from..to).unwrap_or_default();
    let (closed, open) = boxes(text);
    if let Some(open) = open.filter(|open| closed.iter().all(|closed| closed.start < *open)) {
        let rest = part(open, text.len());
        return Cow::Borrowed(rest.get(rest.find('{').unwrap_or(0)..).unwrap_or(rest));
    }
    // Last to first.
    let mut found: Vec<&str> = Vec::new();
    // Where the box after this one starts: what lies behind belongs to that one.
    let mut limit = text.len();
    for ClosedBox { start, inside } in closed.into_iter().rev() {
        let (between, end) = (part(inside.end + 1, limit), inside.end);
        let content = text[inside].trim();
        let is_apart = |next: &&str| !belongs(content, next, between);
        if which == Boxes::Last && found.last().is_some_and(is_apart) || end >= limit {
            break;
        }
        if found.last() != Some(&content) {
            found.push(content);
        }
        limit = start;
    }
    found.reverse();
    match found.as_slice() {
        [] => Cow::Borrowed(text),
        [one] => Cow::Borrowed(one),
        several => Cow::Owned(several.join(",")),
    }
}

/// Whether a box belongs to the one after it.
fn belongs(content: &str, next: &str, between: &str) -> bool {
    let shorter = |characters: usize| between.chars().nth(characters - 1).is_none();
    let joins = regex!(r"[,;]|\b(?:and|or)\b");
    shorter(10) || (shorter(70) && content != next && joins.is_match(between))
}
