//! Everything that a command prints passes through here, so that text from a dataset, a model or a
//! reward can't control the terminal.
//!
//! The macros replace those of the standard library in the whole crate. Tina's own escape sequences
//! are written with `std::print!`, or to the stream itself.

use std::io::{self, Write as _};

use tina_base::without_passwords;
use tina_results::words::printable;

macro_rules! print {
    ($($text:tt)+) => { std::print!("{}", tina_results::words::printable(&format!($($text)+))) };
}

macro_rules! eprint {
    ($($text:tt)+) => { std::eprint!("{}", $crate::output::for_message(&format!($($text)+))) };
}

macro_rules! println {
    () => { std::println!() };
    ($($text:tt)+) => { print!("{}\n", format_args!($($text)+)) };
}

macro_rules! eprintln {
    () => { std::eprintln!() };
    ($($text:tt)+) => { eprint!("{}\n", format_args!($($text)+)) };
}

/// Messages end up in bug reports, so they have no password. Standard output has the user's own data.
pub(crate) fn for_message(text: &str) -> String {
    printable(&without_passwords(text))
}

/// Works like `print!`, but flushes, and returns an error instead of panicking.
pub(crate) fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(printable(text).as_bytes())?;
    out.flush()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn control_characters_become_visible_and_json_keeps_its_value() {
        let text = "a\x1b]0;b\x07\u{9b}2J\rc\x08\x7f\r\n\té\n";
        let shown = "a\\u001b]0;b\\u0007\\u009b2J\\u000dc\\u0008\\u007f\r\n\té\n";
        assert_eq!(printable(text), shown);

        let value = json!({ text: [text, "\\\u{9b}"] });
        let printed = printable(&value.to_string());
        assert!(!printed.contains(char::is_control), "{printed}");
        assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), value);
    }
}
