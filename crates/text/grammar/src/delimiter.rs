//! Matches the fixed texts of a chat template, which may mix special tokens with plain text.

use tina_model_files::{ModelError, Tokenizer};

use crate::Grammar;

/// A fixed text, split at its special tokens, which a grammar can match only by their ids.
#[derive(Clone, Debug)]
pub struct Delimiter(Vec<Part>);

#[derive(Clone, Debug)]
enum Part {
    Text(String),
    Token(u32),
}

impl Part {
    fn grammar(&self) -> Grammar {
        match self {
            Self::Text(text) => Grammar::text(text),
            Self::Token(token) => Grammar::token(*token),
        }
    }
}

impl Delimiter {
    pub fn new(text: &str, tokenizer: &Tokenizer) -> Result<Self, ModelError> {
        let mut parts = Vec::new();
        let mut rest = text;
        for token in tokenizer.encode(text)? {
            let special = tokenizer.special_text(token);
            if let Some((before, after)) = special.and_then(|special| rest.split_once(special)) {
                if !before.is_empty() {
                    parts.push(Part::Text(before.to_owned()));
                }
                parts.push(Part::Token(token));
                rest = after;
            }
        }
        if !rest.is_empty() {
            parts.push(Part::Text(rest.to_owned()));
        }
        Ok(Self(parts))
    }

    /// Returns grammars that match the text one after the other. An empty text has none.
    pub fn parts(&self) -> Vec<Grammar> {
        self.0.iter().map(Part::grammar).collect()
    }

    /// Matches any text, and then this one.
    pub fn after_any_text(&self) -> Grammar {
        let (mut grammars, rest) = match &self.0[..] {
            [Part::Text(text)] => return Grammar::text_up_to(text, None),
            // No text contains the special token that follows, so the end is unambiguous.
            [Part::Text(text), rest @ ..] => (vec![Grammar::text_ending_with(text)], rest),
            all => (vec![Grammar::any_text()], all),
        };
        grammars.extend(rest.iter().map(Part::grammar));
        Grammar::sequence(&grammars)
    }
}
