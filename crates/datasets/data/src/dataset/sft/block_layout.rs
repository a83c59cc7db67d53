//! Finds out how a model lays out its think block.

use tina_model_files::{ChatMessage, ChatTemplate, TextModel};
use tina_reply::ThinkTags;

use super::ANSWER;

/// A placeholder for finding the reasoning in a rendered chat template.
const REASONING: &str = "@reasoning@";

/// A model's think tags, and the text around them.
#[derive(Debug)]
pub(super) struct BlockLayout<'a> {
    pub(super) tags: ThinkTags<'a>,
    /// The text between the generation prompt and the opening tag.
    pub(super) header: String,
    pub(super) after_open: String,
    pub(super) before_close: String,
    pub(super) after_close: String,
}

impl<'a> BlockLayout<'a> {
    /// `before_answer` is what the chat template writes before a reply that has no reasoning.
    pub(super) fn new(model: &TextModel, tags: ThinkTags<'a>, before_answer: &str) -> Self {
        let chat = model.chat.as_ref();
        // The reasoning takes the place of the template's empty block.
        let header = before_answer.split(tags.open).next().unwrap_or_default();
        if let Some(layout) = chat.and_then(|chat| Self::from_template(chat, tags, header)) {
            return layout;
        }

        // DeepSeek-R1 puts its tags on lines of their own, which the models with other tags don't.
        let line_break = if tags == ThinkTags::DEFAULT { "\n" } else { "" };
        Self {
            tags,
            header: header.to_owned(),
            after_open: line_break.to_owned(),
            before_close: line_break.to_owned(),
            after_close: line_break.repeat(2),
        }
    }

    /// Returns `None` if the template doesn't render a message's reasoning.
    fn from_template(template: &ChatTemplate, tags: ThinkTags<'a>, header: &str) -> Option<Self> {
        let reply = ChatMessage {
            reasoning: Some(REASONING.to_owned()),
            ..ChatMessage::assistant(ANSWER)
        };
        let text = template
            .render(&[ChatMessage::user("?"), reply], false)
            .ok()?;
        let (before, after) = text.split_once(REASONING)?;
        let (before_close, after) = after.split_once(tags.close)?;
        Some(Self {
            tags,
            header: header.to_owned(),
            after_open: before.rsplit_once(tags.open)?.1.to_owned(),
            before_close: before_close.to_owned(),
            after_close: after.split_once(ANSWER)?.0.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whitespace_around_the_tags_is_the_templates() {
        let text = "{% for m in messages %}<think>{{ m.reasoning_content }} </think>\n{{ m.content }}{% endfor %}";
        let template = ChatTemplate::new(text, &[]).unwrap();
        let layout = BlockLayout::from_template(&template, ThinkTags::DEFAULT, "").unwrap();
        assert_eq!(
            [layout.after_open, layout.before_close, layout.after_close],
            ["", " ", "\n"]
        );
    }
}
