//! Numbers: their digits, separators, points, periods and exponents.

use std::sync::LazyLock;

use super::{BigRational, ParseError, Token};
use crate::pattern::pattern;
use num_bigint::BigInt;
use num_traits::{One, Pow};
use regex::{Regex, regex};

/// Digits that a number may have, its exponent's size included.
pub(super) const MAX_DIGITS: usize = 5_000;

/// Reads the number that a text begins with: a digit, or a point before a digit. Gives the token and the number's
/// length; `None` when no number stands there. Beside what can be nothing else, `bare` may separate thousands: a space
/// or a comma.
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
        // `335.`: the point ends a sentence or says nothing.
        (Token::Digits(digits), 0)
    } else {
        (Token::Decimal(decimal(&digits, fraction)), 0)
    };
    Ok(Some((token, end + length)))
}

/// The digits that a text begins with, and what is behind them.
fn leading_digits(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit());
    text.split_at(end.unwrap_or(text.len()))
}

/// The value of digits; empty is zero.
pub(super) fn integer(digits: &str) -> BigInt {
    BigInt::parse_bytes(digits.as_bytes(), 10).unwrap_or_default()
}

/// The value of `digits.fraction`.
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

/// What is behind a separator of thousands that can be nothing else (`{,}`, `,\!`, a space of any kind),
/// with exactly three digits after it. A bare comma is for the parser, who sees what is around.
fn thousands(text: &str, bare: char) -> Option<&str> {
    static GROUPS: LazyLock<[Regex; 2]> = LazyLock::new(|| {
        [" ", ","].map(|bare| {
            let space = r"(?:\\!|\s)*";
            pattern(&format!(
                r"^({space}\{{{space},{space}\}}(?:\\!)?|,\\!\s*|\\[,\ ;:]|~|{bare})[0-9]{{3}}(?:[^0-9]|$)"
            ))
        })
    });
    let separator = GROUPS[usize::from(bare == ',')].captures(text)?.get(1)?;
    text.get(separator.end()..)
}

/// What is behind a decimal point, or a comma in braces that separates no thousands. `1...` has none, but dots.
fn after_point(text: &str) -> Option<&str> {
    if let Some(rest) = text.strip_prefix('.') {
        return Some(rest).filter(|rest| !rest.starts_with('.'));
    }
    let rest = text.strip_prefix("{,}")?;
    rest.starts_with(|c: char| c.is_ascii_digit())
        .then_some(rest)
}

/// `\overline{3}`, `\bar{3}`, `\dot{3}`, `(3)`: the period that a text begins with, and the length of the whole.
fn period(text: &str) -> Option<(&str, usize)> {
    // `0.\dot{1}4\dot{2}` is rare enough to be left alone.
    let period = regex!(
        r"^(?:\{\\overline\{([0-9]+)\}\}?|\\(?:overline ?|bar|dot)\{([0-9]+)\}|\\(?:overline|bar) *([0-9])|\(([0-9]+)\))"
    );
    let found = period.captures(text)?;
    let digits = found.iter().skip(1).flatten().next()?;
    Some((digits.as_str(), found[0].len()))
}

/// The power of ten that `e5`, `E-7` is directly behind digits, and its length. `4e+7p` has Euler's number.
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
