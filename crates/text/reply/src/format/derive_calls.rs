//! Derives the [`CallFormat`] of a chat template from tool calls that are made of placeholders.

use std::ops::Range;

use serde_json::{Map, Value, json};

use super::{
    Probe, ReplyFormat, Vocabulary, atoms,
    derive::{ANSWER, PlainTurn, REASONING},
};
use crate::calls::{
    self, ArgumentFormat, Arguments, CallFormat, DelimitedArguments, ParsedToolCall, Pattern,
    ValueSyntax, literal,
    pattern::{ID, KEY, NAME},
};

const NAMES: [&str; 2] = ["zqfunctiona", "zqfunctionb"];
/// Mistral's templates reject ids of any other length.
const IDS: [&str; 2] = ["zqcallida", "zqcallidb"];
/// The keys are in alphabetical order, because some templates sort them.
const KEYS: [&str; 2] = ["zqkeya", "zqkeyb"];
const VALUES: [&str; 2] = ["zqvaluea", "zqvalueb"];

/// A setting of a chat template in which it writes tool calls.
#[derive(Clone)]
pub(super) struct CallProbe<'a> {
    probe: Probe<'a>,
    /// Whether the template expects the arguments as a JSON string, as OpenAI's API has them.
    takes_json_text: bool,
}

impl<'a> CallProbe<'a> {
    pub(super) fn find(probe: &Probe<'a>) -> Option<Self> {
        if !probe.source().contains("tool_calls") {
            return None;
        }
        let probe = probe.with_tools(&NAMES.map(tool));
        let candidates = [false, true].map(|takes_json_text| Self {
            probe: probe.clone(),
            takes_json_text,
        });
        let shows = |candidate: &Self, words: &[&str]| {
            let turn = candidate.turn(&[two_strings()], json!({}));
            turn.is_some_and(|turn| words.iter().all(|word| turn.contains(word)))
        };
        let with_values = candidates.iter().find(|one| shows(one, &VALUES));
        with_values
            .or_else(|| candidates.iter().find(|one| shows(one, &NAMES[..1])))
            .cloned()
    }

    /// Renders with the variables of another probe, such as its tools.
    pub(super) fn with_probe(self, probe: &Probe<'a>) -> Self {
        Self {
            probe: probe.clone(),
            ..self
        }
    }

    /// Returns a thinking mode in which reasoning precedes a call, with the text before the
    /// reasoning and after it.
    pub(super) fn around_reasoning(&self) -> Option<(Probe<'a>, String, String)> {
        let message = self.message(&[(NAMES[0], two_strings())], with_reasoning());
        self.probe.thinking_modes().into_iter().find_map(|mode| {
            let turn = mode.turn(&message)?;
            let (before, after) = turn.split_once(REASONING)?;
            Some((mode, before.to_owned(), after.to_owned()))
        })
    }

    /// Returns a message with the other `fields`, and with at most two calls.
    fn message(&self, named: &[(&str, Value)], mut fields: Value) -> Value {
        let mut calls = Vec::new();
        for ((name, arguments), id) in named.iter().zip(IDS) {
            let arguments = if self.takes_json_text {
                arguments.to_string().into()
            } else {
                arguments.clone()
            };
            let function = json!({"name": name, "arguments": arguments});
            calls.push(json!({"id": id, "type": "function", "function": function}));
        }
        fields["role"] = "assistant".into();
        fields["tool_calls"] = calls.into();
        fields
    }

    /// Renders a turn that calls the placeholder functions with these objects of arguments.
    fn turn(&self, arguments: &[Value], fields: Value) -> Option<String> {
        let calls: Vec<_> = NAMES.into_iter().zip(arguments.iter().cloned()).collect();
        self.render(self.message(&calls, fields))
    }

    pub(super) fn named_turn(&self, calls: &[(&str, Value)]) -> Option<String> {
        self.render(self.message(calls, json!({})))
    }

    /// Renders a call and its result, and returns the text before the result.
    fn before_result(&self) -> Option<String> {
        const RESULT: &str = "zqresult";
        let call = self.message(&[(NAMES[0], two_strings())], json!({"content": ""}));
        let result =
            json!({"role": "tool", "tool_call_id": IDS[0], "name": NAMES[0], "content": RESULT});
        let text = self.probe.after_question(&[call, result], false)?;
        Some(text.split_once(RESULT)?.0.to_owned())
    }

    /// Some templates need content beside the calls, and others would write even an empty one.
    fn render(&self, mut message: Value) -> Option<String> {
        self.probe.turn(&message).or_else(|| {
            message
                .as_object_mut()?
                .entry("content")
                .or_insert("".into());
            self.probe.turn(&message)
        })
    }
}

fn tool(name: &str) -> Value {
    let property = json!({"type": "string", "description": "A value."});
    let properties: Map<String, Value> = KEYS
        .iter()
        .map(|key| ((*key).to_owned(), property.clone()))
        .collect();
    let parameters = json!({"type": "object", "properties": properties, "required": KEYS});
    json!({"type": "function", "function": {
        "name": name, "description": "A tool.", "parameters": parameters,
    }})
}

fn two_strings() -> Value {
    json!({KEYS[0]: VALUES[0], KEYS[1]: VALUES[1]})
}

fn with_reasoning() -> Value {
    json!({"reasoning_content": REASONING, "reasoning": REASONING, "thinking": REASONING})
}

/// Returns the format of tool calls, and the token that ends them.
pub(super) fn derive(
    calls: &CallProbe<'_>,
    format: &ReplyFormat,
    vocabulary: Vocabulary<'_>,
) -> Option<(CallFormat, Option<String>)> {
    let turn = calls.turn(&[two_strings()], json!({}))?;
    let (arguments, span) = match json_span(&turn) {
        Some(span) => (Arguments::Json, span),
        None => delimited_arguments(calls, &turn)?,
    };
    let (before, after) = (&turn[..span.start], &turn[span.end..]);
    let written = &turn[span];

    // The name or the id may also follow the arguments.
    let tail_len = end_of_last(after, &[NAMES[0], IDS[0]]);
    let (tail, after) = after.split_at(tail_len);
    let both = calls.turn(&[two_strings(), two_strings()], json!({}));
    let between = both.as_deref().and_then(|both| {
        let (_, rest) = both.split_once(written)?;
        rest.split_once(written)?.0.strip_prefix(tail)
    });

    let mut heads = Vec::new();
    for head in heads_of(calls, format, before, written) {
        let pattern = to_pattern(&head);
        if !heads.contains(&pattern) {
            heads.push(pattern);
        }
    }
    let (reordered_head, with_any_type) = with_channel_first(heads.first()?).unzip();
    heads.extend(with_any_type);

    let inside = [before, written, between.unwrap_or_default()].concat();
    // Some templates end the turn only once the tool's result follows.
    let answered = calls.before_result().unwrap_or_default();
    let answered = answered
        .split_once(written)
        .and_then(|(_, rest)| rest.strip_prefix(tail));
    let has_stop = |text: &&str| {
        vocabulary
            .stop_tokens
            .iter()
            .any(|stop| text.contains(stop))
    };
    let after = if has_stop(&after) {
        after
    } else {
        answered.filter(has_stop).unwrap_or(after)
    };
    let (end, end_token) = split_end(after, &inside, vocabulary);
    let call = [after_turn_start(calls, format, before), written, tail, end].concat();
    let format = CallFormat {
        reordered_head,
        is_common: is_common(&call),
        heads,
        arguments,
        tail: to_pattern(tail),
        next_head: between.map(to_pattern),
        end: to_pattern(end),
    };
    format.identifies_function().then_some((format, end_token))
}

/// Returns whether the reader of common syntaxes takes all of the text for the placeholder call.
fn is_common(call: &str) -> bool {
    let found = calls::parse(call, 0..call.len(), &NAMES.map(tool));
    let expected = ParsedToolCall {
        name: NAMES[0].to_owned(),
        arguments: two_strings().to_string(),
    };
    found.is_some_and(|found| found.text_len == 0 && found.calls == [expected])
}

/// Returns the texts that may precede the first call's arguments: at the start of a reply, after
/// reasoning and after an answer.
fn heads_of(
    calls: &CallProbe<'_>,
    format: &ReplyFormat,
    before: &str,
    arguments: &str,
) -> Vec<String> {
    let head_of = |fields: Value| {
        let turn = calls.turn(&[two_strings()], fields)?;
        Some(turn.split_once(arguments)?.0.to_owned())
    };
    let mut heads = vec![after_turn_start(calls, format, before).to_owned()];

    if let Some(text) = head_of(json!({"content": ""})) {
        heads.push(after_turn_start(calls, format, &text).to_owned());
    }
    if let Some(text) = head_of(json!({"content": ANSWER}))
        && let Some((opening, head)) = text.split_once(ANSWER)
    {
        // gpt-oss's template writes such content as reasoning.
        let is_reasoning = format
            .think_tags()
            .is_some_and(|tags| opening.trim_end().ends_with(tags.open));
        if !is_reasoning {
            heads.push(head.to_owned());
        }
    }
    if let Some(text) = head_of(with_reasoning())
        && let Some((_, rest)) = text.split_once(REASONING)
        && let Some(head) = atoms::strip_prefix(rest, &format.reasoning.close)
    {
        heads.push(
            atoms::strip_prefix(head, &format.answer.open)
                .unwrap_or(head)
                .to_owned(),
        );
    }

    let has_name = |head: &String| head.contains(NAMES[0]);
    let first_has_name = has_name(&heads[0]);
    heads.retain(|head| has_name(head) == first_has_name);
    heads
}

/// Removes the header of the turn, and empty blocks of reasoning and of an answer.
fn after_turn_start<'a>(calls: &CallProbe<'_>, format: &ReplyFormat, turn: &'a str) -> &'a str {
    let plain = PlainTurn::render(&calls.probe).map(|plain| plain.before);
    let plain = plain.unwrap_or_default();
    if atoms::strip_prefix(turn, &plain).is_some() {
        return atoms::after_common_prefix(turn, &plain);
    }

    let prompt = calls.probe.prompt().unwrap_or_default();
    let rest = atoms::after_common_prefix(turn, &prompt);
    let rest = format.after_empty_reasoning(rest);
    atoms::strip_prefix(rest, &format.answer.open).unwrap_or(rest)
}

/// Returns a head in which the recipient follows the channel, if it precedes it in this one.
/// The second pattern also allows any other content type.
///
/// OpenAI's harmony format allows both orders. Its chat templates write the one, and its models
/// mostly generate the other.
fn with_channel_first(head: &Pattern) -> Option<(Pattern, Pattern)> {
    let text = head.as_str();
    let markers: Vec<_> = atoms::markers(text).collect();
    let [channel, .., message] = markers[..] else {
        return None;
    };
    let recipient = &text[..channel.start()];
    // A head that is nothing but the name has no words that could mark it elsewhere.
    if !recipient.contains(NAME)
        || recipient.trim() == NAME
        || message.end() < text.trim_end().len()
    {
        return None;
    }

    let channel_name = atoms::split(&text[channel.end()..message.start()]).next()?;
    if atoms::is_marker(channel_name.as_str()) {
        return None;
    }
    let (channel, content_type) =
        text[channel.start()..].split_at(channel.len() + channel_name.end());
    let start = [channel, recipient].concat();
    let exact = Pattern::new(&[&start, content_type].concat());
    Some((exact, Pattern::with_gap(&start, message.as_str())))
}

/// Splits the text after the last call into what the model writes and the token that stops it.
fn split_end<'a>(
    after: &'a str,
    inside: &str,
    vocabulary: Vocabulary<'_>,
) -> (&'a str, Option<String>) {
    let tokens = vocabulary.find_all(after);
    let mut stops = tokens.iter();
    if let Some((at, token)) = stops.find(|(_, token)| vocabulary.stop_tokens.contains(token)) {
        return (&after[..*at], Some((*token).to_owned()));
    }

    // The turn is left open for the tool's result, so its last token hands over to the tool.
    match tokens.last() {
        Some((at, token)) if after.trim_end().ends_with(token) && !inside.contains(token) => {
            (&after[..*at], Some((*token).to_owned()))
        }
        _ => (after, None),
    }
}

/// Finds the arguments if they are written as one JSON or Python object, or as a string with one.
fn json_span(turn: &str) -> Option<Range<usize>> {
    let brace = turn[..turn.find(KEYS[0])?].rfind('{')?;
    let in_string = turn[..brace].strip_suffix('"').map(str::len);
    in_string.into_iter().chain([brace]).find_map(|start| {
        let (object, rest) = literal::object(&turn[start..])?;
        (Value::from(object) == two_strings()).then_some(start..turn.len() - rest.len())
    })
}

/// Finds the arguments if each is written between delimiters, as in `key="value"` or in XML.
fn delimited_arguments(calls: &CallProbe<'_>, turn: &str) -> Option<(Arguments, Range<usize>)> {
    let (before, rest) = turn.split_once(VALUES[0])?;
    let (middle, after) = rest.split_once(VALUES[1])?;
    let [before_slots, middle_slots, after_slots] = [before, middle, after].map(with_key_slots);

    // The text between two values closes the one, as the text after them does, and opens the other.
    let (close, rest) = middle_slots.split_at(atoms::common_prefix(&middle_slots, &after_slots));
    let (separator, open) = rest.split_at(atoms::common_suffix(rest, &before_slots));
    if !open.contains(KEY) {
        return None;
    }
    let prefix = atoms::strip_suffix(&before_slots, open)?;
    let suffix = atoms::strip_prefix(&after_slots, close)?;
    if prefix.contains(KEY) || suffix.contains(KEY) {
        return None;
    }

    let mut arguments = DelimitedArguments {
        formats: Vec::new(),
        separator: to_pattern(separator),
        quote: None,
    };
    let write = |value: &Value| {
        let turn = with_key_slots(&calls.turn(&[json!({KEYS[0]: value})], json!({}))?);
        Some(turn.strip_prefix(prefix)?.strip_suffix(suffix)?.to_owned())
    };
    add_value_formats(&mut arguments, (open, close), write);
    let span = prefix.len()..turn.len() - suffix.len();
    Some((Arguments::Delimited(arguments), span))
}

/// Adds the formats of all types of values. `write` renders an argument with a given value.
fn add_value_formats(
    arguments: &mut DelimitedArguments,
    (open, close): (&str, &str),
    write: impl Fn(&Value) -> Option<String>,
) {
    const NUMBER: u32 = 48151;
    const MARKUP: &str = "zq<a> & \"b\"\nzq";

    let mut literals = Vec::new();
    let values = [
        ("integer", json!(NUMBER)),
        ("number", json!(0.4815)),
        ("boolean", json!(true)),
        ("null", json!(null)),
        ("array", json!([NUMBER])),
        ("object", json!({"zqfield": NUMBER})),
    ];
    for (kind, value) in values {
        let written = write(&value).unwrap_or_default();
        if let Some(span) = literal_span(&written, &value) {
            let (open, close) = (&written[..span.start], &written[span.end..]);
            literals.push((open.to_owned(), close.to_owned(), kind));
        }
    }

    // A string may be written as a number is, or in quotes, or with delimiters of its own.
    let mut text = Some(ValueSyntax::Text);
    let mut literal = ValueSyntax::Literal;
    if let Some((number_open, number_close, _)) = literals.first() {
        let quote = atoms::strip_prefix(open, number_open).map(str::trim);
        let is_quote = |quote: &&str| atoms::are_equal(close, &[quote, &**number_close].concat());
        match quote.filter(is_quote) {
            Some("") => (text, literal) = (Some(ValueSyntax::Untyped), ValueSyntax::Untyped),
            Some("\"" | "'") => {
                text = None;
                literals.push((number_open.clone(), number_close.clone(), "string"));
            }
            Some(quote) => arguments.quote = Some(quote.to_owned()),
            None => {}
        }
    }

    let with_markup = write(&MARKUP.into()).unwrap_or_default();
    let around_markup = with_markup.split_once(MARKUP);
    if let Some(syntax) = text {
        arguments.add(ArgumentFormat::new(open, close, syntax).for_kind("string"));
        // Some templates wrap only the strings that contain markup.
        if let Some((open, close)) = around_markup {
            arguments.add(ArgumentFormat::new(open, close, ValueSyntax::Text));
        }
    }
    for (open, close, kind) in &literals {
        arguments.add(ArgumentFormat::new(open, close, literal).for_kind(kind));
    }
    // A template that doesn't escape its quotes writes strings that are no valid literals.
    if text.is_none() && around_markup.is_some() {
        let unescaped = ArgumentFormat::new(open, close, ValueSyntax::Text);
        arguments.formats.push(unescaped);
    }
}

/// Returns the last place at which a text has a value as a literal.
fn literal_span(text: &str, value: &Value) -> Option<Range<usize>> {
    let starts = text.char_indices().map(|(at, _)| at);
    let starts = starts.filter(|&at| !text[at..].starts_with(char::is_whitespace));
    starts.rev().find_map(|start| {
        let (found, rest) = literal::value(&text[start..])?;
        (found == *value).then_some(start..text.len() - rest.len())
    })
}

fn end_of_last(text: &str, words: &[&str]) -> usize {
    let ends = words
        .iter()
        .filter_map(|word| Some(text.rfind(word)? + word.len()));
    ends.max().unwrap_or(0)
}

fn with_key_slots(text: &str) -> String {
    text.replace(KEYS[0], KEY).replace(KEYS[1], KEY)
}

fn to_pattern(text: &str) -> Pattern {
    let mut text = text.to_owned();
    for (placeholders, slot) in [(NAMES, NAME), (IDS, ID)] {
        for placeholder in placeholders {
            text = text.replace(placeholder, slot);
        }
    }
    Pattern::new(&text)
}
