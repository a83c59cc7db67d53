//! Reads the view's keys from the bytes that a terminal sends.

use std::time::{Duration, Instant};

use super::state::{Navigation, Panel};

const ESCAPE: u8 = 0x1b;
const CTRL_L: u8 = 0x0c;
const PAGE_LINES: i16 = 15;
/// How long the rest of an escape sequence may take to arrive. The Escape key itself is delayed by this.
const SEQUENCE_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Quit,
    Redraw,
    Navigate(Navigation),
}

/// Keeps the start of an escape sequence, which a slow connection can split between two reads.
#[derive(Default)]
pub(super) struct KeyReader {
    unfinished: Vec<u8>,
    last_input: Option<Instant>,
}

impl KeyReader {
    /// Keys without a meaning are left out.
    pub(super) fn read(&mut self, typed: &[u8], now: Instant) -> Vec<Key> {
        if !typed.is_empty() {
            self.unfinished.extend(typed);
            self.last_input = Some(now);
        }

        let mut keys = Vec::new();
        while let Some(length) = first_key_length(&self.unfinished) {
            keys.extend(meaning(&self.unfinished[..length]));
            self.unfinished.drain(..length);
        }
        if self
            .last_input
            .is_some_and(|at| now - at >= SEQUENCE_TIMEOUT)
        {
            keys.extend(meaning(&self.unfinished));
            self.unfinished.clear();
        }
        keys
    }
}

/// A function key is an escape sequence, whose digits and letters aren't keys of their own. Returns `None`
/// if more bytes may belong to the first key.
fn first_key_length(typed: &[u8]) -> Option<usize> {
    match typed {
        [] | [ESCAPE] => None,
        [ESCAPE, b'[' | b'O', parameters @ ..] => {
            let is_last = |byte: &u8| (b'@'..=b'~').contains(byte);
            Some(parameters.iter().position(is_last)? + 3)
        }
        _ => Some(1),
    }
}

fn meaning(key: &[u8]) -> Option<Key> {
    let navigation = match key {
        b"q" | b"Q" => return Some(Key::Quit),
        [CTRL_L] => return Some(Key::Redraw),
        [digit @ b'1'..=b'4'] => Navigation::Enlarge(Panel::ALL[usize::from(digit - b'1')]),
        [ESCAPE] => Navigation::Back,
        b" " => Navigation::Freeze,
        b"k" | b"\x1b[A" | b"\x1bOA" => Navigation::Scroll(-1),
        b"j" | b"\x1b[B" | b"\x1bOB" => Navigation::Scroll(1),
        b"\x1b[5~" => Navigation::Scroll(-PAGE_LINES),
        b"\x1b[6~" => Navigation::Scroll(PAGE_LINES),
        _ => return None,
    };
    Some(Key::Navigate(navigation))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(typed: &[u8]) -> Vec<Key> {
        KeyReader::default().read(typed, Instant::now())
    }

    #[test]
    fn a_sequence_may_span_reads_and_escape_alone_is_a_key_after_a_while() {
        let mut reader = KeyReader::default();
        let now = Instant::now();
        // These are F2 and Down.
        let reads: [&[u8]; 6] = [b"\x1b", b"O", b"", b"Q\x1b[", b"B", b"\x1b"];
        let keys = reads.map(|typed| reader.read(typed, now)).concat();
        assert_eq!(keys, [Key::Navigate(Navigation::Scroll(1))]);
        let later = now + SEQUENCE_TIMEOUT;
        assert_eq!(reader.read(b"", later), [Key::Navigate(Navigation::Back)]);
        assert_eq!(reader.read(b"Q", later), [Key::Quit]);
    }

    #[test]
    fn the_bytes_of_a_function_key_are_not_keys() {
        // These are F2, F12, Ctrl-Up and a sequence that was cut off.
        assert_eq!(parse(b"\x1bOQ\x1b[24~\x1b[1;5A\x1b[1"), []);
        let expected = [
            Key::Navigate(Navigation::Enlarge(Panel::Completions)),
            Key::Navigate(Navigation::Scroll(1)),
            Key::Navigate(Navigation::Back),
            Key::Quit,
        ];
        assert_eq!(parse(b"4\x1b[B\x1bq"), expected);
    }
}
