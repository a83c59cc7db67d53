//! Stores a run's warnings and failure reason in its directory, for `tina status` and the
//! dashboard.
//!
//! I/O errors on these files are ignored, because the run doesn't depend on them.

use std::{fs, io::Write as _, path::Path};

use crate::folder::end_of_log;

/// The file with the error that ended the run's last attempt.
pub const ERROR_FILE: &str = "error.txt";
/// The file with the run's warnings. Each begins a line, and its further lines are indented.
pub const WARNINGS_FILE: &str = "warnings.txt";
/// How many of the newest warnings are shown.
pub const SHOWN_WARNINGS: usize = 5;
const INDENT: &str = "\t";

pub fn record_failure(run_dir: &Path, reason: &str) {
    let _ = fs::write(run_dir.join(ERROR_FILE), format!("{reason}\n"));
}

pub fn forget_failure(run_dir: &Path) {
    let _ = fs::remove_file(run_dir.join(ERROR_FILE));
}

/// Returns the error that ended the run's last attempt, if it failed.
pub fn failure(run_dir: &Path) -> Option<String> {
    let text = fs::read_to_string(run_dir.join(ERROR_FILE)).ok()?;
    Some(match text.trim_end() {
        "" => "the reason could not be recorded because the disk was full".to_owned(),
        reason => reason.to_owned(),
    })
}

pub fn record_warning(run_dir: &Path, text: &str) {
    let file = fs::File::options()
        .create(true)
        .append(true)
        .open(run_dir.join(WARNINGS_FILE));
    let entry = text.replace('\n', &format!("\n{INDENT}")) + "\n";
    let _ = file.and_then(|mut file| file.write_all(entry.as_bytes()));
}

/// Returns the most recent warnings, oldest first, each as one line.
pub fn warnings(run_dir: &Path) -> Vec<String> {
    let all = warnings_within(run_dir, 16 << 10);
    let older = all.len().saturating_sub(SHOWN_WARNINGS);
    all[older..].iter().map(|text| as_line(text)).collect()
}

/// Returns the warnings in the last `bytes` of the file, oldest first, with their line breaks.
pub fn warnings_within(run_dir: &Path, bytes: u64) -> Vec<String> {
    let text = end_of_log(&run_dir.join(WARNINGS_FILE), bytes).unwrap_or_default();
    let mut warnings: Vec<String> = Vec::new();
    // The bytes may begin within a warning.
    for line in text.lines().skip_while(|line| line.starts_with(INDENT)) {
        match (line.strip_prefix(INDENT), warnings.last_mut()) {
            (Some(rest), Some(warning)) => *warning += &format!("\n{rest}"),
            _ => warnings.push(line.to_owned()),
        }
    }
    warnings
}

/// Returns a warning in the form that a run's status has.
pub fn as_line(warning: &str) -> String {
    warning.replace('\n', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_traceback_is_one_warning_with_its_line_breaks() {
        let folder = tempfile::tempdir().unwrap();
        let traceback = "it failed:\n\tline 3\n\nKeyError";
        for text in ["a", "b", "c", "d", traceback, "e"] {
            record_warning(folder.path(), text);
        }

        let all = warnings_within(folder.path(), 1000);
        assert_eq!(all, ["a", "b", "c", "d", traceback, "e"]);
        let newest = ["b", "c", "d", "it failed: \tline 3  KeyError", "e"];
        assert_eq!(warnings(folder.path()), newest);
        assert_eq!(warnings_within(folder.path(), 18), ["e"]);
    }
}
