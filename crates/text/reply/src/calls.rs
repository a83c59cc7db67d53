//! Parses tool calls. `format` reads those of the model's chat template, with the help of `pattern`.
//! `reader` reads the common syntaxes from any model, even with mistakes, and `literal` the values.
//! [`crate::ParsedReply::tool_calls`] decides which part of a completion may have calls.

use std::{fmt, ops::Range};

use serde_json::{Map, Value};

use crate::ReplyFormat;

mod format;
mod layout;
pub(crate) mod literal;
pub(crate) mod pattern;
mod reader;
#[cfg(test)]
mod samples;

pub(crate) use format::{ArgumentFormat, Arguments, ValueSyntax};
pub use format::{CallFormat, DelimitedArguments};
pub use layout::{ArgumentLayout, CallLayout};
pub(crate) use pattern::Pattern;
use reader::ToolCallParser;
pub use reader::type_of;

/// Markers that open tool calls, with the models that emit them.
const OPEN: [&str; 9] = [
    "<tool_call>",            // Qwen, SmolLM3, Granite 4, and most that others have trained
    "<|tool_call_start|>",    // LFM2
    "[TOOL_CALLS]",           // Mistral
    "<|tool_call|>",          // Phi-4, Granite 3
    "functools[",             // Phi-4 too
    "<tools>",                // Qwen2.5, by mistake
    "<|python_tag|>",         // Llama 3
    "<｜tool▁calls▁begin｜>", // DeepSeek
    "<｜tool▁call▁begin｜>",
];
/// Markers that close tool calls.
const CLOSE: [&str; 7] = [
    "</function>",
    "</tools>",
    "</tool_call>",
    "<|tool_call_end|>",
    "<|/tool_call|>",
    "<｜tool▁calls▁end｜>",
    "<｜tool▁call▁end｜>",
];
/// Tags that begin a tool call without an opening marker, in the formats of MiniCPM5 and Qwen3.5.
const FUNCTION: [&str; 2] = ["<function name=", "<function="];
/// Line prefixes that may begin a tool call without a marker.
const LINES: [&str; 6] = [
    "\n{",
    "\n[",
    "\n```json",
    "\n```tool",
    "\n```\n{",
    "\n```\n[",
];
/// The marker that separates a function's name from its arguments, as in `add[ARGS]{"a": 1}`.
const ARGUMENTS: &str = "[ARGS]";
const CALL_ID: &str = "[CALL_ID]";
const SEPARATOR: &str = "<｜tool▁sep｜>";
/// Special tokens that occur inside tool calls.
const INSIDE: [&str; 5] = [ARGUMENTS, CALL_ID, SEPARATOR, "<param", "</param>"];

/// A tool call parsed from a model's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedToolCall {
    pub name: String,
    /// The arguments as JSON.
    pub arguments: String,
}

impl ParsedToolCall {
    pub fn new(name: &str, arguments: Map<String, Value>) -> Self {
        let (name, arguments) = (name.to_owned(), Value::Object(arguments).to_string());
        Self { name, arguments }
    }
}

/// Returns whether `text` is a prefix of any tool call marker.
pub fn is_marker_prefix(text: &str) -> bool {
    let marks = OPEN.iter().chain(&CLOSE).chain(&FUNCTION);
    marks.chain(&INSIDE).any(|mark| mark.starts_with(text))
}

/// Formats the call for display, such as `play_music(artist="Air", year=1998)`.
impl fmt::Display for ParsedToolCall {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields: Map<String, Value> = serde_json::from_str(&self.arguments).unwrap_or_default();
        let written = |(name, value)| format!("{name}={value}");
        let arguments: Vec<String> = fields.iter().map(written).collect();
        write!(formatter, "{}({})", self.name, arguments.join(", "))
    }
}

/// Returns the byte offset of the first `mark` in `text`, or the length of `text` if there is none.
/// An incomplete marker at the end of the text, such as `<tool` for `<tool_call>`, also counts as a
/// match.
pub fn before(text: &str, mark: &str) -> usize {
    let begun = || {
        let mut lengths = mark.char_indices().map(|(at, _)| at).rev();
        text.len() - lengths.find(|&at| text.ends_with(&mark[..at])).unwrap_or(0)
    };
    text.find(mark).unwrap_or_else(begun)
}

/// Returns how many leading bytes of an unfinished output are safe to stream to the client, because
/// they can't be part of a tool call. Trailing whitespace is held back, since a call may follow it.
/// `begins` is true if `text` starts at the beginning of the output.
pub fn streamable_text_len(
    text: &str,
    begins: bool,
    tools: &[Value],
    format: &ReplyFormat,
) -> usize {
    if opens_call(text.trim_start()) {
        return 0;
    }
    let marks = OPEN.iter().chain(&FUNCTION).map(|mark| before(text, mark));
    let own = format.calls().map(|own| own.earliest_start(text, begins));
    let end = marks
        .chain(own)
        .fold(before_line(text, begins, tools), usize::min);
    text[..end].trim_end().len()
}

/// Returns the byte offset of the first line that may be a bare tool call, which is a call without
/// an opening marker such as `<tool_call>`.
fn before_line(text: &str, begins: bool, tools: &[Value]) -> usize {
    let functions = tools.iter().map(|tool| &tool["function"]);
    let names = functions.filter_map(|function| function["name"].as_str());
    let python = names.map(|name| format!("\n{name}("));
    let lines: Vec<String> = LINES.map(str::to_owned).into_iter().chain(python).collect();
    // The patterns start with a line break, which the output's first line lacks, so match that line
    // without it.
    let is_first = |line: &String| before(text.trim_start(), &line[1..]) == 0;
    if begins && lines.iter().any(is_first) {
        return 0;
    }
    let places = lines.iter().map(|line| before(text, line));
    places.fold(text.len(), usize::min)
}

/// The tool calls with which a completion ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToolCalls {
    /// The length in bytes of the text before the calls, including any reasoning.
    pub text_len: usize,
    pub calls: Vec<ParsedToolCall>,
}

/// Parses the tool calls in a span of a completion, in the model's own format or in a common one.
pub(crate) fn parse_in(
    format: &ReplyFormat,
    completion: &str,
    span: Range<usize>,
    tools: &[Value],
) -> Option<ToolCalls> {
    let Some(own) = format.calls() else {
        return parse(completion, span, tools);
    };
    let in_own = parse_own(own, completion, span.clone(), tools);
    if own.is_common {
        parse(completion, span, tools).or(in_own)
    } else {
        in_own.or_else(|| parse(completion, span, tools))
    }
}

fn parse_own(
    own: &CallFormat,
    completion: &str,
    span: Range<usize>,
    tools: &[Value],
) -> Option<ToolCalls> {
    let (start, calls) = own.parse(&completion[span.clone()], tools)?;
    Some(ToolCalls {
        text_len: completion[..span.start + start].trim_end().len(),
        calls,
    })
}

/// Parses the tool calls in a span of a completion, if they have one of the common syntaxes.
pub fn parse(completion: &str, span: Range<usize>, tools: &[Value]) -> Option<ToolCalls> {
    let begin = span.start;
    let reply = &completion[span];
    let read = |start: usize| Some((start, ToolCallParser { tools }.calls(&reply[start..])?));
    let marked = first_mark(reply);
    // A call without a marker such as `<tool_call>` must name a known function. A marker that comes
    // later may just be text in that call's arguments.
    let line = before_line(reply, begin == 0, tools);
    let line = Some(line).filter(|line| marked.is_none_or(|mark| *line < mark));
    let is_known = |call: &ParsedToolCall| reader::find(tools, &call.name).is_some();
    let unmarked = line.and_then(read);
    let unmarked = unmarked.filter(|(_, calls)| calls.iter().all(is_known));
    let (start, calls) = unmarked.or_else(|| marked.and_then(read))?;
    Some(ToolCalls {
        text_len: completion[..begin + start].trim_end().len(),
        calls,
    })
}

fn first_mark(text: &str) -> Option<usize> {
    let mut places = text.char_indices().map(|(at, _)| at);
    places.find(|&at| opens_call(&text[at..]))
}

fn opens_call(text: &str) -> bool {
    skip_any(text, &OPEN).is_some() || skip_any(text, &FUNCTION).is_some()
}

fn begins_with_close(text: &str) -> bool {
    skip_any(text.trim_start(), &CLOSE).is_some()
}

fn skip_any<'a>(text: &'a str, marks: &[&str]) -> Option<&'a str> {
    marks.iter().find_map(|mark| text.strip_prefix(mark))
}

#[cfg(test)]
mod tests;
