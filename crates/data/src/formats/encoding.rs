//! Converts text that is neither UTF-8 nor UTF-16. The library detects its encoding, and a text that
//! gives it too little evidence is refused.

use std::{borrow::Cow, collections::BTreeSet, fmt};

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{Encoding, ISO_8859_2, WINDOWS_1250, WINDOWS_1251, WINDOWS_1252, WINDOWS_1254};
use serde::{Deserialize, Serialize};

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
}

impl fmt::Display for GuessedEncoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, word } = self;
        write!(
            f,
            "not UTF-8, so it is read as {name}, as in {word:?}; if that is wrong, set data.encoding, or save \
             the file as UTF-8"
        )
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
    on_guess: impl FnOnce(GuessedEncoding),
) -> Result<Vec<u8>, AmbiguousEncoding> {
    let words = words(bytes);
    let encoding = match legacy {
        LegacyEncoding::Named(encoding) => encoding,
        LegacyEncoding::Detected => detect(&words)?,
        LegacyEncoding::Guessed => detect(&words).unwrap_or_else(|doubt| doubt.usual),
        LegacyEncoding::Windows1252 | LegacyEncoding::Refused => WINDOWS_1252,
    };
    if legacy != LegacyEncoding::Named(encoding) {
        let high_bytes = |word: &&&[u8]| word.iter().filter(|byte| !byte.is_ascii()).count();
        let shown = words.iter().max_by_key(high_bytes).copied();
        on_guess(GuessedEncoding {
            name: encoding.name().to_owned(),
            word: read(encoding, shown.unwrap_or_default())
                .chars()
                .take(40)
                .collect(),
        });
    }

    // A concatenated file may have lines of UTF-8 too. Only those of a multi-byte encoding are valid by chance.
    let keeps_utf8 = encoding.is_single_byte()
        && matches!(legacy, LegacyEncoding::Detected | LegacyEncoding::Named(_));
    let is_unused = |c: char| ('\u{80}'..'\u{a0}').contains(&c);
    let mut text = Vec::with_capacity(bytes.len());
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        let is_kept = line.is_ascii() || keeps_utf8 && str::from_utf8(line).is_ok();
        match encoding.decode_without_bom_handling_and_without_replacement(line) {
            Some(read) if !is_kept && !read.contains(is_unused) => text.extend(read.as_bytes()),
            _ => text.extend(line),
        }
    }
    Ok(text)
}

fn read<'a>(encoding: &'static Encoding, bytes: &'a [u8]) -> Cow<'a, str> {
    encoding.decode_without_bom_handling(bytes).0
}

/// Returns the different words that aren't UTF-8. No encoding has these separators inside a character.
fn words(bytes: &[u8]) -> BTreeSet<&[u8]> {
    let mut words = BTreeSet::new();
    for word in bytes.split(|byte| *byte < b'0' || (b':'..b'@').contains(byte)) {
        if words.len() < MAX_WORDS && str::from_utf8(word).is_err() {
            words.insert(word);
        }
    }
    words
}

/// Returns the detector's guess if it has enough evidence, or else Excel's Windows-1252 if no word has two
/// readings.
fn detect(words: &BTreeSet<&[u8]>) -> Result<&'static Encoding, AmbiguousEncoding> {
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    for word in words {
        detector.feed(word, false);
        detector.feed(b" ", false);
    }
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
