//! Parses an answer's text into all of its plausible interpretations.

use num_bigint::BigInt;
use regex::Regex;

use super::{
    MAX_WORDS,
    code::Language,
    compare::is_plain,
    datetime::{Clock, Date},
    formula,
    layout::data,
    numerals,
    rules::{
        AUXILIARY_OR_PRONOUN, CHOICE_LETTER_AND_TEXT, CODE_PUNCTUATION, INITIAL_BEFORE_NAME,
        LEADING_INITIALS, LEADING_QUALIFIERS, NUMBER_LIKE_TEXT, PREFIXED_ANSWER,
        UNIT_CONNECTOR_WORD,
    },
    sentence::truth,
    text,
};
use crate::{
    math::{
        expr::Expr,
        fuel::Fuel,
        measure::Unit,
        parse::{ParseError, Repairs, Syntax, parse},
    },
    number::BigRational,
    pattern::{captured, patterns},
};

patterns! {
    /// Matches the text after the digits of an ordinal.
    /// Example: `rd place`.
    LEADING_ORDINAL_SUFFIX = r"^(?:st|nd|rd|th) ";

    /// Matches a pair of parentheses without nested ones.
    /// Example: `(in total)`.
    PARENTHESISED_TEXT = r"\([^()]*\)";

    /// Captures the number and the unit of the first part of a compound quantity.
    /// Example: `7 minutes and 5 seconds`.
    LEADING_NUMBER_AND_UNIT = r"^(\d{1,9})\s*([A-Za-z]+)\.?(?:\s*,?\s*(?:and\s+)?)";
}

/// An answer with all of its plausible interpretations: text, choice letter, date, expression and
/// so on.
#[derive(Clone, Debug, Default)]
pub(super) struct ParsedAnswer {
    pub(super) written: String,
    /// The normalized text, which is equal for answers that differ only in formatting.
    pub(super) key: String,
    /// The letter of a multiple-choice answer, as in `C` or `(C) 12`.
    pub(super) letter: Option<char>,
    /// The answer's text without the multiple-choice letter and without any prefix such as
    /// `Answer:`. The text is empty if the answer is only a letter.
    pub(super) text: String,
    /// True if punctuation is significant, as in `C++` or `{'a': 1}`.
    pub(super) signs: bool,
    /// The truth value, if the answer is yes, no, true or false.
    pub(super) truth: Option<bool>,
    pub(super) date: Option<Date>,
    pub(super) clock: Option<Clock>,
    /// The unit of measure after the number.
    pub(super) unit: Option<Unit>,
    /// The expression tree, if the answer is mathematical.
    pub(super) tree: Option<Expr>,
    /// Alternative parses, such as `119,120,121` as a list when `tree` is one number, or `2,5` as a
    /// decimal.
    pub(super) others: Vec<Expr>,
    /// A regex for the reference answer's words. Its matches in a completion are kept together, so
    /// that punctuation inside them (`St. Louis`) doesn't end a sentence.
    pub(super) phrase: Option<Regex>,
    /// The programming language, if the reference answer is code.
    pub(super) language: Option<Language>,
    /// The reason why the answer could not be parsed as mathematics.
    pub(super) parse_error: Option<ParseError>,
}

/// The maximum length of an answer in bytes.
const LONGEST: usize = 5_000;

impl ParsedAnswer {
    /// Parses an answer. `prose` is true if the text comes from a sentence, and false if it has
    /// explicit delimiters, like the content of `\boxed{…}`.
    pub(super) fn read(written: &str, prose: bool, fuel: &mut Fuel) -> Self {
        let mut answer = Self {
            written: text::restore_spaces(written.trim()),
            key: text::key(written),
            ..Self::default()
        };
        if written.len() > LONGEST || fuel.spend(written.len() as u64).is_err() {
            answer.parse_error = Some(ParseError::TooLarge);
            return answer;
        }
        let amount = numerals::money(&answer.written);
        let written = amount.as_deref().unwrap_or(written);
        let mut plain = text::plain(written).replace("per cent", "percent");
        for mark in ["\\(", "\\)", "\\[", "\\]", "$", "`"] {
            plain = plain.replace(mark, "");
        }
        let plain = plain.trim();
        let mut rest = without_label(plain);
        if let Some(found) = CHOICE_LETTER_AND_TEXT.captures(rest)
            && !LEADING_INITIALS.is_match(rest)
        {
            let letter = found.iter().skip(1).flatten().next();
            answer.letter = letter.and_then(|letter| letter.as_str().to_uppercase().chars().next());
            // A lowercase letter such as `e` may be a mathematical value rather than a
            // multiple-choice letter, so its text is kept.
            if rest.len() > 1 || found.get(3).is_none() {
                rest = found.get(4).map_or("", |rest| rest.as_str());
            }
        }
        rest = without_label(rest);
        answer.text = rest.trim_matches(['\'', '"']).to_owned();
        answer.truth = truth(&answer.text);
        let date = Date::find(rest);
        let is_date = date.as_ref().is_some_and(|(_, whole)| *whole);
        if is_date || prose {
            answer.date = date.map(|(date, _)| date);
        }
        answer.clock = Clock::read(rest);
        answer.signs = CODE_PUNCTUATION.is_match(&answer.text);
        if rest.is_empty() || answer.truth.is_some() || is_date {
            return answer;
        }
        if let Some(number) = numerals::single(&answer.text.to_lowercase()) {
            answer.tree = Some(Expr::integer(number));
            return answer;
        }
        if is_name(&answer.text) {
            return answer;
        }
        let digits = numerals::in_digits(rest);
        // If normalization only removed formatting, parse the original text, which still has its
        // LaTeX commands.
        let latex = if digits == plain { written } else { &digits };
        answer.read_mathematics(&digits, latex, prose, fuel);
        // In mathematics all punctuation is significant, except for list separators.
        let is_sign = |c: char| !c.is_alphanumeric() && !",; ".contains(c);
        answer.signs |= answer.tree.is_some() && answer.text.contains(is_sign);
        answer
    }

    /// Parses the answer as mathematics. `text` is the plain version of `latex`.
    fn read_mathematics(&mut self, text: &str, latex: &str, prose: bool, fuel: &mut Fuel) {
        self.tree = in_base(text).map(Expr::Number);
        // Adjacent variables commute, so `cab` matches `abc`.
        let variables = text.len() > 1 && are_variables(text);
        if variables {
            self.tree = product(text, fuel);
        }
        if variables || self.tree.is_some() {
            return;
        }

        let (head, tail) = text.split_at(formula::length(text, prose));
        let is_ordinal = LEADING_ORDINAL_SUFFIX.is_match(tail);
        let tail = tail.trim();
        let scale = tail.split_whitespace().next().and_then(numerals::scale);
        let total = compound(text);
        let counts =
            text::has_digit(head) || head.contains(['+', '-', '*', '/', '^', 'π', '√', '∞']);

        // The text after the first expression may be more mathematics, or may show that the answer
        // is text, as in `1665 to 1666` and `51,331 (Fall 2016)`.
        let goes_on = !prose
            && (text::has_digit(tail) || tail.contains('\\'))
            && scale.is_none()
            && Unit::read(tail).is_none();
        let is_text = !tail.is_empty() && !counts
            || goes_on && total.is_none() && !tail.contains(['+', '*', '^']);
        // `19th century` is not a number, `a router` is not a variable, and `14 December 1972` is
        // not a multiplication.
        if is_ordinal || is_text && !text.contains(['=', '\\', '<', '>']) {
            return;
        }

        if let Some((total, unit)) = total {
            self.tree = Some(Expr::Number(total));
            self.unit = Some(unit);
            return;
        }
        self.unit = self.read_unit(tail);
        let is_whole = tail.is_empty() || head.is_empty() || goes_on;
        let expression = if is_whole { latex } else { head };
        self.read_trees(expression, head, scale, fuel);
    }

    /// Reads the unit from `tail`, which follows the expression, or else from a currency sign.
    fn read_unit(&self, tail: &str) -> Option<Unit> {
        // A pair of dollar signs delimits a LaTeX formula, so the answer has a currency only if the
        // number of currency signs is odd.
        let signs: Vec<&str> = self.written.matches(['$', '€', '£', '¥', '₹']).collect();
        if tail.is_empty() && signs.len() % 2 == 1 {
            return Unit::leading(signs.last()?);
        }

        // The "in" of `30 km in 5 days` doesn't mean inches.
        Unit::leading(tail.split(" in ").next().unwrap_or(tail))
    }

    /// Parses an expression, and keeps its other readings. `head` is its first formula as plain text, and
    /// `scale` is the value of a word such as "million" after that.
    fn read_trees(&mut self, expression: &str, head: &str, scale: Option<u64>, fuel: &mut Fuel) {
        let mut listed = None;
        if expression.contains(',') {
            listed = parse_latex(&expression.replace(',', ", "), fuel).ok();
        }
        let english = numerals::in_english(head).and_then(|text| parse_latex(&text, fuel).ok());

        // `2,5` may be a list of two answers, but `1.234,5` and `12'345` are single numbers.
        let certain = !head.contains(',') || head.matches([',', '.', '\'']).count() > 1;
        self.tree = match (parse_latex(expression, fuel), scale) {
            _ if certain && english.is_some() => english.clone(),
            (Ok(Expr::Number(value) | Expr::Decimal(value)), Some(scale)) => {
                Some(Expr::Number(value * BigInt::from(scale)))
            }
            (Ok(tree), _) => Some(tree),
            (Err(parse_error), _) => {
                self.parse_error = Some(parse_error);
                None
            }
        };

        self.others = listed.into_iter().chain(english).collect();
        self.others
            .retain(|other| Some(other) != self.tree.as_ref());
    }

    /// Prepares the answer for use as a reference answer. Code, and text that only looks like a
    /// number, is compared as text.
    pub(super) fn into_reference(mut self) -> Self {
        if let Some(language) = Language::detect(&self.written) {
            return Self {
                written: self.written,
                key: self.key,
                text: self.text,
                language: Some(language),
                ..Self::default()
            };
        }
        // A reference answer is boolean only if it is yes, no, true or false. Synonyms don't count,
        // because `right`, for example, may be a direction.
        let is_boolean = ["yes", "no", "true", "false"].contains(&self.key.as_str());
        if !is_boolean {
            self.truth = None;
        }
        // `5 Hours` and `3 Million` are numbers, not names.
        let is_name = |name: &str| {
            let first = name.split(' ').next().unwrap_or_default().to_lowercase();
            Unit::read(name).is_none() && numerals::scale(&first).is_none()
        };
        let literal = NUMBER_LIKE_TEXT.captures(&self.text);
        let is_literal = self.clock.is_none()
            && literal.is_some_and(|found| found.get(1).is_none_or(|name| is_name(name.as_str())));
        if is_literal || data(&self.written).is_some_and(|data| data.to_string().contains('"')) {
            (self.tree, self.unit) = (None, None);
        }
        if self.is_sentence() {
            self.tree = None;
            self.unit = None;
            self.signs = CODE_PUNCTUATION.is_match(&self.text);
        }
        let words: Vec<String> = self.text.split_whitespace().map(regex::escape).collect();
        let phrase = format!("(?i){}", words.join(r"\s+").trim_end_matches(r"\."));
        self.phrase = match words.len() {
            _ if self.has_initial() => Some(INITIAL_BEFORE_NAME.clone()),
            2..=MAX_WORDS if self.is_text() && !self.is_laid_out() => Regex::new(&phrase).ok(),
            _ => None,
        };
        self
    }

    /// Returns whether the answer is a sentence that starts with a number (`3 rooms are free.`), and
    /// not a number with a unit (`3 rooms`).
    fn is_sentence(&self) -> bool {
        let first = self.text.split(' ').next().unwrap_or_default();
        if !self.is_plain_number()
            || !text::plain(&self.written)
                .trim_start_matches('$')
                .starts_with(first)
        {
            return false;
        }
        let digits = numerals::in_digits(&self.text);
        let tail = digits
            .get(formula::length(&digits, false)..)
            .unwrap_or_default();
        // A remark in parentheses explains the number, however long it is.
        let tail = PARENTHESISED_TEXT.replace_all(tail, "");
        let mut words: Vec<&str> = tail.split([' ', '.', ',', '!', '?']).collect();
        words.retain(|word| !word.is_empty());
        let is_punctuated = self.written.ends_with(['.', '!', '?']);
        // Without a full stop, a final participle only describes the count: `3 goals scored`.
        let inner = words.len().saturating_sub(usize::from(!is_punctuated));
        if AUXILIARY_OR_PRONOUN.is_match(&tail) || has_subject_and_verb(&words[..inner]) {
            return true;
        }
        // Other verbs and other languages are recognised by length. Scripts without spaces have
        // about two characters per word.
        let is_content =
            |word: &&&str| !UNIT_CONNECTOR_WORD.is_match(word) && Unit::read(word).is_none();
        let length = words.iter().filter(is_content).count();
        let length = length.max(tail.matches(text::is_unspaced).count() / 2);
        let is_measure = words.get(1) == Some(&"of");
        let max_length = if is_punctuated && !is_measure { 2 } else { 4 };
        length > max_length
    }

    /// Returns whether the choice letter may instead be an initial, as in `J. Cole`.
    pub(super) fn has_initial(&self) -> bool {
        self.letter.is_some() && !self.text.is_empty() && self.key.get(1..2) == Some(".")
    }

    /// Returns whether the answer selects several choices, such as `AD`. Three or more consecutive
    /// letters, such as `ABC`, may be an ordering instead.
    pub(super) fn has_choices(&self) -> bool {
        let letters = self.text.as_bytes();
        let rise = |pair: &[u8; 2]| matches!(pair, [b'A'..=b'I', b'B'..=b'J']) && pair[0] < pair[1];
        let gap = letters
            .array_windows()
            .any(|&[before, after]| before + 1 < after);
        letters.len() > 1 && letters.array_windows().all(rise) && (gap || letters.len() == 2)
    }

    pub(super) fn is_plain_number(&self) -> bool {
        self.tree.as_ref().is_some_and(is_plain)
    }

    /// Returns whether the answer is text rather than mathematics.
    pub(super) fn is_text(&self) -> bool {
        self.tree.is_none() && !self.text.is_empty()
    }

    /// Returns whether this answer is of the same kind as the reference answer.
    pub(super) fn fits(&self, reference: &Self) -> bool {
        match (&reference.tree, reference.letter) {
            (Some(_), None) => self.tree.is_some() || self.letter.is_some(),
            (Some(_), Some(_)) => self.tree.is_some() || self.letter == reference.letter,
            (None, Some(_)) => self.letter.is_some() || !reference.text.is_empty(),
            (None, None) => !self.text.is_empty(),
        }
    }
}

fn parse_latex(text: &str, fuel: &mut Fuel) -> Result<Expr, ParseError> {
    parse(text, Syntax::Latex, Repairs::DEFAULT, fuel)
}

/// Returns whether a plural noun is followed by a verb in the past tense, as in `trains collided`.
/// A unit is not a subject, so `hours worked` doesn't count.
fn has_subject_and_verb(words: &[&str]) -> bool {
    words.array_windows().any(|&[noun, verb]| {
        let is_plural =
            noun.ends_with('s') || ["people", "children", "men", "women"].contains(&noun);
        is_plural && Unit::read(noun).is_none() && text::is_past_tense(verb)
    })
}

/// Strips prefixes such as `Answer:`, `the total is` and `about`.
fn without_label(text: &str) -> &str {
    let label = captured(&PREFIXED_ANSWER, text).unwrap_or_default();
    let counts = label.contains(|c: char| c.is_ascii_digit() || c == '\\')
        || text.contains(':') && !label.is_empty();
    let rest = if counts { label } else { text };
    let hedge = LEADING_QUALIFIERS.find(rest).map_or(0, |hedge| hedge.end());
    let rest = rest.get(hedge..).unwrap_or_default();
    if rest.is_empty() { text } else { rest }
}

/// Returns whether a text is a word, a name (`cow`, `B12`, `H_2O`) or big-O notation. Letters that
/// are consecutive in the alphabet, such as `abc` or `xy`, are variables instead.
fn is_name(text: &str) -> bool {
    let capitals = text.chars().filter(char::is_ascii_uppercase).count();
    let name = match capitals {
        0 | 1 => text.to_owned(),
        _ => text.replace(['_', '{', '}'], ""),
    };
    text.starts_with("O(")
        || name.starts_with(char::is_alphabetic)
            && name.chars().all(char::is_alphanumeric)
            && !are_variables(&name)
            && numerals::in_digits(text) == text
            && !["pi", "infinity", "infty"].contains(&name.as_str())
}

/// Returns whether the letters are variables: a single letter, or letters that are consecutive in
/// the alphabet.
fn are_variables(letters: &str) -> bool {
    let mut sorted: Vec<u8> = letters.bytes().collect();
    sorted.sort_unstable();
    letters.len() == 1
        || letters.bytes().all(|b| b.is_ascii_lowercase())
            && sorted
                .array_windows()
                .all(|&[before, after]| before + 1 == after)
}

/// Parses up to four lowercase letters as a product of variables, so `xy` becomes `x * y`.
fn product(letters: &str, fuel: &mut Fuel) -> Option<Expr> {
    let few = letters.len() <= 4 && letters.bytes().all(|b| b.is_ascii_lowercase());
    let factors: Vec<String> = letters.chars().map(String::from).collect();
    few.then(|| parse(&factors.join(" "), Syntax::Latex, Repairs::DEFAULT, fuel).ok())?
}

/// Parses an integer with a base prefix, such as `0x2A` or `0b101`.
fn in_base(text: &str) -> Option<BigRational> {
    let (start, digits) = text.split_at_checked(2)?;
    let base = match start {
        "0x" | "0X" => 16,
        "0o" => 8,
        "0b" => 2,
        _ => return None,
    };
    Some(BigInt::parse_bytes(digits.as_bytes(), base)?.into())
}

/// Parses a compound quantity such as `7 minutes and 5 seconds`, and returns its total in the last
/// unit.
pub(super) fn compound(text: &str) -> Option<(BigRational, Unit)> {
    let mut rest = text;
    let mut parts: Vec<(BigRational, Unit)> = Vec::new();
    while parts.len() < 4
        && let Some(found) = LEADING_NUMBER_AND_UNIT.captures(rest)
    {
        parts.push((found[1].parse().ok()?, Unit::read(&found[2])?));
        rest = rest.get(found[0].len()..)?;
    }
    if parts.len() < 2 || text::has_digit(rest) {
        return None;
    }
    let (_, last) = parts.last()?;
    let size = |(number, unit): &(BigRational, Unit)| Some(number * unit.conversion_factor(last)?);
    let total: Option<BigRational> = parts.iter().map(size).sum();
    Some((total?, last.clone()))
}
