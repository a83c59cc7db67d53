//! Makes sure that the model can end a reply. A base model often has a chat template, or tokens for one,
//! without having been trained on them, and LoRA leaves their embeddings as they are.

use std::collections::BTreeSet;

use tina_config::RunConfig;
use tina_data::ReplyWriter;
use tina_model::{ChatMessage, ChatToolCall, ModelError, ModelSource, TextModel};
use tina_model_files::{TokenMatrix, TokenRows, end_tokens::TEXT_ENDS, source::DownloadScope};

use crate::{PrepareError, model_error};

/// A token is untrained up to this distance of [`TokenRows::distances`]. `<|im_end|>` has up to 0.08 in the base
/// models of SmolLM and SmolLM2, and at least 0.17 in their instruct models. A wrong guess costs a chat model
/// little, because it learns another end token within a few steps.
const MAX_DISTANCE: f32 = 0.12;

/// Whether the run trains towards an end token, and not only on those that the model samples itself.
pub(crate) fn teaches_ending(config: &RunConfig) -> bool {
    config.has_sft() || config.has_teacher()
}

/// The tokens that a run depends on, and which of them its model was never trained on.
pub(crate) struct TemplateTokens {
    /// This has the run's chat template.
    text: TextModel,
    /// The tokens with which SFT targets end, unless `sampling.end_token` is set.
    reply_ends: Vec<u32>,
    /// The added tokens of replies, and those of `sampling.stop_token_ids`.
    in_replies: BTreeSet<u32>,
    /// The added tokens that only prompts have.
    in_prompts: BTreeSet<u32>,
    /// The tokens that could end a reply instead, with the model's own first.
    other_ends: Vec<u32>,
    untrained: BTreeSet<u32>,
    /// Why the weights couldn't be measured.
    failure: Option<ModelError>,
}

impl TemplateTokens {
    /// Reads the weights of the run's model. This function blocks.
    pub(crate) fn measure(
        &mut self,
        config: &RunConfig,
        source: &ModelSource,
        download: DownloadScope,
    ) -> Result<(), PrepareError> {
        let shape = self.text.config.clone();
        let rows = TokenRows::locate(source, download, &shape).map_err(model_error(config))?;
        // The weights may be on other machines, and whoever loads them reports what is wrong with them.
        if let Err(error) = self.find_untrained(&rows)
            && download == DownloadScope::All
        {
            self.failure = Some(error);
        }
        Ok(())
    }

    /// `text` must have the run's chat template. Every token counts as trained until it is measured.
    pub(crate) fn list(config: &RunConfig, mut text: TextModel) -> Self {
        let chosen = text.end_token.take();
        let tokenizer = &text.tokenizer;
        let question = [ChatMessage::user("Why?")];
        let prompt = text
            .chat
            .as_ref()
            .and_then(|chat| chat.render(&question, true).ok());
        let prompt = prompt.unwrap_or_default();

        let writer = ReplyWriter::new(&text, config.reasoning_mode());
        let mut reply_ends = Vec::new();
        let mut in_replies = BTreeSet::new();
        for reply in sample_replies(config, &text) {
            let target = writer.target_tokens(&prompt, &reply).unwrap_or_default();
            reply_ends.extend(
                target
                    .last()
                    .filter(|token| text.stop_token_ids.contains(token)),
            );
            in_replies.extend(target);
        }

        let mut added = tokenizer.added_tokens();
        added.retain(|(_, token)| !token.trim().is_empty());
        let is_added = |token: &u32| added.iter().any(|(id, _)| id == token);
        in_replies.retain(is_added);
        in_replies.extend(
            reply_ends
                .iter()
                .chain(&chosen)
                .chain(&config.sampling.stop_token_ids),
        );
        in_replies.retain(|token| (*token as usize) < text.config.vocab_size);
        let mut in_prompts = BTreeSet::from_iter(tokenizer.encode(&prompt).unwrap_or_default());
        in_prompts.retain(|token| is_added(token) && !in_replies.contains(token));

        let mut other_ends = text.stop_token_ids.clone();
        other_ends.extend(
            TEXT_ENDS
                .iter()
                .filter_map(|token| tokenizer.special(token)),
        );
        Self {
            text,
            reply_ends,
            in_replies,
            in_prompts,
            other_ends,
            untrained: BTreeSet::new(),
            failure: None,
        }
    }

    fn find_untrained(&mut self, rows: &TokenRows<'_>) -> Result<(), ModelError> {
        let mut written = self.in_replies.clone();
        written.extend(&self.other_ends);
        self.untrained = untrained_among(rows, TokenMatrix::Head, &written)?;

        // A model that can end its turn was trained on its template, which saves reading a second matrix.
        if self.has_untrained_end() {
            let read = &self.in_prompts - &written;
            self.untrained
                .extend(untrained_among(rows, TokenMatrix::Embedding, &read)?);
        }
        Ok(())
    }

    /// Returns a value for `sampling.end_token`, if replies would end with a token that the model can't write.
    pub(crate) fn replacement(&self) -> Option<String> {
        if !self.has_untrained_end() {
            return None;
        }
        let mut ends = self.reply_ends.iter().chain(&self.other_ends);
        let trained = ends.find(|token| !self.untrained.contains(token))?;
        Some(self.name(*trained))
    }

    fn has_untrained_end(&self) -> bool {
        (self.reply_ends.iter()).any(|token| self.untrained.contains(token))
    }

    /// Names the untrained tokens of the run, and says how its replies end.
    pub(crate) fn warning(&self, config: &RunConfig) -> Option<String> {
        if let Some(error) = &self.failure
            && teaches_ending(config)
            && config.sampling.end_token.is_none()
        {
            return Some(format!(
                "The model's end token can't be checked ({error}). If this is a base model, start again with \
                 sampling.end_token set to a token that it knows, such as <|endoftext|>."
            ));
        }

        let used = &self.in_replies | &self.in_prompts;
        let untrained = used.intersection(&self.untrained);
        let names = Vec::from_iter(untrained.map(|token| self.name(*token)));
        if names.is_empty() {
            return None;
        }

        let mut warning = format!(
            "The model was never trained on {}. LoRA can't train a token's embedding, so the model will \
             neither write such a token nor tell it from other unused ones.",
            names.join(", ")
        );
        let ending = match (&config.sampling.end_token, self.replacement()) {
            (Some(end), _) if names.contains(end) => " Change sampling.end_token.".to_owned(),
            (Some(end), _) => format!(" Its replies end with {end} instead (sampling.end_token)."),
            _ if config.data.tokenized => {
                " If the script's targets contain one, use another chat template.".to_owned()
            }
            _ if !teaches_ending(config) => String::new(),
            (None, Some(end)) => format!(
                " This run began with such an end token; fork it with --set 'sampling.end_token={end}'."
            ),
            (None, None) if self.has_untrained_end() => {
                " It knows no other end token, so end its replies with a text in sampling.stop."
                    .to_owned()
            }
            (None, None) => String::new(),
        };
        warning += &ending;
        Some(warning)
    }

    fn name(&self, token: u32) -> String {
        let name = self.text.tokenizer.token(token);
        name.unwrap_or_else(|| format!("token {token}"))
    }
}

fn untrained_among(
    rows: &TokenRows<'_>,
    matrix: TokenMatrix,
    tokens: &BTreeSet<u32>,
) -> Result<BTreeSet<u32>, ModelError> {
    let tokens = Vec::from_iter(tokens.iter().copied());
    let distances = rows.distances(matrix, &tokens)?;
    let near = tokens
        .iter()
        .zip(distances)
        .filter(|(_, distance)| *distance <= MAX_DISTANCE);
    Ok(near.map(|(token, _)| *token).collect())
}

/// Returns a reply of each kind that the run may sample or train on.
fn sample_replies(config: &RunConfig, text: &TextModel) -> Vec<ChatMessage> {
    let mut replies = vec![ChatMessage::assistant("Yes")];
    if config.has_sft() || text.tokenizer.reply_format().think_tags().is_some() {
        replies.push(ChatMessage {
            reasoning: Some("Hm".to_owned()),
            ..ChatMessage::assistant("Yes")
        });
    }
    if config.has_tool_call_reward() || config.data.tools.is_some() || config.has_environment() {
        replies.push(ChatMessage::from_tool_calls(vec![ChatToolCall {
            id: None,
            name: "search".to_owned(),
            arguments: serde_json::json!({}),
        }]));
    }
    replies
}
