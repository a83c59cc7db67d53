//! Describes which examples to generate, and how they are verified and stored.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tina_reply::ParsedReply;
use tina_reward::{ReferenceAnswer, Verifier};

use crate::{Example, ToolList, synthetic::RemotePrompt};

/// The target response if no function fits a request. A fixed sentence is easier to learn than
/// varied ones.
pub(crate) const NO_FUNCTION: &str = "I have no function for that.";
/// The interval between negative examples: 1 in 10 function-calling examples is a request that no
/// function can serve.
const WITHOUT_CALL: usize = 10;
/// Maximum number of seed examples that are included in a prompt as few-shot examples.
pub(crate) const MAX_FEW_SHOT_EXAMPLES: usize = 12;
/// The maximum number of words in an answer that is treated as a class label.
const LABEL_WORDS: usize = 4;

/// The specification of the synthetic data to generate.
#[derive(Clone, Debug)]
pub struct GenerationTask {
    /// The tools that generated requests should call. Without tools, examples imitate the seed
    /// rows.
    pub(crate) tools: ToolList,
    pub(crate) seed_examples: Vec<GeneratedExample>,
    /// The names of the question field and the answer field, for datasets without tools.
    fields: [String; 2],
    /// Whether each output row must include the tool definitions, because there is no separate
    /// tools file.
    rows_have_tools: bool,
}

/// A conversation with its reference answer.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct GeneratedExample {
    pub(crate) messages: Vec<Value>,
    /// Plain text, or a JSON list of tool calls.
    pub(crate) answer: String,
}

/// A category of synthetic examples, such as the requests for one function or the texts for one
/// label. Each category has its own target number of examples.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ExampleKind {
    /// User requests that should be answered by calling a specific function. The value is the
    /// function's definition.
    Call(Value),
    NoCall,
    Label(String),
    /// Questions with free-form answers.
    Open,
}

impl ExampleKind {
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Call(function) => function["name"].as_str().unwrap_or_default(),
            Self::NoCall => "requests without a call",
            Self::Label(label) => label,
            Self::Open => "rows",
        }
    }
}

impl GeneratedExample {
    /// Returns the last user message.
    pub(crate) fn request(&self) -> &str {
        let last = self
            .messages
            .iter()
            .rfind(|message| message["role"] == "user");
        last.and_then(|last| last["content"].as_str())
            .unwrap_or_default()
    }

    /// Returns the deduplication key, which ignores case, whitespace and punctuation.
    pub(crate) fn key(&self) -> String {
        let user_text = self
            .messages
            .iter()
            .filter(|message| message["role"] == "user");
        let user_text = user_text
            .filter_map(|message| message["content"].as_str())
            .flat_map(str::chars);
        let counts = |c: &char| !c.is_whitespace() && !".,!?;:'\"".contains(*c);
        user_text
            .filter(counts)
            .flat_map(char::to_lowercase)
            .collect()
    }
}

impl GenerationTask {
    /// Creates a task that generates requests for these tools.
    pub fn from_tools(tools: ToolList) -> Self {
        Self {
            tools,
            seed_examples: Vec::new(),
            fields: ["question", "answer"].map(str::to_owned),
            rows_have_tools: false,
        }
    }

    /// Creates a task that generates more examples like these seed examples. `fields` names their
    /// question and answer fields. `has_tools_file` is true if a separate file defines their tools.
    pub fn from_examples(examples: &[Example], fields: [&str; 2], has_tools_file: bool) -> Self {
        let chat = examples
            .iter()
            .find_map(|example| example.tool_chat.as_ref());
        let to_generated = |example: &Example| GeneratedExample {
            messages: RemotePrompt::from_example(example, None).messages,
            answer: example.answer.text().to_owned(),
        };
        let mut task = Self {
            seed_examples: examples.iter().map(to_generated).collect(),
            rows_have_tools: !has_tools_file,
            ..Self::from_tools(chat.map(|chat| (*chat.tools).clone()).unwrap_or_default())
        };
        if fields[0] != fields[1] {
            task.fields = fields.map(str::to_owned);
        }
        task
    }

    /// Returns the names of the question field and the answer field in the output rows.
    pub fn fields(&self) -> [&str; 2] {
        if self.has_tools() {
            ["messages"; 2]
        } else {
            [&self.fields[0], &self.fields[1]]
        }
    }

    pub(crate) fn has_tools(&self) -> bool {
        !self.tools.functions().is_empty()
    }

    /// Returns the distinct seed answers if they look like class labels, which are short and
    /// repeated. Otherwise the list is empty.
    pub(crate) fn labels(&self) -> Vec<&str> {
        let labels: BTreeSet<&str> = self
            .seed_examples
            .iter()
            .map(|example| example.answer.trim())
            .collect();
        let are_short = labels
            .iter()
            .all(|answer| answer.split_whitespace().count() <= LABEL_WORDS);
        let are_labels =
            are_short && labels.len() > 1 && 3 * labels.len() <= 2 * self.seed_examples.len();
        if !are_labels {
            return Vec::new();
        }
        labels.into_iter().collect()
    }

    /// Divides the total number of examples to generate (`rows`) among the categories, such as
    /// functions or labels.
    pub(crate) fn quotas(&self, rows: usize) -> Vec<(ExampleKind, usize)> {
        let call = |tool: &Value| ExampleKind::Call(tool["function"].clone());
        let label = |label: &str| ExampleKind::Label(label.to_owned());
        let (kinds, without_call): (Vec<ExampleKind>, _) = if self.has_tools() {
            let calls = self.tools.functions().iter().map(call);
            (calls.collect(), rows / WITHOUT_CALL)
        } else {
            (self.labels().into_iter().map(label).collect(), 0)
        };
        if kinds.is_empty() {
            return vec![(ExampleKind::Open, rows)];
        }
        let (rest, count) = (rows - without_call, kinds.len());
        let share = |(at, kind)| (kind, rest / count + usize::from(at < rest % count));
        let shares = kinds.into_iter().enumerate().map(share);
        let shares = shares.chain([(ExampleKind::NoCall, without_call)]);
        shares.filter(|(_, share)| *share > 0).collect()
    }

    /// Builds the verification prompt, which is the example without its answer. For tasks without
    /// tools, the seed rows are included as few-shot examples.
    pub(crate) fn question(&self, example: &GeneratedExample) -> RemotePrompt {
        let mut messages = Vec::new();
        if !self.has_tools() {
            let mut rule = "Answer as in the examples, with the answer only.".to_owned();
            if !self.labels().is_empty() {
                rule += &format!(" It is one of: {}.", self.labels().join(", "));
            }
            messages.push(json!({"role": "system", "content": rule}));
            let every = self
                .seed_examples
                .len()
                .div_ceil(MAX_FEW_SHOT_EXAMPLES)
                .max(1);
            for shown in self.seed_examples.iter().step_by(every) {
                messages.push(json!({"role": "user", "content": shown.request()}));
                messages.push(json!({"role": "assistant", "content": shown.answer}));
            }
        }
        messages.extend_from_slice(&example.messages);
        let tools = self.tools.functions().to_vec();
        RemotePrompt { messages, tools }
    }

    /// Returns whether a reply to [`GenerationTask::question`] matches the example's answer, using
    /// the same verifier as training.
    pub(crate) fn agrees(&self, example: &GeneratedExample, reply: &str) -> bool {
        let verifier = if self.has_tools() {
            Verifier::ToolCalls
        } else {
            Verifier::General
        };
        let prompt = format!("Answer with one of: {}.", self.labels().join(", "));
        let verdict = verifier.verify(
            &ReferenceAnswer::read(&example.answer),
            &ParsedReply::without_template(reply, &prompt),
        );
        // The verifier doesn't score long free-text answers, so also accept a reply that equals the
        // answer exactly.
        verdict.outcome.is_correct() == Some(true) || reply.trim() == example.answer.trim()
    }

    /// Converts an example to a row of the output file.
    pub(crate) fn row(&self, example: &GeneratedExample) -> Value {
        if !self.has_tools() {
            let [question, answer] = self.fields();
            let prompt = match example.messages.len() {
                1 => example.request().into(),
                _ => Value::from(example.messages.clone()),
            };
            return json!({question: prompt, answer: example.answer});
        }
        let answer = match serde_json::from_str::<Vec<Value>>(&example.answer) {
            Ok(calls) if !calls.is_empty() => tool_call_message(calls),
            _ => json!({"role": "assistant", "content": example.answer}),
        };
        let mut row = json!({"messages": ([&example.messages[..], &[answer]].concat())});
        if self.rows_have_tools {
            row["tools"] = self.tools.functions().into();
        }
        row
    }
}

/// Builds an assistant message with these tool calls.
pub(crate) fn tool_call_message(calls: Vec<Value>) -> Value {
    let call = |(function, id)| json!({"id": format!("{id:09}"), "type": "function", "function": function});
    let calls: Value = calls.into_iter().zip(1..).map(call).collect();
    json!({"role": "assistant", "content": null, "tool_calls": calls})
}
