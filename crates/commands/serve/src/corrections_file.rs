//! Reads and edits a run's corrections file, a JSONL dataset that users may also edit by hand.

use std::{
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
};

use tina_base::{
    atomic_file::replace_file,
    digest::{hex, sha256},
};
use tina_run::{
    corrections::{Verdict, lock_corrections, rows_in_effect},
    folder::CORRECTIONS_FILE,
};

use crate::corrections::{Correction, CorrectionError, CorrectionFormat, CorrectionRow};

/// A row that no later row replaces.
#[derive(Debug)]
pub(crate) struct Entry {
    /// A hash of the row's text, which stays the same when other rows are added or deleted.
    pub(crate) id: String,
    pub(crate) line: usize,
    pub(crate) text: String,
    pub(crate) correction: Result<Correction, CorrectionError>,
    /// The line numbers of the earlier rows that this one replaces.
    replaced: Vec<usize>,
}

#[derive(Debug, thiserror::Error)]
pub enum CorrectionsFileError {
    #[error("{path}: {source}")]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{path}, line {line}: {source}; fix or delete this line")]
    InvalidRow {
        path: PathBuf,
        line: usize,
        source: Box<CorrectionError>,
    },
}

#[derive(Debug)]
pub struct CorrectionsFile<'a> {
    path: PathBuf,
    format: CorrectionFormat<'a>,
}

impl<'a> CorrectionsFile<'a> {
    pub fn new(run_dir: &Path, format: CorrectionFormat<'a>) -> Self {
        let path = run_dir.join(CORRECTIONS_FILE);
        Self { path, format }
    }

    /// Returns the corrections that are in effect.
    ///
    /// # Errors
    /// Fails if the file can't be read or a row is invalid. The error gives the line number.
    pub fn read(&self) -> Result<Vec<Correction>, CorrectionsFileError> {
        let entries = self
            .entries()
            .map_err(|source| CorrectionsFileError::Unreadable {
                path: self.path.clone(),
                source,
            })?;

        let mut corrections = Vec::new();
        for entry in entries {
            let correction =
                entry
                    .correction
                    .map_err(|source| CorrectionsFileError::InvalidRow {
                        path: self.path.clone(),
                        line: entry.line,
                        source: Box::new(source),
                    })?;
            corrections.push(correction);
        }
        Ok(corrections)
    }

    pub(crate) fn entries(&self) -> io::Result<Vec<Entry>> {
        Ok(self.parse(&self.text()?))
    }

    /// Appends a row.
    pub(crate) fn add(&self, line: &str) -> io::Result<()> {
        let _lock = lock_corrections(&self.path)?;
        // An editor may have saved the file in another encoding than the new row's.
        let text = self.text()?;
        if fs::read(&self.path).is_ok_and(|bytes| bytes != text.as_bytes()) {
            self.replace(&text)?;
        }
        append(&self.path, line)
    }

    /// Deletes a correction, and returns whether there was one with this id. The rows that it has
    /// replaced go too, because they would otherwise take effect again.
    pub(crate) fn delete(&self, id: &str) -> io::Result<bool> {
        let _lock = lock_corrections(&self.path)?;
        let text = self.text()?;
        let Some(entry) = self.parse(&text).into_iter().find(|entry| entry.id == id) else {
            return Ok(false);
        };
        let kept: String = (1..)
            .zip(text.split_inclusive('\n'))
            .filter(|(line, _)| *line != entry.line && !entry.replaced.contains(line))
            .map(|(_, text)| text)
            .collect();
        self.replace(&kept)?;
        Ok(true)
    }

    fn parse(&self, text: &str) -> Vec<Entry> {
        let lines = (1..).zip(text.lines());
        let rows = lines.filter(|(_, text)| !text.trim().is_empty());
        let mut entries: Vec<Entry> = rows.map(|(line, text)| self.entry(line, text)).collect();
        let verdicts: Vec<Option<Verdict>> = entries.iter().map(verdict).collect();
        let in_effect = rows_in_effect(&verdicts);
        for (own, &effective) in in_effect.iter().enumerate() {
            if own != effective {
                let line = entries[own].line;
                entries[effective].replaced.push(line);
            }
        }
        let entries = entries.into_iter().enumerate();
        entries
            .filter_map(|(own, entry)| (in_effect[own] == own).then_some(entry))
            .collect()
    }

    fn entry(&self, line: usize, text: &str) -> Entry {
        let row = serde_json::from_str::<CorrectionRow>(text).map_err(CorrectionError::Json);
        Entry {
            id: hex(&sha256(text.as_bytes())[..8]),
            line,
            text: text.to_owned(),
            correction: row.and_then(|row| self.format.check(&row)),
            replaced: Vec::new(),
        }
    }

    /// Returns the file's text, which is empty if there is no file yet.
    fn text(&self) -> io::Result<String> {
        let mut text = String::new();
        match File::open(&self.path) {
            Ok(file) => drop(tina_data::utf8(file)?.read_to_string(&mut text)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(text)
    }

    fn replace(&self, text: &str) -> io::Result<()> {
        // If the file is a symbolic link, the link is kept and its target is replaced.
        replace_file(&self.path.canonicalize()?, text)
    }
}

fn verdict(entry: &Entry) -> Option<Verdict> {
    let correction = entry.correction.as_ref().ok()?;
    Some(Verdict {
        input: correction.prompt.clone(),
        answer: correction.answer.clone(),
        is_correct: correction.is_correct(),
    })
}

/// Appends a line to a file. If the file doesn't end with a newline, for example after manual
/// editing, a newline is added first.
pub(crate) fn append(path: &Path, line: &str) -> io::Result<()> {
    let mut file = fs::OpenOptions::new()
        .create(true)
        .read(true)
        .append(true)
        .open(path)?;
    let mut last = *b"\n";
    if file.seek(SeekFrom::End(-1)).is_ok() {
        file.read_exact(&mut last)?;
    }
    let before = if last == *b"\n" { "" } else { "\n" };
    file.write_all(format!("{before}{line}\n").as_bytes())?;
    file.sync_data()
}
