//! Parses numbers written as words, and non-English number formats.

use std::borrow::Cow;

use regex::Captures;
use serde::{Deserialize, Serialize};

use super::text;
use crate::{math::measure::Unit, pattern::patterns};

const ONES: &str = "zero one two three four five six seven eight nine ten eleven twelve thirteen \
    fourteen fifteen sixteen seventeen eighteen nineteen";
const TENS: &str = "twenty thirty forty fifty sixty seventy eighty ninety";
const ORDINALS: &str = "zeroth first second third fourth fifth sixth seventh eighth ninth tenth eleventh \
    twelfth thirteenth fourteenth fifteenth sixteenth seventeenth eighteenth nineteenth twentieth";

/// A regex alternation of currency symbols and codes.
const CURRENCIES: &str = "[₠-₿]|RM|DH|Dhs?|Rs|Rp|[Kk]r|zł|Kč|Ft|[Ll]ei|Tk|KSh|TL|Fr|AED|ARS|AUD|BDT|BGN|BRL|CAD|CHF|CLP|\
    CNY|COP|CZK|DKK|EGP|EUR|GBP|HKD|HUF|IDR|ILS|INR|JPY|KES|KRW|LKR|MAD|MXN|MYR|NGN|NOK|NZD|PHP|PKR|PLN|RMB|RON|RUB|\
    SAR|SEK|SGD|THB|TRY|TWD|UAH|USD|VND|ZAR";

patterns! {
    /// Matches "negative" or "minus" as the sign of a number, but not as a subtraction.
    /// Example: `minus 5`.
    MINUS_WORD_BEFORE_NUMBER = r"(?i)(^|[^\d\s]\s*)\b(?:negative|minus)\s+(\$?\.?\d)";

    /// Captures the integer and the fraction of a mixed number.
    /// Example: `2 and 1/2`.
    MIXED_NUMBER_WITH_AND = r"\b(\d+) and (\d+/\d+)\b";

    /// Matches an `x` that is a multiplication sign, and captures the digits around it.
    /// Example: `2 x 3`.
    X_BETWEEN_NUMBERS = r"([\d.]\d|[1-9])\s*[xX]\s*(\$?\d)";

    /// Matches a word after which "one" is a number.
    /// Example: "exactly ", before `one`.
    TRAILING_NUMBER_QUALIFIER = r"(?i)\b(?:minus|negative|only|just|exactly) $";

    /// Captures an optional "a" or "half a" at the start of a text, and the next word.
    /// Example: `half a dozen`.
    LEADING_WORD_WITH_A_OR_HALF = r"^((?:[Aa] )?[Hh]alf (?:an? )?|[Aa] )?(\pL+)";

    /// Captures the prefix, the integer part and the decimals of a leading number with a decimal
    /// comma or non-English digit groups.
    /// Example: `1.234,5`.
    NON_ENGLISH_NUMBER = concat!(
        r"^([^\d,.()\[\]]{0,3})",
        r"(?:(\d{1,3}(?:[.' ]\d{3})+|\d+),(\d{1,2}|\d{4,})(?:$|[^\d,]|,\D)",
        r"|(\d{1,3}(?:\.\d{3}){2,}|\d{1,3}(?:'\d{3})+|\d\d?(?:,\d\d)+,\d{3})(?:$|[^\d,]))",
    );

    /// Captures an amount of money at the end of a text and the currency before or after it, as in
    /// `RM 30.00` or `30 zł`.
    TRAILING_MONEY_AMOUNT = &format!(
        concat!(
            r"^(.*[\s:=])?(?:({currencies})\.?|[A-Z]{{1,3}}\$|([A-Z]{{2,4}}))",
            r"\s?(-?\d[\d.,' ]*?)(?:/-)?\.?$",
            r"|^(.*\d)\s?(?:({currencies})\.?|/-)$",
        ),
        currencies = CURRENCIES,
    );

    /// Matches two decimal places at the end of an amount.
    /// Example: `30.00`.
    TRAILING_CENTS = r"[.,]\d\d$";

    /// Matches a text that is one number with a comma, and optionally a unit.
    /// Example: `1.234,5 kg`.
    DECIMAL_COMMA_NUMBER = r"^[^\d(\[{]{0,3}\d+(?:[.\s]\d{3})*,\d+\s*[^\d\s,.]*$";

    /// Matches evidence against decimal commas: a decimal point, or commas that separate numbers.
    /// Example: `1, 2`.
    DECIMAL_POINT_OR_LIST_COMMA = r"\d\.\d{1,2}\b|\d,\s*\d+,|\d, \d";

    /// Matches a number in a format that groups digits with points and has a decimal comma.
    /// Example: `1.234,5`.
    NUMBER_WITH_OPTIONAL_DECIMAL_COMMA = r"\d+(?:\.\d{3})*(?:,\d+)?";
}

/// Returns the multiplier of a scale word, such as the `million` in `5 million`.
pub(super) fn scale(word: &str) -> Option<u64> {
    Some(match word {
        "dozen" => 12,
        "hundred" => 100,
        "thousand" => 1_000,
        "million" => 1_000_000,
        "billion" => 1_000_000_000,
        "trillion" => 1_000_000_000_000,
        _ => return None,
    })
}

/// Parses one lowercase word as a number, such as `three`, `third` or `3rd`.
pub(super) fn single(word: &str) -> Option<u64> {
    let place = |names: &str| names.split(' ').position(|name| name == word);
    let digits = word.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    match word.get(digits.len()..)? {
        "st" | "nd" | "rd" | "th" => digits.parse().ok(),
        _ => place(ONES).or(place(ORDINALS)).map(|value| value as u64),
    }
}

/// Parses the spelled-out number at the start of a text, and returns its value and its length in
/// bytes.
fn leading(text: &str) -> Option<(u64, usize)> {
    let (mut total, mut part) = (0_u64, None::<u64>);
    let (mut end, mut at) = (0, 0);
    for word in text.split_inclusive([' ', '-']) {
        at += word.len();
        let letters = word.trim_end_matches(|c: char| !c.is_alphabetic());
        let name = letters.to_lowercase();
        let place = |names: &str| Some(names.split(' ').position(|known| known == name)? as u64);
        let known = part.unwrap_or(0);
        part = Some(match (place(ONES), place(TENS), scale(&name)) {
            // `twenty one` and `one hundred five` are numbers, but `one two` is not.
            (Some(value), ..)
                if part.is_none() || known % 10 == 0 && known % 100 != 10 && value > 0 =>
            {
                known + value
            }
            (_, Some(tens), _) if known % 100 == 0 => known + 10 * (tens + 2),
            (Some(_), ..) | (_, Some(_), _) => return None,
            (.., Some(times)) if part.is_some() && times > 100 => {
                total = total.checked_add(known.checked_mul(times)?)?;
                0
            }
            (.., Some(times)) if part.is_some() => known.checked_mul(times)?,
            _ if name == "and" && part.is_some() => continue,
            _ => break,
        });
        end = at - (word.len() - letters.len());
        // Punctuation ends the number, as in `five, six` or `five.`
        if word.trim_end_matches([' ', '-']) != letters {
            break;
        }
    }
    Some((total.checked_add(part?)?, end))
}

/// Parses a fraction word such as `half` or `quarters` at the start of a text, and returns its
/// denominator and its length.
fn part(text: &str) -> Option<(u64, usize)> {
    let length = text.bytes().take_while(u8::is_ascii_alphabetic).count();
    let word = text.get(..length)?;
    let count = match word.strip_suffix('s').unwrap_or(word) {
        "half" | "halve" => 2,
        "quarter" => 4,
        name => {
            single(name).filter(|count| (3..=20).contains(count) && name.ends_with(['d', 'h']))?
        }
    };
    Some((count, length))
}

/// Rewrites spelled-out numbers as digits: `three quarters` becomes `3/4`, `two and a half` becomes
/// `2 1/2`, and `minus five` becomes `-5`. If the text already has digits, only signs and fractions
/// such as "and a half" are rewritten. The word `one` is often not a number (as in "no one"), so it
/// is usually converted only at the start of the text.
pub(super) fn in_digits(text: &str) -> String {
    let mut plain = if text::has_digit(text) {
        times(text)
    } else {
        spelled(text)
    };
    for (name, part) in [("half", "1/2"), ("third", "1/3"), ("quarter", "1/4")] {
        plain = plain.replace(&format!(" and a {name}"), &format!(" and {part}"));
    }
    let plain = MIXED_NUMBER_WITH_AND.replace_all(&plain, "$1 $2");
    MINUS_WORD_BEFORE_NUMBER
        .replace_all(&plain, "${1}-${2}")
        .into_owned()
}

/// Replaces an `x` between two numbers with `*`.
pub(super) fn times(text: &str) -> String {
    // Two passes are needed, because adjacent matches overlap, as in `2 x 3 x 4`.
    let once = X_BETWEEN_NUMBERS.replace_all(text, "$1*$2");
    X_BETWEEN_NUMBERS.replace_all(&once, "$1*$2").into_owned()
}

/// Rewrites spelled-out numbers as digits, even if the text already contains digits.
pub(super) fn spelled(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(word) = rest.split_inclusive([' ', '-']).next() {
        let number = one(rest).or_else(|| counted(rest, &plain));
        let (word, length) = number.unwrap_or_else(|| (word.to_owned(), word.len()));
        plain += &word;
        rest = rest.get(length..).unwrap_or_default();
    }
    plain
}

/// Converts the spelled-out number at the start of `text` to digits, and also returns its length.
/// `before` is the preceding text, which decides whether the word `one` is a number. Names such as
/// `Seven Samurai` are not converted.
fn counted(text: &str, before: &str) -> Option<(String, usize)> {
    let (number, length) = leading(text)?;
    let after = text.get(length..)?;
    let remainder = after.trim_start_matches([' ', '-']);
    if let Some((count, part)) = part(remainder).filter(|(count, _)| number < *count) {
        let length = text.len() - remainder.len() + part;
        return Some((format!("{number}/{count}"), length));
    }
    let alone = number == 1
        && !TRAILING_NUMBER_QUALIFIER.is_match(text::tail(before, 10))
        && !before.is_empty();
    let counts = !alone || after.starts_with(" and a ");
    (counts && !remainder.starts_with(char::is_uppercase)).then(|| (number.to_string(), length))
}

/// Converts a phrase with an implicit "one" (`half`, `half a dozen`, `a quarter`) at the start of a
/// text to digits, and also returns its length.
fn one(text: &str) -> Option<(String, usize)> {
    let found = LEADING_WORD_WITH_A_OR_HALF.captures(text)?;
    let (length, name) = (found[0].len(), found[2].to_lowercase());
    let remainder = text.get(length..)?.trim_start();
    let digits = match (name.as_str(), found.get(1)) {
        _ if remainder.starts_with(char::is_uppercase) => return None,
        ("half", _) => "1/2".to_owned(),
        (name, Some(half)) if half.len() > 2 => {
            scale(name).map_or(format!("1/2 {}", &found[2]), |all| (all / 2).to_string())
        }
        ("quarter", Some(_)) => "1/4".to_owned(),
        (name, Some(_)) => scale(name)?.to_string(),
        _ => return None,
    };
    Some((digits, length))
}

/// Converts a leading number in a non-English format: `1.234,5`, `1 234,5` and `1'234.5` become
/// `1234.5`, `2,5` becomes `2.5`, and `1,00,000` becomes `100000`.
pub(super) fn in_english(text: &str) -> Option<String> {
    let found = NON_ENGLISH_NUMBER.captures(text)?;
    let (whole, fraction) = (found.get(2).or(found.get(4))?, found.get(3));
    let digits = whole.as_str().replace(|c: char| !c.is_ascii_digit(), "");
    let remainder = &text[fraction.unwrap_or(whole).end()..];
    let fraction = fraction.map_or(String::new(), |part| format!(".{}", part.as_str()));
    Some(format!("{}{digits}{fraction}{remainder}", &found[1]))
}

/// Strips the currency from an amount of money at the end of a text, so `RM 30.00` becomes `30.00`.
/// A currency that the verifier knows as a unit of measure is kept. If the amount has two decimal
/// places, any uppercase letters count as a currency code.
pub(super) fn money(text: &str) -> Option<String> {
    let found = TRAILING_MONEY_AMOUNT.captures(text)?;
    let part = |at| found.get(at).map_or("", |part| part.as_str());
    let has_cents = TRAILING_CENTS.is_match(part(4));
    let name = [part(2), part(6)].concat();
    let unit = Unit::read(&name).map_or("", |_| &name);
    let amount = format!("{}{}{} {unit}", part(1), part(4), part(5));
    (part(3).is_empty() || has_cents).then(|| amount.trim_end().to_owned())
}

/// The meaning of a comma between digits in a dataset's reference answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommaStyle {
    /// The comma is ambiguous: `2,5` matches both a list of two answers and 2.5.
    #[default]
    Unknown,
    /// The comma is a decimal separator: `2,5` is 2.5, and `1.250` is 1250.
    Decimal,
}

impl CommaStyle {
    /// Detects whether a dataset uses decimal commas, by examining the reference answers that have
    /// a comma or a point between digits.
    pub fn detect<'a>(references: impl IntoIterator<Item = &'a str>) -> Self {
        let (mut commas, mut others) = (0, 0);
        for reference in references {
            others += usize::from(DECIMAL_POINT_OR_LIST_COMMA.is_match(reference));
            commas += usize::from(
                DECIMAL_COMMA_NUMBER.is_match(reference) && Self::is_decimal(reference),
            );
        }
        if commas > 10 * others {
            Self::Decimal
        } else {
            Self::Unknown
        }
    }

    /// Returns whether the comma can't be a thousands separator.
    fn is_decimal(reference: &str) -> bool {
        let after = reference.split(',').next_back().unwrap_or_default();
        after.bytes().take_while(u8::is_ascii_digit).count() != 3 || reference.starts_with("0,")
    }

    /// Converts the numbers in a reference answer to the English format.
    pub(super) fn in_english(self, reference: &str) -> Cow<'_, str> {
        match self {
            Self::Unknown => Cow::Borrowed(reference),
            Self::Decimal => NUMBER_WITH_OPTIONAL_DECIMAL_COMMA
                .replace_all(reference, |found: &Captures<'_>| {
                    found[0].replace('.', "").replace(',', ".")
                }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_words_become_digits() {
        for (text, digits) in [
            ("five", "5"),
            ("Forty-two cookies", "42 cookies"),
            ("one hundred and five", "105"),
            ("two thousand and three hundred four men", "2304 men"),
            ("three million", "3000000"),
            ("two dozen eggs", "24 eggs"),
            ("six and a half", "6 1/2"),
            ("2 and a half hours", "2 1/2 hours"),
            ("three quarters of it", "3/4 of it"),
            ("Two thirds.", "2/3."),
            ("one", "1"),
            ("a thousand", "1000"),
            ("Half of it", "1/2 of it"),
            ("minus five", "-5"),
            ("It is negative one half.", "It is -1/2."),
            ("The answer is negative 5", "The answer is -5"),
            ("10 minus 4 is 6", "10 minus 4 is 6"),
            ("ten minus four", "10 minus 4"),
            ("Tom has five, Ann six.", "Tom has 5, Ann 6."),
            ("Evelyn", "Evelyn"),
            ("no one knows", "no one knows"),
            ("Seven Samurai", "Seven Samurai"),
        ] {
            assert_eq!(in_digits(text), digits, "{text}");
        }
    }

    #[test]
    fn numbers_of_other_countries_are_read() {
        for (text, english) in [
            ("2,5", Some("2.5")),
            ("-1.234,5 €", Some("-1234.5 €")),
            ("1 234,50", Some("1234.50")),
            ("12'345", Some("12345")),
            ("1.000.000 people", Some("1000000 people")),
            ("1,00,000", Some("100000")),
            ("1,250", None),
            ("1.250", None),
            ("2,5,7", None),
            ("2, 5", None),
        ] {
            assert_eq!(in_english(text).as_deref(), english, "{text}");
        }
        // Spreadsheets use no-break spaces as thousands separators.
        let reference = crate::ReferenceAnswer::read("1\u{a0}750");
        assert_eq!(
            reference.meaning().number.as_ref().unwrap().to_string(),
            "1750"
        );
    }

    #[test]
    fn the_meaning_of_a_comma_is_detected_from_all_reference_answers() {
        assert_eq!(
            CommaStyle::detect(["3,14", "7", "0,5", "1.250"]),
            CommaStyle::Decimal
        );
        assert_eq!(CommaStyle::detect(["1\u{a0}250,5"]), CommaStyle::Decimal);
        for references in [
            ["3.14", "2,5"],
            ["1,250", "7"],
            ["1, 2", "2,5"],
            ["1,2,3", "4,5"],
        ] {
            assert_eq!(
                CommaStyle::detect(references),
                CommaStyle::Unknown,
                "{references:?}"
            );
        }
        assert_eq!(CommaStyle::Decimal.in_english("1.250,5 kg"), "1250.5 kg");
    }
}
