//! Splits a finished completion. Reasoning never counts as an answer or as a tool call.

use std::{borrow::Cow, ops::Range};

use serde_json::Value;

use crate::{
    ReasoningMode, ReplyFormat, ReplyStart, ThinkBlock,
    calls::{self, ToolCalls},
    format::atoms,
    tags::{OWN, THINK, Tag, answer_closing_tag, answer_opening_tag, without_end_of_turn},
};

/// A completion, with the places of its reasoning and its answer.
#[derive(Clone, Debug)]
pub struct ParsedReply<'a> {
    text: &'a str,
    prompt: &'a str,
    format: &'a ReplyFormat,
    mode: ReasoningMode,
    /// The blocks of reasoning, each up to its closing tag.
    reasoning: Vec<Range<usize>>,
    /// The parts of the text before, between and after the blocks.
    outside: Vec<Range<usize>>,
    is_unfinished: bool,
    /// The first tag that follows other text than reasoning. A tool call may be quoting it.
    interruption: Option<Interruption>,
}

#[derive(Clone, Debug)]
struct Interruption {
    text_start: usize,
    tag: Range<usize>,
}

impl<'a> ParsedReply<'a> {
    /// Splits a completion of `prompt`, which is empty if it is unknown. Both texts must include
    /// the delimiters that are special tokens.
    pub fn new(
        text: &'a str,
        prompt: &'a str,
        format: &'a ReplyFormat,
        mode: ReasoningMode,
    ) -> Self {
        let mut reply = Self {
            format,
            mode,
            ..Self::answer_only(text, prompt)
        };
        reply.outside.clear();

        let mut open = open_block(prompt, format, mode);
        let mut start = 0;
        let mut data_end = 0;
        for tag in Tag::find_in(text, format) {
            let before = start..tag.span.start;
            let is_text = match &open {
                // A tag of another name belongs to a nested block.
                Some(name) => !tag.closes || *name != tag.name,
                None if tag.closes && tag.name == OWN && format.closes_any_message() => true,
                None => tag.span.start < data_end || tag.is_mention(text),
            };
            if is_text {
                continue;
            }
            if open.is_none()
                && let Some(end) = tag.end_of_enclosing_data(text, start)
            {
                data_end = end;
                continue;
            }
            if open.is_none() && !text[before.clone()].trim().is_empty() {
                reply.interruption.get_or_insert(Interruption {
                    text_start: start,
                    tag: tag.span.clone(),
                });
            }

            // A closing tag ends reasoning even if the opening tag is missing.
            if tag.closes {
                reply.reasoning.push(before);
                open = None;
            } else {
                reply.outside.push(before);
                open = Some(tag.name);
            }
            start = tag.span.end;
        }

        reply.is_unfinished = open.is_some();
        if reply.is_unfinished {
            reply.reasoning.push(start..text.len());
        } else {
            reply.outside.push(start..text.len());
        }
        reply
    }

    /// Splits a completion of a model whose chat template isn't known.
    pub fn without_template(text: &'a str, prompt: &'a str) -> Self {
        Self::new(
            text,
            prompt,
            ReplyFormat::of_completion(text),
            ReasoningMode::Optional,
        )
    }

    /// Splits a text that has no prompt, such as a reference answer.
    pub fn without_prompt(text: &'a str) -> Self {
        Self::new(text, "", ReplyFormat::unknown(), ReasoningMode::Optional)
    }

    /// Takes the whole text as the answer, whatever tags it or the prompt has.
    pub fn answer_only(text: &'a str, prompt: &'a str) -> Self {
        let whole = 0..text.len();
        Self {
            text,
            prompt,
            format: ReplyFormat::unknown(),
            mode: ReasoningMode::Optional,
            reasoning: Vec::new(),
            outside: vec![whole],
            is_unfinished: false,
            interruption: None,
        }
    }

    /// Returns the whole completion, including its reasoning.
    pub fn text(&self) -> &'a str {
        self.text
    }

    pub fn prompt(&self) -> &'a str {
        self.prompt
    }

    pub fn format(&self) -> &'a ReplyFormat {
        self.format
    }

    pub fn has_reasoning(&self) -> bool {
        !self.reasoning.is_empty()
    }

    /// Returns whether the completion ends inside its reasoning, as a truncated thought does.
    pub fn is_unfinished(&self) -> bool {
        self.is_unfinished
    }

    /// Returns the part that may contain the answer, or `None` if the completion is nothing but
    /// reasoning or ends inside it.
    pub fn answer(&self) -> Option<&'a str> {
        if let Some(span) = self.answer_span() {
            return Some(self.format.unwrap_answer(&self.text[span]));
        }
        if self.is_unfinished && self.mode == ReasoningMode::Required {
            return None;
        }
        closing_answer(&self.text[self.reasoning.last()?.clone()])
    }

    /// Like [`Self::answer`], but starts at the last answer in answer tags, which further reasoning
    /// alone doesn't withdraw.
    pub fn answer_from_last_tags(&self) -> Option<Cow<'a, str>> {
        if self.outside.len() > 1 && !self.is_unfinished {
            let unwrap = |span: Range<usize>| self.format.unwrap_answer(&self.text[span]);
            let parts: Vec<&str> = self.filled_parts().map(unwrap).collect();
            if let Some(tagged) = parts
                .iter()
                .rposition(|part| answer_closing_tag().is_match(part))
            {
                return Some(parts[tagged..].join("\n").into());
            }
        }
        self.answer().map(Cow::from)
    }

    /// Returns everything after the model's own think block, for tasks whose answers contain tags.
    pub fn after_think_block(&self) -> &'a str {
        let open = open_block(self.prompt, self.format, self.mode);
        if open.is_some() && self.outside.is_empty() {
            return "";
        }
        let rest = match self.format.own_think_tags() {
            Some(tags) if open.is_some() || self.text.trim_start().starts_with(tags.open) => {
                let (_, rest) = self.text.split_once(tags.close).unwrap_or_default();
                rest
            }
            _ => ThinkBlock::strip(self.text),
        };
        self.format.unwrap_answer(rest)
    }

    /// Parses the tool calls outside the reasoning. Returns `None` if there is no call or any is
    /// malformed, so that a client sees the raw text. `tools` are the definitions of the request.
    pub fn tool_calls(&self, tools: &[Value]) -> Option<ToolCalls> {
        self.calls_that_quote_a_tag(tools)
            .or_else(|| self.calls_in(self.answer_span()?, tools))
    }

    fn calls_in(&self, span: Range<usize>, tools: &[Value]) -> Option<ToolCalls> {
        // A call that has no marker must begin the answer, so the answer's delimiter is skipped.
        let text = &self.text[span.clone()];
        let open = self.format.answer().open.trim();
        let start = span.end - atoms::after_delimiter(text, open).unwrap_or(text).len();
        calls::parse_in(self.format, self.text, start..span.end, tools)
    }

    fn answer_span(&self) -> Option<Range<usize>> {
        if self.is_unfinished {
            return None;
        }
        if !self.has_reasoning() {
            return Some(0..self.text.len());
        }

        // Later reasoning supersedes a draft.
        self.filled_parts().last()
    }

    fn filled_parts(&self) -> impl Iterator<Item = Range<usize>> {
        self.outside
            .iter()
            .filter(|&span| {
                let part = self.format.unwrap_answer(&self.text[span.clone()]);
                !without_end_of_turn(part).trim().is_empty()
            })
            .cloned()
    }

    /// A tag in the arguments of a call is data, as when an agent writes a prompt to a file.
    fn calls_that_quote_a_tag(&self, tools: &[Value]) -> Option<ToolCalls> {
        let Interruption { text_start, tag } = self.interruption.as_ref()?;
        let found = self.calls_in(*text_start..self.text.len(), tools)?;
        let written = &self.text[tag.clone()];
        let is_quoted = found
            .calls
            .iter()
            .any(|call| call.arguments.contains(written));
        (is_quoted && found.text_len < tag.start).then_some(found)
    }
}

/// Returns the name of the block that is open at the start of a completion.
fn open_block(prompt: &str, format: &ReplyFormat, mode: ReasoningMode) -> Option<String> {
    let own = format.own_think_tags();
    match (
        ReplyStart::after(prompt, format, mode),
        Tag::left_open(prompt),
    ) {
        (ReplyStart::Opened(tags), _) if Some(tags) == own => Some(OWN.to_owned()),
        (_, Some(tag)) => Some(tag.name),
        (ReplyStart::Required, None) if own.is_some() => Some(OWN.to_owned()),
        (ReplyStart::Required, None) => Some(THINK.to_owned()),
        _ => None,
    }
}

/// Returns the `<answer>…</answer>` that ends a block of reasoning. A model that stops there has
/// committed to that answer and has only misplaced a tag, which is for format rewards to penalize.
fn closing_answer(reasoning: &str) -> Option<&str> {
    let reasoning = without_end_of_turn(reasoning).trim_end();
    let end = answer_closing_tag().find_iter(reasoning).last()?;
    if end.end() < reasoning.len() {
        return None;
    }
    let start = answer_opening_tag().find_iter(reasoning).last()?.start();
    reasoning.get(start..)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReasoningMode::Required;

    #[test]
    fn the_answer_depends_on_the_prompt_and_the_mode() {
        for (prompt, text, optional, required) in [
            ("?", "4", Some("4"), None),
            ("?", "<think>4", None, None),
            ("?", "<think>3</think>4", Some("4"), Some("4")),
            ("?", "3</think>4", Some("4"), Some("4")),
            ("?", "<think>4</think>\n", None, None),
            (
                "?",
                "<think><answer>4</answer>",
                Some("<answer>4</answer>"),
                None,
            ),
            ("?", "<reflection>3</reflection>4", Some("4"), None),
            (
                "?",
                "<think></think>Write `</think>`",
                Some("Write `</think>`"),
                Some("Write `</think>`"),
            ),
            ("?<think>\n", "4", None, None),
            ("?<|assistant|>\n<think>\nOkay, so", " 4", None, None),
            (
                "?\nAssistant: <think>So",
                " 3</think>4",
                Some("4"),
                Some("4"),
            ),
            (
                "Begin with\n<think>\nnow.<|assistant|>",
                "4",
                Some("4"),
                None,
            ),
            ("Assistant: <think>Hm<|end|><|bot|>", "4", Some("4"), None),
            ("Reason after <think> and answer.", "4", Some("4"), None),
            ("?<reasoning>", "3</reasoning>4", Some("4"), Some("4")),
            ("?<think>\n\n</think>\n\n", "4", Some("4"), Some("4")),
        ] {
            assert_eq!(
                ParsedReply::without_template(text, prompt).answer(),
                optional,
                "{prompt}{text}"
            );
            assert_eq!(
                ParsedReply::new(text, prompt, ReplyFormat::unknown(), Required).answer(),
                required,
                "{prompt}{text}"
            );
        }
    }

    #[test]
    fn a_tag_in_a_json_answer_is_data() {
        let record = r#"{"tip": "end with </think> always", "more": ["a <think> b"]}"#;
        assert_eq!(ParsedReply::without_prompt(record).answer(), Some(record));
        assert_eq!(crate::ThinkBlock::at_start(record), None);
        let reasoned = format!("<think>Maybe {{}}.</think>{record}");
        assert_eq!(
            ParsedReply::without_prompt(&reasoned).answer(),
            Some(record)
        );
    }

    #[test]
    fn a_tag_in_fenced_code_is_data() {
        let code = "```python\nreturn text  # keeps the <think> block\n```";
        for reasoning in [
            "",
            "<think>Hm.</think>",
            "An unclosed draft: ```python\nx = </think>",
        ] {
            let text = [reasoning, code].concat();
            assert_eq!(ParsedReply::without_prompt(&text).answer(), Some(code));
        }
    }

    #[test]
    fn a_tag_in_the_arguments_of_a_call_is_data() {
        for quoted in ["a <think> b", "a </think> b", "<reasoning>a</reasoning>"] {
            let call = format!(r#"<|tool_call_start|>[say(text="{quoted}")]<|tool_call_end|>"#);
            for before in ["", "<think>Hm.</think>"] {
                let text = format!("{before}{call}");
                let found = ParsedReply::without_prompt(&text).tool_calls(&[]).unwrap();
                assert_eq!(found.text_len, before.len());
                assert_eq!(
                    found.calls[0].arguments,
                    format!(r#"{{"text":"{quoted}"}}"#)
                );
            }
            assert_eq!(
                ParsedReply::without_template(&call, "?<think>").tool_calls(&[]),
                None
            );
        }
    }
}
