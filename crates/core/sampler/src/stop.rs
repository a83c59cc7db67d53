//! Finds stop strings in the text of a completion as its tokens come.
//!
//! A stop string may begin in one token and end in another, and the bytes of a character may be
//! spread over several tokens.

use tina_model::ModelError;

/// Decodes tokens to text. The tokenizer implements this trait, and so do mocks in tests.
pub trait TokenText: Send + Sync {
    /// The text of these tokens, including special tokens. Bytes of incomplete characters become
    /// U+FFFD.
    fn text(&self, tokens: &[u32]) -> Result<String, ModelError>;
}

impl TokenText for tina_model::Tokenizer {
    fn text(&self, tokens: &[u32]) -> Result<String, ModelError> {
        self.decode(tokens, false)
    }
}

/// The number of tokens after which an incomplete UTF-8 character is treated as invalid. A
/// character has at most four bytes, so it can't span more tokens.
const UNFINISHED_TOKENS: usize = 4;

/// Searches the text of one completion for stop strings.
#[derive(Clone, Debug, Default)]
pub struct StopScan {
    stops: Vec<String>,
    /// The last characters of the text decoded so far. They are kept because a stop string may
    /// begin in them.
    tail: String,
    /// The index of the first token that is decoded again as context. Tokens `[context, read)` were
    /// already searched, but a token's text may depend on the token before it.
    context: usize,
    read: usize,
}

impl StopScan {
    /// Creates a search for the stop strings `stops`. Empty strings are ignored.
    pub fn new(stops: &[String]) -> Self {
        let stops = stops.iter().filter(|stop| !stop.is_empty());
        Self {
            stops: stops.cloned().collect(),
            ..Self::default()
        }
    }

    pub(crate) fn has_stops(&self) -> bool {
        !self.stops.is_empty()
    }

    /// Whether the text contains a stop string. `tokens` are all tokens of the completion so far.
    /// Call this after each token.
    pub fn reached(&mut self, tokens: &[u32], decode: &dyn TokenText) -> Result<bool, ModelError> {
        if self.stops.is_empty() {
            return Ok(false);
        }
        let before = decode.text(&tokens[self.context..self.read])?;
        let now = decode.text(&tokens[self.context..])?;
        let new = &now[common_prefix(&before, &now)..];
        let whole = new.trim_end_matches(char::REPLACEMENT_CHARACTER);
        let unfinished = whole.len() < new.len() && tokens.len() - self.read < UNFINISHED_TOKENS;
        let seen = self.tail.len();
        self.tail.push_str(if unfinished { whole } else { new });
        let found = self
            .stops
            .iter()
            .any(|stop| self.tail.contains(stop.as_str()));
        if unfinished {
            // The last character is incomplete, so drop the new text and decode it again with the
            // next token.
            self.tail.truncate(seen);
        } else {
            self.context = self.read;
            self.read = tokens.len();
            self.forget();
        }
        Ok(found)
    }

    /// Drops the start of the buffered text, keeping only the characters in which a stop string may
    /// still begin.
    fn forget(&mut self) {
        let longest = self.stops.iter().map(String::len).max().unwrap_or(0);
        let mut cut = self.tail.len().saturating_sub(longest);
        while !self.tail.is_char_boundary(cut) {
            cut -= 1;
        }
        self.tail.drain(..cut);
    }
}

/// Returns the length in bytes of the common prefix of two strings.
fn common_prefix(a: &str, b: &str) -> usize {
    if b.starts_with(a) {
        return a.len();
    }
    a.chars()
        .zip(b.chars())
        .take_while(|(x, y)| x == y)
        .map(|(x, _)| x.len_utf8())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mock tokenizer in which token `i` decodes to the byte string at index `i`.
    struct Pieces(Vec<&'static [u8]>);

    impl TokenText for Pieces {
        fn text(&self, tokens: &[u32]) -> Result<String, ModelError> {
            let bytes: Vec<u8> = tokens
                .iter()
                .flat_map(|&token| self.0[token as usize].iter().copied())
                .collect();
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        }
    }

    /// Feeds one token per byte string, and returns the number of tokens after which a stop string
    /// is found.
    fn stops_after(pieces: &[&'static [u8]], stops: &[&str]) -> Option<usize> {
        let decode = Pieces(pieces.to_vec());
        let stops: Vec<String> = stops.iter().map(|&stop| stop.to_owned()).collect();
        let mut scan = StopScan::new(&stops);
        let tokens: Vec<u32> = (0..pieces.len() as u32).collect();
        (1..=tokens.len()).find(|&n| scan.reached(&tokens[..n], &decode).unwrap())
    }

    #[test]
    fn a_stop_string_inside_one_token_is_found() {
        assert_eq!(stops_after(&[b"a", b"bSTOPc", b"d"], &["STOP"]), Some(2));
    }

    #[test]
    fn a_stop_string_across_tokens_is_found_at_its_last() {
        assert_eq!(
            stops_after(&[b"</", b"ans", b"wer", b">", b"x"], &["</answer>"]),
            Some(4)
        );
        assert_eq!(stops_after(&[b"x", b"\n", b"\n", b"y"], &["\n\n"]), Some(3));
    }

    #[test]
    fn any_of_several_stops_and_only_whole_ones_count() {
        assert_eq!(
            stops_after(&[b"ab", b"c", b"END"], &["abd", "END"]),
            Some(3)
        );
        assert_eq!(stops_after(&[b"EN", b"d", b"EN"], &["END"]), None);
        assert_eq!(stops_after(&[b"anything"], &[]), None);
        assert_eq!(stops_after(&[b"anything"], &[""]), None);
    }

    #[test]
    fn a_character_spread_over_tokens_is_read_once_whole() {
        // The four bytes of U+1F600 arrive in four tokens.
        assert_eq!(
            stops_after(&[b"\xf0", b"\x9f", b"\x98", b"\x80", b"z"], &["😀"]),
            Some(4)
        );
        assert_eq!(
            stops_after(&[b"a\xe2\x82", b"\xac!", b"z"], &["€!"]),
            Some(2)
        );
    }

    #[test]
    fn a_stop_before_an_unfinished_character_is_found_at_once() {
        assert_eq!(
            stops_after(&[b"EN", b"D\xe2", b"\x82\xac"], &["END"]),
            Some(2)
        );
    }

    #[test]
    fn broken_bytes_do_not_hide_what_follows() {
        let broken: &[u8] = b"\xff";
        let pieces = [broken, broken, broken, broken, broken, broken, b"ST", b"OP"];
        assert_eq!(stops_after(&pieces, &["STOP"]), Some(8));
    }

    #[test]
    fn incremental_scanning_agrees_with_scanning_the_whole_text() {
        let text = "ab€😀cd€ab😀dé".as_bytes();
        let stops = ["b€", "😀c", "€ab😀d", "dé", "é"];
        for width in 1..=5 {
            let pieces: Vec<&'static [u8]> = text.chunks(width).collect();
            for stop in stops {
                let expected = (1..=pieces.len())
                    .find(|&n| String::from_utf8_lossy(&pieces[..n].concat()).contains(stop));
                assert_eq!(
                    stops_after(&pieces, &[stop]),
                    expected,
                    "{stop:?} in {width}s"
                );
            }
        }
    }

    #[test]
    fn memory_does_not_grow_with_the_completion() {
        let decode = Pieces(vec!["aé".as_bytes()]);
        let mut scan = StopScan::new(&["STOP".to_owned()]);
        let tokens = vec![0; 500];
        for n in 1..=tokens.len() {
            assert!(!scan.reached(&tokens[..n], &decode).unwrap());
            assert!(scan.tail.len() <= 8 && n - scan.context <= 2);
        }
    }

    #[test]
    fn a_tokenizer_that_fails_is_reported() {
        struct Broken;
        impl TokenText for Broken {
            fn text(&self, _: &[u32]) -> Result<String, ModelError> {
                Err(ModelError::Tokenizer("no such token".to_owned()))
            }
        }
        assert!(
            StopScan::new(&["x".to_owned()])
                .reached(&[1], &Broken)
                .is_err()
        );
    }
}
