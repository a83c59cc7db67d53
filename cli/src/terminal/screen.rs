//! Turns ratatui's frames into the escape sequences that change one into the next.

use ratatui_core::{
    buffer::{Buffer, Cell},
    layout::Position,
    style::{Color, Modifier},
};

const CLEAR: &str = "\x1b[0m\x1b[2J";

pub(crate) struct Screen {
    /// What the terminal shows, if that is known.
    shown: Option<Buffer>,
    has_colors: bool,
}

impl Screen {
    /// Follows the convention of the variable `NO_COLOR`.
    pub(crate) fn from_environment() -> Self {
        Self {
            shown: None,
            has_colors: std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        }
    }

    /// The next frame is drawn whole.
    pub(crate) fn invalidate(&mut self) {
        self.shown = None;
    }

    /// Returns what to write so that the terminal shows `frame`. Only changed cells are written,
    /// which keeps a slow connection responsive.
    pub(crate) fn update(&mut self, frame: Buffer) -> String {
        let mut output = String::new();
        let shown = match self.shown.take() {
            Some(shown) if shown.area == frame.area => shown,
            _ => {
                output += CLEAR;
                Buffer::empty(frame.area)
            }
        };

        let mut cursor = None;
        let mut style = None;
        for (x, y, cell) in shown.diff(&frame) {
            if cursor != Some(Position { x, y }) {
                output += &format!("\x1b[{};{}H", y + 1, x + 1);
            }
            if style != Some((cell.fg, cell.modifier)) {
                style = Some((cell.fg, cell.modifier));
                output += &self.select_style(cell);
            }

            // No text can control the terminal, whichever widget has drawn it.
            let symbol = cell.symbol().replace(char::is_control, " ");
            output += &symbol;
            // Terminals disagree about the widths of other characters.
            cursor = symbol.is_ascii().then_some(Position { x: x + 1, y });
        }
        self.shown = Some(frame);
        output
    }

    /// Only the basic colours are used, which a terminal's theme keeps readable.
    fn select_style(&self, cell: &Cell) -> String {
        let mut sequence = "\x1b[0".to_owned();
        if cell.modifier.contains(Modifier::BOLD) {
            sequence += ";1";
        }
        if cell.modifier.contains(Modifier::DIM) {
            sequence += ";2";
        }
        if self.has_colors {
            sequence += match cell.fg {
                Color::Red => ";31",
                Color::Green => ";32",
                Color::Yellow => ";33",
                Color::Magenta => ";35",
                Color::Cyan => ";36",
                _ => "",
            };
        }
        sequence + "m"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_shows_each_frame_and_an_unchanged_one_costs_nothing() {
        let mut screen = Screen::from_environment();
        let mut terminal = vt100::Parser::default();
        for lines in [["日本語ab", "12345678"], ["a本cdef ", "1234 é "]] {
            let output = screen.update(Buffer::with_lines(lines));
            terminal.process(output.as_bytes());
            let shown = terminal.screen().contents();
            assert!(
                shown
                    .lines()
                    .map(str::trim_end)
                    .eq(lines.map(str::trim_end)),
                "{shown}"
            );
            assert_eq!(screen.update(Buffer::with_lines(lines)), "");
        }
    }
}
