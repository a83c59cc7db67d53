//! Tokenizes numbers, with thousands separators, decimal points, repeating decimals and exponents.

use std::sync::LazyLock;

use super::{BigRational, ParseError, Token};
use crate::pattern::pattern;
use num_bigint::BigInt;
use num_traits::{One, Pow};
use regex::{Regex, regex};

/// The maximum number of digits of a number, and the maximum value of its exponent.
pub(super) const MAX_DIGITS: usize = 5_000;

/// Tokenizes the number at the start of a text, and returns the token and its length, or `None` if
/// there is no number. LaTeX thousands separators such as `{,}` are always accepted. `bare` is one
/// more accepted separator: either a space or a comma.
pub(super) fn number(text: &str, bare: char) -> Result<Option<(Token, usize)>, ParseError> {
    let (first, mut rest) = leading_digits(text);
    let mut digits = first.to_owned();
    if (1..=3).contains(&digits.len()) && !digits.starts_with('0') {
        while let Some(group) = thousands(rest, bare) {
            let (group, remainder) = leading_digits(group);
            digits += group;
            rest = remainder;
        }
    }
    let point = after_point(rest);
    let (fraction, remainder) = leading_digits(point.unwrap_or_default());
    if digits.len() + fraction.len() > MAX_DIGITS {
        return Err(ParseError::TooLarge);
    }
    let end = text.len() - point.map_or(rest, |_| remainder).len();
    let (token, length) = if let Some((period, length)) = point.and_then(|_| period(remainder)) {
        (Token::Exact(repeating(&digits, fraction, period)), length)
    } else if digits.is_empty() && fraction.is_empty() {
        return Ok(None);
    } else if let Some((power, length)) = exponent(&text[end..])? {
        (Token::Decimal(decimal(&digits, fraction) * power), length)
    } else if fraction.is_empty() {
        // In `335.` the period only ends the sentence.
        (Token::Digits(digits), 0)
    } else {
        (Token::Decimal(decimal(&digits, fraction)), 0)
    };
    Ok(Some((token, end + length)))
}

/// Splits a text into its leading digits and the rest.
fn leading_digits(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit());
    text.split_at(end.unwrap_or(text.len()))
}

/// Parses decimal digits. An empty string gives zero.
pub(super) fn integer(digits: &str) -> BigInt {
    BigInt::parse_bytes(digits.as_bytes(), 10).unwrap_or_default()
}

/// Returns the value of `digits.fraction`.
pub(super) fn decimal(digits: &str, fraction: &str) -> BigRational {
    let whole = integer(&format!("{digits}{fraction}"));
    BigRational::new(whole, power_of_ten(fraction.len()))
}

fn power_of_ten(exponent: usize) -> BigInt {
    BigInt::from(10u32).pow(exponent as u64)
}

fn repeating(digits: &str, fraction: &str, period: &str) -> BigRational {
    let nines = power_of_ten(period.len()) - BigInt::one();
    let tail = BigRational::new(integer(period), nines * power_of_ten(fraction.len()));
    decimal(digits, fraction) + tail
}

/// If the text starts with a thousands separator and exactly three digits, returns the text after
/// the separator. The separator may be `{,}`, `,\!`, a LaTeX space, Python's `_` or the character
/// `bare`. In formulas, a plain comma is left to the parser, which has more context.
fn thousands(text: &str, bare: char) -> Option<&str> {
    static GROUPS: LazyLock<[Regex; 2]> = LazyLock::new(|| {
        [" ", ","].map(|bare| {
            let space = r"(?:\\!|\s)*";
            pattern(&format!(
                r"^({space}\{{{space},{space}\}}(?:\\!)?|,\\!\s*|\\[,\ ;:]|~|_|{bare})[0-9]{{3}}(?:[^0-9]|$)"
            ))
        })
    });
    let separator = GROUPS[usize::from(bare == ',')].captures(text)?.get(1)?;
    text.get(separator.end()..)
}

/// Returns the text after a decimal point, or after a `{,}` that is not a thousands separator.
/// `1...` has an ellipsis, not a decimal point.
fn after_point(text: &str) -> Option<&str> {
    if let Some(rest) = text.strip_prefix('.') {
        return Some(rest).filter(|rest| !rest.starts_with('.'));
    }
    let rest = text.strip_prefix("{,}")?;
    rest.starts_with(|c: char| c.is_ascii_digit())
        .then_some(rest)
}

/// Parses the repeating digits `\overline{3}`, `\bar{3}`, `\dot{3}` or `(3)` at the start of a
/// text. Returns the digits and the length of the notation.
fn period(text: &str) -> Option<(&str, usize)> {
    // `0.\dot{1}4\dot{2}` is too rare to be worth supporting.
    let period = regex!(
        r"^(?:\{\\overline\{([0-9]+)\}\}?|\\(?:overline ?|bar|dot)\{([0-9]+)\}|\\(?:overline|bar) *([0-9])|\(([0-9]+)\))"
    );
    let found = period.captures(text)?;
    let digits = found.iter().skip(1).flatten().next()?;
    Some((digits.as_str(), found[0].len()))
}

/// Parses an exponent such as `e5` or `E-7`, and returns its power of ten and its length. The `e`
/// in `4e+7p` is Euler's number instead.
fn exponent(text: &str) -> Result<Option<(BigRational, usize)>, ParseError> {
    let exponent = regex!(r"^[eE]([+-]?)([0-9]+)(?:[^A-Za-z0-9]|$)");
    let Some(found) = exponent.captures(text) else {
        return Ok(None);
    };
    let size = found[2].parse().ok().filter(|size| *size <= MAX_DIGITS);
    let power = BigRational::from_integer(power_of_ten(size.ok_or(ParseError::TooLarge)?));
    let power = match &found[1] {
        "-" => power.recip(),
        _ => power,
    };
    Ok(Some((power, 1 + found[1].len() + found[2].len())))
}
