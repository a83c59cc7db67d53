//! Reads the view's keys from the bytes that a terminal sends.

use super::state::{Navigation, Panel};

const ESCAPE: u8 = 0x1b;
const CTRL_L: u8 = 0x0c;
const PAGE_LINES: i16 = 15;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Quit,
    Redraw,
    Navigate(Navigation),
}

/// Keys without a meaning are left out.
pub(super) fn parse(mut typed: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    while !typed.is_empty() {
        let (first, rest) = typed.split_at(first_key_length(typed));
        keys.extend(meaning(first));
        typed = rest;
    }
    keys
}

/// A function key is an escape sequence, whose digits and letters aren't keys of their own.
fn first_key_length(typed: &[u8]) -> usize {
    let [ESCAPE, b'[' | b'O', parameters @ ..] = typed else {
        return 1;
    };
    let last = parameters
        .iter()
        .position(|byte| (b'@'..=b'~').contains(byte));
    last.map_or(typed.len(), |at| at + 3)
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
