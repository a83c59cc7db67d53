//! Extracts exact numbers from text.

use num_bigint::BigInt;
use num_rational::Ratio;
use num_traits::Zero;
use regex::{Captures, regex};

use crate::math::parse;

/// An arbitrary-precision rational. `num-rational`'s own `BigRational` is not used, because it
/// depends on an older version of `num-bigint`.
pub(crate) type BigRational = Ratio<BigInt>;

/// Returns the last number in a text, if any. `= -5` gives -5, `9-5` gives 5, `-$50` gives -50, and
/// `\frac{1}{2}` is one number.
pub(crate) fn last(text: &str) -> Option<BigRational> {
    let has_digit = |line: &&str| line.contains(|c: char| c.is_ascii_digit());
    all(text.lines().rev().find(has_digit)?).pop()
}

pub(crate) fn all(text: &str) -> Vec<BigRational> {
    let fraction = regex!(
        r"(\d?)\\[dt]?frac(?:\{(-?(?:[\d.,!\\]|\{,\})+)\}|(\d))(?:\{((?:[\d.,!\\]|\{,\})+)\}|(\d))"
    );
    let typed = fraction.replace_all(text, |found: &Captures<'_>| {
        let part = |at| {
            let part = found.get(at).or(found.get(at + 1));
            part.map_or("", |part| part.as_str())
        };
        let space = if found[1].is_empty() { "" } else { " " };
        // Keep a closing brace after the rewritten fraction, so that a following minus is read as a
        // subtraction and not as a sign.
        format!("{}{space}{}/{}}}", &found[1], part(2), part(4))
    });
    let (mut at, mut numbers) = (0, Vec::new());
    while let Some(start) = regex!(r"\.?[0-9]").find_at(&typed, at) {
        let (before, rest) = typed.split_at(start.start());
        at = before.len() + 1;
        let continues = |c: char| c == '.' || c.is_alphanumeric();
        if rest.starts_with('.') && before.ends_with(continues) {
            continue;
        }
        if let Some((number, length)) = quotient(rest) {
            numbers.push(if has_minus(before) { -number } else { number });
            at = before.len() + length;
        }
    }
    numbers
}

/// Returns whether all numbers in a text are in `known`.
pub(crate) fn are_among(text: &str, known: &[BigRational]) -> bool {
    all(text).iter().all(|number| known.contains(number))
}

/// Parses the number or fraction (`3/4`) at the start of a text, and returns its value and length.
fn quotient(text: &str) -> Option<(BigRational, usize)> {
    let (above, end) = parse::number(text)?;
    let below = text[end..].strip_prefix('/').and_then(parse::number);
    Some(match below {
        Some((below, length)) if !below.is_zero() => (above / below, end + 1 + length),
        _ => (above, end),
    })
}

/// Returns whether the text before a number ends in a minus sign that is not a subtraction.
fn has_minus(before: &str) -> bool {
    let before = before.trim_end_matches(['$', '€', '£', '¥', '\\']);
    let operand = |c: char| c.is_alphanumeric() || matches!(c, ')' | ']' | '}');
    let before = before.strip_suffix(['-', '−', '–']);
    before.is_some_and(|before| !before.ends_with(operand))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_number_of_a_text() {
        for (text, last_one) in [
            ("7 + 5 = 12.", Some((12, 1))),
            ("The answer is -5", Some((-5, 1))),
            ("9-5", Some((5, 1))),
            ("x = −3!", Some((-3, 1))),
            ("He lost money: -$50", Some((-50, 1))),
            ("it is –50 now\n\nBye", Some((-50, 1))),
            ("costs $1,234.50 today", Some((2469, 2))),
            ("12{,}345 or 12\\,345", Some((12345, 1))),
            ("1,2,3", Some((3, 1))),
            ("1,2345", Some((2345, 1))),
            ("so it is 3/4", Some((3, 4))),
            ("so $-\\frac{1}{2}$.", Some((-1, 2))),
            ("\\dfrac{-3}{4}", Some((-3, 4))),
            ("\\frac12", Some((1, 2))),
            ("it is .5", Some((1, 2))),
            ("wait...5", Some((5, 1))),
            ("version 1.2.3", Some((3, 1))),
            ("3/0", Some((0, 1))),
            ("none at all", None),
            ("", None),
        ] {
            let expected = last_one.map(|(a, b): (i64, i64)| BigRational::new(a.into(), b.into()));
            assert_eq!(last(text), expected, "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_read_without_panic(text in "\\PC*", digits in "[-0-9.,/−}{a\\\\frac]*") {
            for text in [text, digits] {
                let _ = all(&text);
            }
        }

        #[test]
        fn a_number_in_a_sentence_is_found_exactly(n in proptest::prelude::any::<i64>()) {
            let number = BigRational::from_integer(n.into());
            proptest::prop_assert_eq!(last(&format!("2 of them: {n}, I think.")), Some(number));
        }
    }
}
