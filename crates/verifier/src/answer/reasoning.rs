//! Separates a completion's reply from its reasoning, which never counts as an answer.

use std::borrow::Cow;

use regex::Match;

use super::rules::{
    ANSWER_CLOSING_TAG, ANSWER_OPENING_TAG, REASONING_TAG, TRAILING_END_OF_TURN_TOKENS,
};

/// A tag that opens or closes reasoning, such as `<think>` or `[/THINK]`.
struct Tag<'t> {
    found: Match<'t>,
    /// The lowercase name. `thinking` is stored as `think`, because models mix the two.
    name: String,
    closes: bool,
}

impl<'t> Tag<'t> {
    fn new(found: Match<'t>) -> Self {
        let written = found.as_str().to_lowercase();
        let written = written.split_whitespace().next().unwrap_or_default();
        let name = written.trim_matches(|c: char| !c.is_alphabetic());
        let name = name.rsplit('_').next().unwrap_or(name);
        Self {
            found,
            name: name.trim_end_matches("ing").to_owned(),
            closes: written.contains('/') || written.contains("end_of"),
        }
    }

    /// Returns whether `text` only talks about this tag, as in "use the `<think>` tag".
    fn is_mention(&self, text: &str) -> bool {
        let before = &text[..self.found.start()];
        let after = &text[self.found.end()..];
        let is_quoted = |quote: char| before.ends_with(quote) && after.starts_with(quote);
        let next_word = after.split([' ', '.', ',', '\n']).nth(1);
        let is_named = after.starts_with(' ') && matches!(next_word, Some("tag" | "tags"));
        is_named || ['`', '"', '\''].into_iter().any(is_quoted)
    }
}

/// Returns the part of a completion that may contain the answer, or `None` if the completion is
/// nothing but reasoning or is cut off inside it. `prompt` may end with the opening tag.
pub fn reply<'t>(text: &'t str, prompt: Option<&str>) -> Option<Cow<'t, str>> {
    let mut open = prompt.and_then(prefilled_tag);
    if open.is_none() && !REASONING_TAG.is_match(text) {
        return Some(text.into());
    }
    let turn_end = TRAILING_END_OF_TURN_TOKENS.find(text);
    let text = &text[..turn_end.map_or(text.len(), |turn| turn.start())];
    let mut parts = Vec::new();
    let mut start = 0;
    let mut last_reasoning = "";
    for tag in REASONING_TAG.find_iter(text).map(Tag::new) {
        let before = &text[start..tag.found.start()];
        if tag.closes {
            // A closing tag of another name belongs to a nested block. If no block is open, the
            // opening tag was in a prompt that the verifier didn't get.
            if open.as_ref().is_some_and(|name| *name != tag.name) {
                continue;
            }
            last_reasoning = before;
            open = None;
        } else {
            if open.is_some() || tag.is_mention(text) {
                continue;
            }
            parts.push(before);
            open = Some(tag.name);
        }
        start = tag.found.end();
    }
    let rest = &text[start..];
    if open.is_some() {
        return closing_answer(rest).map(Cow::from);
    }
    parts.push(rest);
    parts.retain(|part| !part.trim().is_empty());
    // Later reasoning supersedes a draft, but it doesn't withdraw an answer in answer tags.
    if let Some(tagged) = parts
        .iter()
        .rposition(|part| ANSWER_CLOSING_TAG.is_match(part))
    {
        return Some(parts[tagged..].join("\n").into());
    }
    let stated = parts.pop().or_else(|| closing_answer(last_reasoning));
    stated.map(Cow::from)
}

/// Returns the name of the opening tag that ends a prompt, as in DeepSeek-R1's chat template.
fn prefilled_tag(prompt: &str) -> Option<String> {
    let prompt = prompt.trim_end();
    let tag = Tag::new(REASONING_TAG.find_iter(prompt).last()?);
    if tag.closes || tag.found.end() < prompt.len() {
        return None;
    }
    Some(tag.name)
}

/// Returns the `<answer>…</answer>` that ends a block of reasoning. A model that stops there has
/// committed to that answer and has only misplaced a tag, which is for format rewards to penalize.
fn closing_answer(reasoning: &str) -> Option<&str> {
    let reasoning = reasoning.trim_end();
    let end = ANSWER_CLOSING_TAG.find_iter(reasoning).last()?;
    if end.end() < reasoning.len() {
        return None;
    }
    let start = ANSWER_OPENING_TAG.find_iter(reasoning).last()?.start();
    reasoning.get(start..)
}
