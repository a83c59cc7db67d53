//! Choices that a file has in one text: behind their letters (`a ) 38 , b ) 27`), on lines, or with a mark between them.

use super::{MOST, letter};

/// What may stand between choices; the first that a text has does.
const SEPARATORS: [char; 4] = ['\n', '|', ';', ','];
/// What may stand behind a choice that has a letter.
const ENDS: [char; 4] = [' ', '\n', ',', ';'];

/// The choices in a text, without their letters.
pub(super) fn split(text: &str) -> Option<Vec<String>> {
    lettered(text).or_else(|| {
        let separator = SEPARATORS.into_iter().find(|mark| text.contains(*mark))?;
        let parts = text.split(separator).map(str::trim);
        let parts = parts.filter(|part| !part.is_empty());
        Some(parts.map(str::to_owned).collect())
    })
}

/// The texts without the letters before them, where each has its own.
pub(super) fn without_letters(texts: &[String]) -> Option<Vec<String>> {
    let all = texts.iter().enumerate();
    all.map(|(place, text)| behind_letter(text, place).map(str::to_owned))
        .collect()
}

/// Choices that follow one another, each behind its letter.
fn lettered(text: &str) -> Option<Vec<String>> {
    let mut rest = behind_letter(text, 0)?;
    let mut choices = Vec::new();
    for place in 1..MOST {
        let next = rest.match_indices(ENDS).find_map(|(at, end)| {
            let next = &rest[at + end.len()..];
            // Of several blanks the last one counts, or a long row of them would be gone through for each.
            let remainder = (!next.starts_with(ENDS)).then(|| behind_letter(next, place))??;
            Some((&rest[..at], remainder))
        });
        let Some((choice, remainder)) = next else {
            break;
        };
        choices.push(choice.trim_end_matches(ENDS).to_owned());
        rest = remainder;
    }
    choices.push(rest.trim_end_matches(ENDS).to_owned());
    (choices.len() > 1).then_some(choices)
}

/// What stands behind the letter of a choice: `24` in `A)24`, `(a) 24`, `A. 24` or `a ) 24`.
fn behind_letter(text: &str, place: usize) -> Option<&str> {
    let text = text.trim_start().trim_start_matches(['(', '[']);
    let mut chars = text.chars();
    let own = chars.next()?.eq_ignore_ascii_case(&letter(place));
    let rest = chars.as_str().trim_start_matches(' ');
    let remainder = rest.strip_prefix([')', '.', ':', ']'])?.trim_start();
    (own && !remainder.is_empty()).then_some(remainder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choices_are_found_in_one_text() {
        for (text, choices) in [
            ("4|3", ["4", "3"]),
            ("A. 4\nB. 3", ["4", "3"]),
            ("a ) 38.5 , b ) none of these", ["38.5", "none of these"]),
            (
                "(A) vitamin A (B) vitamin B, or C",
                ["vitamin A", "vitamin B, or C"],
            ),
            ("yes; no", ["yes", "no"]),
            ("Rome, Paris", ["Rome", "Paris"]),
        ] {
            assert_eq!(split(text).unwrap(), choices, "{text}");
        }
        assert_eq!(split("a text"), None);
    }
}
