//! The JSON form in which a run stores its prompts. It must stay readable.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tina_reward::{CommaStyle, ReferenceAnswer};

use crate::{Prompt, Traces};

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct StoredPrompt {
    id: String,
    text: String,
    tokens: Vec<u32>,
    reference: String,
    comma: CommaStyle,
    grammar: String,
    row: Option<String>,
    input: String,
    source: Option<String>,
    /// The held-out prompts in the journal have none, because they are never trained on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    traces: Option<Traces>,
}

impl StoredPrompt {
    pub(crate) fn with_traces(prompt: &Prompt) -> Self {
        Self {
            traces: (prompt.traces != Traces::default()).then(|| prompt.traces.clone()),
            ..prompt.into()
        }
    }
}

impl From<&Prompt> for StoredPrompt {
    fn from(prompt: &Prompt) -> Self {
        Self {
            id: prompt.id.clone(),
            text: prompt.text.clone(),
            tokens: prompt.tokens.clone(),
            reference: prompt.reference.text().to_owned(),
            comma: prompt.reference.comma(),
            grammar: prompt.grammar.clone(),
            row: prompt.row.as_deref().map(str::to_owned),
            input: prompt.input.clone(),
            source: prompt.source.as_deref().map(str::to_owned),
            traces: None,
        }
    }
}

impl From<StoredPrompt> for Prompt {
    fn from(stored: StoredPrompt) -> Self {
        Self {
            is_benchmark: false,
            id: stored.id,
            text: stored.text,
            tokens: stored.tokens,
            reference: ReferenceAnswer::read_with(&stored.reference, stored.comma),
            grammar: stored.grammar,
            row: stored.row.map(Into::into),
            input: stored.input,
            source: stored.source.map(Into::into),
            traces: stored.traces.unwrap_or_default(),
        }
    }
}

pub fn prompts_to_json(prompts: &[Arc<Prompt>]) -> serde_json::Result<String> {
    let stored: Vec<StoredPrompt> = prompts.iter().map(|prompt| (&**prompt).into()).collect();
    serde_json::to_string(&stored)
}

pub fn prompts_from_json(json: &str) -> serde_json::Result<Vec<Arc<Prompt>>> {
    let stored: Vec<StoredPrompt> = serde_json::from_str(json)?;
    Ok(stored
        .into_iter()
        .map(|prompt| Arc::new(prompt.into()))
        .collect())
}
