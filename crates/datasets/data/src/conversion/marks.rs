//! Reads the marks by which a conversation says which replies are trained on, such as OpenAI's `weight`.

use std::borrow::Cow;

use serde_json::Value;
use tina_model_files::ChatRole;

use crate::{
    Example, RowFormat,
    formats::conversation::{main_keys, raw_messages},
    options::role,
    rows::{Row, field, parse_binary_flag, shown},
};

/// The marks of OpenAI, ms-swift, verl, LlamaFactory and axolotl. Only 0 and 1 can take effect.
pub(crate) const MARKS: [&str; 9] = [
    "weight",
    "loss",
    "loss_scale",
    "loss_mask",
    "loss_weight",
    "train",
    "training",
    "train_detail",
    "training_detail",
];

#[derive(Debug, thiserror::Error)]
pub enum MarkError {
    #[error(
        "a message has {key:?}: {}, but a reply is trained on either whole (1 or true) or not at all (0 or \
         false); for any other mask, use data.tokenized",
        shown(.value)
    )]
    Partial {
        key: &'static str,
        value: Box<Value>,
    },
    #[error(
        "{0:?} asks to train on a message that isn't the assistant's; remove it, or use data.tokenized"
    )]
    NotAReply(&'static str),
    #[error("the row's marks, such as \"weight\": 0, mask the reply that would be its target")]
    MaskedTarget,
    #[error(
        "the marks of this conversation need messages in which the user and the assistant take turns"
    )]
    Unmatched,
    #[error(
        "the conversation ends with several replies, but only one can be its target; join them"
    )]
    SeveralTargets,
}

#[derive(Default)]
pub(super) struct ReplyMarks {
    /// Says for each reply of a row whether it is trained on. It is empty if all are.
    marks: Vec<bool>,
    /// Whether the target is a field of its own, which replaces the conversation's last reply.
    has_plain_answer: bool,
}

impl ReplyMarks {
    /// Reads the marks, and ends a conversation that is its own target at the last reply to train on.
    pub(super) fn read(row: &mut Cow<'_, Row>, format: &RowFormat) -> Result<Self, MarkError> {
        let (question, answer) = (&format.question_field, &format.answer_field);
        let mut names = Vec::from_iter(format.parts.history.iter().chain([question, answer]));
        names.dedup();

        let mut marks = Vec::new();
        let mut shortened = None;
        for name in names {
            let value = field(row, name).unwrap_or_default();
            let Some(messages) = raw_messages(&value) else {
                // A history of pairs has a reply in each.
                let pairs = value.as_array().map_or(0, Vec::len);
                if format.parts.history.as_ref() == Some(name) {
                    marks.resize(pairs, true);
                }
                continue;
            };
            let mut own: Vec<Option<bool>> = messages.iter().map(mark).collect::<Result<_, _>>()?;
            // ms-swift marks only the first of several parallel calls.
            for at in 1..own.len() {
                if messages[at - 1..=at]
                    .iter()
                    .all(|one| one["role"] == "tool_call")
                {
                    own[at] = own[at].min(own[at - 1]);
                }
            }
            let is_own_target = name == question && name == answer;
            if is_own_target && own.last() == Some(&Some(false)) {
                let last = own.iter().rposition(|mark| *mark == Some(true));
                own.truncate(last.ok_or(MarkError::MaskedTarget)? + 1);
                shortened = Some(Value::from(&messages[..own.len()]));
            }
            if is_own_target && format.tools.is_none() && matches!(own[..], [.., Some(_), Some(_)])
            {
                return Err(MarkError::SeveralTargets);
            }
            marks.extend(own.into_iter().flatten());
        }

        if let Some(messages) = shortened {
            row.to_mut().insert(question.clone(), messages);
        }
        if !marks.contains(&false) {
            marks.clear();
        }
        let is_plain =
            |value: &Value| !value.is_null() && value != "" && raw_messages(value).is_none();
        let has_plain_answer =
            question != answer && field(row, answer).as_deref().is_some_and(is_plain);
        Ok(Self {
            marks,
            has_plain_answer,
        })
    }

    /// Returns the marks of the replies before the example's target.
    pub(super) fn before_target(mut self, example: &Example) -> Result<Vec<bool>, MarkError> {
        if self.marks.is_empty() {
            return Ok(Vec::new());
        }
        let history = example.history().iter();
        let earlier = history
            .filter(|one| one.role == ChatRole::Assistant)
            .count();
        // Only function calling leaves out replies after the target.
        if self.marks.len() < earlier
            || self.marks.len() > earlier + 1 && example.tool_chat.is_none()
        {
            return Err(MarkError::Unmatched);
        }
        if !self.has_plain_answer && self.marks.get(earlier) == Some(&false) {
            return Err(MarkError::MaskedTarget);
        }
        self.marks.truncate(earlier);
        if !self.marks.contains(&false) {
            self.marks.clear();
        }
        Ok(self.marks)
    }
}

/// Returns whether a message is trained on, or `None` if it is no reply.
fn mark(message: &Value) -> Result<Option<bool>, MarkError> {
    let [speaker, _] = main_keys(message);
    let speaker = speaker.and_then(|key| message[key].as_str()).unwrap_or("");
    let is_reply =
        role(speaker) == Some("assistant") || ["function_call", "tool_call"].contains(&speaker);

    let mut is_trained = is_reply;
    for key in MARKS {
        let partial = |value: &Value| MarkError::Partial {
            key,
            value: Box::new(value.clone()),
        };
        let mut parts = message["content"].as_array().into_iter().flatten();
        let differs =
            |value: &Value| !value.is_null() && parse_binary_flag(value) != Some(is_reply);
        if let Some(part) = parts.find(|part| differs(&part[key])) {
            return Err(partial(part));
        }
        match parse_binary_flag(&message[key]) {
            _ if !differs(&message[key]) => {}
            Some(false) => is_trained = false,
            Some(true) => return Err(MarkError::NotAReply(key)),
            None => return Err(partial(&message[key])),
        }
    }
    Ok(is_reply.then_some(is_trained))
}
