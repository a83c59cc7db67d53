//! Prompts in little memory: a million short ones take less than half a gigabyte.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tina_reward::{Comma, ReferenceAnswer};

use super::Prompt;

/// Many prompts, each found by its number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Packed {
    ids: Texts,
    texts: Texts,
    #[serde(rename = "golds")]
    references: Texts,
    /// What the commas in each gold answer mean.
    commas: Vec<Comma>,
    /// The forms of completions, empty for a prompt without one.
    #[serde(rename = "forms")]
    grammars: Texts,
    /// Empty for a prompt without a row.
    rows: Texts,
    tokens: Vec<u32>,
    /// Where each prompt's tokens end.
    ends: Vec<usize>,
    /// What of its tokens each prompt has in common with another one.
    heads: Heads,
}

/// What parts have in common with another one at their beginning, and is kept once: prompts may begin with long descriptions of
/// functions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Heads {
    /// Where the common beginning of each part stands, and its end.
    heads: Vec<(usize, usize)>,
    /// The last part that was kept whole.
    whole: (usize, usize),
}

/// The shortest beginning that is worth being shared.
const SHARED: usize = 128;

impl Heads {
    /// Adds a part that will stand at `begin`, and is the same as the last whole one up to `same`. Returns what needn't be
    /// kept of it.
    fn push(&mut self, begin: usize, length: usize, same: usize) -> usize {
        let shared = if same < SHARED { 0 } else { same };
        if shared == 0 {
            self.whole = (begin, begin + length);
        }
        self.heads.push((self.whole.0, self.whole.0 + shared));
        shared
    }
}

/// How much two lists have in common at their beginnings.
fn same<T: PartialEq>(a: &[T], b: &[T]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Many texts, one behind the other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Texts {
    joined: String,
    ends: Vec<usize>,
    heads: Heads,
}

impl Texts {
    fn push(&mut self, text: &str) {
        self.joined.push_str(text);
        self.ends.push(self.joined.len());
    }

    fn get(&self, at: usize) -> &str {
        &self.joined[start(&self.ends, at)..self.ends[at]]
    }

    /// Adds a text that may begin as others do.
    fn push_shared(&mut self, text: &str) {
        let (begin, end) = self.heads.whole;
        let mut same = same(&self.joined.as_bytes()[begin..end], text.as_bytes());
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

/// Where a part begins whose end, and those of the parts before it, are known.
fn start(ends: &[usize], at: usize) -> usize {
    at.checked_sub(1).map_or(0, |before| ends[before])
}

impl Packed {
    /// Adds a prompt; gives its number.
    pub(super) fn push(&mut self, prompt: &Prompt) -> u32 {
        self.ids.push(&prompt.id);
        self.texts.push_shared(&prompt.text);
        self.references.push(prompt.reference.text());
        self.commas.push(prompt.reference.comma());
        self.grammars.push(&prompt.grammar);
        self.rows.push(prompt.row.as_deref().unwrap_or_default());
        let (begin, end) = self.heads.whole;
        let same = same(&self.tokens[begin..end], &prompt.tokens);
        let shared = (self.heads).push(self.tokens.len(), prompt.tokens.len(), same);
        self.tokens.extend(&prompt.tokens[shared..]);
        self.ends.push(self.tokens.len());
        u32::try_from(self.ends.len() - 1).unwrap_or(u32::MAX)
    }

    pub(super) fn get(&self, at: u32) -> Arc<Prompt> {
        let row = Some(self.rows.get(at as usize)).filter(|row| !row.is_empty());
        Arc::new(Prompt {
            id: self.ids.get(at as usize).to_owned(),
            text: self.texts.get_shared(at as usize),
            tokens: self.tokens(at),
            reference: ReferenceAnswer::read_with(self.reference(at), self.comma(at)),
            grammar: self.grammars.get(at as usize).to_owned(),
            row: row.map(Into::into),
        })
    }

    pub(super) fn id(&self, at: u32) -> &str {
        self.ids.get(at as usize)
    }

    pub(super) fn tokens(&self, at: u32) -> Vec<u32> {
        let at = at as usize;
        let (begin, end) = self.heads.heads[at];
        let own = &self.tokens[start(&self.ends, at)..self.ends[at]];
        [&self.tokens[begin..end], own].concat()
    }

    /// The number of a prompt's tokens.
    pub(super) fn length(&self, at: u32) -> usize {
        let at = at as usize;
        let (begin, end) = self.heads.heads[at];
        end - begin + self.ends[at] - start(&self.ends, at)
    }

    pub(super) fn reference(&self, at: u32) -> &str {
        self.references.get(at as usize)
    }

    pub(super) fn comma(&self, at: u32) -> Comma {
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
            id: String::new(),
            tokens: text.chars().map(u32::from).collect(),
            text,
            reference: ReferenceAnswer::default(),
            grammar: String::new(),
            row: None,
        };
        // The first letters behind the tools begin with the same byte.
        let texts = ["é?", "è?", "", "plain"].map(|end| format!("{tools}{end}"));
        let texts: Vec<String> = texts
            .into_iter()
            .chain(["short".to_owned(), tools.clone()])
            .collect();
        let mut packed = Packed::default();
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
