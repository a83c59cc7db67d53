//! The format of a model's replies, as its chat template defines it.
//!
//! `probe` renders replies with placeholders, `derive` finds the text around reasoning and answers
//! in them, and `derive_calls` the text around tool calls. `atoms` compares such texts.

use std::sync::LazyLock;

use crate::{ThinkTags, calls::CallFormat, tags::reasoning_tag};

pub(crate) mod atoms;
mod derive;
mod derive_calls;
mod probe;

pub use derive::Vocabulary;
pub use probe::{Exchange, Probe, RenderChat};

/// Where a model's replies have their reasoning, their answer and their tool calls.
///
/// Common think tags and syntaxes of tool calls are recognized in any format, because a prompt can
/// ask a model for them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplyFormat {
    pub(crate) reasoning: Delimiters,
    /// Models that write a reply as several messages, such as gpt-oss, delimit the answer too.
    pub(crate) answer: Delimiters,
    pub(crate) calls: Option<CallFormat>,
    /// The tokens with which the chat template ends a reply.
    end_tokens: Vec<String>,
}

/// The text before and after a part of a reply, with the template's whitespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Delimiters {
    pub open: String,
    pub close: String,
}

impl Delimiters {
    const NONE: Self = Self {
        open: String::new(),
        close: String::new(),
    };

    fn new(open: &str, close: &str) -> Self {
        Self {
            open: open.to_owned(),
            close: close.to_owned(),
        }
    }
}

static UNKNOWN: ReplyFormat = ReplyFormat {
    reasoning: Delimiters::NONE,
    answer: Delimiters::NONE,
    calls: None,
    end_tokens: Vec::new(),
};

/// The delimiters of gpt-oss and Gemma 4, for completions that come without their model.
static CHANNELS: LazyLock<[ReplyFormat; 2]> = LazyLock::new(|| {
    let harmony = ReplyFormat {
        reasoning: Delimiters::new(
            "<|channel|>analysis<|message|>",
            "<|end|><|start|>assistant",
        ),
        answer: Delimiters::new("<|channel|>final<|message|>", "<|return|>"),
        ..ReplyFormat::default()
    };
    let gemma = ReplyFormat {
        reasoning: Delimiters::new("<|channel>thought", "<channel|>"),
        ..ReplyFormat::default()
    };
    [harmony, gemma]
});

impl ReplyFormat {
    /// Returns the format of a completion whose chat template isn't at hand, as in `tina verify`.
    pub fn of_completion(text: &str) -> &'static Self {
        let text = text.trim_start();
        let mut formats = CHANNELS.iter();
        let found = formats.find(|format| {
            text.starts_with(&format.reasoning.open) || format.after_channel(text).is_some()
        });
        found.unwrap_or(&UNKNOWN)
    }

    /// Returns the format of text that comes without a chat template, such as a dataset's.
    pub fn unknown() -> &'static Self {
        &UNKNOWN
    }

    pub fn reasoning(&self) -> &Delimiters {
        &self.reasoning
    }

    pub fn answer(&self) -> &Delimiters {
        &self.answer
    }

    pub fn calls(&self) -> Option<&CallFormat> {
        self.calls.as_ref()
    }

    /// Returns the tokens at which sampling must stop. None of them occurs inside a reply.
    pub fn end_tokens(&self) -> &[String] {
        &self.end_tokens
    }

    /// Returns the tags between which the model thinks, if its chat template has any.
    pub fn think_tags(&self) -> Option<ThinkTags<'_>> {
        let tags = ThinkTags {
            open: self.reasoning.open.trim(),
            close: self.reasoning.close.trim(),
        };
        (!tags.close.is_empty()).then_some(tags)
    }

    /// Returns the model's think tags, unless they are among those that any reply may have.
    pub fn own_think_tags(&self) -> Option<ThinkTags<'_>> {
        self.think_tags()
            .filter(|tags| !ThinkTags::ALL.contains(tags))
    }

    /// Returns whether a reply has delimiters that only this model's template knows. Such a reply
    /// can't go back into a conversation as the content of a message, unlike one with `<think>`.
    pub fn has_own_delimiters(&self) -> bool {
        self.own_think_tags().is_some() || !self.answer.open.is_empty()
    }

    /// Returns whether the end of the reasoning also separates other messages of a reply, so that
    /// it says nothing without its opening tag.
    pub(crate) fn closes_any_message(&self) -> bool {
        !self.answer.open.is_empty() && !reasoning_tag().is_match(&self.reasoning.close)
    }

    /// Returns whether a special token is part of the delimiters of reasoning or of the answer.
    pub fn delimits_text(&self, token: &str) -> bool {
        let (reasoning, answer) = (&self.reasoning, &self.answer);
        let delimiters = [
            &reasoning.open,
            &reasoning.close,
            &answer.open,
            &answer.close,
        ];
        delimiters.iter().any(|text| text.contains(token))
    }

    /// Returns whether a special token is part of a tool call.
    pub fn delimits_calls(&self, token: &str) -> bool {
        let is_inside = self.calls().is_some_and(|calls| calls.contains(token));
        is_inside && !self.end_tokens.iter().any(|end| end == token)
    }

    /// Returns the text before and after the name of a message's channel, in a format whose reasoning
    /// and answer differ only by that name.
    fn channel_markers(&self) -> Option<(&str, &str)> {
        if !self.closes_any_message() {
            return None;
        }
        let (answer, reasoning) = (self.answer.open.trim(), self.reasoning.open.trim());
        let before = &answer[..atoms::common_prefix(answer, reasoning)];
        let after = &answer[atoms::common_suffix(answer, reasoning)..];
        (atoms::is_marker(before) && atoms::is_marker(after)).then_some((before, after))
    }

    /// Returns the text after a header that names any channel. That of a tool call has a recipient too.
    fn after_channel<'a>(&self, message: &'a str) -> Option<&'a str> {
        let (before, after) = self.channel_markers()?;
        let name = message.trim_start().strip_prefix(before)?;
        name.trim_start_matches(char::is_alphanumeric)
            .strip_prefix(after)
    }

    /// Returns the text of a message that is neither the answer nor a tool call, such as gpt-oss's commentary.
    pub(crate) fn aside<'a>(&self, message: &'a str) -> Option<&'a str> {
        let text = self.after_channel(message)?;
        let is_answer = message.trim_start().starts_with(self.answer.open.trim());
        (!is_answer).then_some(text)
    }

    /// Returns whether more text could make this the header of an [aside](Self::aside).
    pub(crate) fn may_begin_aside(&self, text: &str) -> bool {
        let Some((before, after)) = self.channel_markers() else {
            return false;
        };
        let name = text.strip_prefix(before);
        name.is_some_and(|name| after.starts_with(name.trim_start_matches(char::is_alphanumeric)))
    }

    /// Returns the last message on the answer's channel, or else whatever follows the asides.
    fn answer_message<'a>(&self, text: &'a str) -> &'a str {
        if self.channel_markers().is_none() {
            return text;
        }
        let (open, separator) = (self.answer.open.trim(), self.reasoning.close.trim());
        let mut messages = text.rsplit(separator);
        if let Some(answer) = messages.find(|message| message.trim_start().starts_with(open)) {
            return answer;
        }

        let mut rest = text;
        while self.aside(rest).is_some() {
            let next = rest.split_once(separator);
            rest = next.map_or(&rest[rest.len()..], |(_, next)| next);
        }
        rest
    }

    /// Removes the delimiters from an answer, and any other messages around it. It may have been
    /// truncated inside either delimiter.
    pub fn unwrap_answer<'a>(&self, text: &'a str) -> &'a str {
        let text = self.answer_message(text);
        let (open, close) = (self.answer.open.trim(), self.answer.close.trim());
        let mut answer = text;
        if !open.is_empty() {
            if atoms::is_unfinished_marker(text.trim(), open) {
                return &text[text.len()..];
            }
            answer = atoms::after_delimiter(text, open).unwrap_or(text);
        }
        if !close.is_empty() {
            answer = &answer[..atoms::before_last(answer, close)];
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use crate::{ParsedReply, ReasoningStream, ReplyFormat, ReplyPiece, ReplyStart};

    /// Writes messages such as `final:60` as gpt-oss does.
    fn harmony(messages: &str) -> String {
        let message = |text: &str| format!("<|channel|>{}", text.replace(':', "<|message|>"));
        Vec::from_iter(messages.split(',').map(message)).join("<|end|><|start|>assistant")
    }

    #[test]
    fn only_the_final_message_is_the_answer() {
        for (messages, answer) in [
            ("analysis:1,commentary:66,final:60", "60"),
            (
                "analysis:1,commentary:66,commentary:67,final:60<|return|>",
                "60",
            ),
            ("commentary:66,final:60", "60"),
            ("commentary:66,analysis:1,final:60", "60"),
            ("analysis:1,final:60,commentary:66", "60"),
            ("analysis:1,final:66,final:60", "60"),
            ("analysis:1,notes:66,final:60", "60"),
            ("final:60", "60"),
            ("analysis:1,commentary:66", ""),
            ("analysis:1,commentary:66,fin", ""),
            ("commentary:66", ""),
        ] {
            let text = harmony(messages);
            let found = ParsedReply::without_template(&text, "").answer();
            assert_eq!(found.unwrap_or_default(), answer, "{messages}");
        }
    }

    #[test]
    fn a_stream_takes_commentary_for_reasoning() {
        let text = harmony("analysis:one,commentary:two,final:60");
        for size in [1, 7, text.len()] {
            let format = ReplyFormat::of_completion(&text);
            let mut stream = ReasoningStream::new(ReplyStart::Undecided, format);
            let mut pieces = Vec::new();
            for chunk in text.as_bytes().chunks(size) {
                pieces.extend(stream.push(str::from_utf8(chunk).unwrap()));
            }
            pieces.extend(stream.finish());

            let (mut reasoning, mut answer) = (String::new(), String::new());
            for piece in pieces {
                match piece {
                    ReplyPiece::Reasoning(text) => reasoning += &text,
                    ReplyPiece::Answer(text) => answer += &text,
                    ReplyPiece::Closing(_) => {}
                }
            }
            assert_eq!([reasoning, answer], ["onetwo", "60"], "{size}");
        }
    }
}
