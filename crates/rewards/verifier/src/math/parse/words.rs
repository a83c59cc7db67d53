//! Classifies words as units, connectives or text answers.

use regex::regex;

use super::{Token, commands};

/// Units of measure that [`is_word`] would mistake for variables.
const MEASURES: &str = "s sec min h hr day yr mm cm dm m km in ft foot feet yd mi mg g gm kg oz lb ml l gal \
    cent deg rad eur inr jpy gbp";

/// Returns whether a run of letters is a word. Letters in alphabetical order (`abc`, `xyz`) are a
/// product of variables instead, and a function joined to its argument (`sinx`) is not a word
/// either.
pub(super) fn is_word(letters: &str) -> bool {
    let lower = letters.to_lowercase();
    let applies = |length: usize| lower.get(..length).and_then(commands::function).is_some();
    let applied = [1, 2].map(|rest| applies(lower.len().saturating_sub(rest)));
    lower.len() > 2 && !lower.as_bytes().is_sorted() && applied == [false; 2]
}

pub(super) fn is_letter(word: &str) -> bool {
    word.chars().count() == 1 && word.chars().all(char::is_alphabetic)
}

/// Returns whether the letters after an operand are a unit, as in `5 apples` or `5 cm`. Any word
/// counts as a unit, and so does any abbreviation in [`MEASURES`].
pub(super) fn is_unit(word: &str) -> bool {
    let lower = word.to_lowercase();
    let is_measure = |name| matches!(lower.strip_prefix(name), Some("" | "s" | "es"));
    match word {
        "AM" | "PM" => true,
        // `in` usually means set membership, as in `x in S`.
        "in" => false,
        _ => is_word(word) || MEASURES.split(' ').any(is_measure),
    }
}

/// Returns whether a word on its own is a text answer.
fn is_answer(word: &str) -> bool {
    let named = ["infinity", "infty", "sqrt"].contains(&word.to_lowercase().as_str());
    is_word(word)
        && !named
        && commands::symbol(word).is_none()
        && commands::function(word).is_none()
}

#[derive(Debug, PartialEq)]
pub(super) enum Meaning {
    Token(Token),
    Mathematics,
    /// Words, lower-cased and without spaces.
    Words(String),
}

/// Splits off a leading or trailing `and` or `or`, and classifies each part.
pub(super) fn meanings(text: &str) -> Vec<Meaning> {
    let text = text.replace("\\!", "").replace("\\,", " ");
    let text = text.replace(['~', '\n', '\t'], " ");
    let parts = regex!(r"(?is)^,?\s*(?:(and|or)\b[ ,]*)?(.*?)(?:[ ,]+(and|or))?$");
    let parts = parts.captures(text.trim());
    let part = |at| parts.as_ref().and_then(|parts| parts.get(at));
    let joins = |at| {
        let is_and = part(at)?.as_str().eq_ignore_ascii_case("and");
        Some(Meaning::Token(if is_and { Token::And } else { Token::Or }))
    };
    let middle = match text.trim() {
        // A lone comma is a list separator.
        "," => Some(Meaning::Mathematics),
        _ => meaning(part(2).map_or("", |middle| middle.as_str())),
    };
    [joins(1), middle, joins(3)].into_iter().flatten().collect()
}

/// Classifies words, or returns `None` if they are empty.
fn meaning(text: &str) -> Option<Meaning> {
    let stripped = text.trim().trim_end_matches(['.', ',', ';']).trim();
    let lower = stripped.to_lowercase();
    if lower.is_empty() {
        return text.contains([',', ';']).then_some(Meaning::Mathematics);
    }
    let token = match lower.as_str() {
        "percent" | "percentage" | "pct" | "%" | "\\%" | "percents" => Some(Token::Percent),
        "degree" | "degrees" | "deg" | "°" => Some(Token::Degree),
        "if" | "when" | "for" | "such that" | "provided" | "provided that" | "unless"
        | "otherwise" | "whenever" => Some(Token::Where(false)),
        "where" | "with" | "for all" | "for any" | "for every" | "for each" | "for some" => {
            Some(Token::Where(true))
        }
        _ => None,
    };
    if let Some(token) = token {
        return Some(Meaning::Token(token));
    }
    // Text that starts with a number, such as `5 cm`, is mathematics.
    let head = lower.split_whitespace().next().unwrap_or_default();
    let counts = regex!(r"^[-$\\]*[0-9][0-9.,/:%]*$").is_match(head);
    if counts || lower == ":" || is_mathematics(stripped) {
        return Some(Meaning::Mathematics);
    }
    let counts = |c: &char| !c.is_whitespace() && !"$\\{}()".contains(*c);
    let words: String = lower.chars().filter(counts).collect();
    (!words.is_empty()).then_some(Meaning::Words(words))
}

/// Returns whether the content of `\text{…}` is a number, or a list of numbers or letters.
fn is_mathematics(text: &str) -> bool {
    let listed = text.contains(',');
    let fits = |c: char| {
        c.is_ascii_digit() || " ,.+-/()%√π∞≤≥<>=×·^".contains(c) || listed && c.is_alphabetic()
    };
    let mut words = text.split(|c: char| !c.is_alphabetic());
    text.chars().all(fits)
        && words.all(|word| word.chars().count() < 2)
        && (listed || text.contains(|c: char| c.is_ascii_digit()))
}

/// Returns whether a text is prose, which is compared as words. It must contain only letters and
/// punctuation, and be a single word or have two words of two or more letters.
pub(super) fn is_prose(text: &str) -> bool {
    let proper = |c: char| c.is_alphabetic() || c.is_whitespace() || "'-,.’!?".contains(c);
    if !text.chars().all(proper) {
        return false;
    }
    let words = text
        .split(|c: char| !c.is_alphabetic())
        .filter(|word| !word.is_empty());
    let long = |word: &&str| {
        // Words in capitals are Roman numerals or names of line segments, as in `I, II and III`.
        word.chars().count() >= 2
            && word.chars().any(char::is_lowercase)
            && !["and", "or"].contains(&word.to_lowercase().as_str())
            && commands::function(word).is_none()
    };
    match words.clone().collect::<Vec<_>>().as_slice() {
        [one] if is_answer(one) => true,
        _ => words.filter(long).count() >= 2,
    }
}
