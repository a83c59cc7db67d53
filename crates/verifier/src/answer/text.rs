//! Text in the form in which answers are compared: characters of every script, LaTeX without its fonts,
//! words.

use std::borrow::Cow;

use regex::{Captures, Regex, regex};

use super::numerals;
use crate::math::parse::raised_digit;

/// Commands that only set type; the group behind one is read as if it stood alone.
const FONTS: &str = "text textbf textit textrm textnormal textsf texttt mbox hbox mathrm mathbf mathit \
    mathsf bf rm emph boldsymbol displaystyle left right";
const SPACES: [&str; 8] = [",", ";", ":", " ", ">", "quad", "qquad", "\n"];

/// The zero of every script that has digits of its own; the other nine follow it.
const ZEROS: &str = "٠۰߀०০੦૦୦௦౦೦൦๐໐༠၀០᠐０";
const FRACTIONS: &str = "½1/2 ⅓1/3 ⅔2/3 ¼1/4 ¾3/4 ⅛1/8";

/// Letters, each followed by itself with accents.
const ACCENTS: &str =
    "aàáâãäåāăą cçćč dďđ eèéêëēėęě gğ iìíîïī lł nñńň oòóôõöøōő rř sśšş tťţ uùúûüūůű yýÿ zźżž";

/// Verbs whose past begins otherwise.
const VERBS: &str = "win won, get got, sell sold, eat ate, come came, go went, buy bought, give gave, take took, \
    run ran, drive drove, break broke, fly flew, see saw, catch caught, write wrote, drink drank, lose lost, find found, \
    make made, keep kept, read read, pay paid, ride rode, swim swam, leave left";

/// Stands in place of the spaces in a phrase that is one piece: what ends a sentence or an answer ends none in it.
const JOINER: char = '\u{200d}';

/// The text with each match of a pattern in one piece.
pub(super) fn joined<'t>(text: &'t str, phrase: &Regex) -> Cow<'t, str> {
    let join = |found: &Captures<'_>| found[0].replace(char::is_whitespace, &JOINER.to_string());
    phrase.replace_all(text, join)
}

/// Whether the letter that ends at a place is joined to a name.
pub(super) fn is_initial(text: &str, end: usize) -> bool {
    let rest = text.get(end..).and_then(|rest| rest.strip_prefix('.'));
    rest.is_some_and(|rest| rest.starts_with(JOINER))
}

/// A piece of text as it was before [`joined`].
pub(super) fn parted(text: &str) -> String {
    text.replace(JOINER, " ")
}

pub(super) fn has_digit(text: &str) -> bool {
    text.contains(|c: char| c.is_ascii_digit())
}

/// At most so many characters from the start of a text.
pub(super) fn head(text: &str, characters: usize) -> &str {
    let end = text.char_indices().nth(characters).map(|(at, _)| at);
    end.and_then(|end| text.get(..end)).unwrap_or(text)
}

/// The end of a text: so many characters, and the one before them.
pub(super) fn tail(text: &str, characters: usize) -> &str {
    let start = text.char_indices().nth_back(characters).map(|(at, _)| at);
    start.and_then(|start| text.get(start..)).unwrap_or(text)
}

/// The text with the digits and punctuation of every script as English has them, and with a space where
/// another alphabet touches a number, a Latin letter or a formula: `答案是 42. ` for `答案是42。`.
pub(super) fn in_ascii(text: &str) -> Cow<'_, str> {
    if text.is_ascii() {
        return Cow::Borrowed(text);
    }
    let mut plain = String::with_capacity(text.len());
    let mut last = ' ';
    for c in text.chars() {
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
            // The wide forms of ASCII.
            '\u{ff01}'..='\u{ff5e}' => plain.extend(char::from_u32(u32::from(c) - 0xfee0)),
            c => plain.push(c),
        }
        last = c;
    }
    Cow::Owned(plain)
}

/// The ASCII digit for a digit of another script.
fn digit(c: char) -> Option<char> {
    let value = |zero: char| u32::from(c).checked_sub(zero.into());
    let digit = ZEROS.chars().filter_map(value).find(|value| *value < 10)?;
    char::from_digit(digit, 10)
}

/// A letter of an alphabet that mathematics does not use.
fn is_foreign(c: char) -> bool {
    let is_letter = matches!(c, '\u{400}'..='\u{1dff}' | '\u{2e80}'..='\u{d7ff}' | '\u{20000}'..);
    is_letter && c.is_alphabetic()
}

/// Whether a letter is of a script that sets no spaces between words, or joins particles to them.
pub(super) fn is_unspaced(c: char) -> bool {
    matches!(c, '\u{e00}'..='\u{eff}' | '\u{1000}'..='\u{109f}' | '\u{1780}'..='\u{17ff}')
        || c >= '\u{2e80}' && is_foreign(c)
}

/// The text without fonts, spacing commands, dollar signs around formulas and Markdown's stars.
pub(super) fn plain(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    // Open braces: whether they are a font's, to be left out.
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
            // Bold type, unless it raises to a power: `x**2`.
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

/// The name of the command that follows a backslash: letters, or one other character.
pub(super) fn command_name(text: &str) -> &str {
    let letters = text.bytes().take_while(u8::is_ascii_alphabetic).count();
    head(text, letters.max(1))
}

/// A text whatever its case and accents: `Straße` and `STRASSE` are the same, as are `Zürich` and `Zurich`.
fn folded(text: &str) -> String {
    let folded = text.to_uppercase().to_lowercase();
    if folded.is_ascii() {
        return folded;
    }
    let bare = |c: char| {
        let accented = ACCENTS.split(' ').find(|letters| letters.contains(c));
        accented.map_or(Some(c), |letters| letters.chars().next())
    };
    folded.chars().filter_map(bare).collect()
}

/// What is the same for two texts that differ in layout alone.
pub(super) fn key(text: &str) -> String {
    let mut key = String::with_capacity(text.len());
    let mut spaced = false;
    let plain = plain(text);
    for c in regex!(r"\\[dt]frac").replace_all(&plain, r"\frac").chars() {
        if c.is_whitespace() || c == '$' {
            spaced = true;
            continue;
        }
        // `2 1/2` is not `21/2`, nor `a b` of words `ab`.
        let parts = |c: char| c.is_ascii_digit();
        if spaced && parts(c) && key.ends_with(parts) {
            key.push(' ');
        }
        spaced = false;
        key.push(c);
    }
    folded(key.trim_end_matches(['.', ',', ';', ':']))
}

/// The words of a text as they are compared: in lower case, without articles, `third` and `3rd` as 3. With
/// `signs` what stands between them counts too, but for quotes: `{'a': 1}`, `C++`.
pub(super) fn words(text: &str, signs: bool) -> Vec<String> {
    // LaTeX between words, and the braces of what is raised or lowered.
    let between = regex!(r"\\(?:to|rightarrow|cdot)\b|[\^_]\{([^{}]*)\}");
    let mut words: Vec<String> = Vec::new();
    let mut last = ' ';
    for c in between.replace_all(text, " $1").chars() {
        if "'\"`$\\^_’".contains(c) {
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
        match words.last_mut().filter(|_| continues) {
            Some(word) => word.push(c),
            None => words.push(c.into()),
        }
    }
    // What ends a sentence is no sign of the last word's.
    if let Some(end) = words.last_mut() {
        end.truncate(end.trim_end_matches(['.', ',', ';', ':', '!', '?']).len());
    }
    words.retain(|word| !word.is_empty());
    // An `A` is a name, unless a sentence begins with it.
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

/// Whether two words are forms of one: `fail` and `failed`, `win` and `won`.
pub(super) fn is_same_verb(one: &str, other: &str) -> bool {
    let starts = |one: &str, other: &str| one.len() > 2 && other.starts_with(head(one, 4));
    let forms = |pair: &str| pair.split(' ').all(|form| [one, other].contains(&form));
    one == other || starts(one, other) || starts(other, one) || VERBS.split(", ").any(forms)
}

/// Where a phrase stands in words, which may be divided otherwise: `B, A, D, C` has `ADC`. The words before
/// it and behind it, of each place.
pub(super) fn places<'w>(
    words: &'w [String],
    phrase: &str,
) -> impl Iterator<Item = (&'w [String], &'w [String])> {
    (0..words.len()).filter_map(move |start| {
        let (before, from) = words.split_at(start);
        Some((before, from.get(phrase_length(from, phrase)?..)?))
    })
}

/// How many words a phrase has that a text begins with.
pub(super) fn phrase_length(words: &[String], phrase: &str) -> Option<usize> {
    let mut rest = phrase;
    let last = words.iter().position(|word| {
        // Nothing begins with a word that does not fit.
        rest = rest.strip_prefix(word.as_str()).unwrap_or("\0");
        rest.is_empty() || rest == "\0"
    })?;
    rest.is_empty().then_some(last + 1)
}
