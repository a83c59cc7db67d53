//! Diacritics distinguish words (`año` and `ano`), so answers are compared with them. The exception
//! is a capitalised name in Latin script, which is commonly written without them (`Sao Paulo`).

use std::borrow::Cow;

use regex::Captures;
use unicode_normalization_alignments::char::decompose_canonical;

use super::{MAX_WORDS, text};
use crate::pattern::patterns;

patterns! {
    /// Matches a word in Latin script, with its accents.
    /// Example: `São`.
    LATIN_WORD = r"[\p{Latin}\pM]+";

    /// Matches a text of capitalised Latin-script words, with short particles between them.
    /// Example: `Rio de Janeiro`.
    CAPITALISED_NAME = concat!(
        r"^(?:(?:[\p{Latin}&&\p{Lu}][\p{Latin}\pM]*|[a-z]{1,3})[ .,'&-]+)*",
        r"[\p{Latin}&&\p{Lu}][\p{Latin}\pM]*(?:-\p{Latin}+)?\.?$",
    );
}

/// Rewrites the words of a completion that differ from the name `reference` only by missing accents
/// in the name's own spelling. Nothing is rewritten if `reference` is not a name, or if the question
/// has both spellings and so tells them apart.
pub(super) fn in_name_spelling<'t>(
    completion: &'t str,
    reference: &str,
    question: &str,
) -> Cow<'t, str> {
    if completion.is_ascii() && reference.is_ascii() || !is_name(reference) {
        return Cow::Borrowed(completion);
    }
    let names: Vec<&str> = LATIN_WORD
        .find_iter(reference)
        .map(|m| m.as_str())
        .collect();
    let queried = LATIN_WORD
        .find_iter(question)
        .map(|m| m.as_str().to_lowercase());
    let queried: std::collections::HashSet<String> = queried.collect();
    let is_queried = |word: &str| queried.contains(&word.to_lowercase());
    LATIN_WORD.replace_all(completion, |found: &Captures<'_>| {
        let written = &found[0];
        // A dataset may omit the accents too, but only a spelling without any shows that it does.
        let name = names.iter().find(|name| {
            omits_accents(written, name) || reference.is_ascii() && omits_accents(name, written)
        });
        match name {
            Some(name) if !(is_queried(name) && is_queried(written)) => (*name).to_owned(),
            _ => written.to_owned(),
        }
    })
}

/// Returns whether a text consists of capitalised Latin-script words, with particles such as "de"
/// allowed before the last one.
fn is_name(text: &str) -> bool {
    text.split_whitespace().count() <= MAX_WORDS
        && text.contains(char::is_lowercase)
        && CAPITALISED_NAME.is_match(text)
}

/// Returns whether `written` is `word` with one or more accents left out, ignoring case.
fn omits_accents(written: &str, word: &str) -> bool {
    if word.is_ascii() {
        return false;
    }
    let mut letters = written.chars();
    let mut omits = false;
    for wanted in word.chars().filter(|c| !text::is_mark(*c)) {
        let Some(letter) = letters.next() else {
            return false;
        };
        if letter.to_lowercase().eq(wanted.to_lowercase()) {
            continue;
        }
        if !letter.eq_ignore_ascii_case(&base_letter(wanted)) {
            return false;
        }
        omits = true;
    }
    omits && letters.next().is_none()
}

fn base_letter(letter: char) -> char {
    let mut base = None;
    decompose_canonical(letter, |part| base = base.or(Some(part)));
    // Unicode doesn't decompose letters with a stroke, or the dotless i.
    match base.unwrap_or(letter) {
        'đ' | 'Đ' => 'd',
        'ł' | 'Ł' => 'l',
        'ø' | 'Ø' => 'o',
        'ı' => 'i',
        base => base,
    }
}
