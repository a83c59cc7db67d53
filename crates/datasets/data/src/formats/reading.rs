//! The state that the readers of all formats share.

use std::{
    io::{self, Read},
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicUsize},
};

use tina_config::Repair;

use super::{
    encoding::GuessedEncoding,
    text::{self, Text},
};
use crate::{DataError, LegacyEncoding, ReaderOptions, Repairs, repairs};

/// The state for reading dataset files: the options, and the warnings collected so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileReading {
    pub(crate) options: &'static ReaderOptions,
    pub(crate) repairs: Repairs,
    /// The file that is being read.
    file: Arc<str>,
    /// The different encodings that were guessed for the files.
    guesses: Arc<Mutex<Vec<GuessedEncoding>>>,
    /// The 1-based line number of the first quoted CSV field that appears to contain other table
    /// rows, which suggests a stray quote. It is 0 if there is no such field.
    pub(crate) doubtful_line: Arc<AtomicUsize>,
    /// Warnings about data that was left unread, such as the other sheets of a workbook.
    warnings: Arc<Mutex<Vec<String>>>,
    suspects: Arc<Mutex<Vec<SuspectRows>>>,
}

/// The valid rows that look as if they needed one repair.
#[derive(Debug)]
struct SuspectRows {
    repair: Repair,
    /// The file and the number of the first one.
    first: String,
    count: usize,
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl FileReading {
    /// Decodes a file's text to UTF-8, and remembers if its encoding had to be guessed.
    pub(crate) fn decode(&self, input: impl Read + Send + 'static) -> io::Result<Text> {
        let legacy = match self.repairs.encoding {
            Some(named) if self.options.whole_rows => LegacyEncoding::Named(named),
            Some(named) => LegacyEncoding::Fallback(named),
            None => self.options.legacy_encoding,
        };
        let guesses = self.guesses.clone();
        text::decode(input, legacy, text::BUFFER, move |guess| {
            let mut guesses = lock(&guesses);
            match guesses.iter_mut().find(|known| known.name == guess.name) {
                Some(known) => {
                    known.twofold_line = known.twofold_line.take().or(guess.twofold_line)
                }
                None => guesses.push(guess),
            }
        })
    }

    pub(crate) fn guessed_encodings(&self) -> Vec<GuessedEncoding> {
        lock(&self.guesses).clone()
    }

    pub(crate) fn new(options: &'static ReaderOptions, repairs: Repairs) -> Self {
        Self {
            options,
            repairs,
            ..Self::default()
        }
    }

    /// Returns a state that shares its warnings with this one.
    pub(crate) fn for_file(&self, name: &str) -> Self {
        Self {
            file: name.into(),
            ..self.clone()
        }
    }

    pub(crate) fn warn(&self, warning: String) {
        lock(&self.warnings).push(warning);
    }

    pub(crate) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.warnings))
    }

    /// Returns whether to repair a valid row that looks damaged. If not, the row gets a warning.
    pub(crate) fn may_repair(&self, repair: Repair, number: usize) -> bool {
        let is_wanted = self.repairs.has(repair);
        if !is_wanted {
            self.suspect(repair, number);
        }
        is_wanted
    }

    /// Records a valid row that looks as if it needed a repair.
    pub(crate) fn suspect(&self, repair: Repair, number: usize) {
        let mut suspects = lock(&self.suspects);
        match suspects.iter_mut().find(|rows| rows.repair == repair) {
            Some(rows) => rows.count += 1,
            None => suspects.push(SuspectRows {
                repair,
                first: format!(
                    "row {number} of {}",
                    self.file.rsplit('/').next().unwrap_or_default()
                ),
                count: 1,
            }),
        }
    }

    /// Returns one warning for each repair that the rows of all files so far may need.
    pub(crate) fn repair_warnings(&self) -> Vec<String> {
        let suspects = lock(&self.suspects);
        let warning = |rows: &SuspectRows| repairs::warning(rows.repair, &rows.place());
        suspects.iter().map(warning).collect()
    }

    /// Fails if a row so far has an escape that is probably a LaTeX command.
    pub(crate) fn check_escapes(&self) -> Result<(), DataError> {
        let suspects = lock(&self.suspects);
        match suspects
            .iter()
            .find(|rows| rows.repair == Repair::Backslashes)
        {
            Some(rows) if self.options.refuses_doubtful_escapes => {
                Err(repairs::doubtful_escapes(&rows.place()))
            }
            _ => Ok(()),
        }
    }
}

impl SuspectRows {
    fn place(&self) -> String {
        match self.count {
            1 => self.first.clone(),
            count => format!("{} (the first of {count})", self.first),
        }
    }
}
