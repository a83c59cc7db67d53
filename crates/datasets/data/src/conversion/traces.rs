//! Reads the reasoning of a row, and keeps what SFT needs of it.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tina_model_files::{ChatMessage, ChatRole};
use tina_reply::ThinkBlock;

use super::error::ExampleError;
use crate::{
    formats::reasoning::part_text,
    rows::{Row, field},
};

/// What SFT needs of an example that is in neither its prompt nor its reference answer. Runs store
/// it as JSON with these field names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traces {
    /// The reasoning that leads to the first reference answer.
    pub(crate) reasoning: Option<String>,
    /// With `sft.all_turns`, all earlier replies if the chat template drops the reasoning of any.
    pub(crate) earlier_replies: Vec<EarlierReply>,
    /// Whether the row masks some earlier replies, so that only `earlier_replies` are trained on.
    pub(crate) has_masked_replies: bool,
    /// See [`crate::Example::target`].
    pub(crate) target: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EarlierReply {
    /// The conversation before the reply, rendered as the model would have seen it.
    pub(crate) prompt: String,
    pub(crate) message: ChatMessage,
}

impl Traces {
    /// Appends the traces to the input of a dataset's digest, which runs store.
    pub(crate) fn write_for_digest(&self, bytes: &mut Vec<u8>) {
        let earlier = self
            .earlier_replies
            .iter()
            .map(|reply| reasoning_of(&reply.message));
        let own = [self.reasoning.as_deref(), self.target.as_deref()];
        for text in earlier.chain(own).flatten() {
            bytes.extend((text.len() as u64).to_le_bytes());
            bytes.extend(text.as_bytes());
        }
        if self.has_masked_replies {
            let places = self
                .earlier_replies
                .iter()
                .map(|reply| reply.prompt.len() as u64);
            bytes.extend(places.chain([u64::MAX]).flat_map(u64::to_le_bytes));
        }
    }
}

/// Returns an assistant's reasoning, whether it is in a field of its own or in the text.
pub(crate) fn reasoning_of(message: &ChatMessage) -> Option<&str> {
    if message.role != ChatRole::Assistant {
        return None;
    }
    let written = ThinkBlock::at_start(message.text()).map(|block| block.reasoning);
    let all = written.into_iter().chain(message.reasoning.as_deref());
    all.map(str::trim).find(|text| !text.is_empty())
}

/// Joins reasoning and an answer, for measuring the length of the reply that has both.
pub(crate) fn joined<'a>(reasoning: Option<&str>, answer: &'a str) -> Cow<'a, str> {
    let tags = tina_reply::ThinkTags::DEFAULT;
    match reasoning {
        Some(reasoning) => format!("{}\n{reasoning}\n{}\n\n{answer}", tags.open, tags.close).into(),
        None => answer.into(),
    }
}

/// Reads a row's `data.reasoning_field`. A row may lack a trace, as in datasets for hybrid models.
pub(crate) fn read_trace(
    row: &Row,
    reasoning_field: Option<&str>,
) -> Result<Option<String>, ExampleError> {
    let Some(name) = reasoning_field else {
        return Ok(None);
    };
    let value = field(row, name).unwrap_or_default();
    let text = match &*value {
        Value::Null => return Ok(None),
        Value::String(_) => part_text(&value),
        Value::Array(steps) if steps.iter().all(Value::is_string) => part_text(&value),
        other => {
            return Err(ExampleError::Reasoning {
                name: name.to_owned(),
                value: Box::new(other.clone()),
            });
        }
    };

    // Some datasets keep the tags in the field.
    let block = ThinkBlock::at_start(&text).or_else(|| ThinkBlock::in_thought_markers(&text));
    let trace = block.map_or(&*text, |block| block.reasoning).trim();
    Ok((!trace.is_empty()).then(|| trace.to_owned()))
}
