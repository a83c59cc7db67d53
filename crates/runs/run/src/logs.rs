//! The log files of a run's child processes.

use std::{fs::File, path::Path};

use crate::folder::end_of_log;

const LOG_LINES: usize = 15;

pub fn open_log(path: &Path) -> std::io::Result<File> {
    File::options().create(true).append(true).open(path)
}

pub fn last_lines(log: &Path) -> String {
    let text = end_of_log(log, 8 << 10).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
}
