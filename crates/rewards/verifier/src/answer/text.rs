//! Text normalization for comparing answers: Unicode digits and punctuation, LaTeX font commands,
//! and word splitting.

use std::borrow::Cow;

use regex::{Captures, Regex};
use unicode_normalization_alignments::{UnicodeNormalization as _, char::is_combining_mark};

use super::numerals;
use crate::{math::parse::raised_digit, pattern::patterns};

/// LaTeX commands that only affect typesetting. They are dropped, and their argument is kept.
const FONTS: &str = "text textbf textit textrm textnormal textsf texttt mbox hbox mathrm mathbf mathit \
    mathsf bf rm emph boldsymbol displaystyle left right";
const SPACES: [&str; 8] = [",", ";", ":", " ", ">", "quad", "qquad", "\n"];

/// The digit zero of each writing system that has its own digits, such as Arabic or Thai. The
/// digits 1 to 9 are the nine code points after each zero.
const ZEROS: &str = "٠۰߀०০੦૦୦௦౦೦൦๐໐༠၀០᠐０";
const FRACTIONS: &str = "½1/2 ⅓1/3 ⅔2/3 ¼1/4 ¾3/4 ⅛1/8";

/// Pairs of the present and past tense of irregular verbs.
const VERBS: &str = "win won, get got, sell sold, eat ate, come came, go went, buy bought, give gave, take took, \
    run ran, drive drove, break broke, fly flew, see saw, catch caught, write wrote, drink drank, lose lost, find found, \
    make made, keep kept, read read, pay paid, ride rode, swim swam, leave left";

/// A placeholder for the spaces inside a phrase such as `St. Louis`, so that the phrase's
/// punctuation isn't mistaken for the end of a sentence or an answer.
const JOINER: char = '\u{200d}';

patterns! {
    /// Matches the display and text variants of `\frac`.
    /// Example: `\dfrac`.
    STYLED_FRAC_COMMAND = r"\\[dt]frac";

    /// Matches a LaTeX arrow or dot, or captures the content of a superscript or subscript.
    /// Example: `H_{2}O`.
    LATEX_CONNECTIVE_OR_SCRIPT = r"\\(?:to|rightarrow|cdot)\b|[\^_]\{([^{}]*)\}";
}

/// Protects each match of `phrase` from being split, by replacing its whitespace with [`JOINER`].
pub(super) fn joined<'t>(text: &'t str, phrase: &Regex) -> Cow<'t, str> {
    let join = |found: &Captures<'_>| found[0].replace(char::is_whitespace, &JOINER.to_string());
    phrase.replace_all(text, join)
}

/// Returns whether the letter that ends at offset `end` is an initial in a name such as `J. Cole`
/// whose spaces [`joined`] has replaced.
pub(super) fn is_initial(text: &str, end: usize) -> bool {
    let rest = text.get(end..).and_then(|rest| rest.strip_prefix('.'));
    rest.is_some_and(|rest| rest.starts_with(JOINER))
}

/// Restores the spaces that [`joined`] replaced with [`JOINER`].
pub(super) fn restore_spaces(text: &str) -> String {
    text.replace(JOINER, " ")
}

pub(super) fn has_digit(text: &str) -> bool {
    text.contains(|c: char| c.is_ascii_digit())
}

/// Returns at most `characters` characters from the start of a text.
pub(super) fn head(text: &str, characters: usize) -> &str {
    let end = text.char_indices().nth(characters).map(|(at, _)| at);
    end.and_then(|end| text.get(..end)).unwrap_or(text)
}

/// Returns at most `characters + 1` characters from the end of a text.
pub(super) fn tail(text: &str, characters: usize) -> &str {
    let start = text.char_indices().nth_back(characters).map(|(at, _)| at);
    start.and_then(|start| text.get(start..)).unwrap_or(text)
}

/// Converts the digits and punctuation of all scripts to ASCII, and inserts a space where a
/// non-Latin letter touches a number, a Latin letter or a formula. For example, `答案是42。` becomes
/// `答案是 42. `. The result is in NFC, so that composed and decomposed spellings are equal.
pub(super) fn in_ascii(text: &str) -> Cow<'_, str> {
    if text.is_ascii() {
        return Cow::Borrowed(text);
    }
    let mut plain = String::with_capacity(text.len());
    let mut last = ' ';
    for (c, _) in text.nfc() {
        if let Some(fraction) = FRACTIONS.split(' ').find_map(|known| known.strip_prefix(c)) {
            let space = if last.is_ascii_digit() { " " } else { "" };
            plain.extend([space, fraction]);
            last = '/';
            continue;
        }
        let c = digit(c).unwrap_or(match c {
            '\u{3000}' | '\u{a0}' | '\u{202f}' | '\u{2009}' => ' ',
            '‘' | '’' => '\'',
            '“' | '”' | '「' | '」' | '『' | '』' => '"',
            '٫' => '.',
            '٬' => ',',
            '؟' => '？',
            '−' | '–' | '‒' | '﹣' => '-',
            c => c,
        });
        let starts = c.is_ascii_alphanumeric() || "$\\([-".contains(c);
        let ends = last.is_ascii_alphanumeric() || "$)%".contains(last);
        if is_foreign(last) && starts || ends && is_foreign(c) {
            plain.push(' ');
        }
        match c {
            '。' | '｡' | '।' | '॥' | '۔' | '։' | '።' | '။' | '។' => {
                plain.push_str(". ")
            }
            '、' | '،' | '—' => plain.push_str(", "),
            '！' => plain.push_str("! "),
            '？' => plain.push_str("? "),
            // Convert fullwidth characters, such as `Ａ`, to their ASCII equivalents.
            '\u{ff01}'..='\u{ff5e}' => plain.extend(char::from_u32(u32::from(c) - 0xfee0)),
            c => plain.push(c),
        }
        last = c;
    }
    Cow::Owned(plain)
}

/// Converts a digit of another script to ASCII.
fn digit(c: char) -> Option<char> {
    let value = |zero: char| u32::from(c).checked_sub(zero.into());
    let digit = ZEROS.chars().filter_map(value).find(|value| *value < 10)?;
    char::from_digit(digit, 10)
}

/// Returns whether `c` is a letter of a script that mathematical notation doesn't use.
fn is_foreign(c: char) -> bool {
    let is_letter = matches!(c, '\u{400}'..='\u{1dff}' | '\u{2e80}'..='\u{d7ff}' | '\u{20000}'..);
    is_letter && c.is_alphabetic()
}

/// Returns whether `c` belongs to a writing system in which spaces don't delimit words, because it
/// has no spaces (Chinese) or attaches particles to words (Korean).
pub(super) fn is_unspaced(c: char) -> bool {
    matches!(c, '\u{e00}'..='\u{eff}' | '\u{1000}'..='\u{109f}' | '\u{1780}'..='\u{17ff}')
        || c >= '\u{2e80}' && is_foreign(c)
}

/// Removes LaTeX font and spacing commands, and Markdown's bold markers.
pub(super) fn plain(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    // `braces` has one entry per open brace, which is true if the brace belongs to a font command
    // and must be dropped.
    let mut braces: Vec<bool> = Vec::new();
    let mut font = false;
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        let mut length = c.len_utf8();
        match c {
            '\\' => {
                let name = command_name(&rest[1..]);
                length += name.len();
                let known = name.trim_end_matches('*');
                if FONTS.split(' ').any(|font| font == known) {
                    font = known != "left" && known != "right" && known != "displaystyle";
                } else if SPACES.contains(&name) {
                    plain.push(' ');
                } else if matches!(name, "$" | "%" | "#" | "&") {
                    plain.push_str(name);
                } else if name != "!" {
                    plain.extend(["\\", name]);
                }
            }
            '{' if rest.starts_with("{,}") => {
                plain.push(',');
                length = 3;
            }
            '{' => {
                braces.push(font);
                if !font {
                    plain.push('{');
                }
            }
            '}' => {
                if braces.pop() != Some(true) {
                    plain.push('}');
                }
            }
            '~' | JOINER => plain.push(' '),
            // `**` is Markdown bold, unless it is a power, as in `x**2`.
            '*' if rest.starts_with("**") => {
                length = 2;
                let remainder = rest.get(2..).unwrap_or_default();
                if remainder.starts_with(|c: char| c.is_ascii_alphanumeric() || "(-".contains(c))
                    && plain.ends_with(|c: char| c.is_ascii_alphanumeric() || c == ')')
                {
                    plain.push_str("**");
                }
            }
            c => plain.push(c),
        }
        font &= c == '\\' || c.is_whitespace();
        rest = rest.get(length..).unwrap_or_default();
    }
    plain
}

/// Returns the command name after a backslash: a run of letters, or one other character.
pub(super) fn command_name(text: &str) -> &str {
    let letters = text.bytes().take_while(u8::is_ascii_alphabetic).count();
    head(text, letters.max(1))
}

/// Returns whether `c` is a combining mark that is part of a word's spelling, such as a Thai tone
/// mark. Variation selectors and keycaps only change how a symbol is drawn.
pub(super) fn is_mark(c: char) -> bool {
    is_combining_mark(c) && !matches!(c, '\u{fe00}'..='\u{fe0f}' | '\u{20e3}' | '\u{e0100}'..)
}

/// Folds case, so that `Straße` equals `STRASSE`. Accents are kept (see [`super::accents`]).
fn folded(text: &str) -> String {
    text.to_uppercase().to_lowercase()
}

/// Returns a normalized key that is equal for texts that differ only in formatting.
pub(super) fn key(text: &str) -> String {
    let mut key = String::with_capacity(text.len());
    let mut spaced = false;
    let plain = plain(text);
    for c in STYLED_FRAC_COMMAND.replace_all(&plain, r"\frac").chars() {
        if c.is_whitespace() || c == '$' {
            spaced = true;
            continue;
        }
        // Keep a space between digits, because `2 1/2` is not `21/2`.
        let parts = |c: char| c.is_ascii_digit();
        if spaced && parts(c) && key.ends_with(parts) {
            key.push(' ');
        }
        spaced = false;
        key.push(c);
    }
    folded(key.trim_end_matches(['.', ',', ';', ':']))
}

/// Splits a text into normalized words: lowercase, without articles, and with ordinals such as
/// `third` and `3rd` written as `3`. If `signs` is true, punctuation other than quotes is kept too,
/// which answers such as `{'a': 1}` or `C++` need.
pub(super) fn words(text: &str, signs: bool) -> Vec<String> {
    // Remove LaTeX connectives, and the braces of superscripts and subscripts.
    let mut words: Vec<String> = Vec::new();
    let mut last = ' ';
    for c in LATEX_CONNECTIVE_OR_SCRIPT.replace_all(text, " $1").chars() {
        if "'\"`$\\^_’".contains(c) {
            continue;
        }
        if is_mark(c)
            && let Some(word) = words.last_mut()
        {
            word.push(c);
            continue;
        }
        let c = raised_digit(c).unwrap_or(c);
        let continues = c.is_alphanumeric() == last.is_alphanumeric()
            && !last.is_whitespace()
            && !is_unspaced(c)
            && !is_unspaced(last);
        last = c;
        if c.is_whitespace() || c == JOINER || !c.is_alphanumeric() && !signs {
            last = ' ';
            continue;
        }
        match words.last_mut() {
            Some(word) if continues => word.push(c),
            _ => words.push(c.into()),
        }
    }
    // Punctuation that ends the sentence is not part of the last word.
    if let Some(end) = words.last_mut() {
        end.truncate(end.trim_end_matches(['.', ',', ';', ':', '!', '?']).len());
    }
    words.retain(|word| !word.is_empty());
    // A capital `A` is not treated as an article, because it may be a name.
    let is_article = |word: &String| ["the", "The", "a", "an", "An"].contains(&word.as_str());
    if !signs && !words.iter().all(is_article) {
        words.retain(|word| !is_article(word));
    }
    for word in &mut words {
        *word = folded(word);
        if let Some(number) = numerals::single(word) {
            *word = number.to_string();
        }
    }
    words
}

/// Returns whether two words are inflections of one verb, such as `fail` and `failed`, or `win` and
/// `won`.
pub(super) fn is_same_verb(one: &str, other: &str) -> bool {
    let starts = |one: &str, other: &str| one.len() > 2 && other.starts_with(head(one, 4));
    let forms = |pair: &str| pair.split(' ').all(|form| [one, other].contains(&form));
    one == other || starts(one, other) || starts(other, one) || VERBS.split(", ").any(forms)
}

/// Returns whether a word looks like the past tense of a verb. `left` and `squared` don't count,
/// because they usually end a quantity.
pub(super) fn is_past_tense(word: &str) -> bool {
    let is_irregular = VERBS
        .split(", ")
        .any(|pair| pair.split(' ').nth(1) == Some(word));
    let is_regular = word.len() > 3 && word.ends_with("ed");
    (is_regular || is_irregular) && !["left", "squared", "cubed"].contains(&word)
}

/// Returns the words before and after each occurrence of a phrase. Word boundaries within the
/// phrase are ignored, so `B, A, D, C` contains `ADC`.
pub(super) fn places<'w>(
    words: &'w [String],
    phrase: &str,
) -> impl Iterator<Item = (&'w [String], &'w [String])> {
    (0..words.len()).filter_map(move |start| {
        let (before, from) = words.split_at(start);
        Some((before, from.get(phrase_length(from, phrase)?..)?))
    })
}

/// Returns how many of the leading `words`, when concatenated, equal `phrase`. Returns `None` if no
/// number of them does.
pub(super) fn phrase_length(words: &[String], phrase: &str) -> Option<usize> {
    let mut rest = phrase;
    let last = words.iter().position(|word| {
        // On a mismatch, `rest` becomes a NUL character, which no word matches, so the search
        // fails.
        rest = rest.strip_prefix(word.as_str()).unwrap_or("\0");
        rest.is_empty() || rest == "\0"
    })?;
    rest.is_empty().then_some(last + 1)
}
