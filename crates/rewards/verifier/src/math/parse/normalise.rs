//! Strips formatting, such as `$…$`, Markdown bold and trailing punctuation, from an answer before
//! it is parsed.

use regex::regex;

use super::{Expr, numbers};

/// Strips surrounding whitespace, `**` and trailing punctuation, and a pair of `$` or `\[ \]`
/// around the whole text.
pub(super) fn strip_delimiters(text: &str) -> &str {
    // The final period is kept in `a.m.`, in an ellipsis and in `\right.`
    let kept = regex!(r"(?:\.\.|\.\p{Alphabetic}\.|right\.)$");
    let mut rest = text;
    loop {
        let before = rest.len();
        rest = rest.trim();
        // Trimming the space of a final `\ ` (LaTeX's explicit space) leaves a stray backslash, so
        // remove that too.
        if !rest.ends_with("\\\\") {
            rest = rest.strip_suffix('\\').unwrap_or(rest);
        }
        rest = rest.strip_prefix("**").unwrap_or(rest);
        rest = rest.strip_suffix("**").unwrap_or(rest);
        if let Some(head) = rest.strip_suffix(['.', ',', ';', ':'])
            && !kept.is_match(rest)
        {
            // Spacing commands such as `\,` are removed with their backslash.
            rest = head.strip_suffix('\\').unwrap_or(head);
        }
        for (open, close) in [("$", "$"), ("\\[", "\\]"), ("\\(", "\\)")] {
            let inner = rest
                .strip_prefix(open)
                .and_then(|rest| rest.strip_suffix(close));
            // `\( … \)` is stripped only around an equation. In `\(1, 2\)`, for example, the model
            // may have meant real parentheses.
            let wraps = |inner: &&str| match open {
                "\\(" => inner.contains('=') && !inner.contains("\\(") && !inner.contains("\\)"),
                _ => !inner.contains('$'),
            };
            rest = inner.filter(wraps).unwrap_or(rest);
        }
        if rest.len() == before {
            return rest;
        }
    }
}

/// Normalizes words for [`Expr::Text`].
pub(super) fn words(text: &str) -> String {
    let letters = text.chars().filter(|c| c.is_alphanumeric());
    letters.flat_map(char::to_lowercase).collect()
}

/// Parses plain text such as `1000,99` or `0,111` as a decimal, unless the comma is a thousands
/// separator.
pub(super) fn decimal_comma(text: &str) -> Option<Expr> {
    let found = regex!(r"^(-?)([0-9]+),([0-9]+)$").captures(text)?;
    let (whole, fraction) = (&found[2], &found[3]);
    let is_thousand = fraction.len() == 3 && whole.len() <= 3 && !whole.starts_with('0');
    if is_thousand || text.len() > numbers::MAX_DIGITS {
        return None;
    }
    let value = numbers::decimal(whole, fraction);
    let value = if found[1].is_empty() { value } else { -value };
    Some(Expr::Decimal(value))
}

/// Returns the last side of a chain of equations, such as `c` for `a = b = c`. Returns `None` if
/// the text has fewer than two `=` or contains a list.
pub(super) fn last_side(text: &str) -> Option<&str> {
    let lists = regex!(r"[,;]|(?:^|[^A-Za-z])(?:and|or)(?:[^A-Za-z]|$)");
    let mut sides = text.match_indices('=').filter_map(|(at, _)| {
        let (before, rest) = text.split_at(at);
        (!before.ends_with(['\\', '<', '>', '!'])).then(|| rest.trim_start_matches('='))
    });
    sides.next()?;
    let last = sides.next_back()?;
    if lists.is_match(text) {
        None
    } else {
        Some(last)
    }
}
