//! The CSV parser for options without `csv_layouts`.
//! It always treats the first row as the header, and a leading quote as the start of a
//! quoted field.

use std::{cmp::Reverse, io::BufRead as _};

use csv::{ByteRecord, ReaderBuilder, StringRecord, Trim};
use tina_config::Repair;

use super::{HEADER_SEARCH_ROWS, SEPARATORS, is_nothing, named_separator, row};
use crate::{
    DataError,
    formats::{field_names::is_question, reading::FileReading, text::Text},
    rows::{RawRow, Rows},
};

pub(super) fn rows(mut input: Text, name: &str, how: &FileReading) -> Result<Rows, DataError> {
    let file = name.to_owned();
    let unreadable = move |error| DataError::unreadable(&file, error);
    let start = input.fill_buf().map_err(&unreadable)?;
    let (separator, skipped, above) = match named_separator(start) {
        Some((separator, length)) => (separator, length, 0),
        None => header(start),
    };
    input.consume(skipped);

    let how = how.clone();
    let trims = how.repairs.has(Repair::Spaces);
    let mut reader = ReaderBuilder::new()
        .delimiter(separator)
        .flexible(true)
        .trim(if trims { Trim::All } else { Trim::Headers })
        .from_reader(input);
    let failed = move |error: csv::Error| unreadable(std::io::Error::other(error));
    let header = reader.byte_headers().map_err(&failed)?.clone();
    let header = StringRecord::from_byte_record_lossy(header);
    Ok(Box::new(reader.into_byte_records().filter_map(
        move |record| match record {
            Ok(record) if is_nothing(&record) => None,
            Ok(record) => {
                let number = record.position().map_or(0, csv::Position::record);
                let number = above + usize::try_from(number).unwrap_or(usize::MAX) + 1;
                let row = row(&header, &record, number, &how);
                Some(Ok(RawRow::ready(number, row)))
            }
            Err(error) => Some(Err(failed(error))),
        },
    )))
}

/// Finds a CSV file's header, and returns the separator and the number of bytes and lines before
/// the header. The header is the first row with several cells, which skips any single-cell title
/// line. The separator that produces the most cells is chosen.
fn header(start: &[u8]) -> (u8, usize, usize) {
    let first = |separator: &u8| {
        let mut reader = ReaderBuilder::new()
            .delimiter(*separator)
            .has_headers(false)
            .flexible(true)
            .trim(Trim::All)
            .from_reader(start);
        let mut record = ByteRecord::new();
        for number in 0..HEADER_SEARCH_ROWS {
            if !reader.read_byte_record(&mut record).unwrap_or(false) {
                break;
            }
            let cells = record.iter().filter(|cell| !cell.is_empty()).count();
            let is_name = |cell| std::str::from_utf8(cell).is_ok_and(is_question);
            if cells > 1 || record.iter().any(is_name) {
                let at = record.position().map_or(0, csv::Position::byte);
                return Some((Reverse(number), cells, *separator, at));
            }
        }
        None
    };
    // Iterate in reverse, because `max_by_key` returns the last of equal elements.
    let found = SEPARATORS.iter().rev().filter_map(first);
    let best = found.max_by_key(|(number, cells, ..)| (*number, *cells));
    let Some((_, _, separator, at)) = best else {
        return (SEPARATORS[0], 0, 0);
    };
    let mut at = usize::try_from(at).unwrap_or(0);
    // Count blank lines as part of the text before the header.
    let is_end = |byte: &&u8| b"\r\n".contains(byte);
    at += start[at..].iter().take_while(is_end).count();
    let lines = start[..at].iter().filter(|byte| **byte == b'\n');
    (separator, at, lines.count())
}
