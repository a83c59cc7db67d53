//! Speeds up the tokenization of large datasets by caching the tokens of each word.
//!
//! Byte-level pre-tokenizers always split between a character and a following space, so the tokens
//! of `two words` are those of `two` followed by those of ` words`. Most also split numbers into
//! groups of one or three digits, so a million different numbers need only a few cache entries.

use std::{
    collections::HashMap,
    sync::{PoisonError, RwLock},
};

use tokenizers::{
    PreTokenizerWrapper, pre_tokenizers::split::SplitPattern, tokenizer::SplitDelimiterBehavior,
};

use super::Tokenizer;
use crate::error::Result;

/// The maximum number of words in the tokenization cache. With up to `LONGEST_WORD` bytes per word,
/// the cache takes a few megabytes.
const MAX_WORDS: usize = 1 << 16;
const LONGEST_WORD: usize = 64;
/// The first `FIRST_WORDS` entries of the cache may be much longer than normal words. Prompts often
/// begin with the same tool definitions, which are JSON without spaces and so count as one long
/// word.
const FIRST_WORDS: usize = 1 << 10;
const LONGEST_FIRST_WORD: usize = 1 << 14;

/// The endings of the GPT-4-style pre-tokenizer regexes: everything after the part that matches
/// contractions such as `'ll`. The first splits numbers into single digits, and the second into
/// groups of up to three.
const PATTERNS: [&str; 2] = [
    r"|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
    r"|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
];

type Words = HashMap<Box<str>, Box<[u32]>>;

/// A tokenizer with a per-word cache.
#[derive(Debug)]
pub struct WordEncoder<'a> {
    tokenizer: &'a Tokenizer,
    /// The tokens of each word, or `None` if texts can't be encoded word by word.
    words: Option<RwLock<Words>>,
    /// How to split numbers into digit groups that are cached separately, or `None` if splitting
    /// could change the tokens.
    numbers: Option<NumberCuts>,
}

#[derive(Debug)]
struct NumberCuts {
    /// The size of the digit groups into which numbers are split, from the left. With 3, `12345`
    /// becomes `123` and `45`.
    digits: usize,
    /// The first characters of added tokens that contain digits, such as `<|reserved_7|>`. Words
    /// that contain such a character aren't split.
    added_starts: Vec<char>,
}

impl<'a> WordEncoder<'a> {
    pub fn new(tokenizer: &'a Tokenizer) -> Self {
        let words = cuts_at_spaces(&tokenizer.inner).then(RwLock::default);
        let numbers = if words.is_some() {
            NumberCuts::from_tokenizer(&tokenizer.inner)
        } else {
            None
        };
        Self {
            tokenizer,
            words,
            numbers,
        }
    }

    /// Encodes text using the word cache. The result is the same as that of [`Tokenizer::encode`].
    // This function runs for millions of prompts. Inlining compiles it at the calling crate's
    // optimisation level.
    #[inline]
    pub fn encode(&self, text: &str) -> Result<Vec<u32>> {
        let Some(words) = &self.words else {
            return self.tokenizer.encode(text);
        };
        let known = words.read().unwrap_or_else(PoisonError::into_inner);
        let (mut tokens, mut new) = (Vec::new(), Vec::new());
        let pieces = split(text).flat_map(|word| match &self.numbers {
            Some(numbers) => numbers.cut(word),
            None => WordPieces {
                rest: word,
                digits: 0,
            },
        });
        for word in pieces {
            match known.get(word) {
                Some(own) => tokens.extend(own),
                None => {
                    let own = self.tokenizer.encode(word)?;
                    tokens.extend(&own);
                    let longest = match known.len() {
                        0..FIRST_WORDS => LONGEST_FIRST_WORD,
                        _ => LONGEST_WORD,
                    };
                    if word.len() <= longest {
                        new.push((word, own));
                    }
                }
            }
        }
        let is_full = known.len() >= MAX_WORDS;
        drop(known);
        if !new.is_empty() && !is_full {
            let mut known = words.write().unwrap_or_else(PoisonError::into_inner);
            known.extend(new.into_iter().map(|(word, own)| (word.into(), own.into())));
        }
        Ok(tokens)
    }
}

/// Splits a text into words, each with its leading spaces: `two words` becomes `two` and ` words`.
#[inline]
fn split(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    std::iter::from_fn(move || {
        let mut spaces = rest.match_indices(' ').map(|(at, _)| at);
        let is_end = |at: &usize| *at > 0 && rest.as_bytes()[at - 1].is_ascii_graphic();
        let end = spaces.find(is_end).unwrap_or(rest.len());
        let (word, after) = rest.split_at(end);
        rest = after;
        (!word.is_empty()).then_some(word)
    })
}

impl NumberCuts {
    fn from_tokenizer(tokenizer: &tokenizers::Tokenizer) -> Option<Self> {
        let digits = pre_tokenizers(tokenizer).iter().find_map(|one| match one {
            PreTokenizerWrapper::Digits(digits) if digits.individual_digits => Some(1),
            PreTokenizerWrapper::Split(split) => match &split.pattern {
                SplitPattern::Regex(pattern) if pattern.ends_with(PATTERNS[0]) => Some(1),
                SplitPattern::Regex(pattern) if pattern.ends_with(PATTERNS[1]) => Some(3),
                _ => None,
            },
            _ => None,
        })?;
        let added = tokenizer.get_added_vocabulary().get_added_tokens_decoder();
        let with_digits = added
            .values()
            .filter(|token| token.content.contains(|c: char| c.is_ascii_digit()));
        Some(Self {
            digits,
            added_starts: with_digits
                .filter_map(|token| token.content.chars().next())
                .collect(),
        })
    }

    /// Splits a word into digit groups and the text between them, unless splitting could change the
    /// tokens.
    #[inline]
    fn cut<'t>(&self, word: &'t str) -> WordPieces<'t> {
        // Non-ASCII digits could be part of the same number, so only ASCII words are split.
        let is_cut = word.is_ascii() && !word.contains(&*self.added_starts);
        WordPieces {
            rest: word,
            digits: if is_cut { self.digits } else { 0 },
        }
    }
}

/// An iterator that splits a word into groups of up to `digits` digits and the text between them.
/// If `digits` is 0, it yields the whole word.
struct WordPieces<'t> {
    rest: &'t str,
    digits: usize,
}

impl<'t> Iterator for WordPieces<'t> {
    type Item = &'t str;

    #[inline]
    fn next(&mut self) -> Option<&'t str> {
        if self.rest.is_empty() {
            return None;
        }
        let bytes = self.rest.as_bytes();
        let until = |start: usize, is_end: fn(&u8) -> bool| {
            let end = bytes[start..].iter().position(is_end);
            end.map_or(bytes.len(), |length| start + length)
        };
        let end = if self.digits == 0 {
            bytes.len()
        } else {
            let number = until(0, u8::is_ascii_digit);
            // A pre-tokenizer splits off the last of several spaces only if more text follows. So
            // when a number follows several spaces, keep its digits in the same substring as the
            // spaces.
            let takes_number = matches!(&bytes[..number], [] | [.., b'\t'..=b' ', b'\t'..=b' ']);
            if takes_number {
                until(number, |byte| !byte.is_ascii_digit()).min(number + self.digits)
            } else {
                number
            }
        };
        let (piece, rest) = self.rest.split_at(end);
        self.rest = rest;
        Some(piece)
    }
}

fn pre_tokenizers(tokenizer: &tokenizers::Tokenizer) -> &[PreTokenizerWrapper] {
    match tokenizer.get_pre_tokenizer() {
        Some(PreTokenizerWrapper::Sequence(all)) => all.as_ref(),
        Some(one) => std::slice::from_ref(one),
        None => &[],
    }
}

/// Whether the tokenizer always splits text before a space, so that encoding word by word gives the
/// same tokens.
fn cuts_at_spaces(tokenizer: &tokenizers::Tokenizer) -> bool {
    // Only the first pre-tokenizer matters, because later ones only subdivide its output.
    let cuts = match pre_tokenizers(tokenizer)
        .iter()
        .find(|one| !matches!(one, PreTokenizerWrapper::Digits(_)))
    {
        Some(PreTokenizerWrapper::ByteLevel(bytes)) => bytes.use_regex,
        Some(PreTokenizerWrapper::Split(split)) => match &split.pattern {
            SplitPattern::Regex(pattern) => {
                let contractions = PATTERNS.iter().find_map(|rest| pattern.strip_suffix(rest));
                let are_plain =
                    contractions.is_some_and(|all| !all.contains([' ', '\\', '^', '.']));
                are_plain && split.behavior == SplitDelimiterBehavior::Isolated && !split.invert
            }
            SplitPattern::String(_) => false,
        },
        _ => false,
    };
    let added = tokenizer.get_added_vocabulary().get_added_tokens_decoder();
    let mut added = added.values();
    cuts && tokenizer
        .get_normalizer()
        .is_none_or(|normalizer| matches!(normalizer, tokenizers::NormalizerWrapper::NFC(_)))
        && added.all(|token| !token.rstrip && !token.content.contains(' '))
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};
    use rand_chacha::ChaCha8Rng;

    use super::*;
    use crate::gguf::tokenizer::GgufVocabulary;

    /// Builds a tokenizer whose merges cross every boundary at which a pre-tokenizer might split.
    fn tokenizer(pre: &str) -> Tokenizer {
        let merges = [
            "Ġ a", "Ġ Ġ", "Ċ Ċ", "Ġ Ċ", "Ċ Ġ", ". Ċ", ". .", "Ġ .", "1 2", "Ġ 1", "a b", "' s",
            "a Ġ", ". Ġ", "2 Ġ",
        ];
        let mut tokens: Vec<String> = ["<s>", "<1>"].map(str::to_owned).to_vec();
        tokens.extend("ab12Ġ.Ċ's".chars().map(String::from));
        tokens.extend(merges.map(|merge| merge.replace(' ', "")));
        let tokens: Vec<&str> = tokens.iter().map(String::as_str).collect();
        let mut kinds = vec![1; tokens.len()];
        kinds[..2].copy_from_slice(&[3, 3]);
        Tokenizer::from_gguf(&GgufVocabulary {
            pre,
            tokens: &tokens,
            kinds: &kinds,
            merges: &merges,
            ..GgufVocabulary::default()
        })
        .unwrap()
    }

    #[test]
    fn the_tokens_of_words_are_those_of_the_text() {
        let parts = [
            "a", "b", "1", "2", "12", "2121", " ", " ", "  ", ".", "\n", "'s", "<s>", "<1>",
            "\u{a0}", "é", "²",
        ];
        let mut random = ChaCha8Rng::seed_from_u64(1);
        for pre in ["gpt-2", "smollm", "qwen2", "llama-bpe"] {
            let tokenizer = tokenizer(pre);
            let words = WordEncoder::new(&tokenizer);
            assert!(words.words.is_some(), "{pre}");
            for _ in 0..1000 {
                let length = random.random_range(0..12);
                let text = (0..length).map(|_| parts[random.random_range(0..parts.len())]);
                let text: String = text.collect();
                let whole = tokenizer.encode(&text).unwrap();
                assert_eq!(words.encode(&text).unwrap(), whole, "{pre}: {text:?}");
            }
        }
    }

    #[test]
    fn numbers_are_made_of_few_pieces() {
        for (pre, most) in [("smollm", 10), ("qwen2", 10), ("llama-bpe", 1110)] {
            let tokenizer = tokenizer(pre);
            let words = WordEncoder::new(&tokenizer);
            for number in (0..100_000).step_by(7) {
                words.encode(&format!("a {number}?\nb")).unwrap();
            }
            let known = words.words.as_ref().unwrap().read().unwrap().len();
            // Apart from the digit groups, the cache has "a", " " and the text after the number.
            assert!(known <= most + 3, "{pre}: {known}");
        }
    }

    #[test]
    fn a_tokenizer_whose_tokens_may_have_spaces_inside_is_asked_for_the_whole() {
        let mut inner = (*tokenizer("gpt-2").inner).clone();
        inner
            .add_tokens([tokenizers::AddedToken::from("a b", false)])
            .unwrap();
        let added = Tokenizer::new(inner.clone());
        inner.with_pre_tokenizer(None::<PreTokenizerWrapper>);
        for tokenizer in [added, Tokenizer::new(inner)] {
            let words = WordEncoder::new(&tokenizer);
            assert!(words.words.is_none());
            assert_eq!(
                words.encode("a b").unwrap(),
                tokenizer.encode("a b").unwrap()
            );
        }
    }
}
