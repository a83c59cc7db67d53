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
    let is_first = before.trim().is_empty();
    match word.to_lowercase().as_str() {
        "and" | "or" => !is_first && starts_with_operand(after.trim_start()),
        "percent" | "percentage" | "degrees" | "degree" => !is_first,
        "pi" | "sqrt" | "infinity" | "mod" | "theta" | "alpha" | "beta" => true,
        _ if is_function(word) => starts_with_argument(after.trim_start()),
        _ if word.len() == 1 => !prose || is_variable_in_prose(before, after),
        _ => is_product_of_variables(word, before, after),
    }
}

fn starts_with_operand(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit() || "-$\\([√±".contains(c))
        || LEADING_VARIABLE.is_match(text)
}

fn starts_with_argument(text: &str) -> bool {
    if let Some(rest) = text.strip_prefix(|c| matches!(c, 'b'..='z')) {
        return !rest.starts_with(char::is_alphabetic);
    }
    next_character(text).is_some_and(|c| c.is_ascii_digit() || "({\\^_|".contains(c))
}

fn is_variable_in_prose(before: &str, after: &str) -> bool {
    if is_attached_to(before) || after.starts_with('(') {
        return true;
    }
    let closes = next_character(after).is_none_or(|c| "+-*/=^_<>≤≥≈·×÷|)],&.;$\\'".contains(c));
    closes && !before.ends_with("  ")
}

/// Short runs of lowercase letters are products of variables in `2xy` and `= abc`. The letters in
/// `5 km`, `42cookies` and `AB` are not.
fn is_product_of_variables(word: &str, before: &str, after: &str) -> bool {
    if word.len() > 3 || !word.bytes().all(|byte| byte.is_ascii_lowercase()) {
        return false;
    }

    let has_factor = is_attached_to(before);
    let is_product = word.as_bytes().is_sorted() || has_factor && word.len() == 2;
    let previous = before.trim_end().chars().next_back();
    let starts = has_factor || previous.is_none_or(|c| "+-*/=^_<>≤≥≈·×÷|([,&".contains(c));
    // In `is -50`, the minus is the number's sign and not a subtraction.
    let ends = !LEADING_MINUS_SIGN.is_match(after)
        && next_character(after).is_none_or(|c| "+-*/=^_)]},.·".contains(c));
    is_product && starts && ends && Unit::read(word).is_none()
}

fn is_attached_to(before: &str) -> bool {
    !before.is_empty() && !before.ends_with(char::is_whitespace)
}

/// Skips whitespace, and the point in `.5`, which is not a full stop.
fn next_character(text: &str) -> Option<char> {
    let text = text.trim_start();
    match text.trim_start_matches('.').chars().next() {
        Some(digit) if digit.is_ascii_digit() => Some(digit),
        _ => text.chars().next(),
    }
}
