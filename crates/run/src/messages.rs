//! Stores a run's warnings and failure reason in its directory, for `tina status` and the
//! dashboard.
//!
//! I/O errors on these files are ignored, because the run doesn't depend on them.

use std::{fs, io::Write as _, path::Path};

use crate::folder::end_of_log;

/// The file with the error that ended the run's last attempt.
pub const ERROR_FILE: &str = "error.txt";
/// The file with the run's warnings, one on each line.
pub const WARNINGS_FILE: &str = "warnings.txt";
/// How many of the newest warnings are shown.
pub const SHOWN_WARNINGS: usize = 5;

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

/// Adds a warning, which must be one line.
pub fn record_warning(run_dir: &Path, line: &str) {
    let file = fs::File::options()
        .create(true)
        .append(true)
        .open(run_dir.join(WARNINGS_FILE));
    let _ = file.and_then(|mut file| writeln!(file, "{line}"));
}

/// Returns the most recent warnings, oldest first.
pub fn warnings(run_dir: &Path) -> Vec<String> {
    let text = end_of_log(&run_dir.join(WARNINGS_FILE), 16 << 10).unwrap_or_default();
    let older = text.lines().count().saturating_sub(SHOWN_WARNINGS);
    text.lines().skip(older).map(str::to_owned).collect()
}
