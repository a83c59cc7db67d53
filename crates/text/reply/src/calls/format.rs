//! Reads tool calls in the format that was derived from the model's chat template.
//!
//! Calls are written as `head arguments tail`, then `next_head arguments tail` for each further
//! call, and then `end`.

use serde_json::{Map, Value};

use super::{
    ParsedToolCall, first_mark, literal,
    pattern::{Captures, ID, Matched, NAME, Pattern},
    reader::{self, ToolCallParser},
};
use crate::format::atoms;

/// How a chat template writes tool calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallFormat {
    /// The texts that may precede the first call's arguments. A reply begins with the first.
    pub(crate) heads: Vec<Pattern>,
    pub(crate) arguments: Arguments,
    /// The text after the arguments that still has the call's name or id.
    pub(crate) tail: Pattern,
    /// This is `None` if the template writes only one call in a reply.
    pub(crate) next_head: Option<Pattern>,
    pub(crate) end: Pattern,
    /// Another head with which a model may begin a reply, although its template never does.
    pub(crate) reordered_head: Option<Pattern>,
    /// Whether the reader of common syntaxes knows this format too. It then has precedence, because
    /// it also knows the mistakes that models make in it.
    pub(crate) is_common: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Arguments {
    Json,
    Delimited(DelimitedArguments),
}

/// Arguments that are written one by one, as in `key="value"` or `<arg name="key">value</arg>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DelimitedArguments {
    /// They are tried in order. A longer opening text comes before one that may be its prefix.
    pub(crate) formats: Vec<ArgumentFormat>,
    pub(crate) separator: Pattern,
    /// The marker that encloses strings in place of quotation marks.
    pub(crate) quote: Option<String>,
}

/// The text around a value, which includes its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ArgumentFormat {
    pub(super) open: Pattern,
    pub(super) close: Pattern,
    pub(super) syntax: ValueSyntax,
    /// The types of JSON Schema whose values the template writes in this way.
    pub(super) kinds: Vec<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueSyntax {
    /// A string without quotes or escapes.
    Text,
    /// A JSON or Python literal.
    Literal,
    /// Either of those, so that only the tool's schema tells `1` from `"1"`.
    Untyped,
}

impl ArgumentFormat {
    pub(crate) fn new(open: &str, close: &str, syntax: ValueSyntax) -> Self {
        Self {
            open: Pattern::new(open),
            close: Pattern::new(close),
            syntax,
            kinds: Vec::new(),
        }
    }

    pub(crate) fn for_kind(mut self, kind: &'static str) -> Self {
        self.kinds.push(kind);
        self
    }

    /// Removes from a value the whitespace that the template puts around every value.
    fn trim<'a>(&self, value: &'a str) -> &'a str {
        let (open, close) = (self.open.as_str(), self.close.as_str());
        let before = &open[open.trim_end().len()..];
        let after = &close[..close.len() - close.trim_start().len()];
        let value = value.strip_prefix(before).unwrap_or(value);
        value.strip_suffix(after).unwrap_or(value)
    }
}

impl DelimitedArguments {
    pub(crate) fn add(&mut self, format: ArgumentFormat) {
        let is_same = |other: &&mut ArgumentFormat| {
            atoms::are_equal(other.open.as_str(), format.open.as_str())
                && atoms::are_equal(other.close.as_str(), format.close.as_str())
        };
        match self.formats.iter_mut().find(is_same) {
            Some(same) => same.kinds.extend(format.kinds),
            None => self.formats.push(format),
        }
        self.formats
            .sort_by_key(|format| usize::MAX - format.open.as_str().trim().len());
    }
}

impl CallFormat {
    /// Returns whether a call says which function it is for, by its name or within its id.
    pub(crate) fn identifies_function(&self) -> bool {
        self.writes_name() || self.has_slot(ID)
    }

    pub(super) fn writes_name(&self) -> bool {
        self.has_slot(NAME)
    }

    fn has_slot(&self, slot: &str) -> bool {
        let mut patterns = self.heads.iter().chain([&self.tail]);
        patterns.any(|pattern| pattern.as_str().contains(slot))
    }

    pub(crate) fn contains(&self, token: &str) -> bool {
        let mut patterns: Vec<&Pattern> = self.heads.iter().chain(&self.next_head).collect();
        patterns.extend([&self.tail, &self.end]);
        if let Arguments::Delimited(arguments) = &self.arguments {
            patterns.push(&arguments.separator);
            for format in &arguments.formats {
                patterns.extend([&format.open, &format.close]);
            }
        }
        patterns
            .iter()
            .any(|pattern| pattern.as_str().contains(token))
    }

    /// Returns the offset of the first place at which a call begins, or may yet begin if the text
    /// goes on. `begins` is true if `text` starts at the beginning of the answer.
    pub(super) fn earliest_start(&self, text: &str, begins: bool) -> usize {
        let mut starts = self.starts(text, begins);
        let found = starts.find(|(at, head)| {
            head.match_start(&text[*at..], &mut Captures::default()) != Matched::No
        });
        found.map_or(text.len(), |(at, _)| at)
    }

    /// Parses the calls with which a text ends, and returns them with the offset of the first.
    pub(super) fn parse(
        &self,
        text: &str,
        tools: &[Value],
    ) -> Option<(usize, Vec<ParsedToolCall>)> {
        let (start, head) = self.first_head(text, true)?;
        if self.has_stray_call(&text[..start]) {
            return None;
        }

        let mut calls = Vec::new();
        let mut rest = self.read_calls(head, &text[start..], tools, &mut calls)?;
        // Models write text between calls, and repeat the head that the template writes only once.
        while let Some((at, head)) = self.first_head(rest, false) {
            rest = self.read_calls(head, &rest[at..], tools, &mut calls)?;
        }

        // Without a marker, JSON or Python is a call only if it is the whole reply and names a tool.
        let is_known = |call: &ParsedToolCall| reader::find(tools, &call.name).is_some();
        let is_call = head.has_marker() || rest.trim().is_empty() && calls.iter().all(is_known);
        (is_call && !self.has_stray_call(rest)).then_some((start, calls))
    }

    /// Returns whether a text that has no well-formed call has the beginning of one.
    fn has_stray_call(&self, text: &str) -> bool {
        let head = self.heads.first().map_or("", Pattern::as_str).trim_start();
        let opening = atoms::markers(head).next();
        let opening = opening.filter(|marker| marker.start() == 0);
        first_mark(text).is_some() || opening.is_some_and(|marker| text.contains(marker.as_str()))
    }

    fn first_head(&self, text: &str, begins: bool) -> Option<(usize, &Pattern)> {
        let mut starts = self.starts(text, begins);
        starts.find(|(at, head)| head.skip(&text[*at..], &mut Captures::default()).is_some())
    }

    /// Returns each offset at which a head is allowed to begin, together with that head.
    fn starts<'a>(
        &'a self,
        text: &str,
        begins: bool,
    ) -> impl Iterator<Item = (usize, &'a Pattern)> {
        // A head that looks like ordinary text or JSON counts only at the start of the answer.
        let is_distinctive = |head: &Pattern| {
            let is_data = head.as_str().trim_start().starts_with(['{', '[']);
            head.has_marker() || !is_data && !head.begins_with_slot()
        };
        let heads: Vec<(&Pattern, bool)> = self
            .heads
            .iter()
            .map(|head| (head, is_distinctive(head)))
            .collect();

        let first = text.len() - text.trim_start().len();
        let offsets = text.char_indices().filter(|&(at, character)| {
            let is_inside_word =
                character.is_alphanumeric() && text[..at].ends_with(char::is_alphanumeric);
            !character.is_whitespace() && !is_inside_word
        });
        let count = heads.len();
        let pairs = offsets.flat_map(move |(at, _)| (0..count).map(move |index| (at, index)));
        pairs.filter_map(move |(at, index)| {
            let (head, is_distinctive) = heads[index];
            (is_distinctive || begins && at == first).then_some((at, head))
        })
    }

    /// Reads consecutive calls that begin with `head`, and returns the text after their end.
    fn read_calls<'a>(
        &self,
        head: &Pattern,
        text: &'a str,
        tools: &[Value],
        calls: &mut Vec<ParsedToolCall>,
    ) -> Option<&'a str> {
        let mut captures = Captures::default();
        let mut rest = head.skip(text, &mut captures)?;
        loop {
            let function = captures
                .name
                .and_then(|name| reader::find_named(tools, name));
            let (arguments, after) = self.read_arguments(rest, function)?;
            rest = self.tail.skip(after, &mut captures)?;
            let name = captures.name.or_else(|| name_in_id(captures.id?, tools))?;
            calls.push(ToolCallParser { tools }.call(name, arguments));

            captures = Captures::default();
            let next = self.next_head.as_ref();
            match next.and_then(|next| next.skip(rest, &mut captures)) {
                Some(after) => rest = after,
                None => return self.skip_end(rest),
            }
        }
    }

    /// Skips the end of the calls, which a stop token may have cut short.
    fn skip_end<'a>(&self, text: &'a str) -> Option<&'a str> {
        match self.end.match_start(text, &mut Captures::default()) {
            Matched::Whole(rest) => Some(rest),
            Matched::Partly if self.is_complete_with(text) => Some(""),
            Matched::Partly | Matched::No => None,
        }
    }

    /// Returns whether a call is complete although this is all that it has of the end.
    fn is_complete_with(&self, partial_end: &str) -> bool {
        let end = atoms::split(self.end.as_str());
        let brackets = end.take_while(|atom| "}])".contains(atom.as_str()));
        let mut needed = brackets.count();
        // Without any delimiter, a truncated call may lack arguments, or a part of its name.
        if self.arguments != Arguments::Json || !self.tail.is_empty() {
            needed = needed.max(1);
        }
        let matched = atoms::common_prefix(partial_end, self.end.as_str());
        atoms::split(&partial_end[..matched]).count() >= needed
    }

    /// Returns whether the arguments of a call can end before this text.
    fn ends_arguments(&self, text: &str) -> bool {
        let Some(rest) = self.tail.skip(text, &mut Captures::default()) else {
            return false;
        };
        let next = self.next_head.as_ref();
        let has_next = next.is_some_and(|next| next.skip(rest, &mut Captures::default()).is_some());
        let is_last = if self.end.is_empty() {
            rest.trim().is_empty()
        } else {
            self.skip_end(rest).is_some()
        };
        has_next || is_last
    }

    fn read_arguments<'a>(
        &self,
        text: &'a str,
        function: Option<&Value>,
    ) -> Option<(Map<String, Value>, &'a str)> {
        let Arguments::Delimited(delimited) = &self.arguments else {
            let (arguments, rest) = literal::object(text)?;
            return (!reader::is_schema(&arguments)).then_some((arguments, rest));
        };

        let properties = function.map(|function| &function["parameters"]["properties"]);
        let mut arguments = Map::new();
        let mut rest = text;
        while !self.ends_arguments(rest) {
            if !arguments.is_empty() {
                rest = delimited.separator.skip(rest, &mut Captures::default())?;
            }
            let mut formats = delimited.formats.iter();
            let (key, value, after) = formats
                .find_map(|format| self.read_argument(delimited, format, rest, properties))?;
            arguments.insert(key.to_owned(), value);
            rest = after;
        }
        Some((arguments, rest))
    }

    /// Returns the key and the value of an argument, and the text after it.
    fn read_argument<'a>(
        &self,
        delimited: &DelimitedArguments,
        format: &ArgumentFormat,
        text: &'a str,
        properties: Option<&Value>,
    ) -> Option<(&'a str, Value, &'a str)> {
        let mut captures = Captures::default();
        let rest = format.open.skip(text, &mut captures)?;
        let key = captures.key?;
        let goes_on = |after: &str| self.ends_arguments(after) || begins_argument(delimited, after);
        if format.syntax == ValueSyntax::Literal {
            let (value, rest) = literal::quoted_value(rest, delimited.quote.as_deref())?;
            let after = format.close.skip(rest, &mut captures)?;
            return goes_on(after).then_some((key, value, after));
        }

        // Text may contain its own delimiter, so it ends only where the call goes on.
        let ends = rest.char_indices().map(|(at, _)| at).chain([rest.len()]);
        let mut ends = ends.filter(|&at| !rest[at..].starts_with(char::is_whitespace));
        let (end, after) = ends.find_map(|end| {
            let mut closing = Captures::default();
            let after = format.close.skip(&rest[end..], &mut closing)?;
            let is_same_key = closing.key.is_none_or(|closed| closed == key);
            (is_same_key && goes_on(after)).then_some((end, after))
        })?;

        let written = format.trim(&rest[..end]);
        // A call whose end is malformed mustn't swallow the next one.
        let close = format.close.as_str().trim();
        if !close.is_empty() && written.contains(close) && self.first_head(written, false).is_some()
        {
            return None;
        }

        let value = match format.syntax {
            ValueSyntax::Untyped => reader::typed(written, properties.map(|all| &all[key])),
            ValueSyntax::Text | ValueSyntax::Literal => written.into(),
        };
        Some((key, value, after))
    }
}

fn begins_argument(delimited: &DelimitedArguments, text: &str) -> bool {
    let captures = &mut Captures::default();
    let Some(rest) = delimited.separator.skip(text, captures) else {
        return false;
    };
    let mut formats = delimited.formats.iter();
    formats.any(|format| format.open.skip(rest, captures).is_some())
}

/// Returns the tool that an id names, for templates that write nothing but the id.
fn name_in_id<'a>(id: &str, tools: &'a [Value]) -> Option<&'a str> {
    let names = tools
        .iter()
        .filter_map(|tool| tool["function"]["name"].as_str());
    names
        .filter(|name| id.contains(name))
        .max_by_key(|name| name.len())
}
