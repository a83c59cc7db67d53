//! The byte-level BPE tokenizer that a GGUF file describes.

use itertools::Itertools as _;
use tokenizers::{
    AddedToken, PostProcessorWrapper,
    models::bpe::{BPE, Vocab},
    pre_tokenizers::{
        PreTokenizerWrapper,
        byte_level::ByteLevel,
        digits::Digits,
        sequence::Sequence,
        split::{Split, SplitPattern},
    },
    processors::template::TemplateProcessing,
    tokenizer::SplitDelimiterBehavior,
};

use crate::{
    error::{ModelError, Result, unsupported},
    tokenizer::{Tokenizer, failed},
};

/// The tokenizer's metadata in a GGUF file.
#[derive(Clone, Copy, Debug, Default)]
pub struct GgufVocabulary<'a> {
    /// `tokenizer.ggml.pre`, which says how text is split before byte pairs are merged.
    pub pre: &'a str,
    /// The texts of all tokens in the byte-level alphabet of GPT-2. A token's index is its id.
    pub tokens: &'a [&'a str],
    /// The `tokenizer.ggml.token_type` of each token, or an empty list.
    pub kinds: &'a [i64],
    /// The BPE merges, highest priority first. Each is two tokens separated by a space.
    pub merges: &'a [&'a str],
    /// The token to add before every document.
    pub bos: Option<u32>,
    /// The token to add after every document.
    pub eos: Option<u32>,
}

// The values of `tokenizer.ggml.token_type` for added tokens, which are matched before BPE runs.
const UNKNOWN: i64 = 2;
pub(super) const CONTROL: i64 = 3;
pub(super) const USER_DEFINED: i64 = 4;

/// The pre-tokenizer pattern, which splits text before the BPE merges are applied. The patterns are
/// those of llama.cpp.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Pattern {
    Gpt2,
    DigitsThenGpt2,
    /// Qwen2's pattern, which splits numbers into single digits.
    Qwen2,
    /// Qwen2's pattern, except that combining marks are letters.
    Qwen35,
    /// Llama 3's pattern, which splits numbers into groups of up to three digits.
    Llama3,
    /// Splits numbers into groups of up to three digits first, then applies Llama 3's pattern to
    /// the remaining text.
    DigitsThenLlama3,
    /// Mistral's pattern, in which words end before a capital letter.
    Tekken,
}

/// Maps each supported value of the GGUF key `tokenizer.ggml.pre` to its pre-tokenizer pattern.
pub(super) const PRE_TOKENIZERS: [(&str, Pattern); 17] = [
    ("gpt-2", Pattern::Gpt2),
    ("olmo", Pattern::Gpt2),
    ("smollm", Pattern::DigitsThenGpt2),
    ("starcoder", Pattern::DigitsThenGpt2),
    ("refact", Pattern::DigitsThenGpt2),
    ("qwen2", Pattern::Qwen2),
    ("deepseek-r1-qwen", Pattern::Qwen2),
    ("qwen35", Pattern::Qwen35),
    ("llama-bpe", Pattern::Llama3),
    ("llama3", Pattern::Llama3),
    ("llama-v3", Pattern::Llama3),
    ("lfm2", Pattern::Llama3),
    ("minicpm5", Pattern::DigitsThenLlama3),
    ("tekken", Pattern::Tekken),
    ("pixtral", Pattern::Tekken),
    ("smaug-bpe", Pattern::Llama3),
    ("dbrx", Pattern::Llama3),
];

/// The pre-tokenizers that imply the BPE option `ignore_merges`: a word that is in the vocabulary
/// as a whole becomes one token, regardless of the merges.
const WHOLE_PIECES: [&str; 7] = [
    "llama-bpe",
    "llama3",
    "llama-v3",
    "lfm2",
    "minicpm5",
    "tekken",
    "pixtral",
];

impl Tokenizer {
    /// Builds the byte-level BPE tokenizer that a GGUF file describes. It gives the same ids as
    /// llama.cpp.
    pub fn from_gguf(vocabulary: &GgufVocabulary<'_>) -> Result<Self> {
        let (pre, tokens, kinds) = (vocabulary.pre, vocabulary.tokens, vocabulary.kinds);
        let known = PRE_TOKENIZERS.iter().find(|(name, _)| *name == pre);
        let Some((_, split)) = known else {
            let names = PRE_TOKENIZERS.iter().map(|(name, _)| name).join(", ");
            return unsupported(format!(
                "pre-tokenizer `{pre}` (tokenizer.ggml.pre); supported pre-tokenizers: {names}"
            ));
        };
        if !kinds.is_empty() && kinds.len() != tokens.len() {
            return Err(ModelError::Tokenizer(format!(
                "tokenizer.ggml.token_type has {} entries for {} tokens",
                kinds.len(),
                tokens.len()
            )));
        }
        let ids: Vocab = tokens.iter().map(|t| (*t).to_owned()).zip(0u32..).collect();
        let longest = tokens.iter().map(|token| token.len()).max().unwrap_or(0);
        let pair = |merge: &&str| match merge.split_once(' ') {
            // `tokenizers` panics on a merge whose result is longer than every token.
            Some((left, right)) if left.len() + right.len() <= longest => {
                Ok((left.to_owned(), right.to_owned()))
            }
            _ => Err(ModelError::Tokenizer(format!(
                "the BPE merge `{merge}` is not a valid pair of tokens"
            ))),
        };
        let bpe = BPE::builder()
            .vocab_and_merges(ids, vocabulary.merges.iter().map(pair).try_collect()?)
            .ignore_merges(WHOLE_PIECES.contains(&pre))
            .build()
            .map_err(failed)?;
        let mut inner = tokenizers::Tokenizer::new(bpe);
        inner.with_pre_tokenizer(Some(split.pre_tokenizer()?));
        inner.with_decoder(Some(ByteLevel::new(false, false, false)));
        let recognised = tokens.iter().zip(kinds).filter(|(token, kind)| {
            !token.is_empty() && [UNKNOWN, CONTROL, USER_DEFINED].contains(kind)
        });
        let recognised = recognised.map(|(token, kind)| AddedToken {
            content: (*token).to_owned(),
            special: *kind != USER_DEFINED,
            normalized: false,
            ..AddedToken::default()
        });
        inner.add_tokens(recognised.collect_vec()).map_err(failed)?;
        inner.with_post_processor(post_processor(vocabulary)?);
        Ok(Self::new(inner))
    }
}

impl Pattern {
    fn pre_tokenizer(self) -> Result<PreTokenizerWrapper> {
        let bytes = |use_regex| ByteLevel::new(false, true, use_regex);
        let split = |patterns: &[String]| -> Result<PreTokenizerWrapper> {
            let mut steps = Vec::new();
            for pattern in patterns {
                let pattern = SplitPattern::Regex(pattern.clone());
                let isolated = SplitDelimiterBehavior::Isolated;
                steps.push(Split::new(pattern, isolated, false).map_err(failed)?.into());
            }
            steps.push(bytes(false).into());
            Ok(Sequence::new(steps).into())
        };
        // Builds a GPT-4-style pre-tokenizer regex. `letters` lists the Unicode classes that count
        // as letters, and `letter` is a regex for one such character. For Llama 3 and Qwen2, the
        // result must end with one of the `PATTERNS` in `tokenizer::words`.
        let by = |letter: &str, letters: &str, digits: &str| {
            format!(
                r"(?:'[sS]|'[tT]|'[rR][eE]|'[vV][eE]|'[mM]|'[lL][lL]|'[dD])|[^\r\n\p{{L}}\p{{N}}]?{letter}+|{digits}| ?[^\s{letters}\p{{N}}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
            )
        };
        let usual = |digits: &str| by(r"\p{L}", r"\p{L}", digits);
        match self {
            Self::Gpt2 => Ok(bytes(true).into()),
            Self::DigitsThenGpt2 => {
                Ok(Sequence::new(vec![Digits::new(true).into(), bytes(true).into()]).into())
            }
            Self::Qwen2 => split(&[usual(r"\p{N}")]),
            Self::Qwen35 => split(&[by(r"[\p{L}\p{M}]", r"\p{L}\p{M}", r"\p{N}")]),
            Self::Llama3 => split(&[usual(r"\p{N}{1,3}")]),
            Self::DigitsThenLlama3 => split(&[r"\p{N}{1,3}".to_owned(), usual(r"\p{N}+")]),
            Self::Tekken => {
                let (upper, lower) = (r"\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}", r"\p{Ll}\p{Lm}\p{Lo}\p{M}");
                let word = r"[^\r\n\p{L}\p{N}]?";
                split(&[format!(
                    r"{word}[{upper}]*[{lower}]+|{word}[{upper}]+[{lower}]*|\p{{N}}| ?[^\s\p{{L}}\p{{N}}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+"
                )])
            }
        }
    }
}

/// Builds the post-processor that adds the BOS and EOS tokens.
fn post_processor(vocabulary: &GgufVocabulary<'_>) -> Result<Option<PostProcessorWrapper>> {
    let tokens = vocabulary.tokens;
    let name = |id: u32| match tokens.get(id as usize) {
        Some(token) => Ok(((*token).to_owned(), id)),
        None => Err(ModelError::Tokenizer(format!(
            "the BOS or EOS token id {id} is outside the vocabulary of {} tokens",
            tokens.len()
        ))),
    };
    let bos = vocabulary.bos.map(name).transpose()?;
    let eos = vocabulary.eos.map(name).transpose()?;
    let special: Vec<_> = bos.iter().chain(&eos).cloned().collect();
    if special.is_empty() {
        return Ok(None);
    }
    let text = |token: Option<(String, u32)>| token.map(|(text, _)| text);
    let single = [text(bos), Some("$A".to_owned()), text(eos)];
    let single: Vec<String> = single.into_iter().flatten().collect();
    let template = TemplateProcessing::builder()
        .try_single(single)
        .map_err(failed)?
        .special_tokens(special)
        .build()
        .map_err(failed)?;
    Ok(Some(template.into()))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Builds a tiny byte-level tokenizer with letters, digits, a space, a few merges and special
    /// tokens.
    pub fn vocabulary(pre: &str) -> Result<Tokenizer> {
        let mut tokens: Vec<String> = ["<s>", "<e>", "<tool>"].map(str::to_owned).to_vec();
        tokens.extend(('a'..='z').chain('0'..='9').map(String::from));
        tokens.extend(["Ġ", "12", "Ġa", "he", "hel", "ĠĠ", "Ì", "ģ", "eÌ"].map(str::to_owned));
        let mut kinds = vec![1; tokens.len()];
        kinds[..3].copy_from_slice(&[CONTROL, CONTROL, USER_DEFINED]);
        let tokens: Vec<&str> = tokens.iter().map(String::as_str).collect();
        Tokenizer::from_gguf(&GgufVocabulary {
            pre,
            tokens: &tokens,
            kinds: &kinds,
            merges: &["1 2", "Ġ a", "h e", "Ġ Ġ", "e Ì"],
            bos: Some(0),
            eos: None,
        })
    }

    fn pieces(pre: &str, text: &str) -> Vec<String> {
        let tokenizer = vocabulary(pre).unwrap();
        let ids = tokenizer.encode(text).unwrap();
        ids.iter()
            .map(|id| tokenizer.decode(&[*id], false).unwrap())
            .collect()
    }

    #[test]
    fn pre_tokenizers_differ_in_digits_and_whole_pieces() {
        assert_eq!(pieces("gpt-2", "a 12 a"), ["a", " ", "12", " a"]);
        assert_eq!(pieces("smollm", "a 12 a"), ["a", " ", "1", "2", " a"]);
        assert_eq!(pieces("qwen2", "a12"), ["a", "1", "2"]);
        assert_eq!(pieces("deepseek-r1-qwen", "a12"), ["a", "1", "2"]);
        assert_eq!(pieces("tekken", "he a12"), ["he", " a", "1", "2"]);
        assert_eq!(pieces("llama-bpe", "a12"), ["a", "12"]);
        // No BPE merge produces the token `hel`, but Llama 3's tokenizer still uses it when the
        // whole word is `hel` (`ignore_merges`).
        assert_eq!(pieces("llama-bpe", "hel"), ["hel"]);
        assert_eq!(pieces("minicpm5", "hel"), ["hel"]);
        assert_eq!(pieces("smaug-bpe", "hel"), ["he", "l"]);
        // MiniCPM5's pre-tokenizer keeps two spaces before a number together, whereas Llama 3's
        // splits off the second space.
        assert_eq!(pieces("minicpm5", "a  12"), ["a", "  ", "12"]);
        assert_eq!(pieces("llama-bpe", "a  12"), ["a", " ", " ", "12"]);
        // Qwen3.5 groups a combining accent with its letter, whereas Qwen2 treats it as
        // punctuation.
        let count = |pre| vocabulary(pre).unwrap().encode("e\u{301}").unwrap().len();
        assert_eq!([count("qwen35"), count("qwen2")], [2, 3]);
    }

    #[test]
    fn an_unknown_pre_tokenizer_is_refused_with_those_that_are_known() {
        let error = vocabulary("viking").unwrap_err().to_string();
        assert!(
            error.contains("`viking`") && error.contains("smollm, "),
            "{error}"
        );
    }

    #[test]
    fn broken_vocabularies_are_errors() {
        let good = GgufVocabulary {
            pre: "gpt-2",
            tokens: &["a", "b"],
            ..GgufVocabulary::default()
        };
        assert!(Tokenizer::from_gguf(&good).is_ok());
        // The cases are a merge result that isn't a token, a merge that isn't a pair, too few token
        // types, and a BOS id out of range.
        let cases = [
            GgufVocabulary {
                merges: &["a b"],
                ..good
            },
            GgufVocabulary {
                merges: &["a", "b"],
                ..good
            },
            GgufVocabulary {
                kinds: &[1],
                ..good
            },
            GgufVocabulary {
                bos: Some(2),
                ..good
            },
        ];
        for case in cases {
            assert!(
                matches!(Tokenizer::from_gguf(&case), Err(ModelError::Tokenizer(_))),
                "{case:?}"
            );
        }
        assert!(matches!(
            Tokenizer::from_json(b"{}"),
            Err(ModelError::Tokenizer(_))
        ));
    }

    #[test]
    fn the_placeholders_of_a_padded_vocabulary_make_no_other_tokenizer() {
        let tokenizer = |tokens: &[&str]| {
            let vocabulary = GgufVocabulary {
                pre: "gpt-2",
                tokens,
                kinds: &[],
                merges: &[],
                bos: None,
                eos: None,
            };
            Tokenizer::from_gguf(&vocabulary).unwrap()
        };
        let plain = tokenizer(&["a", "b"]);
        let padded = tokenizer(&["a", "b", "[PAD2]", "[PAD3]"]);

        assert_ne!(plain.digest(), padded.digest());
        assert!(
            plain.matches_digest(&padded.digest(), 4) && padded.matches_digest(&plain.digest(), 4)
        );
        for other in [tokenizer(&["b", "a"]), tokenizer(&["a", "b", "c"])] {
            assert!(!other.matches_digest(&plain.digest(), 4));
        }
    }
}
