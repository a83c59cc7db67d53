//! Scans the tags of an XML document without parsing it.

use std::ops::Range;

/// The start and end of each construct within which `<` and `>` are ordinary characters.
const OPAQUE: [(&str, &str); 3] = [("<![CDATA[", "]]>"), ("<!--", "-->"), ("<?", "?>")];

/// Returns the positions of the start tags, end tags and empty-element tags.
fn tags(text: &str) -> impl Iterator<Item = Range<usize>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        loop {
            let start = at + text[at..].find('<')?;
            let rest = &text[start..];
            if let Some((open, close)) = OPAQUE.iter().find(|(open, _)| rest.starts_with(open)) {
                at = start + open.len() + rest[open.len()..].find(close)? + close.len();
            } else if rest.starts_with("<!") {
                // Elements in the entities of a DTD are counted, because the parser expands them.
                at = start + 2;
            } else {
                at = start + tag_length(rest);
                return Some(start..at);
            }
        }
    })
}

/// Returns the length of the tag at the start of the text. A quoted value may contain `>`, but no
/// `<`, so a malformed tag ends where the next one begins.
fn tag_length(text: &str) -> usize {
    let mut quote = None;
    for (at, byte) in text.bytes().enumerate().skip(1) {
        match (quote, byte) {
            (_, b'<') => return at,
            (None, b'>') => return at + 1,
            (None, b'"' | b'\'') => quote = Some(byte),
            (Some(open), _) if open == byte => quote = None,
            _ => {}
        }
    }
    text.len()
}

/// Returns the deepest nesting of elements.
pub(super) fn depth(text: &str) -> usize {
    let (mut open, mut deepest) = (0_usize, 0);
    for tag in tags(text).map(|place| &text[place]) {
        if tag.starts_with("</") {
            open = open.saturating_sub(1);
        } else if !tag.ends_with("/>") {
            open += 1;
        }
        deepest = deepest.max(open);
    }
    deepest
}

/// Replaces each `<br/>` by the character reference of a line break, which keeps the line numbers
/// of errors.
pub(super) fn with_line_breaks(text: &str) -> String {
    let mut replaced = String::with_capacity(text.len());
    let mut copied = 0;
    for place in tags(text) {
        let name = text[place.start + 1..place.end].strip_suffix("/>");
        if name.is_some_and(|name| name.trim_end().eq_ignore_ascii_case("br")) {
            replaced += &text[copied..place.start];
            replaced += "&#10;";
            copied = place.end;
        }
    }
    replaced + &text[copied..]
}
