//! Matches the fixed text of a tool call, which has slots for names, ids and keys.

use regex::regex;

use crate::format::atoms;

// A slot is written as a character of Unicode's private use area, which no template contains.
pub(crate) const NAME: &str = "\u{e000}";
pub(crate) const ID: &str = "\u{e001}";
pub(crate) const KEY: &str = "\u{e002}";
const GAP: &str = "\u{e003}";

/// No slot is longer than this many characters, which bounds the time that backtracking takes.
const MAX_SLOT_CHARS: usize = 128;

/// Text that a chat template writes. Whitespace between its pieces is ignored when it is matched.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pattern {
    text: String,
    pieces: Vec<Piece>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    /// A marker, a word or a punctuation mark.
    Text(String),
    Slot(Slot),
}

impl Piece {
    fn new(text: &str) -> Self {
        Self::Slot(match text {
            NAME => Slot::Name,
            ID => Slot::Id,
            KEY => Slot::Key,
            GAP => Slot::Gap,
            number if number.bytes().all(|byte| byte.is_ascii_digit()) => Slot::Number,
            fixed => return Self::Text(fixed.to_owned()),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slot {
    Name,
    Id,
    Key,
    /// Templates count their calls, so any number may stand where they wrote one.
    Number,
    /// The rest of a header, which may be empty.
    Gap,
}

impl Slot {
    fn allows(self, character: char) -> bool {
        let is_word = character.is_alphanumeric() || "_-.".contains(character);
        match self {
            Self::Name => is_word || character == '/',
            Self::Id => is_word || character == ':',
            Self::Key => is_word || " $@#/".contains(character),
            Self::Number => character.is_ascii_digit(),
            Self::Gap => !"{\n".contains(character),
        }
    }
}

/// The texts that a match has found in the slots.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Captures<'a> {
    pub(crate) name: Option<&'a str>,
    pub(crate) id: Option<&'a str>,
    pub(crate) key: Option<&'a str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Matched<'a> {
    /// The pattern matches, and this text follows it.
    Whole(&'a str),
    /// The text ends before the pattern does.
    Partly,
    No,
}

impl Pattern {
    pub(crate) fn new(text: &str) -> Self {
        let mut pieces = Vec::new();
        for atom in atoms::split(text) {
            let atom = atom.as_str();
            let is_variable = |character: char| {
                character.is_ascii_digit() || [NAME, ID, KEY, GAP].concat().contains(character)
            };
            if !atom.contains(is_variable) {
                pieces.push(Piece::Text(atom.to_owned()));
                continue;
            }
            let parts = regex!(r"[A-Za-z][0-9A-Za-z_]*|[0-9]+|\S").find_iter(atom);
            pieces.extend(parts.map(|part| Piece::new(part.as_str())));
        }
        Self {
            text: text.to_owned(),
            pieces,
        }
    }

    /// Creates a pattern that allows any short text between two parts.
    pub(crate) fn with_gap(before: &str, after: &str) -> Self {
        Self::new(&[before, GAP, after].concat())
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    pub(crate) fn has_marker(&self) -> bool {
        atoms::markers(&self.text).next().is_some()
    }

    pub(crate) fn begins_with_slot(&self) -> bool {
        matches!(self.pieces.first(), Some(Piece::Slot(_)))
    }

    /// Returns the pattern's text with its slots filled.
    pub(crate) fn fill(&self, name: &str, id: &str) -> String {
        self.text.replace(NAME, name).replace(ID, id)
    }

    /// Matches the start of a text.
    pub(crate) fn match_start<'a>(
        &self,
        text: &'a str,
        captures: &mut Captures<'a>,
    ) -> Matched<'a> {
        match_pieces(&self.pieces, text, captures)
    }

    /// Returns the text after the pattern, if the text begins with all of it.
    pub(crate) fn skip<'a>(&self, text: &'a str, captures: &mut Captures<'a>) -> Option<&'a str> {
        match self.match_start(text, captures) {
            Matched::Whole(rest) => Some(rest),
            Matched::Partly | Matched::No => None,
        }
    }
}

fn match_pieces<'a>(pieces: &[Piece], text: &'a str, captures: &mut Captures<'a>) -> Matched<'a> {
    match pieces.split_first() {
        None => Matched::Whole(text),
        Some((Piece::Slot(slot), others)) => match_slot(*slot, others, text.trim_start(), captures),
        Some((Piece::Text(fixed), others)) => {
            let text = text.trim_start();
            match text.strip_prefix(fixed) {
                Some(rest) => match_pieces(others, rest, captures),
                None if fixed.starts_with(text) => Matched::Partly,
                None => Matched::No,
            }
        }
    }
}

/// Gives a slot the longest text after which the other pieces match. It never ends inside a word.
fn match_slot<'a>(
    slot: Slot,
    others: &[Piece],
    text: &'a str,
    captures: &mut Captures<'a>,
) -> Matched<'a> {
    if text.is_empty() {
        return Matched::Partly;
    }
    let allowed = text.chars().take_while(|&character| slot.allows(character));
    let longest: usize = allowed.take(MAX_SLOT_CHARS).map(char::len_utf8).sum();

    let mut result = Matched::No;
    let shortest = usize::from(slot != Slot::Gap);
    for end in (shortest..=longest).rev() {
        let Some((found, rest)) = text.split_at_checked(end) else {
            continue;
        };
        if found.ends_with(char::is_alphanumeric) && rest.starts_with(char::is_alphanumeric) {
            continue;
        }
        match match_pieces(others, rest, captures) {
            Matched::No => {}
            Matched::Partly => result = Matched::Partly,
            whole => {
                match slot {
                    Slot::Name => captures.name = Some(found),
                    Slot::Id => captures.id = Some(found),
                    Slot::Key => captures.key = Some(found.trim_end()),
                    Slot::Number | Slot::Gap => {}
                }
                return whole;
            }
        }
    }
    result
}
