//! Compact prompt storage. A million short prompts take less than half a gigabyte.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use tina_reward::{CommaStyle, ReferenceAnswer};

use crate::{Prompt, Traces};

/// Prompts stored column by column and accessed by index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PackedPrompts {
    ids: Texts,
    texts: Texts,
    #[serde(rename = "golds")]
    references: Texts,
    /// Whether commas in each reference answer are decimal or thousands separators.
    commas: Vec<CommaStyle>,
    /// The grammar for constrained decoding of each prompt, or an empty string.
    #[serde(rename = "forms")]
    grammars: Texts,
    /// The JSON row of each prompt, or an empty string if rows aren't kept.
    rows: Texts,
    inputs: Texts,
    /// The traces of those prompts that have any, by index.
    traces: BTreeMap<usize, Traces>,
    tokens: Vec<u32>,
    /// The end offset of each prompt in `tokens`.
    ends: Vec<usize>,
    /// The token prefix that each prompt shares with an earlier prompt.
    heads: SharedPrefixes,
}

/// Tracks shared prefixes so that they are stored only once. This matters for prompts that start
/// with long tool definitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SharedPrefixes {
    /// The start and end offsets of each item's shared prefix.
    heads: Vec<(usize, usize)>,
    /// The start and end offsets of the most recent item that was stored in full. Later items can
    /// reuse a prefix of that item.
    whole: (usize, usize),
}

/// A long item that shares fewer tokens or bytes than this with the last whole item is stored whole
/// itself, because it may start a series with another long prefix, such as other tools.
const MIN_SHARED_PREFIX: usize = 128;

impl SharedPrefixes {
    /// Records a new item of `length` elements that will be stored at offset `begin`. `same` is the
    /// length of its common prefix with the most recent item that was stored in full. Returns the
    /// number of leading elements that the caller doesn't need to store.
    fn push(&mut self, begin: usize, length: usize, same: usize) -> usize {
        let starts_series = same < MIN_SHARED_PREFIX && length >= MIN_SHARED_PREFIX;
        let shared = if starts_series { 0 } else { same };
        if shared == 0 {
            self.whole = (begin, begin + length);
        }
        self.heads.push((self.whole.0, self.whole.0 + shared));
        shared
    }
}

/// Returns the length of the common prefix of two slices.
fn common_prefix_len<T: PartialEq>(a: &[T], b: &[T]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// A list of strings, concatenated in one buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Texts {
    joined: String,
    ends: Vec<usize>,
    heads: SharedPrefixes,
}

impl Texts {
    fn push(&mut self, text: &str) {
        self.joined.push_str(text);
        self.ends.push(self.joined.len());
    }

    fn get(&self, at: usize) -> &str {
        &self.joined[start(&self.ends, at)..self.ends[at]]
    }

    /// Appends a string, omitting a prefix that it shares with an earlier string.
    fn push_shared(&mut self, text: &str) {
        let (begin, end) = self.heads.whole;
        let mut same = common_prefix_len(&self.joined.as_bytes()[begin..end], text.as_bytes());
        while !text.is_char_boundary(same) {
            same -= 1;
        }
        let shared = self.heads.push(self.joined.len(), text.len(), same);
        self.push(&text[shared..]);
    }

    fn get_shared(&self, at: usize) -> String {
        let (begin, end) = self.heads.heads[at];
        [&self.joined[begin..end], self.get(at)].concat()
    }
}

/// Returns the start offset of item `at`, given the end offsets of all items.
fn start(ends: &[usize], at: usize) -> usize {
    at.checked_sub(1).map_or(0, |before| ends[before])
}

impl PackedPrompts {
    /// Appends a prompt and returns its index.
    pub(crate) fn push(&mut self, prompt: &Prompt) -> u32 {
        self.ids.push(&prompt.id);
        self.texts.push_shared(&prompt.text);
        self.references.push(prompt.reference.text());
        self.commas.push(prompt.reference.comma());
        self.grammars.push(&prompt.grammar);
        self.rows.push(prompt.row.as_deref().unwrap_or_default());
        self.inputs.push(&prompt.input);
        if prompt.traces != Traces::default() {
            self.traces.insert(self.ends.len(), prompt.traces.clone());
        }
        let (begin, end) = self.heads.whole;
        let same = common_prefix_len(&self.tokens[begin..end], &prompt.tokens);
        let shared = (self.heads).push(self.tokens.len(), prompt.tokens.len(), same);
        self.tokens.extend(&prompt.tokens[shared..]);
        self.ends.push(self.tokens.len());
        u32::try_from(self.ends.len() - 1).unwrap_or(u32::MAX)
    }

    pub(crate) fn get(&self, at: u32) -> Arc<Prompt> {
        let row = Some(self.rows.get(at as usize)).filter(|row| !row.is_empty());
        Arc::new(Prompt {
            source: None,
            is_benchmark: false,
            id: self.ids.get(at as usize).to_owned(),
            text: self.texts.get_shared(at as usize),
            tokens: self.tokens(at),
            reference: ReferenceAnswer::read_with(self.reference(at), self.comma(at)),
            grammar: self.grammars.get(at as usize).to_owned(),
            row: row.map(Into::into),
            input: self.inputs.get(at as usize).to_owned(),
            traces: self.traces(at).cloned().unwrap_or_default(),
        })
    }

    pub(crate) fn traces(&self, at: u32) -> Option<&Traces> {
        self.traces.get(&(at as usize))
    }

    pub(crate) fn id(&self, at: u32) -> &str {
        self.ids.get(at as usize)
    }

    pub(crate) fn text(&self, at: u32) -> String {
        self.texts.get_shared(at as usize)
    }

    pub(crate) fn tokens(&self, at: u32) -> Vec<u32> {
        let at = at as usize;
        let (begin, end) = self.heads.heads[at];
        let own = &self.tokens[start(&self.ends, at)..self.ends[at]];
        [&self.tokens[begin..end], own].concat()
    }

    /// Returns the length of a prompt in tokens.
    pub(crate) fn length(&self, at: u32) -> usize {
        let at = at as usize;
        let (begin, end) = self.heads.heads[at];
        end - begin + self.ends[at] - start(&self.ends, at)
    }

    pub(crate) fn reference(&self, at: u32) -> &str {
        self.references.get(at as usize)
    }

    pub(crate) fn row(&self, at: u32) -> &str {
        self.rows.get(at as usize)
    }

    pub(crate) fn comma(&self, at: u32) -> CommaStyle {
        self.commas[at as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompts_that_begin_alike_are_kept_once_and_come_back_whole() {
        let tools = "ä".repeat(1000);
        let prompt = |text: String| Prompt {
            traces: Traces::default(),
            source: None,
            is_benchmark: false,
            id: String::new(),
            tokens: text.chars().map(u32::from).collect(),
            text,
            reference: ReferenceAnswer::default(),
            grammar: String::new(),
            row: None,
            input: String::new(),
        };
        // `é` and `è` have the same first byte, so the common prefix ends inside a character.
        let texts = ["é?", "è?", "", "plain"].map(|end| format!("{tools}{end}"));
        let texts: Vec<String> = texts
            .into_iter()
            .chain(["short".to_owned(), tools.clone()])
            .collect();
        let mut packed = PackedPrompts::default();
        for text in &texts {
            packed.push(&prompt(text.clone()));
        }
        for (at, text) in (0..).zip(&texts) {
            assert_eq!(*packed.get(at), prompt(text.clone()));
            assert_eq!(packed.length(at), text.chars().count());
        }
        assert!(packed.tokens.len() < 2100 && packed.texts.joined.len() < 4100);
    }
}
