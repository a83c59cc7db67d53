//! Checks that Tina reads back the replies that the model's chat template writes.
//!
//! Sample replies are rendered and tokenized, cut at the first stop token, and then decoded and
//! parsed as a completion is.

use serde_json::{Map, Value, json};
use tina_model_files::{ModelError, TextModel};
use tina_reply::{
    Exchange, ParsedReply, Probe, ReasoningMode, ReasoningStream, ReplyFormat, ReplyPiece,
    ReplyStart, calls::ParsedToolCall,
};

use crate::KeptMarkers;

const REASONING: &str = "Eleven? No, twelve.";
/// A template that escapes quotes or markup in an answer would fail to get it back.
const ANSWER: &str = "Twelve \"red\" apples < 13";
const REMEDY: &str = "Set data.chat_template to a template in a common format, such as Qwen3's, and teach that format with SFT";

/// The result of checking one part of the replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoundTrip {
    Passed,
    /// The template writes no such reply, so only the common formats are recognized.
    Unchecked,
    /// Tina would misread this reply.
    Failed(String),
}

/// What Tina can read of a model's replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyCheck {
    pub reasoning: RoundTrip,
    pub tool_calls: RoundTrip,
    /// Calls without arguments, and arguments that are nested or contain markup.
    pub complex_calls: RoundTrip,
}

impl ReplyCheck {
    pub fn new(model: &TextModel) -> Result<Self, ModelError> {
        let Some(template) = &model.chat else {
            return Ok(Self {
                reasoning: RoundTrip::Unchecked,
                tool_calls: RoundTrip::Unchecked,
                complex_calls: RoundTrip::Unchecked,
            });
        };
        let probe = Probe::new(template);
        let flat = [
            ("get_weather", json!({"city": "New Bern", "days": 3})),
            ("book_room", json!({"code": "42", "price": 99.5})),
        ];
        let complex = [
            ("get_time", json!({})),
            ("write_file", json!({"text": "if a < b:\n    print(\"b\")"})),
            (
                "plan_trip",
                json!({"by_train": true, "budget": {"eur": 5}, "stops": ["Bern", "Chur"]}),
            ),
        ];

        let mut tool_calls = check_calls(model, &probe, &flat[..1])?;
        let mut complex_calls = RoundTrip::Unchecked;
        if tool_calls == RoundTrip::Passed {
            if let failed @ RoundTrip::Failed(_) = check_calls(model, &probe, &flat)? {
                tool_calls = failed;
            }
            for call in complex.chunks(1) {
                if !matches!(complex_calls, RoundTrip::Failed(_)) {
                    complex_calls = check_calls(model, &probe, call)?;
                }
            }
        }
        Ok(Self {
            reasoning: check_reasoning(model, &probe)?,
            tool_calls,
            complex_calls,
        })
    }

    /// Explains why answers can't be told from reasoning, if that is so.
    pub fn reasoning_problem(&self) -> Option<String> {
        let RoundTrip::Failed(reply) = &self.reasoning else {
            return None;
        };
        Some(format!(
            "Tina can't tell this model's reasoning from its answer. Its chat template writes \
             the reasoning {REASONING:?} and the answer {ANSWER:?} as {reply:?}. {REMEDY}"
        ))
    }

    /// Explains why tool calls can't be read, if that is so.
    pub fn tool_call_problem(&self) -> Option<String> {
        let RoundTrip::Failed(reply) = &self.tool_calls else {
            return None;
        };
        Some(format!(
            "Tina can't read this model's tool calls, so no tool would run. Its chat template \
             writes {reply:?}, from which Tina can't recover the calls and their arguments. {REMEDY}"
        ))
    }

    /// Explains which tool calls can't be read, if simple ones can.
    pub fn complex_call_problem(&self) -> Option<String> {
        let RoundTrip::Failed(reply) = &self.complex_calls else {
            return None;
        };
        Some(format!(
            "Tina reads this model's tool calls if their arguments are numbers or plain strings, \
             but misreads some others, such as {reply:?}. Give the tools only such parameters"
        ))
    }

    /// Describes in one line what was found and checked, for `tina data`.
    pub fn describe(&self, format: &ReplyFormat) -> String {
        let reasoning = match (&self.reasoning, format.think_tags()) {
            (RoundTrip::Failed(_), _) => "reasoning can't be read".to_owned(),
            (RoundTrip::Passed, Some(tags)) => {
                format!("reasoning between {} and {}", tags.open, tags.close)
            }
            (_, Some(tags)) => format!(
                "reasoning between {} and {} (unchecked, because the chat template writes none before an answer)",
                tags.open, tags.close
            ),
            (_, None) => {
                "the chat template has no reasoning, so only common think tags are read".to_owned()
            }
        };
        let calls = match (&self.tool_calls, &self.complex_calls) {
            (RoundTrip::Failed(_), _) => "tool calls can't be read",
            (RoundTrip::Passed, RoundTrip::Failed(_)) => "only simple tool calls can be read",
            (RoundTrip::Passed, _) => "tool calls are read as the chat template writes them",
            (RoundTrip::Unchecked, _) => {
                "tool calls are unchecked, because the chat template writes none"
            }
        };
        format!("{reasoning}; {calls}")
    }

    pub fn problems(&self) -> Vec<String> {
        let problems = [
            self.reasoning_problem(),
            self.tool_call_problem(),
            self.complex_call_problem(),
        ];
        problems.into_iter().flatten().collect()
    }
}

/// Returns the text that Tina would get if the model generated this reply.
fn as_sampled(model: &TextModel, reply: &str, kept: KeptMarkers) -> Result<String, ModelError> {
    let tokens = model.tokenizer.encode(reply)?;
    let is_stop = |token: &u32| model.stop_token_ids.contains(token);
    let end = tokens.iter().position(is_stop).unwrap_or(tokens.len());
    kept.decode(&tokens[..end], &model.tokenizer)
}

fn check_reasoning(model: &TextModel, probe: &Probe<'_>) -> Result<RoundTrip, ModelError> {
    let Some(Exchange { prompt, reply }) = probe.reasoning_exchange(REASONING, ANSWER) else {
        return Ok(RoundTrip::Unchecked);
    };
    let text = as_sampled(model, &reply, KeptMarkers::REASONING)?;
    let format = model.tokenizer.reply_format();

    // The end of the turn may follow the answer as text, if the tokenizer has no token for it.
    let is_answer = |text: &str| text.contains(ANSWER) && !text.contains(REASONING);
    let parsed = ParsedReply::new(&text, &prompt, format, ReasoningMode::Optional);
    let mut is_read = parsed.answer().is_some_and(is_answer);

    if format.has_own_delimiters() {
        let start = ReplyStart::after(&prompt, format, ReasoningMode::Optional);
        let mut stream = ReasoningStream::new(start, format);
        let mut pieces = stream.push(&text);
        pieces.extend(stream.finish());
        let mut answer = String::new();
        for piece in pieces {
            if let ReplyPiece::Answer(text) = piece {
                answer += &text;
            }
        }
        is_read &= is_answer(&answer);
    }
    Ok(outcome(is_read, reply))
}

fn check_calls(
    model: &TextModel,
    probe: &Probe<'_>,
    calls: &[(&str, Value)],
) -> Result<RoundTrip, ModelError> {
    let tools: Vec<Value> = calls.iter().map(tool_definition).collect();
    let Some(Exchange { prompt, reply }) = probe.with_tools(&tools).call_exchange(calls) else {
        return Ok(RoundTrip::Unchecked);
    };
    let text = as_sampled(model, &reply, KeptMarkers::ALL)?;
    // The model stops after its first call if the template gives each call a turn of its own.
    if calls.len() > 1 && calls.iter().any(|(name, _)| !text.contains(name)) {
        return Ok(RoundTrip::Unchecked);
    }

    let format = model.tokenizer.reply_format();
    let parsed = ParsedReply::new(&text, &prompt, format, ReasoningMode::Optional);
    let found = parsed.tool_calls(&tools).map(|found| found.calls);
    let found = found.unwrap_or_default();
    let is_same = |(found, (name, arguments)): (&ParsedToolCall, &(&str, Value))| {
        let read: Option<Value> = serde_json::from_str(&found.arguments).ok();
        found.name == *name && read.as_ref() == Some(arguments)
    };
    let is_read = found.len() == calls.len() && found.iter().zip(calls).all(is_same);
    Ok(outcome(is_read, reply))
}

fn tool_definition((name, arguments): &(&str, Value)) -> Value {
    let mut properties = Map::new();
    for (key, value) in arguments.as_object().into_iter().flatten() {
        let kind = tina_reply::calls::type_of(value);
        properties.insert(
            key.clone(),
            json!({"type": kind, "description": "A value."}),
        );
    }
    let required: Vec<&String> = properties.keys().collect();
    let parameters = json!({"type": "object", "properties": properties, "required": required});
    json!({"type": "function", "function": {
        "name": name, "description": "A tool.", "parameters": parameters,
    }})
}

fn outcome(is_read: bool, reply: String) -> RoundTrip {
    if is_read {
        RoundTrip::Passed
    } else {
        RoundTrip::Failed(reply.trim().to_owned())
    }
}
