//! Reads the first rows of a source, from which its fields are detected.

use crate::{
    DataError, ReaderOptions, Repairs, RowFormat, SourceFile, conversion::fields::Fields,
    formats::reading::FileReading, rows::Row,
};

/// Number of rows that are sampled for field detection.
const SAMPLE: usize = 100;

/// The first rows of a source, and what the reader had to say about its files.
pub struct FirstRows {
    pub rows: Vec<Row>,
    pub warnings: Vec<String>,
}

/// Returns a sample of the first rows of the files, skipping rows that don't parse.
pub fn first_rows(files: &[SourceFile]) -> Result<Vec<Row>, DataError> {
    first_rows_as(files, &ReaderOptions::DEFAULT, Repairs::NONE)
}

/// Like [`first_rows`], but returns up to `count` rows, with these repairs.
pub fn first_rows_up_to(
    files: &[SourceFile],
    repairs: Repairs,
    count: usize,
) -> Result<FirstRows, DataError> {
    read_first_rows(
        files,
        &FileReading::new(&ReaderOptions::DEFAULT, repairs),
        count,
    )
}

/// Like [`first_rows`], but with the given options.
pub(crate) fn first_rows_as(
    files: &[SourceFile],
    options: &'static ReaderOptions,
    repairs: Repairs,
) -> Result<Vec<Row>, DataError> {
    Ok(read_first_rows(files, &FileReading::new(options, repairs), SAMPLE)?.rows)
}

fn read_first_rows(
    files: &[SourceFile],
    how: &FileReading,
    count: usize,
) -> Result<FirstRows, DataError> {
    let mut rows = Vec::new();
    for file in files {
        for row in file.rows_as(&[], how)?.take(count - rows.len()) {
            rows.extend(row?.parse().1.ok());
        }
        if rows.len() >= count {
            break;
        }
    }
    let warnings = [how.take_warnings(), how.repair_warnings()].concat();
    Ok(FirstRows { rows, warnings })
}

/// Reads the first rows and their fields, and returns them with the options to read the source
/// with. Those are the format's own, or the first of their fallbacks that finds every named column.
pub(super) fn sample_with_named_fields(
    files: &[SourceFile],
    format: &RowFormat,
) -> Result<(&'static ReaderOptions, Vec<Row>, Fields), DataError> {
    let read = |options| {
        let rows = first_rows_as(files, options, format.repairs)?;
        let fields = Fields::from_rows_as(&rows, options).with_labels(files);
        let has_all = format.named().all(|name| fields.has(name));
        Ok::<_, DataError>((has_all, (options, rows, fields)))
    };
    let (has_all, own) = read(format.options)?;
    if has_all || files.is_empty() {
        return Ok(own);
    }

    for &options in (format.options.column_fallbacks)(format.options) {
        if let Ok((true, sample)) = read(options) {
            return Ok(sample);
        }
    }
    Ok(own)
}

impl Fields {
    /// Adds the class names from the metadata of the first file.
    pub fn with_labels(mut self, files: &[SourceFile]) -> Self {
        if let Some(first) = files.first() {
            self.labels = first.labels().unwrap_or_default();
            self.list_labels = first.list_labels().unwrap_or_default();
        }
        self
    }
}
