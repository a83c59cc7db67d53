//! Helpers for the regular expressions of this crate.

use regex::Regex;

#[expect(clippy::expect_used, reason = "patterns are constants, and tested")]
pub(crate) fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a pattern compiles")
}

/// Finds the pattern's first match, and returns the text of the first capture group that matched.
pub(crate) fn captured<'t>(pattern: &Regex, text: &'t str) -> Option<&'t str> {
    let found = pattern.captures(text)?;
    Some(found.iter().skip(1).flatten().next()?.as_str())
}
