//! Finds the boundary between a mathematical expression and the words that follow it.

use super::{
    rules::BASE_PREFIXED_INTEGER,
    text::{command_name, head, tail},
};
use crate::{
    math::{measure::Unit, parse::is_function},
    pattern::patterns,
};

/// The maximum number of characters of a formula between math delimiters.
const LONGEST: usize = 400;

patterns! {
    /// Matches the end of a number: a digit, a closing brace or an exponent in parentheses.
    /// Example: `10^(-3)`.
    TRAILING_NUMBER = r"(?:[0-9}]|\^\(-?\d+\))$";

    /// Matches a formula between math delimiters at the start of a text.
    /// Example: `$x + 1$`.
    LEADING_DELIMITED_FORMULA = concat!(
        r"(?s)^(?:\$\$.+?\$\$|\$[^$\n]*[^$\s][^$\n]*\$",
        r"|\\\(.+?\\\)|\\\[.+?\\\])",
    );

    /// Matches the text from one dollar amount to the sign of the next, which looks like a formula.
    /// Example: `$5 and $`.
    TEXT_BETWEEN_DOLLAR_AMOUNTS = r"^\$[0-9].* \$$";

    /// Matches a minus with a space before it and none after it.
    /// Example: " -50", after `is`.
    LEADING_MINUS_SIGN = r"^ -(?:[^ ]|$)";

    /// Matches a single letter that is alone, or precedes a relation or a comma.
    /// Example: `x = 2`.
    LEADING_VARIABLE = r"^[A-Za-z]\s*(?:[=<>,]|$)";
}

/// Returns the length of the mathematical expression at the start of a text. LaTeX font commands
/// must already have been removed with [`super::text::plain`]. The expression ends at the first
/// ordinary word or, if `prose` is true, also at a full stop or a newline.
pub(super) fn length(text: &str, prose: bool) -> usize {
    if let Some(found) = BASE_PREFIXED_INTEGER.find(text) {
        return found.end();
    }
    let mut depth = 0_usize;
    let mut at = 0;
    while let Some(c) = text.get(at..).and_then(|rest| rest.chars().next()) {
        let (before, rest) = text.split_at(at);
        let width = c.len_utf8();
        let after = rest.get(width..).unwrap_or_default();
        at += match c {
            '{' => {
                depth += 1;
                width
            }
            '}' => {
                depth = depth.saturating_sub(1);
                width
            }
            _ if let Some(length) = environment(rest) => length,
            _ if depth == 0 && begins_unit(before, rest) => break,
            '\\' => width + command_name(after).len(),
            _ if depth > 0 => width,
            'a'..='z' | 'A'..='Z' => {
                let letters = rest.bytes().take_while(u8::is_ascii_alphabetic).count();
                let (word, after) = rest.split_at(letters);
                if !is_part_of_formula(word, before, after, prose) {
                    break;
                }
                letters
            }
            // An apostrophe after digits starts a grammatical suffix, as in Turkish `42'dir`.
            '\'' if before.ends_with(|c: char| c.is_ascii_digit())
                && after.starts_with(|c: char| c.is_ascii_alphabetic()) =>
            {
                break;
            }
            '\n' | '?' | '"' | '“' | '”' | '`' if prose => break,
            '.' | '!' if prose && after.chars().next().is_none_or(char::is_whitespace) => break,
            c if c.is_alphabetic() && !('α'..='ω').contains(&c) && c != 'Δ' => break,
            _ => width,
        };
    }
    let taken = text.get(..at).unwrap_or(text);
    let taken = taken.trim_end_matches(|c: char| c.is_whitespace() || ",;:.(".contains(c));
    let has_value = taken.contains(|c: char| c.is_alphanumeric() || "\\∞∅".contains(c));
    if has_value { taken.len() } else { 0 }
}

/// Returns whether the text after a number is a unit of measure, as in `5 m/s`, `3 s` or `20°C`.
/// `3m` without a space is a multiplication. A degree sign without a letter doesn't count, because
/// it may be part of an angle, as in `sin 30°`.
pub(super) fn begins_unit(before: &str, rest: &str) -> bool {
    let number = before.trim_end();
    let is_delimited =
        number.len() < before.len() || !rest.starts_with(|c: char| c.is_ascii_alphabetic());
    let is_unit = |words: &str| Unit::read(words).is_some_and(|unit| Some(unit) != Unit::read("°"));
    is_delimited
        && rest.starts_with(|c: char| c.is_alphabetic() || "\\°^€£¥₹".contains(c))
        && TRAILING_NUMBER.is_match(tail(number, 8))
        && rest.len() < 40
        && is_unit(rest)
}

/// Returns the length of the formula delimited by `$`, `\(` or `\[` at the start of a text. `$5 and
/// $6` is money, not a formula.
pub(super) fn environment(text: &str) -> Option<usize> {
    let found = LEADING_DELIMITED_FORMULA.find(head(text, LONGEST))?;
    let money = TEXT_BETWEEN_DOLLAR_AMOUNTS.is_match(found.as_str());
    (!money).then_some(found.len())
}

/// Decides from the context whether letters outside braces are part of a mathematical expression.
fn is_part_of_formula(word: &str, before: &str, after: &str, prose: bool) -> bool {
    let spaced = before.ends_with(char::is_whitespace);
    let last = before.trim_end().chars().next_back();
    // The point in `.5` is not a full stop.
    let remainder = after.trim_start();
    let decimal = remainder.trim_start_matches('.').chars().next();
    let digit = decimal.filter(char::is_ascii_digit);
    let next = digit.or(remainder.chars().next());
    let operator = |c: Option<char>| c.is_some_and(|c| "+-*/=^_<>≤≥≈·×÷|([,&".contains(c));
    // In `is -50`, the minus is the number's sign and not a subtraction.
    let signed = LEADING_MINUS_SIGN.is_match(after);
    let closes = next.is_none_or(|c| "+-*/=^_<>≤≥≈·×÷|)],&.;$\\'".contains(c));
    let starts = |c: char| c.is_ascii_digit() || "-$\\([√±".contains(c);
    match word.to_lowercase().as_str() {
        "and" | "or" => {
            let names_variable = LEADING_VARIABLE.is_match(remainder);
            !before.trim().is_empty() && (remainder.starts_with(starts) || names_variable)
        }
        "percent" | "percentage" | "degrees" | "degree" => last.is_some(),
        "pi" | "sqrt" | "infinity" | "mod" | "theta" | "alpha" | "beta" => true,
        _ if is_function(word) => {
            let variable = remainder.strip_prefix(|c| matches!(c, 'b'..='z'));
            let has_variable = variable.is_some_and(|rest| !rest.starts_with(char::is_alphabetic));
            next.is_some_and(|c| c.is_ascii_digit() || "({\\^_|".contains(c)) || has_variable
        }
        _ if word.len() == 1 => {
            let attached = !spaced && last.is_some();
            let called = after.starts_with('(');
            !prose || attached || called || (closes && !before.ends_with("  "))
        }
        // Short runs of lowercase letters are products of variables in `2xy` and `= abc`. The
        // letters in `5 km`, `42cookies` and `AB` are not.
        _ if word.len() <= 3 && word.bytes().all(|b| b.is_ascii_lowercase()) => {
            let factors = !spaced && last.is_some();
            let product = word.as_bytes().is_sorted() || factors && word.len() == 2;
            let ends = !signed && next.is_none_or(|c| "+-*/=^_)]},.·".contains(c));
            product
                && ends
                && (factors || operator(last) || last.is_none())
                && Unit::read(word).is_none()
        }
        _ => false,
    }
}
