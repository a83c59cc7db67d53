//! The state that the readers of all formats share.

use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicBool, AtomicUsize},
};

use crate::ReaderOptions;

/// The state for reading dataset files: the options, and the warnings collected so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileReading {
    pub(crate) options: &'static ReaderOptions,
    /// Set if some text was decoded as Windows-1252 because it isn't UTF-8.
    pub(crate) is_windows: Arc<AtomicBool>,
    /// The 1-based line number of the first quoted CSV field that appears to contain other table
    /// rows, which suggests a stray quote. It is 0 if there is no such field.
    pub(crate) doubtful_line: Arc<AtomicUsize>,
    /// Warnings about data that was left unread, such as the other sheets of a workbook.
    warnings: Arc<Mutex<Vec<String>>>,
}

impl FileReading {
    pub(crate) fn new(options: &'static ReaderOptions) -> Self {
        Self {
            options,
            ..Self::default()
        }
    }

    pub(crate) fn warn(&self, warning: String) {
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        warnings.push(warning);
    }

    pub(crate) fn take_warnings(&self) -> Vec<String> {
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut warnings)
    }
}
