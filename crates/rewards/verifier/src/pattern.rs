//! Helpers for the regular expressions of this crate.

use regex::Regex;

/// Declares regular expressions that are compiled once, on first use.
macro_rules! patterns {
    ($($(#[$docs:meta])* $name:ident = $text:expr;)*) => {$(
        $(#[$docs])*
        pub(super) static $name: std::sync::LazyLock<regex::Regex> =
            std::sync::LazyLock::new(|| $crate::pattern::pattern($text));
    )*};
}
pub(crate) use patterns;

#[expect(clippy::expect_used, reason = "patterns are constants, and tested")]
pub(crate) fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a pattern compiles")
}

/// Finds the pattern's first match, and returns the text of the first capture group that matched.
pub(crate) fn captured<'t>(pattern: &Regex, text: &'t str) -> Option<&'t str> {
    let found = pattern.captures(text)?;
    Some(found.iter().skip(1).flatten().next()?.as_str())
}
