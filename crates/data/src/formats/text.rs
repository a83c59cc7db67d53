//! Decodes text from files and standard input to UTF-8.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Cursor, Error, ErrorKind, Read, Result},
};

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{
    Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1250, WINDOWS_1251,
    WINDOWS_1252, WINDOWS_1254,
};

use super::error::MalformedRow;
use crate::options::LegacyEncoding;

/// Size of the read buffer in bytes.
const BUFFER: usize = 1 << 20;

/// With fewer different letters beyond ASCII, the detector takes `naïve` for Latvian.
const MIN_TELLING_LETTERS: usize = 3;

/// A buffered reader of decoded text. See [`utf8_noting`].
pub type Text = BufReader<Box<dyn Read + Send>>;

/// The warning for text whose encoding had to be guessed.
pub const GUESSED_ENCODING_NOTE: &str =
    "not UTF-8, so its encoding was guessed; if letters look wrong, save the file as UTF-8";

/// Decodes text to UTF-8 like [`utf8_noting`], but doesn't report a guess.
pub fn utf8(input: impl Read + Send + 'static) -> Result<Text> {
    utf8_noting(input, || {})
}

/// Decodes text to UTF-8. This strips a byte-order mark, and converts UTF-16 and legacy encodings such
/// as Windows-1250. `on_guess` is called once if the text has one of those. Damaged UTF-8 passes through
/// unchanged, so that the parser can report its line.
pub fn utf8_noting(
    input: impl Read + Send + 'static,
    on_guess: impl FnOnce() + Send + 'static,
) -> Result<Text> {
    decode(input, LegacyEncoding::Guessed, on_guess)
}

pub(crate) fn decode(
    input: impl Read + Send + 'static,
    legacy: LegacyEncoding,
    on_guess: impl FnOnce() + Send + 'static,
) -> Result<Text> {
    let input = unicode(input)?;
    if legacy == LegacyEncoding::Refused {
        return Ok(input);
    }
    let converted = Converted {
        input,
        legacy,
        cut: Vec::new(),
        ready: Cursor::default(),
        decoder: None,
        on_guess: Some(Box::new(on_guess)),
    };
    Ok(BufReader::with_capacity(BUFFER, Box::new(converted)))
}

/// Strips a byte-order mark and converts UTF-16 to UTF-8. Other encodings pass through unchanged.
pub(crate) fn unicode(input: impl Read + Send + 'static) -> Result<Text> {
    let mut input: Text = BufReader::with_capacity(BUFFER, Box::new(input));
    let start = input.fill_buf()?;
    // Without a byte-order mark, detect UTF-16 by a zero in the first two bytes. Any first
    // character below U+0100, such as an ASCII letter, has a zero byte in UTF-16.
    let (encoding, mark) = Encoding::for_bom(start).unwrap_or(match start {
        [1..=u8::MAX, 0, ..] => (UTF_16LE, 0),
        [0, 1..=u8::MAX, ..] => (UTF_16BE, 0),
        _ => (UTF_8, 0),
    });
    input.consume(mark);
    if encoding == UTF_8 {
        return Ok(input);
    }

    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    // Appending a line break with `echo` leaves half a code unit.
    let whole = bytes.as_chunks::<2>().0.as_flattened();
    let text = encoding.decode_without_bom_handling_and_without_replacement(whole);
    let text = text
        .ok_or_else(|| invalid_characters(encoding))?
        .into_owned();
    Ok(BufReader::with_capacity(
        BUFFER,
        Box::new(Cursor::new(text)),
    ))
}

fn invalid_characters(encoding: &'static Encoding) -> Error {
    let name = encoding.name();
    let message =
        format!("the file starts like {name} but has invalid characters; save it as UTF-8");
    Error::new(ErrorKind::InvalidData, message)
}

/// A reader that passes UTF-8 through, and converts all blocks from the first one that has a legacy encoding.
struct Converted {
    input: Text,
    legacy: LegacyEncoding,
    /// The bytes of an incomplete UTF-8 character at the end of the previous block.
    cut: Vec<u8>,
    ready: Cursor<Vec<u8>>,
    decoder: Option<Decoder>,
    on_guess: Option<Box<dyn FnOnce() + Send>>,
}

impl Read for Converted {
    fn read(&mut self, out: &mut [u8]) -> Result<usize> {
        loop {
            let read = self.ready.read(out)?;
            if read > 0 || out.is_empty() {
                return Ok(read);
            }
            let Some(block) = self.next_block()? else {
                return Ok(0);
            };
            self.ready = Cursor::new(block);
        }
    }
}

impl Converted {
    fn next_block(&mut self) -> Result<Option<Vec<u8>>> {
        let mut block = std::mem::take(&mut self.cut);
        let more = self.input.fill_buf()?;
        let length = more.len();
        block.extend_from_slice(more);
        self.input.consume(length);
        if length == 0 {
            if let Some(mut decoder) = self.decoder.take() {
                let (result, _, _) =
                    decoder.decode_to_utf8_without_replacement(&[], &mut [0; 8], true);
                if result != DecoderResult::InputEmpty {
                    return Err(invalid_characters(decoder.encoding()));
                }
            }
            // An incomplete UTF-8 character at the end of the input is no sign of another encoding.
            return Ok((!block.is_empty()).then_some(block));
        }

        if self.decoder.is_none() && is_legacy(&block) {
            // A few letters say little about their encoding, so the guess also gets the text after them.
            let mut ahead = self.input.by_ref().take(BUFFER as u64);
            ahead.read_to_end(&mut block)?;
            self.begin_decoding(&block)?;
        }
        if let Some(decoder) = &mut self.decoder {
            return Ok(Some(convert(decoder, &block)?.into_bytes()));
        }

        self.cut = block.split_off(block.len() - invalid_end(&block));
        Ok(Some(block))
    }

    fn begin_decoding(&mut self, block: &[u8]) -> Result<()> {
        let encoding = match self.legacy {
            LegacyEncoding::Named(encoding) => encoding,
            _ => guess(block),
        };

        // The detector also has a guess for binary files, and for encodings that it doesn't know.
        let is_unused = |c: char| c == '\0' || ('\u{80}'..'\u{a0}').contains(&c);
        let trial = convert(&mut encoding.new_decoder_without_bom_handling(), block);
        if !trial.is_ok_and(|text| !text.contains(is_unused)) {
            return Ok(());
        }
        if self.legacy == LegacyEncoding::Detected && !is_telling(block) {
            check_unambiguous(block)?;
        }

        self.decoder = Some(encoding.new_decoder_without_bom_handling());
        if let Some(on_guess) = self.on_guess.take() {
            on_guess();
        }
        Ok(())
    }
}

/// Fails if another common encoding reads a word of the text otherwise than Windows-1252 does.
fn check_unambiguous(block: &[u8]) -> Result<()> {
    let words = block.split(|byte| byte.is_ascii() && !byte.is_ascii_alphabetic());
    for word in words.filter(|word| word.len() > 1 && !word.is_ascii()) {
        let read = |encoding: &'static Encoding| encoding.decode_without_bom_handling(word).0;
        // A word doesn't mix Cyrillic and Latin letters.
        let others = if word.iter().any(u8::is_ascii) {
            &[WINDOWS_1250, WINDOWS_1254][..]
        } else {
            &[WINDOWS_1251]
        };

        let western = read(WINDOWS_1252);
        for other in others {
            let reading = read(other);
            if reading != western && reading.chars().all(char::is_alphabetic) {
                let message = format!(
                    "it isn't UTF-8, and has too few letters to tell its encoding: a word is \
                     {western:?} in windows-1252, and {reading:?} in {}. Name the encoding in \
                     data.encoding, or save the file as UTF-8",
                    other.name()
                );
                return Err(Error::new(ErrorKind::InvalidData, message));
            }
        }
    }
    Ok(())
}

/// The detector reads a symbol as a letter if it can, such as `£` as the `Ł` of Windows-1250. So it gets
/// only the words that have a letter in Windows-1252 too, or else the hint that the text is Western.
fn guess(block: &[u8]) -> &'static Encoding {
    if !is_telling(block) {
        return WINDOWS_1252;
    }

    let is_letter = |byte: &u8| *byte >= 0xc0 && char::from(*byte).is_alphabetic();
    // No encoding has one of these separators inside a character.
    let words = block.split_inclusive(|byte| *byte < b'0');
    let words = Vec::from_iter(words.filter(|word| word.iter().any(is_letter))).concat();

    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    if !is_telling(&words) {
        detector.feed(block, false);
        return detector.guess(Some(b"uk"), Utf8Detection::Deny);
    }
    detector.feed(&words, false);
    detector.guess(None, Utf8Detection::Deny)
}

fn is_telling(text: &[u8]) -> bool {
    let letters = BTreeSet::from_iter(text.iter().filter(|byte| !byte.is_ascii()));
    letters.len() >= MIN_TELLING_LETTERS
}

fn convert(decoder: &mut Decoder, block: &[u8]) -> Result<String> {
    let capacity = decoder.max_utf8_buffer_length_without_replacement(block.len());
    let mut text = String::with_capacity(capacity.ok_or(ErrorKind::OutOfMemory)?);
    match decoder.decode_to_string_without_replacement(block, &mut text, false) {
        (DecoderResult::InputEmpty, _) => Ok(text),
        _ => Err(invalid_characters(decoder.encoding())),
    }
}

/// Returns the length of the bytes at the end of a block that the next block may complete to a character.
fn invalid_end(block: &[u8]) -> usize {
    if std::str::from_utf8(block).is_ok() {
        return 0;
    }
    block
        .utf8_chunks()
        .last()
        .map_or(0, |chunk| chunk.invalid().len())
}

/// Returns whether a block has another encoding than UTF-8. A few damaged characters among many valid
/// ones don't count, because converting would garble all the others.
fn is_legacy(block: &[u8]) -> bool {
    if std::str::from_utf8(block).is_ok() {
        return false;
    }
    let (mut invalid, mut valid) = (0, 0);
    for chunk in block[..block.len() - invalid_end(block)].utf8_chunks() {
        invalid += chunk.invalid().len();
        valid += chunk.valid().chars().filter(|c| !c.is_ascii()).count();
    }
    invalid > valid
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
    fn a_legacy_encoding_is_read_and_noted_and_damaged_text_is_left_to_be_refused() {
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
        let dos = b"B\x81ro";
        for unknown in [&damaged[..], dos, b"PK\0\xff"] {
            assert_eq!(read_bytes(unknown), unknown, "{unknown:?}");
        }
    }

    #[test]
    fn files_are_read_in_the_encoding_that_their_programs_have_saved() {
        let mut misses = Vec::new();
        for (label, text) in [
            ("windows-1250", "Kolik je hodin? Příliš žluťoučký kůň úpěl."),
            (
                "windows-1250",
                "Czy mogę zapłacić kartą? Dziękuję, proszę pana.",
            ),
            (
                "windows-1250",
                "Koľko to stojí? Ďakujem veľmi pekne za odpoveď.",
            ),
            ("shift_jis", "ラーメンのテスト、カタカナ"),
            ("shift_jis", "computer コンピューター table テーブル"),
            ("windows-1252", &"It costs £5. ".repeat(200)),
            ("windows-1252", "It’s a naïve “plan”."),
            ("windows-1252", "What is 12 ÷ 4 × 3? Round to ±0.5°."),
            ("windows-1252", "naïve"),
            ("windows-1252", "Ø 5 mm"),
            (
                "windows-1252",
                "£5, £6, £7 or £8 at Zoë’s café in São Paulo, señor",
            ),
            (
                "iso-8859-2",
                "Gdzie jest najbliższy sklep? Chciałbym kupić książkę.",
            ),
            ("windows-1251", "Сколько будет два плюс два?"),
            ("windows-1253", "Πόσο κάνει δύο και δύο;"),
            (
                "windows-1254",
                "Bugün hava nasıl? Teşekkür ederim, sağ olun.",
            ),
            ("shift_jis", "今日はいい天気ですね。"),
            ("gbk", "今天天气怎么样？我们去公园吧。"),
            ("euc-kr", "오늘 날씨가 어떻습니까?"),
            ("windows-1252", "Größe für Müller?"),
            ("windows-1252", "Où est la crème brûlée?"),
            ("windows-1252", "¿Cuántos años tiene el niño?"),
            ("windows-1252", "Não há informações."),
            ("windows-1252", "Hvor er blåbærsyltetøyet?"),
            ("windows-1252", "Perché è così?"),
            ("windows-1252", "It’s “fine” – isn’t it…"),
            ("windows-1252", "It costs £5."),
            ("windows-1252", "It costs 5 €."),
            ("windows-1252", "Add ½ cup at 20 °C."),
            ("windows-1252", "The area is 5 m², ±1."),
            ("windows-1252", "A naïve café."),
            ("windows-1252", "10 µg, 3 × 4, ¥500"),
        ] {
            let file = format!("question,answer\n{text},1\n");
            let (bytes, _, is_lossy) = Encoding::for_label(label.as_bytes()).unwrap().encode(&file);
            assert!(!is_lossy, "{text}");
            let found = String::from_utf8_lossy_owned(read_bytes(&bytes));
            if found != file {
                misses.push(found);
            }
        }
        assert!(misses.is_empty(), "{misses:#?}");
    }

    #[test]
    fn the_guess_sees_beyond_the_block_of_the_first_letter_and_characters_may_span_blocks() {
        let czech = format!("{}é\nPříliš žluťoučký kůň\n", "a".repeat(BUFFER - 2));
        let japanese = format!("a{}", "今日はいい天気ですね。".repeat(BUFFER / 8));
        for (encoding, text) in [
            (encoding_rs::WINDOWS_1250, czech),
            (encoding_rs::SHIFT_JIS, japanese),
        ] {
            assert!(
                read(&encoding.encode(&text).0).unwrap() == text,
                "{}",
                encoding.name()
            );
        }
    }

    #[test]
    fn a_stored_run_keeps_windows_1252() {
        let czech = encoding_rs::WINDOWS_1250.encode("Příliš žlutý kůň\n").0;
        let input = decode(
            Cursor::new(czech.into_owned()),
            LegacyEncoding::WINDOWS_1252,
            || {},
        );
        assert_eq!(
            std::io::read_to_string(input.unwrap()).unwrap(),
            "Pøíliš žlutý kùò\n"
        );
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

    #[test]
    fn a_dataset_with_few_letters_is_refused_only_if_a_word_has_two_readings() {
        let read_as = |label: &str, text: &str, legacy| {
            let bytes = Encoding::for_label(label.as_bytes())
                .unwrap()
                .encode(text)
                .0;
            std::io::read_to_string(decode(Cursor::new(bytes.into_owned()), legacy, || {})?)
        };
        for (label, text) in [
            ("windows-1250", "Małgosia\n"),
            ("windows-1250", "pięć\n"),
            ("windows-1252", "el niño\n"),
            ("windows-1254", "hava nasıl\n"),
            ("windows-1251", "да\n"),
            ("gbk", "是\n"),
        ] {
            let error = read_as(label, text, LegacyEncoding::Detected).unwrap_err();
            assert!(error.to_string().contains("data.encoding"), "{error}");
            let named = LegacyEncoding::Named(Encoding::for_label(label.as_bytes()).unwrap());
            assert_eq!(read_as(label, text, named).unwrap(), text);
        }
        for text in [
            "café\n",
            "Müller\n",
            "£5 or 6 €\n",
            "It’s 20 °C\n",
            "5 m²\n",
            "“a”\n",
        ] {
            let read = read_as("windows-1252", text, LegacyEncoding::Detected);
            assert_eq!(read.unwrap(), text);
        }
    }
}
