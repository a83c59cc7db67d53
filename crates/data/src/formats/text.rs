//! Decodes text from files and standard input to UTF-8.

use std::io::{BufRead as _, BufReader, Cursor, Error, ErrorKind, Read, Result};

use super::error::MalformedRow;

/// Size of the read buffer in bytes.
const BUFFER: usize = 1 << 20;

/// A buffered reader of decoded text. See [`utf8_noting`].
pub type Text = BufReader<Box<dyn Read + Send>>;

/// The warning for text that was decoded as Windows-1252.
pub const WINDOWS_NOTE: &str =
    "not UTF-8, so read as Windows-1252; if letters look wrong, save the file as UTF-8";

/// The characters for bytes 0x80 to 0x9f in Windows-1252. All other bytes map to the same code
/// point.
const WINDOWS: [char; 32] = [
    '€', '\u{81}', '‚', 'ƒ', '„', '…', '†', '‡', 'ˆ', '‰', 'Š', '‹', 'Œ', '\u{8d}', 'Ž', '\u{8f}',
    '\u{90}', '‘', '’', '“', '”', '•', '–', '—', '˜', '™', 'š', '›', 'œ', '\u{9d}', 'ž', 'Ÿ',
];

/// Decodes text to UTF-8 like [`utf8_noting`], but doesn't report whether the input was
/// Windows-1252.
pub fn utf8(input: impl Read + Send + 'static) -> Result<Text> {
    utf8_noting(input, || {})
}

/// Decodes text to UTF-8. This strips a byte-order mark and converts UTF-16 and Windows-1252.
/// `on_windows` is called once if Windows-1252 is detected. Other encodings pass through unchanged,
/// so that the parser can report the line that isn't UTF-8.
pub fn utf8_noting(
    input: impl Read + Send + 'static,
    on_windows: impl FnOnce() + Send + 'static,
) -> Result<Text> {
    let converted = Converted {
        input: unicode(input)?,
        cut: Vec::new(),
        ready: Cursor::default(),
        on_windows: Some(Box::new(on_windows)),
    };
    Ok(BufReader::with_capacity(BUFFER, Box::new(converted)))
}

/// Strips a byte-order mark and converts UTF-16 to UTF-8. Other encodings pass through unchanged.
pub(crate) fn unicode(input: impl Read + Send + 'static) -> Result<Text> {
    let mut input: Text = BufReader::with_capacity(BUFFER, Box::new(input));
    let start = input.fill_buf()?;
    // Without a byte-order mark, detect UTF-16 by a zero in the first two bytes. Any first
    // character below U+0100, such as an ASCII letter, has a zero byte in UTF-16.
    let (mark, unit): (usize, fn([u8; 2]) -> u16) = match start {
        [0xef, 0xbb, 0xbf, ..] => {
            input.consume(3);
            return Ok(input);
        }
        [0xff, 0xfe, ..] => (2, u16::from_le_bytes),
        [0xfe, 0xff, ..] => (2, u16::from_be_bytes),
        [first, 0, ..] if *first != 0 => (0, u16::from_le_bytes),
        [0, second, ..] if *second != 0 => (0, u16::from_be_bytes),
        _ => return Ok(input),
    };
    input.consume(mark);
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    let units = bytes.as_chunks().0.iter().copied().map(unit);
    let text: std::result::Result<String, _> = char::decode_utf16(units).collect();
    let text = text.map_err(|_| {
        Error::new(
            ErrorKind::InvalidData,
            "the file starts like UTF-16 but has invalid characters; save it as UTF-8",
        )
    })?;
    Ok(BufReader::with_capacity(
        BUFFER,
        Box::new(Cursor::new(text.into_bytes())),
    ))
}

/// A reader that converts Windows-1252 to UTF-8 block by block, and passes UTF-8 through.
struct Converted {
    input: Text,
    /// The bytes of an incomplete character at the end of the previous block.
    cut: Vec<u8>,
    /// The converted block.
    ready: Cursor<Vec<u8>>,
    /// The callback to run when Windows-1252 is first detected. Afterwards this field is `None`,
    /// and all later blocks are decoded as Windows-1252.
    on_windows: Option<Box<dyn FnOnce() + Send>>,
}

impl Read for Converted {
    fn read(&mut self, out: &mut [u8]) -> Result<usize> {
        loop {
            let read = self.ready.read(out)?;
            if read > 0 || out.is_empty() {
                return Ok(read);
            }
            let mut block = std::mem::take(&mut self.cut);
            let more = self.input.fill_buf()?;
            let length = more.len();
            block.extend_from_slice(more);
            self.input.consume(length);
            if length == 0 && block.is_empty() {
                return Ok(0);
            }
            if length > 0 && std::str::from_utf8(&block).is_err() {
                let end = block.utf8_chunks().last();
                let end = end.map_or(0, |chunk| chunk.invalid().len());
                self.cut = block.split_off(block.len() - end);
            }
            // An incomplete UTF-8 character at the end of the input doesn't mean that the input is
            // Windows-1252.
            if self.on_windows.is_none() || length > 0 && is_windows(&block) {
                block = from_windows(&block).into_bytes();
                if let Some(on_windows) = self.on_windows.take() {
                    on_windows();
                }
            }
            self.ready = Cursor::new(block);
        }
    }
}

fn from_windows(block: &[u8]) -> String {
    let read = |byte: &u8| match byte {
        0x80..=0x9f => WINDOWS[usize::from(byte - 0x80)],
        byte => char::from(*byte),
    };
    block.iter().map(read).collect()
}

/// Returns whether a block looks like Windows-1252, rather than corrupt UTF-8 or another encoding.
fn is_windows(block: &[u8]) -> bool {
    if std::str::from_utf8(block).is_ok() {
        return false;
    }
    let (mut invalid, mut utf8) = (0, 0);
    for chunk in block.utf8_chunks() {
        invalid += chunk.invalid().len();
        utf8 += chunk.valid().chars().filter(|c| !c.is_ascii()).count();
    }
    // Western European languages rarely have three consecutive non-ASCII letters, unlike Cyrillic
    // or Chinese text.
    let runs = block.split(u8::is_ascii).map(<[u8]>::len);
    let (long, short): (Vec<usize>, Vec<usize>) = runs.partition(|run| *run > 2);
    let is_western = long.iter().sum::<usize>() <= short.iter().sum();
    let is_unused = |c: char| c == '\0' || ('\u{80}'..'\u{a0}').contains(&c);
    invalid > utf8 && is_western && !from_windows(block).contains(is_unused)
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

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<String> {
        let mut text = String::new();
        utf8(Cursor::new(bytes.to_vec()))?.read_to_string(&mut text)?;
        Ok(text)
    }

    fn read_bytes(bytes: &[u8]) -> Vec<u8> {
        let mut read = Vec::new();
        let mut input = utf8(Cursor::new(bytes.to_vec())).unwrap();
        input.read_to_end(&mut read).unwrap();
        read
    }

    #[test]
    fn windows_1252_is_read_and_noted_and_other_encodings_are_left_to_be_refused() {
        let (sender, receiver) = std::sync::mpsc::channel();
        // The last byte of the first chunk and the first byte of the second would form valid UTF-8.
        let parts = [&b"caf\xe9, \x80 5, \x84Spa\xdf"[..], b"\x93\n"];
        let mut text = String::new();
        let mut input =
            utf8_noting(parts[0].chain(parts[1]), move || sender.send(()).unwrap()).unwrap();
        input.read_to_string(&mut text).unwrap();
        assert_eq!(text, "café, € 5, „Spaß“\n");
        assert_eq!(receiver.iter().count(), 1);

        let damaged = b"caf\xc3\xa9, na\xc3\xafve, caf\xc3";
        let russian = b"Please answer in: \xcf\xf0\xe8\xe2\xe5\xf2";
        let dos = b"B\x81ro";
        for unknown in [&damaged[..], russian, dos, b"PK\0\xff"] {
            assert_eq!(read_bytes(unknown), unknown, "{unknown:?}");
        }
    }

    #[test]
    fn text_is_the_same_in_every_encoding() {
        let text = "{\"a\": \"π 😀\"}\n";
        let units = || text.encode_utf16();
        let little: Vec<u8> = units().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = units().flat_map(u16::to_be_bytes).collect();
        for (mark, bytes) in [
            (&b""[..], text.as_bytes()),
            (b"\xef\xbb\xbf", text.as_bytes()),
            (b"\xff\xfe", &little),
            (b"\xfe\xff", &big),
            (b"", &little),
            (b"", &big),
        ] {
            let all = [mark, bytes].concat();
            assert_eq!(read(&all).unwrap(), text, "{:?}", &all[..4]);
        }
        for short in ["", "a", "ab"] {
            assert_eq!(read(short.as_bytes()).unwrap(), short);
        }
        let broken = read(b"\xff\xfe\x00\xd8a\0").unwrap_err().to_string();
        assert!(broken.contains("UTF-16"), "{broken}");
        let error = checked(b"caf\xe9").unwrap_err().to_string();
        assert!(
            error.contains("0xe9") && error.contains("CSV UTF-8"),
            "{error}"
        );
    }
}
