//! Removes what stands around an answer and has no meaning.

use regex::regex;

use super::{Expr, numbers};

/// What matters in a text: without space, `**` and closing punctuation around it, and without a pair of
/// `$` or `\[ \]` that wraps the whole.
pub(super) fn inside(text: &str) -> &str {
    // `a.m.` keeps its point, and so do dots; `\right.` has none to lose.
    let kept = regex!(r"(?:\.\.|\.\p{Alphabetic}\.|right\.)$");
    let mut rest = text;
    loop {
        let before = rest.len();
        rest = rest.trim();
        // `\ ` at the end: its space is gone.
        if !rest.ends_with("\\\\") {
            rest = rest.strip_suffix('\\').unwrap_or(rest);
        }
        rest = rest.strip_prefix("**").unwrap_or(rest);
        rest = rest.strip_suffix("**").unwrap_or(rest);
        if let Some(head) = rest.strip_suffix(['.', ',', ';', ':'])
            && !kept.is_match(rest)
        {
            // `\,` and its kin are space.
            rest = head.strip_suffix('\\').unwrap_or(head);
        }
        for (open, close) in [("$", "$"), ("\\[", "\\]"), ("\\(", "\\)")] {
            let inner = rest
                .strip_prefix(open)
                .and_then(|rest| rest.strip_suffix(close));
            // `\( … \)` around an equation sets it as a formula; else its brackets may be meant.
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

/// Words as [`Expr::Text`] has them.
pub(super) fn words(text: &str) -> String {
    let letters = text.chars().filter(|c| c.is_alphanumeric());
    letters.flat_map(char::to_lowercase).collect()
}

/// `1000,99` and `0,111` as typed: a decimal, unless three digits make it a thousand.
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

/// The last side of a chain with more than one `=` and no lists in it.
pub(super) fn last_side(text: &str) -> Option<&str> {
    let lists = regex!(r"[,;]|(?:^|[^A-Za-z])(?:and|or)(?:[^A-Za-z]|$)");
    let mut sides = text.match_indices('=').filter_map(|(at, _)| {
        let (before, rest) = text.split_at(at);
        (!before.ends_with(['\\', '<', '>', '!'])).then(|| rest.trim_start_matches('='))
    });
    sides.next()?;
    sides.next_back().filter(|_| !lists.is_match(text))
}
