//! Progress bars.

use std::io::{self, IsTerminal as _};

/// The width of a bar, in characters.
const WIDTH: u64 = 24;
const CLEAR_LINE: &str = "\r\x1b[K";

/// Draws a bar with its count, such as `██░░ 1/2`.
pub(crate) fn draw(position: u64, length: u64) -> String {
    let done = WIDTH * position.min(length) / length.max(1);
    let [filled, empty] = if super::capabilities::shows_unicode() {
        ["█", "░"]
    } else {
        ["#", "."]
    };
    let filled = filled.repeat(done as usize);
    let empty = empty.repeat((WIDTH - done) as usize);
    format!("{filled}{empty} {position}/{length}")
}

/// A bar on standard error, if that is a terminal. It is cleared on drop.
pub(crate) struct ProgressBar {
    length: u64,
    label: &'static str,
    is_visible: bool,
}

impl ProgressBar {
    pub(crate) fn new(length: u64, label: &'static str) -> Self {
        let bar = Self {
            length,
            label,
            is_visible: io::stderr().is_terminal(),
        };
        bar.show(0);
        bar
    }

    pub(crate) fn show(&self, position: u64) {
        if self.is_visible {
            std::eprint!("{CLEAR_LINE}{} {}", draw(position, self.length), self.label);
        }
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        if self.is_visible {
            std::eprint!("{CLEAR_LINE}");
        }
    }
}
