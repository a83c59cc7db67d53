//! Builds `data.prompt_template`, for chat models and for base models.

use regex::regex;
use serde_json::Value;
use tina_data::{Choices, PromptTemplate, looks::mostly, rows::field};
use tina_reply::turn::{REPLY_TOKENS, mentions_reply};

use crate::{Located, TargetKind, columns::Columns, table::Table};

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
    pub(crate) fn template(self, instruction: &Instruction, place: InstructionPlace) -> String {
        let Instruction {
            template: instruction,
            has_question,
            ..
        } = instruction;
        let (before, after) = match self {
            Self::BaseModel => ("Question: ", "\nAnswer:"),
            _ => ("", ""),
        };
        match place {
            _ if *has_question => format!("{before}{instruction}{after}"),
            _ if instruction.is_empty() => format!("{before}{{question}}{after}"),
            InstructionPlace::Start => format!("{instruction}\n\n{before}{{question}}{after}"),
            InstructionPlace::End => format!("{before}{{question}}\n{instruction}{after}"),
        }
    }
}

/// An instruction as a part of a template.
#[derive(Default)]
pub(crate) struct Instruction {
    template: String,
    /// The columns that its placeholders name.
    pub(crate) fields: Vec<String>,
    /// Whether those make up the whole question.
    has_question: bool,
    pub(crate) notes: Vec<String>,
}

impl Instruction {
    /// In the user's own instruction, `{name}` is a placeholder if it names an input column. All other
    /// braces are text, as in `\boxed{answer}` or JSON.
    pub(crate) fn new(text: &str, found: &Located) -> Self {
        let mut instruction = Self::default();
        let mut copied = 0;
        let given = found.request.instruction.as_ref().map_or("", |_| text);
        for braces in regex!(r"(?:\\[a-zA-Z]+)?\{\w[\w. -]*\}").find_iter(given) {
            let Some(name) = braces.as_str().strip_prefix('{') else {
                continue;
            };
            let name = name.trim_end_matches('}');
            if is_input(name, found) {
                instruction.template += &PromptTemplate::escaped(&text[copied..braces.start()]);
                instruction.template += braces.as_str();
                instruction.fields.push(name.to_owned());
                copied = braces.end();
            } else {
                instruction.notes.push(format!(
                    "{{{name}}} in the instruction names no input column, so the model sees it as it is \
                     written (data.prompt_template)"
                ));
            }
        }
        instruction.template += &PromptTemplate::escaped(&text[copied..]);

        instruction.has_question = instruction.covers_question(found);
        instruction
    }

    /// Returns whether the placeholders put all of a row's question into the prompt.
    fn covers_question(&self, found: &Located) -> bool {
        if self.uses("question") {
            return true;
        }

        // Only `{question}` brings a row's choices and its Alpaca-style input along.
        let omits_input = found.table.has("input") && !self.uses("input");
        let has_choices = Choices::named_by(&found.table.rows, &found.columns.answer).is_some();
        if omits_input || has_choices {
            return false;
        }
        found.columns.prompt_fields().all(|name| self.uses(name))
    }

    fn uses(&self, field: &str) -> bool {
        self.fields.iter().any(|name| name == field)
    }
}

fn is_input(name: &str, found: &Located) -> bool {
    let columns = &found.columns;
    let mut targets = columns
        .answer_fields
        .iter()
        .chain([&columns.answer])
        .chain(&columns.reasoning);
    // A checker's data, such as the goal of a puzzle, may be a part of the question too.
    let is_target =
        targets.any(|target| target == name) && !columns.has_kind(&TargetKind::CheckerData);
    match name {
        "question" => true,
        "answer" => false,
        _ if columns.solution.as_deref() == Some(name) => false,
        _ => !is_target && found.table.has(name),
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
