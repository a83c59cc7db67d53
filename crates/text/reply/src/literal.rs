//! Parses lists and objects in JSON, in Python syntax, or in a mixture such as JSON with single
//! quotes. They occur in table cells and in tool calls.

use serde_json::{Map, Number, Value};

/// Values that are nested more deeply than this are rejected.
const MAX_DEPTH: usize = 64;

/// Describes how a dialect deviates from Python's literal syntax.
#[derive(Debug)]
pub struct LiteralStyle {
    /// Given the text after a quote character, returns whether that quote closes the string.
    pub ends_string: fn(&str) -> bool,
    /// Given the remaining text, returns whether a list or object ends here even though its closing
    /// bracket is missing.
    pub ends_list: fn(&str) -> bool,
    /// True if items may be separated by whitespace without commas, as in NumPy's `[1 2 3]`.
    pub has_blanks: bool,
}

/// The syntax of Python and NumPy.
pub const PYTHON: LiteralStyle = LiteralStyle {
    ends_string: |_| true,
    ends_list: |_| false,
    has_blanks: true,
};

/// Parses a text that consists of exactly one value.
pub fn read(text: &str, style: &'static LiteralStyle) -> Option<Value> {
    let mut reader = LiteralReader::new(text, style);
    let value = reader.value()?;
    reader.rest.trim().is_empty().then_some(value)
}

/// Parses consecutive values from a text.
#[derive(Debug)]
pub struct LiteralReader<'a> {
    /// The input that has not been parsed yet.
    pub rest: &'a str,
    style: &'static LiteralStyle,
    /// A marker that encloses strings which have no escapes, such as Gemma 4's `<|"|>`.
    quote: Option<&'a str>,
}

impl<'a> LiteralReader<'a> {
    pub fn new(text: &'a str, style: &'static LiteralStyle) -> Self {
        Self {
            rest: text,
            style,
            quote: None,
        }
    }

    pub(crate) fn with_quote(self, quote: Option<&'a str>) -> Self {
        Self { quote, ..self }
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
            // Skip the array's `dtype`.
            self.rest = self.rest.split_once(')')?.1;
            return Some(list);
        }
        let is_marked = self.quote.is_some_and(|quote| self.rest.starts_with(quote));
        if is_marked || self.rest.starts_with(['"', '\'']) {
            return self.string().map(Value::String);
        }
        self.word()
    }

    /// Skips whitespace, and then consumes `character` if it comes next. Returns whether
    /// `character` was consumed.
    pub fn skip(&mut self, character: char) -> bool {
        self.rest = self.rest.trim_start();
        let remainder = self.rest.strip_prefix(character);
        self.rest = remainder.unwrap_or(self.rest);
        remainder.is_some()
    }

    /// Parses items up to the closing bracket. A trailing comma is allowed.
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

    /// Parses an unquoted name and the separator `sign` after it.
    pub fn name(&mut self, sign: char) -> Option<String> {
        let (name, remainder) = self.rest.split_once(sign)?;
        let name = name.trim();
        let is_name = |c: char| c.is_alphanumeric() || c == '_';
        self.rest = remainder;
        (!name.is_empty() && name.chars().all(is_name)).then(|| name.to_owned())
    }

    /// Parses a string in single or double quotes.
    fn string(&mut self) -> Option<String> {
        self.rest = self.rest.trim_start();
        if let Some(quote) = self.quote
            && let Some(inside) = self.rest.strip_prefix(quote)
        {
            let (string, rest) = inside.split_once(quote)?;
            self.rest = rest;
            return Some(string.to_owned());
        }

        let mut characters = self.rest.chars();
        let quote = characters.next().filter(|c| ['"', '\''].contains(c))?;
        // Collect UTF-16 code units, because JSON escapes some characters as surrogate pairs.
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
                    // As in Python, a backslash that starts no known escape sequence is kept.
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

    /// Parses a number, a boolean or a null value.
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
