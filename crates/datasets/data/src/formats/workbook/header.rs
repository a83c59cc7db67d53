//! Finds the header of a sheet, and gives every column a unique name.

use std::io::Cursor;

use super::sheet::SheetRow;
use crate::{
    DataError, ReaderOptions, Repairs,
    formats::{
        csv,
        field_names::is_question,
        headings::{self, names_below_headings, unique_names},
        preamble,
        reading::FileReading,
        text::utf8,
    },
    rows::Row,
};

/// Number of leading rows that are searched for the header.
const HEADER_SEARCH_ROWS: usize = 10;
/// Number of rows that are examined to tell a header from data.
const SAMPLE: usize = 100;

/// The CSV reader only sees the rows below any title and group headings.
const WITHOUT_HEADINGS: ReaderOptions = ReaderOptions {
    csv_group_headings: false,
    table_preambles: false,
    ..ReaderOptions::DEFAULT
};

#[derive(Default)]
pub(super) struct Header {
    pub(super) names: Vec<String>,
    /// Index of the table's first row, after any title.
    first: usize,
    /// Index of the first row below the header.
    pub(super) first_data: usize,
    /// Number of rows from there on that seem to explain the columns.
    pub(super) explanations: usize,
}

impl Header {
    pub(super) fn detect(rows: &[SheetRow], options: &ReaderOptions) -> Result<Self, DataError> {
        if rows.is_empty() {
            return Ok(Self::default());
        }
        let starts_table =
            |row: &SheetRow| filled(row) > 1 || row.cells.iter().any(|cell| is_question(cell));
        let mut candidates = rows.iter().take(HEADER_SEARCH_ROWS);
        let mut first = candidates.position(starts_table).unwrap_or(0);
        if options.table_preambles {
            first += preamble::header_below(&sample(&rows[first..])).unwrap_or(0);
        }
        let mut names = rows[first].cells.clone();
        if let Some(lower) = names_below_headings(&sample(&rows[first..])) {
            first += 1;
            names = lower;
        }
        let mut first_data = first + 1;
        let mut explanations = 0;
        if let Some((index, row)) = first_csv_row(&rows[first..])? {
            first_data = first + index.min(1);
            explanations = index.saturating_sub(1);
            if index == 0 && row.len() == names.len() {
                names = row.keys().cloned().collect();
            }
        }
        Ok(Self {
            names: unique_names(names),
            first,
            first_data,
            explanations,
        })
    }

    /// Returns a warning if a row above the header is more than a title, because it may be data.
    pub(super) fn warning(&self, rows: &[SheetRow]) -> Option<String> {
        let skipped = rows[..self.first].iter().find(|row| filled(row) > 1)?;
        Some(headings::warning(rows[self.first].number, skipped.number))
    }
}

fn sample(rows: &[SheetRow]) -> Vec<&[String]> {
    rows.iter()
        .take(SAMPLE + 2)
        .map(|row| &row.cells[..])
        .collect()
}

fn filled(row: &SheetRow) -> usize {
    row.cells.iter().filter(|cell| !cell.is_empty()).count()
}

/// Returns the index and the fields of the first row that the CSV reader takes for data, so that a
/// sheet and its CSV export agree on whether there is a header.
///
/// Only the layout is taken from that reader. It repairs quoting, which could alter cells.
fn first_csv_row(rows: &[SheetRow]) -> Result<Option<(usize, Row)>, DataError> {
    let plain = |cell: &String| {
        let cell = cell.replace(['|', '\n', '\r', '\t'], " ");
        cell.trim_start_matches(['"', '\'', ' ']).to_owned()
    };
    let mut text = "sep=|\n".to_owned();
    for row in rows.iter().take(SAMPLE) {
        text += &row.cells.iter().map(plain).collect::<Vec<_>>().join("|");
        text.push('\n');
    }
    let name = "the sheet";
    let input = utf8(Cursor::new(text)).map_err(|error| DataError::unreadable(name, error))?;
    let Some(first) = csv::rows(
        input,
        name,
        &FileReading::new(&WITHOUT_HEADINGS, Repairs::ALL),
    )?
    .next() else {
        return Ok(None);
    };
    let (number, row) = first?.parse();
    Ok(Some((number - 1, row.unwrap_or_default())))
}
