//! Derives a [`ReplyFormat`] from replies that a chat template has rendered with placeholders.

use serde_json::json;

use super::{
    Delimiters, Probe, RenderChat, ReplyFormat, atoms,
    derive_calls::{self, CallProbe},
};
use crate::{
    ThinkTags,
    tags::{is_tag, reasoning_tag},
};

// Placeholders are plain words, which no template escapes or splits.
pub(super) const ANSWER: &str = "zqanswer";
pub(super) const REASONING: &str = "zqreasoning";

/// What a derivation needs to know of the model's tokenizer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Vocabulary<'a> {
    /// The tokens that are never merged with other text.
    pub added_tokens: &'a [&'a str],
    /// The tokens at which the model's own config stops sampling.
    pub stop_tokens: &'a [&'a str],
}

impl<'a> Vocabulary<'a> {
    /// Returns the added tokens in a text with their offsets, in order.
    pub(super) fn find_all(&self, text: &str) -> Vec<(usize, &'a str)> {
        let mut found = Vec::new();
        for &token in self.added_tokens {
            if !token.trim().is_empty() {
                found.extend(text.match_indices(token).map(|(at, _)| (at, token)));
            }
        }

        // As in the tokenizer, the longest token wins.
        found.sort_by_key(|(at, token)| (*at, usize::MAX - token.len()));
        found.dedup_by(|(at, _), (start, token)| *at < *start + token.len());
        found
    }
}

/// A rendered turn, split at the placeholder of its answer.
pub(super) struct PlainTurn {
    pub(super) before: String,
    after: String,
}

impl PlainTurn {
    pub(super) fn render(probe: &Probe<'_>) -> Option<Self> {
        let turn = probe.turn(&json!({"role": "assistant", "content": ANSWER}))?;
        let (before, after) = turn.rsplit_once(ANSWER)?;
        Some(Self {
            before: before.to_owned(),
            after: after.to_owned(),
        })
    }
}

impl ReplyFormat {
    /// Derives the format in which a chat template writes the model's replies. A part that the
    /// template doesn't write, or that can't be understood, stays unknown.
    pub fn derive(template: &dyn RenderChat, vocabulary: Vocabulary<'_>) -> Self {
        let probe = Probe::new(template);
        let mut format = Self::default();
        if let Some(tags) = ThinkTags::closed_in(template.source()) {
            format.reasoning = Delimiters::new(tags.open, tags.close);
        }
        let Some(plain) = PlainTurn::render(&probe) else {
            return format;
        };

        let calls = CallProbe::find(&probe);
        match around_reasoning(&probe, calls.as_ref()) {
            Some((reasoning, answer_open)) => {
                format.reasoning = reasoning;
                format.answer.open = answer_open;
            }
            None => {
                if format.think_tags().is_none() {
                    format.reasoning = removed_from_history(&probe, vocabulary).unwrap_or_default();
                }
                format.answer.open = format.answer_header(&probe, &plain);
            }
        }
        // Verifiers and format rewards read tags such as `<answer>` themselves.
        if is_tag(&format.answer.open) || format.answer.open.trim().is_empty() {
            format.answer.open.clear();
        }

        format.find_end_of_answer(&plain.after, vocabulary);
        if let Some(calls) = calls {
            let mut stops = vocabulary.stop_tokens.to_vec();
            stops.extend(format.end_tokens.iter().map(String::as_str));
            let vocabulary = Vocabulary {
                stop_tokens: &stops,
                ..vocabulary
            };
            if let Some((calls, end_token)) = derive_calls::derive(&calls, &format, vocabulary) {
                format.calls = Some(calls);
                format.end_tokens.extend(end_token);
                format.end_tokens.dedup();
            }
        }
        format
    }

    /// Returns what a plain reply has before its answer, apart from an empty think block.
    fn answer_header(&self, probe: &Probe<'_>, plain: &PlainTurn) -> String {
        let prompt = probe.prompt().unwrap_or_default();
        match atoms::strip_prefix(&plain.before, &prompt) {
            Some(_) if probe.has_generation_prompt() => {
                let header = atoms::after_common_prefix(&plain.before, &prompt);
                self.after_empty_reasoning(header).to_owned()
            }
            _ => String::new(),
        }
    }

    /// Skips the think block with which some templates begin a reply that has no reasoning.
    pub(super) fn after_empty_reasoning<'a>(&self, reply: &'a str) -> &'a str {
        let Some(tags) = self.think_tags() else {
            return reply;
        };
        let inside = atoms::strip_prefix(reply, tags.open).unwrap_or(reply);
        atoms::strip_prefix(inside, tags.close).unwrap_or(reply)
    }

    /// Finds the token that ends a turn in the text that follows an answer.
    fn find_end_of_answer(&mut self, after: &str, vocabulary: Vocabulary<'_>) {
        let tokens = vocabulary.find_all(after);
        let first = tokens
            .first()
            .filter(|(at, _)| after[..*at].trim().is_empty());

        // A token that also ends the reasoning would stop sampling before the answer.
        let is_inside = |token: &str| self.delimits_text(token);
        let outside = tokens.iter().find(|(_, token)| !is_inside(token));
        let end = first.and(outside);
        self.end_tokens
            .extend(end.map(|(_, token)| (*token).to_owned()));

        if self.has_own_delimiters() {
            let mut stops = tokens.iter();
            let stop = stops.find(|(_, token)| vocabulary.stop_tokens.contains(token));
            let close = &after[..end.or(stop).map_or(after.len(), |(at, _)| *at)];
            let first_atom = atoms::split(close).next();
            if first_atom.is_some_and(|atom| atoms::is_marker(atom.as_str())) {
                close.clone_into(&mut self.answer.close);
            }
        }
    }
}

/// Returns the delimiters of the reasoning and the text that opens the answer, if the template
/// writes a message's reasoning.
fn around_reasoning(
    probe: &Probe<'_>,
    calls: Option<&CallProbe<'_>>,
) -> Option<(Delimiters, String)> {
    if let Some((mode, turn)) = probe.reasoning_turn(REASONING, ANSWER) {
        let (before, rest) = turn.split_once(REASONING)?;
        let (between, _) = rest.split_once(ANSWER)?;
        return split_delimiters(&mode, before, between, calls);
    }

    // Gemma 4's first templates keep only the reasoning that leads to a tool call.
    let (mode, before, after) = calls?.around_reasoning()?;
    let close = atoms::markers(&after).next()?;
    let plain = PlainTurn::render(&mode)?;
    let open = opening_tag(&mode, &plain, &before, close.as_str())?;
    let reasoning = with_common_tags(Delimiters::new(&open, &after[..close.end()]));

    let format = ReplyFormat {
        reasoning,
        ..ReplyFormat::default()
    };
    let answer_open = format.answer_header(&mode, &plain);
    Some((format.reasoning, answer_open))
}

/// Interprets a turn that is `before`, the reasoning, `between` and then the answer.
fn split_delimiters(
    probe: &Probe<'_>,
    before: &str,
    between: &str,
    calls: Option<&CallProbe<'_>>,
) -> Option<(Delimiters, String)> {
    let plain = PlainTurn::render(probe)?;
    let open = opening_tag(probe, &plain, before, between)?;

    // `between` closes the reasoning, and may then open the answer.
    let header = &plain.before[turn_start(probe, &plain, before)..];
    let without_header = atoms::strip_suffix(between, header);
    let close_len = if let Some(tag) = reasoning_tag().find(between) {
        tag.end()
    } else if let Some(close) = without_header.filter(|close| !close.trim().is_empty()) {
        close.trim_end().len()
    } else if let Some((_, _, before_call)) = calls.and_then(CallProbe::around_reasoning) {
        atoms::common_prefix(between, &before_call)
    } else {
        between.len()
    };

    let (mut close, mut answer_open) = between.split_at(close_len);
    if answer_open.trim().is_empty() {
        (close, answer_open) = (between, "");
    }
    if close.trim().is_empty() {
        return None;
    }
    let reasoning = with_common_tags(Delimiters::new(&open, close));
    Some((reasoning, answer_open.to_owned()))
}

/// Returns the length of the text with which all replies begin, whether or not they reason.
fn turn_start(probe: &Probe<'_>, plain: &PlainTurn, before_reasoning: &str) -> usize {
    let mut start = atoms::common_prefix(&plain.before, before_reasoning);
    for prompt in probe.thinking_modes().iter().filter_map(Probe::prompt) {
        start = start.min(atoms::common_prefix(&plain.before, &prompt));
    }
    start
}

/// Returns the text that opens the reasoning. `before` precedes the reasoning in a rendered turn.
fn opening_tag(probe: &Probe<'_>, plain: &PlainTurn, before: &str, close: &str) -> Option<String> {
    let shared = &plain.before[..turn_start(probe, plain, before)];
    let prompt = probe.prompt().unwrap_or_default();
    let in_turn = atoms::strip_prefix(before, shared)?;
    let in_prompt = atoms::strip_prefix(&prompt, shared).unwrap_or_default();
    if !in_turn.trim().is_empty() {
        // The model doesn't generate the whitespace with which its prompt ends.
        let open = in_turn.strip_prefix(atoms::leading_space(in_prompt));
        return Some(open.unwrap_or(in_turn).to_owned());
    }

    // The template opens the reasoning only in a prompt, and not in the history.
    let closes = atoms::common_prefix(in_prompt, close) > 0;
    if !in_prompt.trim().is_empty() && !closes {
        return Some(in_prompt.trim_start().to_owned());
    }

    // It opens the reasoning in every prompt, and closes it in every reply.
    let last = atoms::markers(before).last()?;
    let is_closed = atoms::markers(close).all(|marker| plain.before.contains(marker.as_str()));
    is_closed.then(|| before[last.start()..].to_owned())
}

/// Reduces delimiters to the common think tags that they contain, and the whitespace around those.
fn with_common_tags(found: Delimiters) -> Delimiters {
    let Some(tags) = ThinkTags::closed_in(&found.close) else {
        return found;
    };
    let is_exact = found.open.trim() == tags.open && found.close.trim() == tags.close;
    if is_exact {
        return found;
    }
    Delimiters::new(tags.open, tags.close)
}

/// Finds the think tags of a template that never writes reasoning, but removes it from the content
/// of earlier replies.
fn removed_from_history(probe: &Probe<'_>, vocabulary: Vocabulary<'_>) -> Option<Delimiters> {
    let in_source = regex::regex!(r#"['"](<[^<>'"\s]+>|\[/?[A-Z_]+\])['"]"#);
    let mut markers: Vec<&str> = in_source
        .captures_iter(probe.source())
        .filter_map(|found| Some(found.get(1)?.as_str()))
        .collect();
    markers.sort_unstable();
    markers.dedup();

    markers.iter().find_map(|close| {
        // The opening tag differs from the closing one only in its punctuation.
        let mut candidates = markers.iter().chain(vocabulary.added_tokens);
        let open = candidates.find(|open| *open != close && letters(open).eq(letters(close)));
        let open = open.map_or_else(|| close.replace('/', ""), |open| (*open).to_owned());
        if open == *close {
            return None;
        }

        let content = [&open, REASONING, close, ANSWER].concat();
        let turn = probe.earlier_turn(&json!({"role": "assistant", "content": content}))?;
        let is_removed = turn.contains(ANSWER) && !turn.contains(REASONING);
        is_removed.then(|| Delimiters::new(&open, close))
    })
}

fn letters(marker: &str) -> impl Iterator<Item = char> {
    marker
        .chars()
        .filter(|character| character.is_alphanumeric())
}
