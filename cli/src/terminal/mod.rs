//! What several commands show in the terminal.
//!
//! - [`run_display`] follows the events of a run, [`progress`] prints them with a progress bar, and
//!   [`records`] formats the lines of steps and evaluations.
//! - [`tty`] takes the terminal over for a full-screen view, and [`capabilities`] says whether it can show one.
//! - [`help`] groups the commands of `tina --help`, and [`hints`] explains unknown commands and flags.

pub(crate) mod bar;
pub(crate) mod capabilities;
pub(crate) mod help;
pub(crate) mod hints;
pub(crate) mod progress;
pub(crate) mod records;
pub(crate) mod run_display;
pub(crate) mod step_line;
pub(crate) mod tty;
