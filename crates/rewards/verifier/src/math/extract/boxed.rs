//! Finds `\boxed{…}` and extracts its content, like `extract_boxed_content` in
//! latex2sympy2_extended 1.11.

use std::{borrow::Cow, ops::Range};

use regex::regex;

use super::Boxes;

/// The byte offsets of a closed `\boxed{…}` or `\fbox{…}`.
pub(crate) struct ClosedBox {
    pub(crate) start: usize,
    /// The range between the braces.
    pub(crate) inside: Range<usize>,
}

/// Returns all non-empty closed boxes in order, and the start of the first unclosed box. This takes
/// one pass over the text.
pub(crate) fn boxes(text: &str) -> (Vec<ClosedBox>, Option<usize>) {
    let bytes = text.as_bytes();
    // `open` has one entry per open brace: the offset of the `\boxed` command if the brace belongs
    // to one, and the offset of the brace's content.
    let mut open: Vec<(Option<usize>, usize)> = Vec::new();
    let mut closed = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        match bytes[at] {
            b'\\' => {
                let rest = &bytes[at + 1..];
                let mut names = ["boxed", "fbox"].iter();
                let command = names.find(|name| rest.starts_with(name.as_bytes()));
                // Accept `\\boxed` with a doubled backslash, which is a common mistake.
                let doubled = rest.starts_with(b"\\boxed") || rest.starts_with(b"\\fbox");
                let after = at + 1 + command.map_or(usize::from(!doubled), |name| name.len());
                let spaces = bytes.iter().skip(after).take_while(|b| **b == b' ').count();
                if command.is_some() && bytes.get(after + spaces) == Some(&b'{') {
                    open.push((Some(at), after + spaces + 1));
                    at = after + spaces + 1;
                } else {
                    // An escaped brace, `\{`, doesn't open a group.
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
    closed.sort_unstable_by_key(|found| found.start);
    closed.retain(|found| !text[found.inside.clone()].trim().is_empty());
    (closed, open.into_iter().find_map(|(command, _)| command))
}

/// Returns the contents of the boxes that `which` selects, joined by commas, or the whole text if
/// it has no box.
///
/// Boxes are visited from last to first. An unclosed box counts only if it is the last, and then
/// extends to the end of the text. [`Boxes::Last`] includes an earlier box if the gap is under 10
/// characters, or if the gap is under 70 characters with a comma, semicolon, "and" or "or" and the
/// content differs. Adjacent duplicates count once.
pub(super) fn contents(text: &str, which: Boxes) -> Cow<'_, str> {
    let part = |from: usize, to: usize| text.get(from..to).unwrap_or_default();
    let (closed, open) = boxes(text);
    if let Some(open) = open.filter(|open| closed.iter().all(|closed| closed.start < *open)) {
        let rest = part(open, text.len());
        return Cow::Borrowed(rest.get(rest.find('{').unwrap_or(0)..).unwrap_or(rest));
    }
    // The contents are collected from last to first.
    let mut found: Vec<&str> = Vec::new();
    // `limit` is the start offset of the previously visited box, which comes later in the text. A
    // box that extends past `limit` encloses that box.
    let mut limit = text.len();
    for ClosedBox { start, inside } in closed.into_iter().rev() {
        let (between, end) = (part(inside.end + 1, limit), inside.end);
        let content = text[inside].trim();
        let is_apart = |next: &&str| !is_same_answer(content, next, between);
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

/// Returns whether a box is part of the same answer as the box after it.
fn is_same_answer(content: &str, next: &str, between: &str) -> bool {
    let shorter = |characters: usize| between.chars().nth(characters - 1).is_none();
    let joins = regex!(r"[,;]|\b(?:and|or)\b");
    shorter(10) || (shorter(70) && content != next && joins.is_match(between))
}
