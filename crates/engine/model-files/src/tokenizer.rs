//! Text to token ids and back.

mod pieces;
mod words;

use std::sync::{Arc, OnceLock};

use tina_reply::ReplyFormat;

use self::pieces::Pieces;
pub use self::words::WordEncoder;
use crate::error::{ModelError, Result};

/// A model's tokenizer. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Tokenizer {
    inner: Arc<tokenizers::Tokenizer>,
    /// A lazily built table of token bytes for fast decoding. It is `None` if the tokenizer isn't
    /// byte-level, in which case `tokenizers` decodes.
    pieces: Arc<OnceLock<Option<Pieces>>>,
    /// The number of rows of the model's embedding. Larger token ids are rejected.
    rows: usize,
    /// It decides which special tokens survive decoding, so it goes wherever the tokenizer goes.
    reply_format: Arc<ReplyFormat>,
}

impl Tokenizer {
    /// Reads a `tokenizer.json`.
    pub fn from_json(bytes: &[u8]) -> Result<Self> {
        // `tokenizers` panics on some files, for example if a merge produces an unknown token.
        let mut inner = std::panic::catch_unwind(|| tokenizers::Tokenizer::from_bytes(bytes))
            .map_err(|_| ModelError::Tokenizer("tokenizer.json: its model is broken (the vocabulary or the merges are invalid)".to_owned()))?
            .map_err(|error| ModelError::Tokenizer(format!("tokenizer.json: {error}")))?;
        // Some `tokenizer.json` files still have the truncation and padding settings of the program
        // that saved them, so turn both off.
        inner.with_truncation(None).map_err(failed)?;
        inner.with_padding(None);
        Ok(Self::new(inner))
    }

    /// Writes a `tokenizer.json`.
    pub fn to_json(&self) -> Result<String> {
        self.inner.to_string(false).map_err(failed)
    }

    /// Returns a hex SHA-256 of the vocabulary and of how a sample text is split. It doesn't depend
    /// on how the tokenizer's file is written, which changes with the version of `tokenizers`.
    pub fn digest(&self) -> String {
        self.digest_of(&self.tokens_by_id())
    }

    /// Returns whether `digest` is that of this tokenizer, or of its copy in the other file format. A
    /// GGUF file fills the vocabulary with placeholders, up to the `rows` of the embedding.
    pub fn matches_digest(&self, digest: &str, rows: usize) -> bool {
        let placeholder = |id: u32| format!("[PAD{id}]");
        let own = self.tokens_by_id();
        let mut unpadded = own.clone();
        unpadded.retain(|(id, text)| *text != placeholder(*id));
        let mut padded = own.clone();
        let first_free = own.last().map_or(0, |(id, _)| id + 1);
        padded.extend((first_free..rows as u32).map(|id| (id, placeholder(id))));

        [own, unpadded, padded]
            .iter()
            .any(|tokens| self.digest_of(tokens) == digest)
    }

    fn tokens_by_id(&self) -> Vec<(u32, String)> {
        let vocabulary = self.inner.get_vocab(true).into_iter();
        let mut by_id: Vec<(u32, String)> = vocabulary.map(|(text, id)| (id, text)).collect();
        by_id.sort_unstable();
        by_id
    }

    fn digest_of(&self, by_id: &[(u32, String)]) -> String {
        const SAMPLE: &str = "Tina's 1234567 tokens,\n\n\t  naïve  CASE: 你好 {x_1} ";
        let mut hash = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
        for (id, text) in by_id {
            hash.update(&id.to_le_bytes());
            hash.update(text.as_bytes());
        }
        for id in self.encode_document(SAMPLE).unwrap_or_default() {
            hash.update(&id.to_le_bytes());
        }
        crate::source::to_hex(hash)
    }

    pub fn new(inner: tokenizers::Tokenizer) -> Self {
        Self {
            inner: Arc::new(inner),
            pieces: Arc::default(),
            rows: usize::MAX,
            reply_format: Arc::default(),
        }
    }

    /// Returns the format of the model's replies, which [`crate::TextModel::set_chat`] derives.
    pub fn reply_format(&self) -> &ReplyFormat {
        &self.reply_format
    }

    pub fn set_reply_format(&mut self, format: ReplyFormat) {
        self.reply_format = Arc::new(format);
    }

    /// Returns the tokens that are never merged with other text, in the order of their ids.
    pub fn added_tokens(&self) -> Vec<(u32, &str)> {
        let added = self.inner.get_added_vocabulary().get_added_tokens_decoder();
        let mut tokens: Vec<(u32, &str)> = added
            .iter()
            .map(|(id, token)| (*id, token.content.as_str()))
            .collect();
        tokens.sort_unstable();
        tokens
    }

    /// Limits the tokenizer to an embedding with `rows` rows. Encoding then fails for text with a
    /// larger token id, such as an added `[PAD]`.
    ///
    /// # Errors
    /// Fails if the base vocabulary is larger, because the tokenizer then belongs to another model.
    pub fn for_rows(self, rows: usize) -> Result<Self> {
        let ids = self.inner.get_vocab(false).into_values();
        match ids.max() {
            Some(most) if most as usize >= rows => Err(ModelError::Config(format!(
                "the tokenizer has ids up to {most}, but the embedding has {rows} rows"
            ))),
            _ => Ok(Self { rows, ..self }),
        }
    }

    /// Whether both tokenizers have the same vocabulary and token ids.
    pub fn has_same_tokens(&self, other: &Self) -> bool {
        self.inner.get_vocab(true) == other.inner.get_vocab(true)
    }

    /// Encodes text without adding BOS or EOS tokens. Special tokens in the text, such as those
    /// from a chat template, are recognised.
    ///
    /// # Errors
    /// When the tokenizer can't represent the text, or the model has no embedding for a token.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>> {
        self.ids(text, false)
    }

    fn ids(&self, text: &str, add_special_tokens: bool) -> Result<Vec<u32>> {
        let encoding = self
            .inner
            .encode_fast(text, add_special_tokens)
            .map_err(failed)?;
        let ids = encoding.get_ids();
        match ids.iter().find(|id| **id as usize >= self.rows) {
            Some(id) => Err(ModelError::Tokenizer(format!(
                "`{}` is token {id}, but the model's embedding has {} rows, so the model was \
                 never trained on this token",
                self.inner.id_to_token(*id).unwrap_or_default(),
                self.rows
            ))),
            None => Ok(ids.to_vec()),
        }
    }

    /// Encodes raw text and adds the special tokens that the model expects, such as Llama 3's
    /// `<|begin_of_text|>`. If the text already begins with the BOS token, it isn't duplicated.
    pub fn encode_document(&self, text: &str) -> Result<Vec<u32>> {
        let mut ids = self.ids(text, true)?;
        if let [first, second, ..] = ids[..]
            && first == second
            && self.is_added(first)
            && self.ids(text, false)?.len() < ids.len()
        {
            ids.remove(0);
        }
        Ok(ids)
    }

    /// Whether `id` is one of the tokenizer's added tokens, such as those that begin and end chat
    /// turns.
    fn is_added(&self, id: u32) -> bool {
        let added = self.inner.get_added_vocabulary();
        added.get_added_tokens_decoder().contains_key(&id)
    }

    /// Whether the vocabulary or the added tokens have a token with exactly this text.
    pub fn has_token(&self, text: &str) -> bool {
        self.inner.token_to_id(text).is_some()
    }

    /// Returns a token as the vocabulary spells it.
    pub fn token(&self, id: u32) -> Option<String> {
        self.inner.id_to_token(id)
    }

    /// Returns the text of a special token, or `None` for a token that decoding never skips.
    pub fn special_text(&self, id: u32) -> Option<&str> {
        let added = self.inner.get_added_vocabulary();
        let text = &added.get_added_tokens_decoder().get(&id)?.content;
        added.is_special_token(text).then_some(text)
    }

    /// Detects an overlong text without tokenizing all of it. If a prefix of the text already has
    /// more than `most` tokens, returns an estimate of the whole text's token count. Returns `None`
    /// if the text may fit. The cost depends on `most`, not on the length of the text.
    pub fn tokens_beyond(&self, text: &str, most: usize) -> Option<usize> {
        // Truncating the text may split one token into several, so allow some slack.
        const CUT: usize = 16;
        let mut bytes = 8 * (most + CUT);
        while 2 * bytes <= text.len() {
            let end = (0..=bytes).rfind(|end| text.is_char_boundary(*end))?;
            let tokens = self.encode(&text[..end]).ok()?.len();
            if tokens > most + CUT {
                return Some(tokens * text.len() / end);
            }
            bytes *= 2;
        }
        None
    }

    /// Returns the id of the special token at the start of `text`, or `None` if the text doesn't
    /// begin with one of the model's special tokens.
    pub fn special(&self, text: &str) -> Option<u32> {
        let first = *self.encode(text).ok()?.first()?;
        self.is_added(first).then_some(first)
    }

    /// Decodes token ids to text. An incomplete UTF-8 character becomes `U+FFFD`, and ids that
    /// aren't in the vocabulary are skipped.
    pub fn decode(&self, ids: &[u32], skip_special: bool) -> Result<String> {
        match self
            .pieces
            .get_or_init(|| Pieces::from_tokenizer(&self.inner))
        {
            Some(pieces) => Ok(pieces.text(ids, skip_special)),
            None => self.inner.decode(ids, skip_special).map_err(failed),
        }
    }

    /// Returns the bytes of every token, indexed by id. Special tokens are prefixed with 0xff,
    /// which never occurs in UTF-8.
    ///
    /// # Errors
    /// Fails if the tokenizer's decoder isn't supported.
    pub fn token_bytes(&self) -> Result<Vec<Vec<u8>>> {
        pieces::token_bytes(&self.inner).ok_or_else(|| {
            ModelError::Tokenizer("can't map its tokens to bytes, because its decoder isn't byte-level or SentencePiece".to_owned())
        })
    }

    /// Returns the text of each token, including special tokens. A character that spans several
    /// tokens is assigned to the last of them.
    pub fn split(&self, ids: &[u32]) -> Result<Vec<String>> {
        let mut text = TextStream::new(false);
        let last = ids.len().saturating_sub(1);
        let each = ids.iter().enumerate();
        each.map(|(at, id)| text.push(self, &[*id], at == last))
            .collect()
    }
}

/// An incremental detokenizer, which emits each character as soon as it is complete.
#[derive(Clone, Debug)]
pub struct TextStream {
    skip_special: bool,
    /// The previously emitted tokens, kept as context because they can affect the next token's
    /// text.
    before: Vec<u32>,
    /// The tokens whose text was not yet returned.
    new: Vec<u32>,
}

impl TextStream {
    /// An empty stream, which leaves out special tokens if `skip_special` is true.
    pub fn new(skip_special: bool) -> Self {
        Self {
            skip_special,
            before: Vec::new(),
            new: Vec::new(),
        }
    }

    /// Appends token ids to the stream and returns the newly decoded text. Text that ends in an
    /// incomplete UTF-8 character is held back, unless `last` marks the end of the stream.
    pub fn push(&mut self, tokenizer: &Tokenizer, ids: &[u32], last: bool) -> Result<String> {
        let mut text = String::new();
        // Tokens are taken one by one, so that the text doesn't depend on how many arrive together.
        for &id in ids {
            self.new.push(id);
            text += &self.take_new_text(tokenizer, false)?;
        }
        if last {
            text += &self.take_new_text(tokenizer, true)?;
        }
        Ok(text)
    }

    fn take_new_text(&mut self, tokenizer: &Tokenizer, last: bool) -> Result<String> {
        let before = tokenizer.decode(&self.before, self.skip_special)?;
        self.before.extend(&self.new);
        let now = tokenizer.decode(&self.before, self.skip_special)?;
        if now.ends_with('\u{fffd}') && !last {
            self.before.truncate(self.before.len() - self.new.len());
            return Ok(String::new());
        }
        self.before = std::mem::take(&mut self.new);
        Ok(now.get(before.len()..).unwrap_or_default().to_owned())
    }
}

pub(crate) fn failed(error: impl std::fmt::Display) -> ModelError {
    ModelError::Tokenizer(error.to_string())
}

#[cfg(test)]
mod tests {
    use tokenizers::AddedToken;

    use super::*;
    use crate::gguf::tokenizer::tests::vocabulary;

    #[test]
    fn special_tokens_are_recognised_and_can_be_left_out() {
        let tokenizer = vocabulary("smollm").unwrap();
        let ids = tokenizer.encode("<s>a<tool>b<e>").unwrap();
        assert_eq!(ids, [0, 3, 2, 4, 1]);
        assert_eq!(tokenizer.decode(&ids, false).unwrap(), "<s>a<tool>b<e>");
        assert_eq!(tokenizer.decode(&ids, true).unwrap(), "a<tool>b");
    }

    #[test]
    fn what_was_written_is_read_and_each_token_has_its_text() {
        let tokenizer = vocabulary("smollm").unwrap();
        let ids = tokenizer.encode("<s>ab<e>").unwrap();
        let read = Tokenizer::from_json(tokenizer.to_json().unwrap().as_bytes()).unwrap();
        assert_eq!(read.encode("<s>ab<e>").unwrap(), ids);
        assert_eq!(read.split(&ids).unwrap(), ["<s>", "a", "b", "<e>"]);
        assert!(read.split(&[]).unwrap().is_empty());
    }

    #[test]
    fn a_stream_keeps_split_characters_however_many_tokens_arrive_together() {
        let tokenizer = vocabulary("smollm").unwrap();
        // These tokens are the two bytes of U+0301.
        let (first, second) = (45, 46);
        let valid = [3, 3, 3, first, second, 4];
        let after_invalid_bytes = [first, first, first, first, second, first];
        for ids in [valid, after_invalid_bytes] {
            let expected = tokenizer.decode(&ids, false).unwrap();
            assert!(expected.contains('\u{301}'), "{expected}");
            for size in 1..=ids.len() {
                let mut stream = TextStream::new(false);
                let mut text = String::new();
                for chunk in ids.chunks(size) {
                    text += &stream.push(&tokenizer, chunk, false).unwrap();
                }
                text += &stream.push(&tokenizer, &[], true).unwrap();
                assert_eq!(text, expected, "{size} tokens at a time");
            }
        }
    }

    #[test]
    fn only_a_document_gets_the_first_token() {
        let tokenizer = vocabulary("smollm").unwrap();
        assert_eq!(tokenizer.encode("ab").unwrap(), [3, 4]);
        assert_eq!(tokenizer.encode_document("ab").unwrap(), [0, 3, 4]);
        // If the text already begins with a BOS token, no other is added. If the text itself has
        // two BOS tokens, both are kept.
        assert_eq!(tokenizer.encode_document("<s>ab").unwrap(), [0, 3, 4]);
        assert_eq!(tokenizer.encode_document("<s><s>a").unwrap(), [0, 0, 3]);
        assert_eq!(tokenizer.encode_document("").unwrap(), [0]);
    }

    #[test]
    fn a_token_that_the_model_has_not_is_refused_by_its_name() {
        let mut inner = (*vocabulary("smollm").unwrap().inner).clone();
        let pad = AddedToken::from("[PAD]", true);
        inner.add_special_tokens([pad]).unwrap();
        let tokenizer = Tokenizer::new(inner).for_rows(48).unwrap();
        assert_eq!(tokenizer.encode("ab").unwrap(), [3, 4]);
        let error = tokenizer.encode("a[PAD]").unwrap_err().to_string();
        assert!(error.contains("`[PAD]` is token 48"), "{error}");
        assert_eq!(tokenizer.special("[PAD]"), None);
        assert_eq!(tokenizer.special("<e>\n"), Some(1));
        assert_eq!(tokenizer.special("a<e>"), None);
        let error = tokenizer.for_rows(47).unwrap_err().to_string();
        assert!(error.contains("ids up to 47"), "{error}");
    }
}
