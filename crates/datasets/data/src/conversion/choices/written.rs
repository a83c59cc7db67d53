//! Parses choices that are given as a single string: lettered (`a ) 38 , b ) 27`), one per line, or
//! delimited.

use super::{MAX_CHOICES, letter};

/// Delimiters between choices. The first one in this list that occurs in the text is used.
const SEPARATORS: [char; 4] = ['\n', '|', ';', ','];
/// Characters that can separate a multiple-choice option from the next option's letter, such as the
/// comma in `a) 38, b) 27`.
const ENDS: [char; 4] = [' ', '\n', ',', ';'];

/// Splits a string into choices and strips their letters.
pub(super) fn split(text: &str) -> Option<Vec<String>> {
    lettered(text).or_else(|| {
        let separator = SEPARATORS.into_iter().find(|mark| text.contains(*mark))?;
        let parts = text.split(separator).map(str::trim);
        let parts = parts.filter(|part| !part.is_empty());
        Some(parts.map(str::to_owned).collect())
    })
}

/// Strips the letter prefixes. Returns `None` unless every choice starts with its own letter.
pub(super) fn without_letters(texts: &[String]) -> Option<Vec<String>> {
    let all = texts.iter().enumerate();
    all.map(|(place, text)| strip_letter(text, place).map(str::to_owned))
        .collect()
}

/// Splits a string in which each choice is preceded by its letter.
fn lettered(text: &str) -> Option<Vec<String>> {
    let mut rest = strip_letter(text, 0)?;
    let mut choices = Vec::new();
    for place in 1..MAX_CHOICES {
        let next = rest.match_indices(ENDS).find_map(|(at, end)| {
            let next = &rest[at + end.len()..];
            // In a run of consecutive delimiters, look for the next choice's letter only after the
            // last delimiter. Checking after each would take quadratic time on long runs of spaces.
            let remainder = (!next.starts_with(ENDS)).then(|| strip_letter(next, place))??;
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

/// Returns the text after a choice's letter: `24` in `A)24`, `(a) 24`, `A. 24` or `a ) 24`.
fn strip_letter(text: &str, place: usize) -> Option<&str> {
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
