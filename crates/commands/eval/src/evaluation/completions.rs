//! Writes an evaluation's completions, and the examples that flipped, as JSON Lines.

use std::{
    io::{self, BufWriter, Write as _},
    path::Path,
};

use serde::Serialize;
use tina_base::atomic_file::{ReplaceOptions, replace_file_with};
use tina_run::{
    eval_rollouts::{EvalRollouts, EvalRound, SuiteGroups},
    folder::{FolderError, JOURNAL_FILE},
    journal::JournalReader,
};

use super::report::{EvaluationReport, EvaluationSpec};
use crate::EvalError;

pub const COMPLETIONS_FILE: &str = "completions.jsonl";
/// Only an evaluation of several adapters has this file.
pub const FLIPPED_FILE: &str = "flipped.jsonl";

/// Fails if a new evaluation would replace a file in `folder`, which may even be one of its suites.
pub(super) fn check_unused(folder: &Path) -> Result<(), EvalError> {
    if folder.join(JOURNAL_FILE).exists() {
        return Ok(());
    }
    for name in [COMPLETIONS_FILE, FLIPPED_FILE] {
        let file = folder.join(name);
        if file.exists() {
            return Err(EvalError::FileExists(file));
        }
    }
    Ok(())
}

/// Writes the completions of the adapters in `report`, with one adapter's in memory at a time.
pub(super) fn write(
    folder: &Path,
    spec: &EvaluationSpec,
    report: &EvaluationReport,
) -> Result<(), FolderError> {
    replace_lines(&folder.join(COMPLETIONS_FILE), |out| {
        for index in 0..report.adapters.len() {
            write_lines(out, read(folder, spec, report, index)?.iter())?;
        }
        Ok(())
    })
}

/// Compares each adapter with the first one, as the report does.
pub(super) fn write_flipped(
    folder: &Path,
    spec: &EvaluationSpec,
    report: &EvaluationReport,
) -> Result<(), FolderError> {
    if report.adapters.len() < 2 {
        return Ok(());
    }
    replace_lines(&folder.join(FLIPPED_FILE), |out| {
        let baseline = read(folder, spec, report, 0)?;
        for index in 1..report.adapters.len() {
            let rollouts = read(folder, spec, report, index)?;
            write_lines(out, rollouts.flipped_since(&baseline))?;
        }
        Ok(())
    })
}

/// Reads the completions of the adapter at `index`.
fn read(
    folder: &Path,
    spec: &EvaluationSpec,
    report: &EvaluationReport,
    index: usize,
) -> io::Result<EvalRollouts> {
    let journal = JournalReader::open(&folder.join(JOURNAL_FILE)).map_err(io::Error::other)?;
    let journal = journal.ok_or(io::ErrorKind::NotFound)?;
    let round = EvalRound {
        adapter: spec.names[index].clone(),
        step: index as u64,
        suites: &suite_groups(&spec.suites),
        config: &spec.config,
        measure: report.measure,
    };
    EvalRollouts::read(&journal, round).map_err(io::Error::other)
}

fn suite_groups(sizes: &[(String, usize)]) -> Vec<SuiteGroups> {
    let mut suites = Vec::new();
    let mut first = 0;
    for (name, size) in sizes {
        let end = first + *size as u32;
        suites.push(SuiteGroups {
            name: name.clone(),
            groups: first..end,
        });
        first = end;
    }
    suites
}

fn replace_lines(
    path: &Path,
    write: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
) -> Result<(), FolderError> {
    let replaced = replace_file_with(path, ReplaceOptions::default(), |file| {
        let mut out = BufWriter::new(file);
        write(&mut out)?;
        out.flush()
    });
    replaced.map_err(|source| FolderError::file(path, &source))
}

fn write_lines(
    out: &mut dyn io::Write,
    lines: impl IntoIterator<Item = impl Serialize>,
) -> io::Result<()> {
    for line in lines {
        writeln!(out, "{}", serde_json::to_string(&line)?)?;
    }
    Ok(())
}
