//! Streams the rows of a source as examples, and counts the rows that are dropped.

use std::sync::atomic::{AtomicBool, Ordering};

use rayon::prelude::*;
use tina_config::{Answers, BadRows};
use tina_reward::{CommaStyle, ReferenceAnswer, ReferenceAnswerKind};

use super::{
    arithmetic,
    columns::scan,
    sample::sample_with_named_fields,
    shards::unread_shards_warning,
    warnings::{self, LabelCounts},
};
use crate::{
    BadRow, DataError, Example, ExampleError, Fields, Parts, RowFormat, Source, SourceFile,
    SourceReport,
    conversion::{
        choices::{is_letter, shows_choices},
        example::read_example,
        merge::merge,
        row_reward::keeps,
        target,
    },
    error::list_bad_rows,
    formats::reading::FileReading,
    rows::{RawRow, Row, field, numbered},
};

/// Maximum number of distinct row errors that are shown. All bad rows are counted.
const SHOWN: usize = 5;
/// Number of rows in each batch that is parsed in parallel.
pub(super) const BATCH: usize = 8192;

/// The examples of a source, and a report on its rows.
#[derive(Clone, Debug, Default)]
pub struct SourceExamples {
    /// The examples, in source order.
    pub examples: Vec<Example>,
    /// The fields that are included in the prompt along with the question, such as a passage or a
    /// system message.
    pub parts: Parts,
    /// Whether the prompts include the rows' multiple-choice options.
    pub has_choices: bool,
    /// Row counts before deduplication and length filtering.
    pub report: SourceReport,
}

/// Reads all examples of a source, downloading files from the Hub if needed. If the source lacks
/// the default fields, [`Fields`] detects others.
///
/// With [`BadRows::Fail`], bad rows cause an error that lists the first five by file and line. A
/// source without any valid row is always an error.
pub fn read_examples(
    source: &Source,
    format: &RowFormat,
    bad_rows: BadRows,
) -> Result<SourceExamples, DataError> {
    let mut examples = Vec::new();
    let read = stream_examples(source, format, bad_rows, &mut |some, _| {
        examples.extend(some);
        Ok(())
    })?;
    Ok(SourceExamples { examples, ..read })
}

/// A callback that receives batches of examples in order and updates the report.
type ExampleSink<'a> = dyn FnMut(Vec<Example>, &mut SourceReport) -> Result<(), DataError> + 'a;

/// Like [`read_examples`], but passes the examples to `take` in batches instead of returning them.
pub fn stream_examples(
    source: &Source,
    format: &RowFormat,
    bad_rows: BadRows,
    take: &mut ExampleSink<'_>,
) -> Result<SourceExamples, DataError> {
    let Some(task) = format
        .task
        .filter(|task| format.merges_rows && task.task().merges_rows())
    else {
        return stream_rows(source, format, bad_rows, take);
    };
    // Any later row may belong to the first one, so all rows are read before one is passed on.
    let mut all = Vec::new();
    let mut read = stream_rows(source, format, bad_rows, &mut |some, _| {
        all.extend(some);
        Ok(())
    })?;
    let count = all.len();
    let mut merged = merge(all, task, format.comma).into_iter();
    read.report.merged = count - merged.len();
    while merged.len() > 0 {
        take(merged.by_ref().take(BATCH).collect(), &mut read.report)?;
    }
    Ok(read)
}

/// Passes one example for each row to `take`.
fn stream_rows(
    source: &Source,
    format: &RowFormat,
    bad_rows: BadRows,
    take: &mut ExampleSink<'_>,
) -> Result<SourceExamples, DataError> {
    let files = source.files()?;
    let (format, sample, fields) = detect_format(source, &files, format)?;
    check_named_fields(source, &format, &fields)?;
    let filter_fields = format.filter.iter().map(|_| AtomicBool::default());
    let mut reader = RowReader {
        filter_fields: filter_fields.collect(),
        lacks_answer_field: AtomicBool::new(format.needs_answer_field),
        labels: LabelCounts::default(),
        format: &format,
        report: SourceReport {
            source: source.to_string(),
            filter_keys: format.filter_keys.map(str::to_owned),
            ..SourceReport::default()
        },
    };
    if let Source::Arithmetic { task } = source {
        let rows = numbered(arithmetic::rows(task)?).collect();
        let examples = reader.batch(&source.to_string(), None, rows);
        take(examples, &mut reader.report)?;
    }
    let how = FileReading::new(format.options, format.repairs);
    for file in &files {
        // Line numbers restart in each file, so prefix ids with the file name to keep them unique.
        let needs_prefix =
            files.len() > 1 && !matches!(file, SourceFile::Labelled(_) | SourceFile::Paired(_));
        let prefix = needs_prefix.then(|| file.stem());
        reader.read_file(file, prefix.as_deref(), &how, bad_rows, take)?;
        how.check_escapes()?;
    }
    reader.report.warnings.extend(how.repair_warnings());
    let labels = std::mem::take(&mut reader.labels);
    let mut report = reader.finish(bad_rows, &fields)?;
    report.warnings.extend(unread_shards_warning(&files));
    report.guessed_encodings = how.guessed_encodings();
    report.is_windows = !report.guessed_encodings.is_empty();
    report.decimal_comma = format.comma == CommaStyle::Decimal;
    report.asked_with = format.parts.prompt_fields();
    if !files.is_empty() && !format.is_task && !format.is_tokenized {
        report.warnings.extend(warnings::for_source(
            &report.source,
            &format,
            &sample,
            &labels,
        ));
        record_fields(&mut report, &format, &sample, &fields);
    }
    Ok(SourceExamples {
        examples: Vec::new(),
        parts: format.parts,
        has_choices: format.choice_answer.is_some(),
        report,
    })
}

/// Completes the configured format from the source's rows, and returns it with the first of them.
fn detect_format(
    source: &Source,
    files: &[SourceFile],
    configured: &RowFormat,
) -> Result<(RowFormat, Vec<Row>, Fields), DataError> {
    let (options, mut sample, mut fields) = sample_with_named_fields(files, configured)?;
    let mut format = configured.clone();
    if let Source::Arithmetic { .. } = source {
        // Built-in tasks have fixed field names.
        "question".clone_into(&mut format.question_field);
        "answer".clone_into(&mut format.answer_field);
        return Ok((format, sample, fields));
    }
    format.options = options;
    scan(files, &mut format, &mut sample, &mut fields)?;
    Ok((format.completed(&sample, &fields), sample, fields))
}

/// Records in the report which fields hold the question and the answer, and which are unused.
fn record_fields(report: &mut SourceReport, format: &RowFormat, sample: &[Row], fields: &Fields) {
    report.not_asked = format.unused_fields(&fields.with_rare_rows(sample), &fields.names);
    report.answer_field = Some(format.answer_field.clone()).filter(|name| fields.has(name));
    if !format.answer_fields.is_empty() {
        report.answer_field = Some(format.answer_fields.join(", "));
    }
    report.question_field = Some(format.question_sources().join(", "));
}

/// Fails if the config names an optional field that no row has.
fn check_named_fields(
    source: &Source,
    format: &RowFormat,
    fields: &Fields,
) -> Result<(), DataError> {
    let contexts = format
        .context_fields
        .iter()
        .flatten()
        .map(|name| (name, "context_fields"));
    // A row without this field has an empty target, so a wrong name wouldn't cause any bad row.
    let optional =
        target::may_lack_target(format).then_some((&format.answer_field, "answer_field"));
    let questions = format.question_fields.iter();
    let questions = questions.map(|name| (name, "question_fields"));
    let tests = format
        .signature_from
        .iter()
        .map(|name| (name, "signature_from"));
    let traces = format.reasoning_field.iter();
    let traces = traces.map(|name| (name, "reasoning_field"));
    let groups = format
        .group_field
        .iter()
        .take(usize::from(format.needs_group_field));
    let mut named = questions
        .chain(groups.map(|name| (name, "held_out_by")))
        .chain(traces)
        .chain(tests)
        .chain(contexts)
        .chain(optional)
        .chain(
            format
                .answer_fields
                .iter()
                .map(|name| (name, "answer_fields")),
        );
    let is_missing = |(path, _): &(&String, _)| !fields.names.is_empty() && !fields.has(path);
    let Some((name, key)) = named.find(is_missing) else {
        return Ok(());
    };
    let message = missing_field(name, key, fields);
    Err(DataError::source(source.to_string(), message))
}

fn missing_field(name: &str, key: &str, fields: &Fields) -> String {
    let names = fields.names.join(", ");
    format!("no row has the field {name:?} (data.{key}); the available fields are {names}")
}

/// Converts the rows of a source to examples.
struct RowReader<'a> {
    format: &'a RowFormat,
    report: SourceReport,
    labels: LabelCounts,
    /// For each filter, whether any row so far had the filter's field.
    filter_fields: Vec<AtomicBool>,
    /// Whether some row must have the answer field, and none so far had it.
    lacks_answer_field: AtomicBool,
}

/// The result of converting one row.
enum RowOutcome {
    Example(Box<Example>),
    Filtered,
    UnfitAnswer,
    Bad(BadRow),
}

impl RowReader<'_> {
    /// Returns the report, or an error if the source can't be used.
    fn finish(self, bad_rows: BadRows, fields: &Fields) -> Result<SourceReport, DataError> {
        let report = self.report;
        // A warning about the file often says why its rows are bad.
        let warnings: String = report
            .warnings
            .iter()
            .map(|warning| format!("\n{warning}"))
            .collect();
        if report.rows == report.bad {
            let (file, rows) = (&report.source, report.rows);
            let all_bad = report
                .first_bad
                .first()
                .map(|row| format!("; all its {rows} rows are bad, the first: {row}"));
            let all_bad = all_bad.unwrap_or_default() + &warnings;
            return Err(DataError::Other(format!(
                "{file}: there are no examples in it{all_bad}"
            )));
        }
        if report.bad > 0 && bad_rows == BadRows::Fail {
            let list = list_bad_rows(&report.first_bad, report.bad);
            return Err(DataError::Other(list + &warnings));
        }
        if self.lacks_answer_field.into_inner() {
            let error = missing_field(&self.format.answer_field, "sources.answer_field", fields);
            return Err(DataError::source(report.source, error));
        }
        let mut filters = self.format.filter.iter().zip(&self.filter_fields);
        match filters.find(|(_, there)| !there.load(Ordering::Relaxed)) {
            Some((filter, _)) => {
                Err(filter.unknown_field(report.filter_keys(), &report.source, &fields.names))
            }
            None => Ok(report),
        }
    }

    /// Passes the examples of a file to `take`. `prefix` is prepended to their ids.
    fn read_file(
        &mut self,
        file: &SourceFile,
        prefix: Option<&str>,
        how: &FileReading,
        bad_rows: BadRows,
        take: &mut ExampleSink<'_>,
    ) -> Result<(), DataError> {
        let name = file.to_string();
        let mut rows = file.rows_as(&self.format.wanted(), how)?;
        loop {
            let batch: Vec<RawRow> = rows.by_ref().take(BATCH).collect::<Result<_, _>>()?;
            if batch.is_empty() {
                break;
            }
            let examples = self.batch(&name, prefix, batch);
            // After a bad row, loading will fail unless bad rows are skipped. In that case stop
            // passing on examples, but keep reading to report the remaining bad rows.
            if self.report.bad == 0 || bad_rows == BadRows::Skip {
                take(examples, &mut self.report)?;
            }
        }
        let line = how.doubtful_line.swap(0, Ordering::Relaxed);
        let warning = (line > 0).then(|| warnings::open_quote(&name, line));
        self.report.warnings.extend(warning);
        self.report.warnings.extend(how.take_warnings());
        Ok(())
    }

    /// Converts a batch of rows to examples in parallel, preserving their order.
    fn batch(&mut self, file: &str, prefix: Option<&str>, rows: Vec<RawRow>) -> Vec<Example> {
        let outcome = |row| self.outcome(file, prefix, row);
        let outcomes: Vec<RowOutcome> = rows.into_par_iter().map(outcome).collect();
        let report = &mut self.report;
        report.rows += outcomes.len();
        let mut examples = Vec::with_capacity(outcomes.len());
        for outcome in outcomes {
            match outcome {
                RowOutcome::Example(example) => {
                    let is_bare =
                        is_letter(example.answer.text()) && !shows_choices(&example.prompt);
                    report.without_choices += usize::from(is_bare);
                    self.labels.add(&example);
                    examples.push(*example);
                }
                RowOutcome::Filtered => report.filtered += 1,
                RowOutcome::UnfitAnswer => report.unfit_answer += 1,
                RowOutcome::Bad(row) => {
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

    fn outcome(&self, file: &str, prefix: Option<&str>, row: RawRow) -> RowOutcome {
        let (line, row) = row.parse();
        let made = row.map_err(ExampleError::from).and_then(|row| {
            let keeps = self.keeps(&row);
            keeps
                .then(|| read_example(&row, prefix, line, self.format))
                .transpose()
        });
        match made {
            Ok(Some(example)) if fits(&example.answer, self.format.answers) => {
                RowOutcome::Example(Box::new(example))
            }
            Ok(Some(_)) => RowOutcome::UnfitAnswer,
            Ok(None) => RowOutcome::Filtered,
            Err(error) => RowOutcome::Bad(BadRow {
                file: file.to_owned(),
                line,
                message: error.to_string(),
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
        let lacks_answer_field = &self.lacks_answer_field;
        if lacks_answer_field.load(Ordering::Relaxed)
            && field(row, &self.format.answer_field).is_some()
        {
            lacks_answer_field.store(false, Ordering::Relaxed);
        }

        let held_out = &self.format.held_out_filter;
        let is_held_out = !held_out.is_empty() && keeps(held_out, row);
        keeps(&self.format.filter, row) && !is_held_out
    }
}

/// Returns whether the reference answer is of the kind that `data.answer` accepts.
fn fits(answer: &ReferenceAnswer, answers: Answers) -> bool {
    match answers {
        Answers::Any => true,
        Answers::Parseable => !matches!(
            answer.kind(),
            ReferenceAnswerKind::Text | ReferenceAnswerKind::Unparsable(_)
        ),
        Answers::Number => *answer.kind() == ReferenceAnswerKind::Number,
    }
}

#[cfg(test)]
mod tests;
