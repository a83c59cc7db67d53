//! Reads the rows of a source, and says what became of each.

use std::sync::atomic::{AtomicBool, Ordering};

use rayon::prelude::*;
use tina_reward::{Comma, Kind, ReferenceAnswer};

use super::{
    BadRow, DataError, Example, Fields, Parts, ReaderVersion, RowFormat, Source, SourceFile,
    SourceReport, arithmetic,
    choices::{are_shown, is_letter},
    error::list_bad_rows,
    example::read_problem,
    fields::first_rows_as,
    rows::{RawRow, Row, field, numbered},
    source::FileReading,
    warnings::{self, Labels},
};
use tina_config::{Answers, BadRows};

/// Reasons that are shown for bad rows; all rows are counted.
const SHOWN: usize = 5;
/// Rows that are parsed at once, on all cores.
const BATCH: usize = 8192;

/// The problems of a source, and what became of its other rows.
#[derive(Clone, Debug, Default)]
pub struct SourceExamples {
    /// In the source's order.
    pub problems: Vec<Example>,
    /// Other fields that belong to the questions and are asked with them.
    pub parts: Parts,
    /// The questions are asked with their rows' choices.
    pub has_choices: bool,
    /// What became of the rows before their problems are made prompts.
    pub report: SourceReport,
}

/// Reads all problems of a source: the built-in, or files that are local or on the Hub (fetched first), in any
/// format. Where the source doesn't have the fields that a config names by default, see [`Fields`].
/// With [`BadRows::Fail`] bad rows are an error that names the first five by file and line; a source without a single
/// good row always is one.
pub fn read_problems(
    source: &Source,
    format: &RowFormat,
    bad_rows: BadRows,
) -> Result<SourceExamples, DataError> {
    let mut examples = Vec::new();
    let read = stream_problems(source, format, bad_rows, &mut |some, _| {
        examples.extend(some);
        Ok(())
    })?;
    Ok(SourceExamples {
        problems: examples,
        ..read
    })
}

/// Is given some problems at a time, in their order, and counts in the report what becomes of them.
type Take<'a> = dyn FnMut(Vec<Example>, &mut SourceReport) -> Result<(), DataError> + 'a;

/// [`read_problems`] for sources of any size: `take` gets the problems, and the result has none.
pub(super) fn stream_problems(
    source: &Source,
    format: &RowFormat,
    bad_rows: BadRows,
    take: &mut Take<'_>,
) -> Result<SourceExamples, DataError> {
    let files = source.files()?;
    let (version, sample, fields) = sample(&files, format)?;
    let format = match source {
        // Built-in problems have fields of their own.
        Source::Arithmetic { .. } => RowFormat {
            question_field: "question".to_owned(),
            answer_field: "answer".to_owned(),
            ..format.clone()
        },
        Source::Files { .. } => {
            let mut format = format.clone();
            format.version = version;
            format.completed(&sample, &fields)
        }
    };
    check_context_fields(source, &format, &fields)?;
    let filter_fields = format.filter.iter().map(|_| AtomicBool::default());
    let mut reader = RowReader {
        filter_fields: filter_fields.collect(),
        labels: Labels::default(),
        format: &format,
        report: SourceReport {
            source: source.to_string(),
            ..SourceReport::default()
        },
    };
    if let Source::Arithmetic { task } = source {
        let rows = numbered(arithmetic::rows(task)?).collect();
        let examples = reader.batch(&source.to_string(), None, rows);
        take(examples, &mut reader.report)?;
    }
    let how = FileReading::new(version);
    for file in &files {
        // Lines are counted by file, so its name tells equal ones apart.
        let prefix = (files.len() > 1).then(|| file.stem());
        reader.read_file(file, prefix.as_deref(), &how, bad_rows, take)?;
    }
    let labels = std::mem::take(&mut reader.labels);
    let mut report = reader.finish(bad_rows, &fields)?;
    report.is_windows = how.is_windows.load(Ordering::Relaxed);
    report.decimal_comma = format.comma == Comma::Decimal;
    report.asked_with = format.parts.asked();
    if !files.is_empty() && !format.is_task {
        report
            .warnings
            .extend(warnings::of(&report.source, &format, &sample, &labels));
        tell_fields(&mut report, &format, &sample, &fields);
    }
    Ok(SourceExamples {
        problems: Vec::new(),
        parts: format.parts,
        has_choices: format.choice_answer.is_some(),
        report,
    })
}

/// Says in the report which fields are asked and answered.
fn tell_fields(report: &mut SourceReport, format: &RowFormat, sample: &[Row], fields: &Fields) {
    report.not_asked = format.not_asked(sample, &fields.names);
    report.answer_field = Some(format.answer_field.clone()).filter(|name| fields.has(name));
    report.question_field = Some(format.question_field.clone());
}

/// The first rows of some files and their fields, and how the files are to be read: as earlier releases did where only
/// that finds the fields that the config names.
fn sample(
    files: &[SourceFile],
    format: &RowFormat,
) -> Result<(ReaderVersion, Vec<Row>, Fields), DataError> {
    let read = |version| {
        let rows = first_rows_as(files, version)?;
        let fields = Fields::of_rows_as(&rows, version).with_labels(files);
        let has_all = format.named().all(|name| fields.has(name));
        Ok::<_, DataError>((has_all, (version, rows, fields)))
    };
    let (has_all, own) = read(format.version)?;
    if has_all || files.is_empty() || !format.version.is_current() {
        return Ok(own);
    }
    let (has_all, earlier) = read(ReaderVersion::WithParts)?;
    Ok(if has_all { earlier } else { own })
}

/// Refuses a field of `data.context_fields` that no row has.
fn check_context_fields(
    source: &Source,
    format: &RowFormat,
    fields: &Fields,
) -> Result<(), DataError> {
    let mut contexts = format.context_fields.iter().flatten();
    let is_missing = |path: &&String| !fields.names.is_empty() && !fields.has(path);
    let Some(name) = contexts.find(is_missing) else {
        return Ok(());
    };
    let names = fields.names.join(", ");
    let message = format!("no row has the field {name:?} (data.context_fields); they have {names}");
    Err(DataError::source(source.to_string(), message))
}

/// Turns the rows of a source into problems.
struct RowReader<'a> {
    format: &'a RowFormat,
    report: SourceReport,
    labels: Labels,
    /// Which filters' fields some row has had.
    filter_fields: Vec<AtomicBool>,
}

/// What a row came to.
enum Outcome {
    Example(Example),
    Filtered,
    UnfitAnswer,
    Bad(BadRow),
}

impl RowReader<'_> {
    /// What the rows came to, or why they can't be used.
    fn finish(self, bad_rows: BadRows, fields: &Fields) -> Result<SourceReport, DataError> {
        let report = self.report;
        if report.rows == report.bad {
            let (file, rows) = (&report.source, report.rows);
            let all_bad = report
                .first_bad
                .first()
                .map(|row| format!("; all its {rows} rows are bad, the first: {row}"));
            let all_bad = all_bad.unwrap_or_default();
            return Err(DataError::Other(format!(
                "{file}: there are no problems in it{all_bad}"
            )));
        }
        if report.bad > 0 && bad_rows == BadRows::Fail {
            return Err(DataError::Other(list_bad_rows(
                &report.first_bad,
                report.bad,
            )));
        }
        let mut filters = self.format.filter.iter().zip(&self.filter_fields);
        match filters.find(|(_, there)| !there.load(Ordering::Relaxed)) {
            Some((filter, _)) => Err(filter.unknown_field(&report.source, &fields.names)),
            None => Ok(report),
        }
    }

    /// Gives the problems of a file to `take`; `prefix` begins their names.
    fn read_file(
        &mut self,
        file: &SourceFile,
        prefix: Option<&str>,
        how: &FileReading,
        bad_rows: BadRows,
        take: &mut Take<'_>,
    ) -> Result<(), DataError> {
        let name = file.to_string();
        let mut rows = file.rows_as(&self.format.wanted(), how)?;
        loop {
            let batch: Vec<RawRow> = rows.by_ref().take(BATCH).collect::<Result<_, _>>()?;
            if batch.is_empty() {
                break;
            }
            let examples = self.batch(&name, prefix, batch);
            // Of a source that is refused only the bad rows are told.
            if self.report.bad == 0 || bad_rows == BadRows::Skip {
                take(examples, &mut self.report)?;
            }
        }
        let line = how.doubtful_line.swap(0, Ordering::Relaxed);
        let warning = (line > 0).then(|| warnings::open_quote(&name, line));
        self.report.warnings.extend(warning);
        Ok(())
    }

    /// The problems of some rows of a file, in their order.
    fn batch(&mut self, file: &str, prefix: Option<&str>, rows: Vec<RawRow>) -> Vec<Example> {
        let outcome = |row| self.outcome(file, prefix, row);
        let outcomes: Vec<Outcome> = rows.into_par_iter().map(outcome).collect();
        let report = &mut self.report;
        report.rows += outcomes.len();
        let mut examples = Vec::with_capacity(outcomes.len());
        for outcome in outcomes {
            match outcome {
                Outcome::Example(example) => {
                    let is_bare = is_letter(example.answer.text()) && !are_shown(&example.prompt);
                    report.without_choices += usize::from(is_bare);
                    self.labels.add(&example);
                    examples.push(example);
                }
                Outcome::Filtered => report.filtered += 1,
                Outcome::UnfitAnswer => report.unfit_answer += 1,
                Outcome::Bad(row) => {
                    report.bad += 1;
                    let shown = &mut report.first_bad;
                    let same = shown.iter().position(|other| other.message == row.message);
                    match same {
                        Some(same) => shown[same].rows += 1,
                        None if shown.len() < SHOWN => shown.push(row),
                        None => {}
                    }
                }
            }
        }
        examples
    }

    fn outcome(&self, file: &str, prefix: Option<&str>, row: RawRow) -> Outcome {
        let (line, row) = row.parse();
        let made = row.and_then(|row| {
            let keeps = self.keeps(&row);
            keeps
                .then(|| read_problem(&row, prefix, line, self.format))
                .transpose()
        });
        match made {
            Ok(Some(example)) if fits(&example.answer, self.format.answers) => {
                Outcome::Example(example)
            }
            Ok(Some(_)) => Outcome::UnfitAnswer,
            Ok(None) => Outcome::Filtered,
            Err(message) => Outcome::Bad(BadRow {
                file: file.to_owned(),
                line,
                message,
                rows: 1,
            }),
        }
    }

    fn keeps(&self, row: &Row) -> bool {
        for (there, filter) in self.filter_fields.iter().zip(&self.format.filter) {
            if !there.load(Ordering::Relaxed) && field(row, filter.field()).is_some() {
                there.store(true, Ordering::Relaxed);
            }
        }
        self.format.filter.iter().all(|filter| filter.keeps(row))
    }
}

/// Whether the gold answer is of the kind that is asked for.
fn fits(answer: &ReferenceAnswer, answers: Answers) -> bool {
    match answers {
        Answers::Any => true,
        Answers::Parseable => !matches!(answer.kind(), Kind::Text | Kind::NotUnderstood(_)),
        Answers::Number => *answer.kind() == Kind::Number,
    }
}

#[cfg(test)]
mod published;
#[cfg(test)]
mod tests;
