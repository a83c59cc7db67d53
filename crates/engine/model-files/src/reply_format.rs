//! Derives the format of a model's replies from its chat template and its vocabulary.

use serde_json::{Map, Value};
use tina_reply::{RenderChat, ReplyFormat, Vocabulary};

use crate::{ChatTemplate, Tokenizer};

impl RenderChat for ChatTemplate {
    fn source(&self) -> &str {
        self.text()
    }

    fn render_chat(
        &self,
        messages: &[Value],
        variables: &Map<String, Value>,
        add_generation_prompt: bool,
    ) -> Option<String> {
        self.render_json(messages, variables, add_generation_prompt)
            .ok()
    }
}

pub(crate) fn derive(
    template: &ChatTemplate,
    tokenizer: &Tokenizer,
    stop_token_ids: &[u32],
) -> ReplyFormat {
    let added = tokenizer.added_tokens();
    let added_tokens: Vec<&str> = added.iter().map(|(_, text)| *text).collect();
    let stops = added.iter().filter(|(id, _)| stop_token_ids.contains(id));
    let stop_tokens: Vec<&str> = stops.map(|(_, text)| *text).collect();

    let vocabulary = Vocabulary {
        added_tokens: &added_tokens,
        stop_tokens: &stop_tokens,
    };
    ReplyFormat::derive(template, vocabulary)
}
