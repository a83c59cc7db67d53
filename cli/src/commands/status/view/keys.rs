//! What the keys mean in the view.

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use rustix::process::Signal;

use super::state::{Navigation, Panel};

const PAGE_LINES: i16 = 15;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Quit,
    Redraw,
    Navigate(Navigation),
    /// The terminal would send this signal if the view hadn't taken it over.
    Signal(Signal),
}

pub(super) fn meaning(key: KeyEvent) -> Option<Key> {
    if key.modifiers.contains(KeyModifiers::CONTROL) {
        return match key.code.as_char()? {
            'l' => Some(Key::Redraw),
            'c' => Some(Key::Signal(Signal::INT)),
            'z' => Some(Key::Signal(Signal::TSTP)),
            // Ctrl-\ sends the same byte as Ctrl-4.
            '4' => Some(Key::Signal(Signal::QUIT)),
            _ => None,
        };
    }

    let navigation = match key.code {
        KeyCode::Char('q' | 'Q') => return Some(Key::Quit),
        KeyCode::Char(digit @ '1'..='4') => {
            Navigation::Enlarge(Panel::ALL[digit as usize - '1' as usize])
        }
        KeyCode::Esc => Navigation::Back,
        KeyCode::Char(' ') => Navigation::Freeze,
        KeyCode::Char('k') | KeyCode::Up => Navigation::Scroll(-1),
        KeyCode::Char('j') | KeyCode::Down => Navigation::Scroll(1),
        KeyCode::PageUp => Navigation::Scroll(-PAGE_LINES),
        KeyCode::PageDown => Navigation::Scroll(PAGE_LINES),
        _ => return None,
    };
    Some(Key::Navigate(navigation))
}
