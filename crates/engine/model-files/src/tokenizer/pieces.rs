//! The bytes of each token of a byte-level vocabulary.
//!
//! The bytes are computed once, so that decoding is only concatenation. `tokenizers` would allocate
//! a string per token and look up every character again.

use tokenizers::{DecoderWrapper, Tokenizer};

/// The bytes of every token.
#[derive(Debug)]
pub(super) struct Pieces {
    bytes: Vec<u8>,
    /// One entry per token id: the offset in `bytes` at which the token ends, and whether it is a
    /// special token.
    tokens: Vec<(u32, bool)>,
}

impl Pieces {
    /// Returns `None` if the tokenizer's decoder isn't byte-level.
    pub(super) fn from_tokenizer(tokenizer: &Tokenizer) -> Option<Self> {
        let Some(DecoderWrapper::ByteLevel(_)) = tokenizer.get_decoder() else {
            return None;
        };
        let last = tokenizer.get_vocab(true).into_values().max()?;
        let added = tokenizer.get_added_vocabulary();
        let mut pieces = Self {
            bytes: Vec::new(),
            tokens: Vec::with_capacity(last as usize + 1),
        };
        for id in 0..=last {
            let token = tokenizer.id_to_token(id).unwrap_or_default();
            let begin = pieces.bytes.len();
            for character in token.chars() {
                let Some(byte) = byte_of(character) else {
                    // A token with characters outside the byte-level alphabet decodes to its
                    // literal text.
                    pieces.bytes.truncate(begin);
                    pieces.bytes.extend(token.bytes());
                    break;
                };
                pieces.bytes.push(byte);
            }
            let end = u32::try_from(pieces.bytes.len()).ok()?;
            pieces.tokens.push((end, added.is_special_token(&token)));
        }
        Some(pieces)
    }

    /// Returns the bytes of every token, indexed by id. Special tokens are prefixed with 0xff.
    fn split(&self) -> Vec<Vec<u8>> {
        let begins = [0]
            .into_iter()
            .chain(self.tokens.iter().map(|(end, _)| *end));
        let token = |(begin, &(end, special)): (u32, &(u32, bool))| {
            let mark: &[u8] = if special { b"\xff" } else { b"" };
            [mark, &self.bytes[begin as usize..end as usize]].concat()
        };
        begins.zip(&self.tokens).map(token).collect()
    }

    /// Decodes token ids to text. An incomplete UTF-8 character becomes `U+FFFD`, and ids that
    /// aren't in the vocabulary are skipped.
    pub(super) fn text(&self, ids: &[u32], skip_special: bool) -> String {
        let mut text = Vec::with_capacity(4 * ids.len());
        for &id in ids {
            let at = id as usize;
            let Some(&(end, special)) = self.tokens.get(at) else {
                continue;
            };
            if !(skip_special && special) {
                let begin = at.checked_sub(1).map_or(0, |before| self.tokens[before].0);
                text.extend_from_slice(&self.bytes[begin as usize..end as usize]);
            }
        }
        String::from_utf8_lossy_owned(text)
    }
}

/// Returns the bytes of every token, indexed by id. Special tokens are prefixed with 0xff. Returns
/// `None` if the tokenizer's decoder isn't supported.
pub(super) fn token_bytes(tokenizer: &Tokenizer) -> Option<Vec<Vec<u8>>> {
    if let Some(pieces) = Pieces::from_tokenizer(tokenizer) {
        return Some(pieces.split());
    }
    let decoder = serde_json::to_string(tokenizer.get_decoder()?).ok()?;
    if !decoder.contains("ByteFallback") && !decoder.contains("Metaspace") {
        return None;
    }
    let last = tokenizer.get_vocab(true).into_values().max()?;
    let added = tokenizer.get_added_vocabulary();
    let bytes = |id| {
        let token = tokenizer.id_to_token(id).unwrap_or_default();
        let byte = token
            .strip_prefix("<0x")
            .and_then(|rest| rest.strip_suffix('>'));
        match byte.and_then(|byte| u8::from_str_radix(byte, 16).ok()) {
            _ if added.is_special_token(&token) => [b"\xff", token.as_bytes()].concat(),
            Some(byte) => vec![byte],
            None => token.replace('\u{2581}', " ").into_bytes(),
        }
    };
    Some((0..=last).map(bytes).collect())
}

/// Maps a character of GPT-2's byte-level alphabet to its byte. Printable bytes map to themselves,
/// and the others follow in order from U+0100.
fn byte_of(character: char) -> Option<u8> {
    match u32::from(character) {
        code @ (0x21..=0x7e | 0xa1..=0xac | 0xae..=0xff) => Some(code as u8),
        code @ 0x100..=0x120 => Some((code - 0x100) as u8),
        code @ 0x121..=0x142 => Some((code - 0x121) as u8 + 0x7f),
        0x143 => Some(0xad),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tokenizers::{
        AddedToken,
        models::bpe::{BPE, Vocab},
        pre_tokenizers::byte_level::ByteLevel,
    };

    use super::*;

    /// Builds a tokenizer with all 256 bytes, some multi-byte tokens, one token outside the
    /// alphabet, two special tokens and a gap in the ids.
    fn tokenizer() -> Tokenizer {
        let mut alphabet: Vec<char> = ByteLevel::alphabet().into_iter().collect();
        alphabet.sort_unstable();
        let tokens = alphabet.iter().map(char::to_string);
        let tokens = tokens.chain(["Ġhello", "ÃĤ", "日本"].map(str::to_owned));
        let ids: Vocab = tokens.zip(0u32..).chain([("far".into(), 300)]).collect();
        let mut tokenizer = Tokenizer::new(
            BPE::builder()
                .vocab_and_merges(ids, vec![])
                .build()
                .unwrap(),
        );
        tokenizer.with_decoder(Some(ByteLevel::new(false, false, false)));
        let added = ["<s>", "Ġ</s>"].map(|token| AddedToken::from(token, true));
        tokenizer.add_special_tokens(added).unwrap();
        tokenizer
    }

    #[test]
    fn every_token_and_any_row_of_tokens_has_the_library_s_text() {
        let tokenizer = tokenizer();
        let pieces = Pieces::from_tokenizer(&tokenizer).unwrap();
        let mut random = 1u64;
        for round in 0..2000u32 {
            let ids: Vec<u32> = if round < 310 {
                vec![round]
            } else {
                let draw = |_| {
                    random = random
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1);
                    (random >> 33) as u32 % 310
                };
                (0..round % 40).map(draw).collect()
            };
            for skip in [true, false] {
                let expected = tokenizer.decode(&ids, skip).unwrap();
                assert_eq!(pieces.text(&ids, skip), expected, "{ids:?}");
            }
        }
    }

    #[test]
    fn another_decoder_is_left_to_the_library() {
        let mut tokenizer = tokenizer();
        tokenizer.with_decoder(None::<ByteLevel>);
        assert!(Pieces::from_tokenizer(&tokenizer).is_none());
    }
}
