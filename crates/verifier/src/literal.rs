//! Reads lists and objects that stand in a text: JSON, Python's literals, and mixtures of both, such as JSON with single
//! quotes. Tables have them in their cells, and models write them when they call functions.

use serde_json::{Map, Number, Value};

/// Values that are nested deeper aren't read.
const MAX_DEPTH: usize = 64;

/// What a writer does otherwise than Python.
#[derive(Debug)]
pub struct Style {
    /// Whether a quotation mark in front of this text ends a string.
    pub ends_string: fn(&str) -> bool,
    /// Whether a list or object ends before this text though its bracket is missing.
    pub ends_list: fn(&str) -> bool,
    /// Items may have only blanks between them, as numpy writes them.
    pub has_blanks: bool,
}

/// Python itself, and numpy.
pub const PYTHON: Style = Style {
    ends_string: |_| true,
    ends_list: |_| false,
    has_blanks: true,
};

/// The value that a text is, with nothing behind it.
pub fn read(text: &str, style: &'static Style) -> Option<Value> {
    let mut reader = Reader::new(text, style);
    let value = reader.value()?;
    reader.rest.trim().is_empty().then_some(value)
}

/// Reads one value after the other.
#[derive(Debug)]
pub struct Reader<'a> {
    /// What isn't read yet.
    pub rest: &'a str,
    style: &'static Style,
}

impl<'a> Reader<'a> {
    pub fn new(text: &'a str, style: &'static Style) -> Self {
        Self { rest: text, style }
    }

    pub fn value(&mut self) -> Option<Value> {
        self.nested(MAX_DEPTH)
    }

    fn nested(&mut self, depth: usize) -> Option<Value> {
        let depth = depth.checked_sub(1)?;
        if self.skip('{') {
            let mut fields = Map::new();
            self.items('}', |reader| {
                let name = match reader.string() {
                    Some(name) => reader.skip(':').then_some(name)?,
                    None => reader.name(':')?,
                };
                fields.insert(name, reader.nested(depth)?);
                Some(())
            })?;
            return Some(fields.into());
        }
        for (open, close) in [('[', ']'), ('(', ')')] {
            if self.skip(open) {
                let mut items = Vec::new();
                self.items(close, |reader| {
                    items.push(reader.nested(depth)?);
                    Some(())
                })?;
                return Some(items.into());
            }
        }
        if let Some(list) = self.rest.strip_prefix("array(") {
            self.rest = list;
            let list = self.nested(depth)?;
            // What follows is the type of its items.
            self.rest = self.rest.split_once(')')?.1;
            return Some(list);
        }
        if self.rest.starts_with(['"', '\'']) {
            return self.string().map(Value::String);
        }
        self.word()
    }

    /// Skips white space, and this character if it comes next.
    pub fn skip(&mut self, character: char) -> bool {
        self.rest = self.rest.trim_start();
        let remainder = self.rest.strip_prefix(character);
        self.rest = remainder.unwrap_or(self.rest);
        remainder.is_some()
    }

    /// Reads items up to the bracket that closes them. A comma may stand behind the last one.
    pub fn items(
        &mut self,
        close: char,
        mut item: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        loop {
            if self.skip(close) || (self.style.ends_list)(self.rest) {
                return Some(());
            }
            item(self)?;
            if !self.skip(',') && !self.style.has_blanks {
                let is_closed = self.skip(close) || (self.style.ends_list)(self.rest);
                return is_closed.then_some(());
            }
        }
    }

    /// Reads a name without quotation marks, and the sign behind it.
    pub fn name(&mut self, sign: char) -> Option<String> {
        let (name, remainder) = self.rest.split_once(sign)?;
        let name = name.trim();
        let is_name = |c: char| c.is_alphanumeric() || c == '_';
        self.rest = remainder;
        (!name.is_empty() && name.chars().all(is_name)).then(|| name.to_owned())
    }

    /// Reads a text in quotes of either kind.
    fn string(&mut self) -> Option<String> {
        self.rest = self.rest.trim_start();
        let mut characters = self.rest.chars();
        let quote = characters.next().filter(|c| ['"', '\''].contains(c))?;
        // In UTF-16, since JSON writes some characters as two escapes.
        let mut units = Vec::new();
        loop {
            let mut character = characters.next()?;
            if character == quote && (self.style.ends_string)(characters.as_str()) {
                break;
            }
            if character == '\\' {
                character = match characters.next()? {
                    'n' => '\n',
                    't' => '\t',
                    'r' => '\r',
                    'b' => '\u{8}',
                    'f' => '\u{c}',
                    kind @ ('u' | 'x') => {
                        let length = if kind == 'u' { 4 } else { 2 };
                        let (digits, remainder) = characters.as_str().split_at_checked(length)?;
                        units.push(u16::from_str_radix(digits, 16).ok()?);
                        characters = remainder.chars();
                        continue;
                    }
                    escaped @ ('"' | '\'' | '\\' | '/') => escaped,
                    // Python leaves other backslashes as they are.
                    other => {
                        units.push(u16::from(b'\\'));
                        other
                    }
                };
            }
            units.extend_from_slice(character.encode_utf16(&mut [0; 2]));
        }
        self.rest = characters.as_str();
        Some(String::from_utf16_lossy(&units))
    }

    /// Reads a number, or one of the words for true, false and nothing.
    fn word(&mut self) -> Option<Value> {
        let is_inside = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
        let end = self.rest.find(|c: char| !is_inside(c));
        let (word, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        match word {
            "true" | "True" => Some(true.into()),
            "false" | "False" => Some(false.into()),
            "null" | "None" | "nan" => Some(Value::Null),
            // numpy writes 4.0 as `4.`.
            number => serde_json::from_str::<Number>(number.trim_end_matches('.'))
                .ok()
                .map(Value::Number),
        }
    }
}
