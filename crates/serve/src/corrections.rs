//! What people have said about a model's answers. A run keeps it in a file of problems, which `tina improve` learns from.

use std::{
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::Path,
};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tina_data::{QuestionTemplate, ToolList};
use tina_reward::calls::WantedCall;

use crate::{AskAsTrained, ChatFormat, messages, request::Fields};

/// A line of the file. It has one of `question`, `messages` and `prompt`, and an `answer`, or else both `rated` and `reward`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Row {
    /// A user's message that is the whole conversation, without the run's prompt template.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) question: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) messages: Option<Vec<Value>>,
    /// The whole text that the model continues, where no conversation gives it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) prompt: Option<String>,
    /// The functions that were offered, unless they are the run's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tools: Option<Vec<Value>>,
    /// The right answer: a text, or a list of calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) answer: Option<Value>,
    /// An answer that isn't quite right, in the same form.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rated: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reward: Option<f64>,
}

/// A right answer to a prompt, or a rated one.
#[derive(Clone, Debug, PartialEq)]
pub struct Correction {
    /// The last message, for people to recognise it by.
    pub question: String,
    /// The text that the model continues.
    pub prompt: String,
    /// A text, or calls as JSON.
    pub answer: String,
    /// From 0 for a wrong answer to 1 for a right one.
    pub reward: f64,
}

/// Turns the rows of a run's corrections into prompts and back, in the way in which its model is asked.
#[derive(Clone, Copy, Debug)]
pub struct CorrectionFormat<'a> {
    pub format: &'a ChatFormat,
    pub template: Option<&'a QuestionTemplate>,
}

impl Correction {
    pub fn is_right(&self) -> bool {
        self.reward >= 1.0
    }
}

impl CorrectionFormat<'_> {
    /// The corrections in a file. Later rows replace what earlier ones say about the same answer, and the right answer to the
    /// same prompt.
    ///
    /// # Errors
    /// The file can't be read, or has a bad row, which is named.
    pub fn read(self, path: &Path) -> Result<Vec<Correction>, String> {
        let mut text = String::new();
        let read = File::open(path).and_then(tina_data::utf8);
        read.and_then(|mut file| file.read_to_string(&mut text))
            .map_err(|error| format!("{}: {error}", path.display()))?;
        let mut all: Vec<Correction> = Vec::new();
        for (line, text) in (1..)
            .zip(text.lines())
            .filter(|(_, text)| !text.trim().is_empty())
        {
            let row = serde_json::from_str::<Row>(text).map_err(|error| error.to_string());
            let new = row.and_then(|row| self.check(&row)).map_err(|message| {
                format!(
                    "{}, line {line}: {message}; mend or delete this line",
                    path.display()
                )
            })?;
            all.retain(|old| {
                old.prompt != new.prompt
                    || !(old.answer == new.answer || old.is_right() && new.is_right())
            });
            all.push(new);
        }
        Ok(all)
    }

    pub(crate) fn check(self, row: &Row) -> Result<Correction, String> {
        let (answer, reward) = match (&row.answer, &row.rated, row.reward) {
            (Some(answer), ..) => (self.right_answer(row, answer)?, 1.0),
            (None, Some(rated), Some(reward)) if (0.0..=1.0).contains(&reward) => {
                (text_of(rated), reward)
            }
            _ => {
                return Err(
                    "it needs an `answer`, or a `reward` from 0 to 1 for a `rated` one".to_owned(),
                );
            }
        };
        let last = row.messages.as_ref().and_then(|messages| messages.last());
        let last =
            last.and_then(|message| messages::content_text(&message["content"], "content").ok());
        Ok(Correction {
            question: row
                .question
                .clone()
                .or(last)
                .or_else(|| row.prompt.clone())
                .unwrap_or_default(),
            prompt: self.prompt(row)?,
            answer,
            reward,
        })
    }

    /// Calls have to fit the functions.
    fn right_answer(self, row: &Row, answer: &Value) -> Result<String, String> {
        let tools = row.tools.as_ref().unwrap_or(&self.format.tools);
        let reference =
            |tools: &[Value]| ToolList::parse(&json!(tools).to_string())?.reference(answer);
        let is_text = |reference: String| WantedCall::of_gold(&reference).is_empty();
        let answer = if !tools.is_empty() {
            reference(tools)?
        } else if self.format.tools.is_empty() || reference(&self.format.tools).is_ok_and(is_text) {
            text_of(answer)
        } else {
            return Err("it is a call, but no functions were offered: ask with `tools`, or with `tool_choice` for the run's".to_owned());
        };
        if answer.is_empty() {
            return Err("the answer is empty".to_owned());
        }
        Ok(answer)
    }

    fn prompt(self, row: &Row) -> Result<String, String> {
        let messages = match (&row.question, &row.messages, &row.prompt) {
            (Some(question), None, None) => json!([{"role": "user", "content": question}]),
            (None, Some(messages), None) => json!(messages),
            (None, None, Some(prompt)) => return Ok(prompt.clone()),
            _ => return Err("it needs one of `question`, `messages` and `prompt`".to_owned()),
        };
        let ask = self.template.map(|template| AskAsTrained {
            template: template.clone(),
            every_turn: false,
        });
        if let (None, Some(question)) = (&self.format.text.chat, &row.question) {
            return Ok(ask.map_or_else(|| question.clone(), |ask| ask.template.ask(question)));
        }
        let body = Map::from_iter([("messages".to_owned(), messages)]);
        let tools = row.tools.as_ref().unwrap_or(&self.format.tools);
        messages::text(Fields(&body), tools, self.format, ask.as_ref())
            .map_err(|error| error.message)
    }

    /// The plainest row that gives this prompt: a question, else the conversation, else the prompt itself.
    pub(crate) fn row(
        self,
        prompt: &str,
        messages: Option<Vec<Value>>,
        tools: Option<Vec<Value>>,
    ) -> Row {
        const MARK: &str = "@question@";
        let tools = tools.filter(|tools| *tools != self.format.tools);
        let asking = |question: &str| Row {
            question: Some(question.to_owned()),
            tools: tools.clone(),
            ..Row::default()
        };
        let frame = self.prompt(&asking(MARK)).unwrap_or_default();
        let question = frame.split_once(MARK).and_then(|(before, behind)| {
            let question = prompt.strip_prefix(before)?.strip_suffix(behind)?;
            // Otherwise the prompt has several turns.
            (behind.is_empty() || !question.contains(behind)).then(|| asking(question))
        });
        let conversation = Row {
            messages,
            tools: tools.clone(),
            ..Row::default()
        };
        let mut rows = question.into_iter().chain([conversation]);
        let row = rows.find(|row| self.prompt(row).is_ok_and(|own| own == prompt));
        row.unwrap_or_else(|| Row {
            prompt: Some(prompt.to_owned()),
            tools,
            ..Row::default()
        })
    }
}

fn text_of(answer: &Value) -> String {
    answer
        .as_str()
        .map_or_else(|| answer.to_string(), |text| text.trim().to_owned())
}

/// Adds a line to a file, which an editor may have left without a line end.
pub(crate) fn append(path: &Path, line: &str) -> io::Result<()> {
    let mut file = fs::OpenOptions::new()
        .create(true)
        .read(true)
        .append(true)
        .open(path)?;
    let mut last = [b'\n'];
    if file.seek(SeekFrom::End(-1)).is_ok() {
        file.read_exact(&mut last)?;
    }
    let before = if last == *b"\n" { "" } else { "\n" };
    file.write_all(format!("{before}{line}\n").as_bytes())?;
    file.sync_data()
}
