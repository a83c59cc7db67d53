//! Decodes text from files and standard input to UTF-8.

use std::io::{BufRead as _, BufReader, Cursor, Error, ErrorKind, Read, Result};

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};

use super::{
    encoding::{self, GuessedEncoding},
    error::MalformedRow,
};
use crate::options::LegacyEncoding;

/// Size of the read buffer in bytes.
pub(crate) const BUFFER: usize = 1 << 20;

/// A buffered reader of decoded text. See [`utf8_noting`].
pub type Text = BufReader<Box<dyn Read + Send>>;

pub(crate) fn buffered(input: impl Read + Send + 'static) -> Text {
    BufReader::with_capacity(BUFFER, Box::new(input))
}

/// Decodes text to UTF-8 like [`utf8_noting`], but neither reports nor refuses a guess.
pub fn utf8(input: impl Read + Send + 'static) -> Result<Text> {
    decode(input, LegacyEncoding::Guessed, BUFFER, drop)
}

/// Decodes a stream to UTF-8, line by line. This strips a byte-order mark, and converts UTF-16 and legacy
/// encodings such as Windows-1250, which `on_guess` is told of. Damaged UTF-8 passes through unchanged, so
/// that the parser can report its line.
pub fn utf8_noting(
    input: impl Read + Send + 'static,
    on_guess: impl FnMut(GuessedEncoding) + Send + 'static,
) -> Result<Text> {
    decode(input, LegacyEncoding::Detected, 0, on_guess)
}

/// Decodes blocks of whole lines that have at least `block_bytes`, however few a single read returns.
pub(crate) fn decode(
    input: impl Read + Send + 'static,
    legacy: LegacyEncoding,
    block_bytes: usize,
    on_guess: impl FnMut(GuessedEncoding) + Send + 'static,
) -> Result<Text> {
    let input = unicode(input)?;
    if legacy == LegacyEncoding::Refused {
        return Ok(input);
    }
    Ok(buffered(Converted {
        input,
        legacy,
        block_bytes,
        valid_bytes: 0,
        ready: Cursor::default(),
        on_guess,
    }))
}

/// Strips a byte-order mark and converts UTF-16 to UTF-8. Other encodings pass through unchanged.
pub(crate) fn unicode(mut input: impl Read + Send + 'static) -> Result<Text> {
    let mut start = Vec::new();
    input.by_ref().take(3).read_to_end(&mut start)?;
    // Without a byte-order mark, detect UTF-16 by a zero in the first two bytes. Any first
    // character below U+0100, such as an ASCII letter, has a zero byte in UTF-16.
    let (encoding, mark) = Encoding::for_bom(&start).unwrap_or(match start[..] {
        [1..=u8::MAX, 0, ..] => (UTF_16LE, 0),
        [0, 1..=u8::MAX, ..] => (UTF_16BE, 0),
        _ => (UTF_8, 0),
    });
    let mut input = buffered(Cursor::new(start.split_off(mark)).chain(input));
    if encoding == UTF_8 {
        return Ok(input);
    }

    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    // Appending a line break with `echo` leaves half a code unit.
    let whole = bytes.as_chunks::<2>().0.as_flattened();
    let text = encoding.decode_without_bom_handling_and_without_replacement(whole);
    let text = text.ok_or_else(|| {
        let name = encoding.name();
        let message =
            format!("the file starts like {name} but has invalid characters; save it as UTF-8");
        Error::new(ErrorKind::InvalidData, message)
    })?;
    Ok(buffered(Cursor::new(text.into_owned())))
}

/// A reader that passes UTF-8 through. At the first block that is none, it decides about all the rest.
struct Converted<F> {
    input: Text,
    legacy: LegacyEncoding,
    block_bytes: usize,
    /// The number of UTF-8's continuation bytes so far, which other encodings have only by chance.
    valid_bytes: usize,
    ready: Cursor<Vec<u8>>,
    on_guess: F,
}

impl<F: FnMut(GuessedEncoding)> Read for Converted<F> {
    fn read(&mut self, out: &mut [u8]) -> Result<usize> {
        if self.ready.fill_buf()?.is_empty() {
            self.ready = Cursor::new(self.next_block()?);
        }
        self.ready.read(out)
    }
}

impl<F: FnMut(GuessedEncoding)> Converted<F> {
    fn next_block(&mut self) -> Result<Vec<u8>> {
        let continuations = |text: &str| text.len() - text.chars().count();
        let mut block = Vec::new();
        let mut start = self.input.by_ref().take(self.block_bytes as u64);
        start.read_to_end(&mut block)?;
        self.input.read_until(b'\n', &mut block)?;
        // The first letters of a named encoding may be valid UTF-8 by chance, so the whole file decides.
        let is_named = matches!(self.legacy, LegacyEncoding::Named(_));
        if is_named && !block.is_ascii() {
            self.input.read_to_end(&mut block)?;
        }
        if let Ok(text) = str::from_utf8(&block) {
            self.valid_bytes += continuations(text);
            return Ok(block);
        }

        self.input.read_to_end(&mut block)?;
        let mut invalid_bytes = 0;
        for chunk in block.utf8_chunks() {
            invalid_bytes += chunk.invalid().len();
            self.valid_bytes += continuations(chunk.valid());
        }
        // A few damaged characters among many valid ones are no other encoding, and neither is a binary file.
        let is_mostly_utf8 = invalid_bytes <= self.valid_bytes;
        if is_mostly_utf8 && !is_named || block.contains(&0) {
            return Ok(block);
        }
        encoding::convert(&block, self.legacy, is_mostly_utf8, &mut self.on_guess)
            .map_err(Error::other)
    }
}

/// Validates a line or cell as UTF-8. The error names the first invalid byte.
pub(crate) fn checked(bytes: &[u8]) -> std::result::Result<&str, MalformedRow> {
    std::str::from_utf8(bytes).map_err(|error| {
        let byte = bytes.get(error.valid_up_to()).copied().unwrap_or_default();
        MalformedRow::NotUtf8 { byte }
    })
}

/// Returns whether a line has no data. That covers Unicode whitespace, byte-order marks (from
/// concatenated files), comments, and code fences (from text that was copied from a chat).
pub fn is_blank(line: &[u8]) -> bool {
    let line = line.trim_ascii();
    let is_space = |c: char| c.is_whitespace() || c == '\u{feff}';
    ["```", "//", "# ", "###"]
        .iter()
        .any(|mark| line.starts_with(mark.as_bytes()))
        || line.first().is_none_or(|byte| {
            !byte.is_ascii()
                && std::str::from_utf8(line).is_ok_and(|line| line.chars().all(is_space))
        })
}
