//! Converts text that is neither UTF-8 nor UTF-16. The library detects its encoding, and a text that
//! gives it too little evidence is refused.

use std::{borrow::Cow, collections::BTreeSet, fmt};

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{
    Encoding, ISO_8859_2, UTF_8, WINDOWS_1250, WINDOWS_1251, WINDOWS_1252, WINDOWS_1254,
};
use serde::{Deserialize, Serialize};

use super::text::BUFFER;
use crate::options::LegacyEncoding;

/// The detector is trusted if its guess rests on this many different letters, or on this many words.
const MIN_LETTERS: usize = 3;
const MIN_WORDS: usize = 10;
/// The detector is slow, and this many different words are plenty.
const MAX_WORDS: usize = 20_000;

/// An encoding that no config has named, with a word as it is read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuessedEncoding {
    pub name: String,
    word: String,
    /// A word of the first line that is also valid UTF-8, as it is read and as it would be in UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) twofold_line: Option<[String; 2]>,
}

impl fmt::Display for GuessedEncoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, word, .. } = self;
        write!(
            f,
            "not UTF-8, so it is read as {name}, as in {word:?}; if that is wrong, set data.encoding, or save \
             the file as UTF-8"
        )?;
        if let Some([read, utf8]) = &self.twofold_line {
            write!(
                f,
                ". It may mix two encodings: {read:?} would be {utf8:?} in UTF-8"
            )?;
        }
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "it isn't UTF-8, and has too few letters to tell its encoding: a word is {:?} in {}, and {:?} in {}. Name \
     the encoding in data.encoding (--encoding of `tina init`), or save the file as UTF-8",
    read(.usual, .word), .usual.name(), read(.other, .word), .other.name()
)]
pub(super) struct AmbiguousEncoding {
    word: Vec<u8>,
    /// The one that Excel would have saved.
    usual: &'static Encoding,
    other: &'static Encoding,
}

/// Converts text to UTF-8. A line that is invalid in its encoding stays as it is, for the parser to report.
pub(super) fn convert(
    bytes: &[u8],
    legacy: LegacyEncoding,
    is_mostly_utf8: bool,
    on_guess: impl FnOnce(GuessedEncoding),
) -> Result<Vec<u8>, AmbiguousEncoding> {
    let words = words(bytes);
    let encoding = match legacy {
        LegacyEncoding::Named(encoding) | LegacyEncoding::Fallback(encoding) => encoding,
        LegacyEncoding::Detected => detect(&words)?,
        LegacyEncoding::Guessed => guess(&bytes[..bytes.len().min(2 * BUFFER)]),
        LegacyEncoding::Windows1252 | LegacyEncoding::Refused => WINDOWS_1252,
    };
    let is_named = matches!(
        legacy,
        LegacyEncoding::Named(_) | LegacyEncoding::Fallback(_)
    );
    if !is_named || is_mostly_utf8 {
        on_guess(GuessedEncoding::new(encoding, bytes, &words));
    }

    let is_unused = |c: char| ('\u{80}'..'\u{a0}').contains(&c);
    let mut text = Vec::with_capacity(bytes.len());
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        match encoding.decode_without_bom_handling_and_without_replacement(line) {
            Some(read) if !line.is_ascii() && !read.contains(is_unused) => {
                text.extend(read.as_bytes())
            }
            _ => text.extend(line),
        }
    }
    Ok(text)
}

impl GuessedEncoding {
    fn new(encoding: &'static Encoding, bytes: &[u8], words: &BTreeSet<&[u8]>) -> Self {
        // A wrong guess shows best in a word that the most alike encodings read differently.
        let doubt = |word: &&&[u8]| {
            let high_bytes = word.iter().filter(|byte| !byte.is_ascii()).count();
            (
                read(WINDOWS_1250, word) != read(WINDOWS_1252, word),
                high_bytes,
            )
        };
        let word = words.iter().max_by_key(doubt).copied().unwrap_or_default();
        let shown = |encoding: &'static Encoding, bytes: &[u8]| {
            String::from_iter(read(encoding, bytes).chars().take(40))
        };

        // Nothing tells a line that is valid by chance from one that was appended from a file of UTF-8.
        let mut lines = bytes.split(|byte| *byte == b'\n');
        let line = lines.find(|line| !line.is_ascii() && str::from_utf8(line).is_ok());
        let part = line.and_then(|line| line.split(is_separator).find(|word| !word.is_ascii()));
        Self {
            name: encoding.name().to_owned(),
            word: shown(encoding, word),
            twofold_line: part.map(|part| [shown(encoding, part), shown(UTF_8, part)]),
        }
    }
}

fn read<'a>(encoding: &'static Encoding, bytes: &'a [u8]) -> Cow<'a, str> {
    encoding.decode_without_bom_handling(bytes).0
}

/// No encoding has these separators inside a character.
fn is_separator(byte: &u8) -> bool {
    *byte < b'0' || (b':'..b'@').contains(byte)
}

/// Returns the different words that aren't UTF-8.
fn words(bytes: &[u8]) -> BTreeSet<&[u8]> {
    let mut words = BTreeSet::new();
    for word in bytes.split(is_separator) {
        if words.len() < MAX_WORDS && str::from_utf8(word).is_err() {
            words.insert(word);
        }
    }
    words
}

fn is_telling(text: &[u8]) -> bool {
    BTreeSet::from_iter(text.iter().filter(|byte| !byte.is_ascii())).len() >= MIN_LETTERS
}

/// Returns the words that have a letter beyond ASCII in Windows-1252.
fn accented_words(text: &[u8]) -> Vec<u8> {
    let is_letter = |byte: &u8| *byte >= 0xc0 && char::from(*byte).is_alphabetic();
    let words = text.split_inclusive(|byte| *byte < b'0');
    Vec::from_iter(words.filter(|word| word.iter().any(is_letter))).concat()
}

/// Guesses without ever refusing, as stored runs did. The detector takes `£m` for Polish and `naïve` for
/// Latvian, so a text with few accents gets the hint that it is Western.
fn guess(text: &[u8]) -> &'static Encoding {
    if !is_telling(text) {
        return WINDOWS_1252;
    }
    let accented = accented_words(text);
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    if !is_telling(&accented) {
        detector.feed(text, false);
        return detector.guess(Some(b"uk"), Utf8Detection::Deny);
    }
    detector.feed(&accented, false);
    detector.guess(None, Utf8Detection::Deny)
}

/// Returns the detector's guess if it has enough evidence, or else Excel's Windows-1252 if no word has two
/// readings.
fn detect(words: &BTreeSet<&[u8]>) -> Result<&'static Encoding, AmbiguousEncoding> {
    let text = Vec::from_iter(words.iter().flat_map(|word| [*word, b" "])).concat();
    if is_telling(&text) && !is_telling(&accented_words(&text)) && guess(&text) == WINDOWS_1252 {
        // A symbol may belong to a unit, as in `cm³`, but not to a longer word, as in `Ma³gosia`.
        // Only the `¿` of Spanish starts one.
        let is_symbol = |byte: &u8| (0xa1..0xc0).contains(byte);
        for word in words.iter().flat_map(|word| word.split(u8::is_ascii_digit)) {
            let letters = word
                .iter()
                .filter(|byte| byte.is_ascii_alphabetic())
                .count();
            if letters >= MIN_LETTERS && !word.starts_with(b"\xbf") && word.iter().any(is_symbol) {
                check_one_reading(&[word], WINDOWS_1252, WINDOWS_1250, WINDOWS_1250)?;
            }
        }
        return Ok(WINDOWS_1252);
    }

    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(&text, false);
    let guess = detector.guess(None, Utf8Detection::Deny);

    // A symbol among digits, as in `£5`, is no word, and what is the same in Windows-1252 is no evidence.
    let parts = words.iter().flat_map(|word| word.split(u8::is_ascii_digit));
    let mut evidence = Vec::from_iter(parts.filter(|word| !word.is_ascii()));
    let words = Vec::from_iter(evidence.iter().copied().filter(|word| word.len() > 1));
    let is_evidence =
        |bytes: &[u8]| guess == WINDOWS_1252 || read(guess, bytes) != read(WINDOWS_1252, bytes);
    evidence.retain(|word| guess == WINDOWS_1252 || word.len() > 1 && is_evidence(word));
    let mut letters = BTreeSet::from_iter(evidence.concat());
    letters.retain(|byte| !byte.is_ascii() && is_evidence(&[*byte]));

    if letters.len() < MIN_LETTERS && evidence.len() < MIN_WORDS {
        for word in words {
            // A word doesn't mix Cyrillic and Latin letters.
            let others = if word.iter().any(u8::is_ascii) {
                &[WINDOWS_1250, WINDOWS_1254][..]
            } else {
                &[WINDOWS_1251]
            };
            for other in others {
                check_one_reading(&[word], WINDOWS_1252, other, other)?;
            }
        }
        return Ok(WINDOWS_1252);
    }
    // These two encodings of the same languages differ in only a few letters.
    if guess == ISO_8859_2 {
        check_one_reading(&words, WINDOWS_1250, guess, WINDOWS_1250)?;
    }
    Ok(guess)
}

/// Fails if the two encodings read some words differently, and `rival` has letters wherever they do.
fn check_one_reading(
    words: &[&[u8]],
    usual: &'static Encoding,
    other: &'static Encoding,
    rival: &'static Encoding,
) -> Result<(), AmbiguousEncoding> {
    let differs = |bytes: &[u8]| read(usual, bytes) != read(other, bytes);
    let is_letter = |byte: &[u8]| read(rival, byte).chars().all(char::is_alphabetic);
    let mut bytes = words.iter().flat_map(|word| word.chunks(1));
    match words.iter().find(|word| differs(word)) {
        Some(word) if bytes.all(|byte| !differs(byte) || is_letter(byte)) => {
            let word = word.to_vec();
            Err(AmbiguousEncoding { word, usual, other })
        }
        _ => Ok(()),
    }
}
