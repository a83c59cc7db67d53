//! Builds the request for a batch of synthetic examples of one kind, and parses the reply.
//!
//! Identical prompts produce identical examples. For diversity, each batch's prompt asks for a
//! different writing style, country and set of tool arguments.

use serde_json::{Map, Value, json};
use tina_reply::ThinkBlock;

use super::task::{
    ExampleKind, GeneratedExample, GenerationTask, MAX_FEW_SHOT_EXAMPLES, NO_FUNCTION,
    tool_call_message,
};

/// Number of examples requested per batch.
pub(crate) const EXAMPLES: usize = 8;
/// The interval between batches that ask for two-turn conversations: every 6th batch of
/// function-calling examples has a follow-up request.
const FOLLOW_UPS: usize = 6;

const PEOPLE: [&str; 7] = [
    "who write plain, everyday sentences",
    "in a hurry, who type a few words without capitals or punctuation",
    "who are polite and wordy",
    "who make typos and slips of grammar",
    "who speak to a voice assistant, with filler words",
    "who first tell why they ask",
    "who are not native speakers",
];
const PLACES: [&str; 11] = [
    "the United States",
    "India",
    "Britain",
    "Nigeria",
    "Germany",
    "Brazil",
    "Japan",
    "Australia",
    "Mexico",
    "Canada",
    "Egypt",
];

/// The reason why a generated example is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RejectionReason {
    Unreadable,
    Invalid,
    Duplicate,
    Inconsistent,
    Truncated,
    Flagged,
}

impl RejectionReason {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Unreadable => "replies had no examples that could be read",
            Self::Invalid => "didn't match the schema or the label",
            Self::Duplicate => "were duplicates",
            Self::Inconsistent => "got a different answer when the generator was prompted again",
            Self::Truncated => {
                "replies were cut off at the token limit (raise --generator-max-tokens)"
            }
            Self::Flagged => "requests were refused by the provider's moderation",
        }
    }
}

/// A single request to the generator model for several synthetic examples.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GenerationBatch<'a> {
    pub(crate) task: &'a GenerationTask,
    pub(crate) kind: &'a ExampleKind,
    /// The zero-based index of this batch among the batches for the same kind of example (the same
    /// function or label).
    pub(crate) number: usize,
}

impl GenerationBatch<'_> {
    pub(crate) fn request(&self, max_tokens: u32) -> Value {
        let (mut prompt, mut fields) = self.subject();
        let shown = self
            .task
            .seed_examples
            .iter()
            .cycle()
            .skip(self.number * MAX_FEW_SHOT_EXAMPLES);
        for example in shown.take(MAX_FEW_SHOT_EXAMPLES.min(self.task.seed_examples.len())) {
            let example = json!({"request": example.request(), "answer": example.answer});
            prompt += &format!("\nA real example: {example}");
        }
        let people = PEOPLE[self.number % PEOPLE.len()];
        let place = PLACES[self.number % PLACES.len()];
        let names: Vec<String> = fields.keys().cloned().collect();
        prompt += &format!(
            "\n\nThe requests are by people {people}. Use the language of the texts above, and names and values that occur in \
             life, for example in {place}. No placeholders, and no two requests alike.\n\
             Answer with JSON only: an object with a list \"examples\" of {EXAMPLES} objects, each with the keys {}.",
            json!(names)
        );
        // Move `$defs` to the root, because `$ref` paths are resolved from the root of the whole
        // schema.
        let definitions = fields.get_mut("arguments").and_then(Value::as_object_mut);
        let definitions = definitions.and_then(|schema| schema.remove("$defs"));
        let example = json!({"type": "object", "properties": fields, "required": names});
        let list =
            json!({"type": "array", "items": example, "minItems": EXAMPLES, "maxItems": EXAMPLES});
        let mut schema =
            json!({"type": "object", "properties": {"examples": list}, "required": ["examples"]});
        if let Some(definitions) = definitions {
            schema["$defs"] = definitions;
        }
        json!({
            "messages": [{"role": "user", "content": prompt}], "temperature": 1, "seed": self.number, "max_tokens": max_tokens,
            "response_format": {"type": "json_schema", "json_schema": {"name": "examples", "schema": schema}},
        })
    }

    /// Returns the task description for the prompt, and the JSON schema of each example field.
    fn subject(&self) -> (String, Map<String, Value>) {
        let text = json!({"type": "string"});
        let mut fields = Map::from_iter([("request".to_owned(), text.clone())]);
        let prompt = match self.kind {
            ExampleKind::Call(function) => return self.calls(function),
            ExampleKind::NoCall => {
                let functions = self.task.tools.functions().iter();
                let line = |tool: &Value| {
                    let one = &tool["function"];
                    format!("{}: {:.200}\n", one["name"], one["description"].to_string())
                };
                format!(
                    "An assistant has these functions:\n{}\nWrite {EXAMPLES} requests to it that none of them can serve: some \
                     about other things, and some that are close to what they do.",
                    functions.map(line).collect::<String>()
                )
            }
            ExampleKind::Label(label) => format!(
                "Texts are sorted by these labels: {}.\nWrite {EXAMPLES} new texts, here called requests, that clearly have \
                 the label {}, without naming it.",
                self.task.labels().join(", "),
                json!(label)
            ),
            ExampleKind::Open => {
                fields.insert("answer".to_owned(), text);
                format!(
                    "Write {EXAMPLES} new requests like the real examples, each with its right answer in the same form."
                )
            }
        };
        (prompt, fields)
    }

    fn calls(&self, function: &Value) -> (String, Map<String, Value>) {
        let mut prompt = format!(
            "An assistant can call this function:\n{function}\n\nWrite {EXAMPLES} requests of its users that need the function, \
             each with the arguments of the call. A request says all that its arguments hold; what it doesn't say is left out."
        );
        let mut schema = json!({"type": "object", "properties": {}});
        if function["parameters"]["properties"].is_object() {
            schema = function["parameters"].clone();
        }
        for (name, value) in self.focus(&function["parameters"]) {
            if let Some(value) = value {
                prompt += &format!("\nIn each request {name} is {value}.");
                schema["properties"][name] = json!({"enum": [value]});
            } else {
                prompt += &format!("\nMost requests say the {name}.");
            }
        }
        let mut fields = Map::new();
        if self.number % FOLLOW_UPS == FOLLOW_UPS - 1 {
            prompt += "\nEach request follows an earlier one for the same function, and can only be understood with it, such as \
                       \"and tomorrow?\". Its arguments are complete all the same.";
            fields.insert("earlier_request".to_owned(), json!({"type": "string"}));
            fields.insert("earlier_arguments".to_owned(), json!({"type": "object"}));
        }
        fields.insert("request".to_owned(), json!({"type": "string"}));
        fields.insert("arguments".to_owned(), schema);
        (prompt, fields)
    }

    /// Chooses the arguments that this batch should cover, with a fixed value for enums and
    /// booleans. Batches cycle through all arguments and values. One batch per cycle has no
    /// optional argument, because real requests often omit them all.
    fn focus<'s>(&self, schema: &'s Value) -> Vec<(&'s str, Option<Value>)> {
        let values = |property: &Value| match property["enum"].as_array() {
            Some(values) => values.iter().cloned().map(Some).collect(),
            None if property["type"] == "boolean" => vec![Some(true.into()), Some(false.into())],
            None => vec![None],
        };
        let is_required = |name: &str| {
            let mut required = schema["required"].as_array().into_iter().flatten();
            required.any(|parameter| parameter == name)
        };
        let (mut focus, mut optional) = (Vec::new(), vec![None]);
        // Offset each required argument's value by the number of cycles that the earlier arguments
        // have completed. Otherwise the arguments would advance in lockstep, and some pairs of
        // values would never occur.
        let mut round = 0;
        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            let values = values(property);
            if !is_required(name) {
                optional.extend(values.into_iter().map(|value| Some((name.as_str(), value))));
            } else if values.len() > 1 {
                let value = values[(self.number + round) % values.len()].clone();
                focus.push((name.as_str(), value));
                round += self.number / values.len();
            }
        }
        focus.extend(optional.swap_remove(self.number % optional.len()));
        focus
    }

    /// Extracts the examples from a reply. This tolerates surrounding text and truncated output.
    pub(crate) fn read(&self, reply: &str) -> Vec<Result<GeneratedExample, RejectionReason>> {
        let reply = ThinkBlock::strip(reply);
        let objects = reply.match_indices('{').filter_map(|(at, _)| {
            let mut values = serde_json::Deserializer::from_str(&reply[at..]).into_iter::<Value>();
            values.next()?.ok()
        });
        let (mut examples, mut inner) = (Vec::new(), Value::Null);
        for object in objects.filter(|object| object["request"].is_string()) {
            // Skip the JSON object with the previous example's tool arguments. An argument named
            // `request` would otherwise be mistaken for a new example.
            if object != inner {
                examples.push(self.example(&object).ok_or(RejectionReason::Invalid));
                inner = object["arguments"].clone();
            }
        }
        if examples.is_empty() {
            examples.push(Err(RejectionReason::Unreadable));
        }
        examples
    }

    fn example(&self, written: &Value) -> Option<GeneratedExample> {
        let mut messages = Vec::new();
        let answer = match self.kind {
            ExampleKind::Call(_) => {
                if let Some(request) = user_message(&written["earlier_request"]) {
                    let call = self.valid_call(&written["earlier_arguments"])?;
                    messages = finished_exchange(request, call);
                }
                json!([self.valid_call(&written["arguments"])?]).to_string()
            }
            ExampleKind::NoCall => NO_FUNCTION.to_owned(),
            ExampleKind::Label(label) => {
                if let Some(given) = filled_text(&written["answer"])
                    && !given.eq_ignore_ascii_case(label)
                {
                    return None;
                }
                label.clone()
            }
            ExampleKind::Open => match &written["answer"] {
                Value::Null | Value::String(_) => filled_text(&written["answer"])?.to_owned(),
                value => value.to_string(),
            },
        };

        messages.push(user_message(&written["request"])?);
        Some(GeneratedExample { messages, answer })
    }

    /// Returns the call of this batch's function, if the arguments match its schema.
    fn valid_call(&self, arguments: &Value) -> Option<Value> {
        let mut arguments = arguments.as_object()?.clone();
        // Models write null or an empty string for arguments that the request doesn't mention.
        arguments.retain(|_, value| !value.is_null() && value != "");

        let name = self.kind.name();
        if self.task.tools.validation_error(name, &arguments).is_some() {
            return None;
        }
        Some(json!({"name": name, "arguments": arguments}))
    }
}

fn filled_text(value: &Value) -> Option<&str> {
    let text = value.as_str()?.trim();
    (!text.is_empty()).then_some(text)
}

fn user_message(text: &Value) -> Option<Value> {
    Some(json!({"role": "user", "content": filled_text(text)?}))
}

/// Returns the messages of a request that a tool call has fulfilled.
fn finished_exchange(request: Value, call: Value) -> Vec<Value> {
    let called = tool_call_message(vec![call]);
    let id = &called["tool_calls"][0]["id"];
    let result = json!({"role": "tool", "tool_call_id": id, "content": "ok"});
    let done = json!({"role": "assistant", "content": "Done."});
    vec![request, called, result, done]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::ToolList;

    fn task() -> GenerationTask {
        let tools = json!([{"name": "set_light", "parameters": {"type": "object", "required": ["room", "on"], "properties": {
            "room": {"enum": ["hall", "bath"]}, "on": {"type": "boolean"}, "level": {"type": "integer"},
            "tone": {"enum": ["warm", "cold"]}}}}]);
        GenerationTask::from_tools(ToolList::parse(&tools.to_string()).unwrap())
    }

    #[test]
    fn batches_go_through_all_values_and_optional_arguments() {
        let task = task();
        let (kind, _) = &task.quotas(10)[0];
        let schema = &task.tools.functions()[0]["function"]["parameters"];
        let (mut pairs, mut optional) = (BTreeSet::new(), BTreeSet::new());
        for number in 0..4 {
            let focus = GenerationBatch {
                task: &task,
                kind,
                number,
            }
            .focus(schema);
            pairs.insert(json!(focus[..2]).to_string());
            optional.insert(json!(focus[2..]).to_string());
        }
        assert_eq!(pairs.len(), 4, "{pairs:?}");
        let expected = [
            r#"[["level",null]]"#,
            r#"[["tone","cold"]]"#,
            r#"[["tone","warm"]]"#,
            "[]",
        ];
        assert_eq!(Vec::from_iter(optional), expected);
    }

    #[test]
    fn examples_are_found_in_any_reply_and_checked_against_the_schema() {
        let task = task();
        let (kind, _) = &task.quotas(10)[0];
        let batch = GenerationBatch {
            task: &task,
            kind,
            number: 0,
        };
        let reply = r#"<think>{"request": "no"}</think>Sure! ```json {"examples": [
            {"request": "Hall on", "arguments": {"room": "hall", "on": true, "level": null}},
            {"request": "Attic on", "arguments": {"room": "attic", "on": true}},
            {"request": "Hall", "arguments": {"room": "hall"}},
            {"earlier_request": "Hall off", "earlier_arguments": {"room": "hall", "on": false},
             "request": "bath too", "arguments": {"room": "bath", "on": false}},
            {"request": "Cut o"#;
        let [
            Ok(first),
            Err(RejectionReason::Invalid),
            Err(RejectionReason::Invalid),
            Ok(last),
        ] = &batch.read(reply)[..]
        else {
            panic!("{:?}", batch.read(reply));
        };
        assert_eq!(
            first.answer,
            r#"[{"name":"set_light","arguments":{"room":"hall","on":true}}]"#
        );
        assert_eq!(
            (last.messages.len(), last.key()),
            (5, "halloffbathtoo".to_owned())
        );
        assert_eq!(
            batch.read("I would rather not."),
            [Err(RejectionReason::Unreadable)]
        );
    }
}
