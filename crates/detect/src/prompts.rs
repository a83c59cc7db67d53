//! Builds `data.prompt_template`, for chat models and for base models.

use serde_json::Value;
use tina_data::{PromptTemplate, looks::mostly, rows::field};
use tina_reply::turn::{REPLY_TOKENS, mentions_reply};

use crate::{columns::Columns, table::Table};

/// The text with which a base model begins another question after its answer.
pub(crate) const NEXT_QUESTION: &str = "\nQuestion:";

/// How a question becomes the text that the model continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PromptFormat {
    ChatTemplate,
    /// The model has no chat template, so the prompt ends with `Answer:`.
    BaseModel,
    /// The rows already have the turns' markup, which a chat template would repeat.
    Rendered,
    /// The rows are whole texts.
    Document,
}

impl PromptFormat {
    /// Returns the template. An instruction at the start benefits from prefix caching, but if the
    /// question is long, the model follows an instruction at the end better.
    pub(crate) fn template(self, instruction: &str, place: InstructionPlace) -> String {
        let instruction = PromptTemplate::escaped(instruction);
        let (before, after) = match self {
            Self::BaseModel => ("Question: ", "\nAnswer:"),
            _ => ("", ""),
        };
        match place {
            _ if instruction.is_empty() => format!("{before}{{question}}{after}"),
            InstructionPlace::Start => format!("{instruction}\n\n{before}{{question}}{after}"),
            InstructionPlace::End => format!("{before}{{question}}\n{instruction}{after}"),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum InstructionPlace {
    Start,
    End,
}

/// Whether the prompts have gone through a chat template, and can't be parsed back into messages:
/// they are wrapped in a message once more, or they begin the model's reply.
pub(crate) fn are_rendered(table: &Table, columns: &Columns) -> bool {
    let is_rendered = |value: &Value| match value {
        Value::String(text) => REPLY_TOKENS.iter().any(|token| {
            let reply = text.rsplit_once(token).map_or("", |(_, reply)| reply);
            !reply.replace("<|end_header_id|>", "").trim().is_empty()
        }),
        value => {
            columns.needs_rl
                && value.get(1).is_none()
                && value[0]["content"].as_str().is_some_and(mentions_reply)
        }
    };
    let has_rendered_prompt =
        |row: &_| field(row, &columns.question).is_some_and(|value| is_rendered(&value));
    columns.question != columns.answer
        && !table.rows.is_empty()
        && mostly(&table.rows, has_rendered_prompt)
}
