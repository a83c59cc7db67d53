//! Reads the CSV of RFC 4180, and tells whether a file keeps to it.
//!
//! The `csv` crate accepts any text: it drops a stray quote, or joins all rows up to the next one.
//! So it gets only records whose quotes have been checked.

use std::collections::VecDeque;

use csv::{ByteRecord, Reader, ReaderBuilder, Terminator};

/// Why a text isn't standard CSV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Violation {
    /// The text ends within a quoted cell.
    Unclosed,
    /// A quote is neither doubled nor around a whole cell.
    StrayQuote,
    /// The rows differ in their number of cells.
    Ragged,
}

/// The bytes that end a cell and a row.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delimiters {
    pub(super) separator: u8,
    pub(super) line_end: u8,
}

pub(super) fn without_line_end(line: &[u8]) -> &[u8] {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.strip_suffix(b"\r").unwrap_or(line)
}

/// Splits one record at a time, so that another parser can take over where a record isn't valid.
pub(super) struct Parser {
    delimiters: Delimiters,
    reader: Reader<VecDeque<u8>>,
}

impl Parser {
    pub(super) fn new(delimiters: Delimiters) -> Self {
        let reader = ReaderBuilder::new()
            .delimiter(delimiters.separator)
            .terminator(Terminator::Any(delimiters.line_end))
            .has_headers(false)
            .flexible(true)
            // After this empty line, the reader takes no part of a cell for a byte-order mark.
            .from_reader(VecDeque::from([delimiters.line_end]));
        Self { delimiters, reader }
    }

    /// Parses the record at the start of `text`, which must not be an empty line. Returns it with
    /// the text after it.
    pub(super) fn record<'a>(
        &mut self,
        text: &'a [u8],
    ) -> Result<(ByteRecord, &'a [u8]), Violation> {
        let (written, rest) = text.split_at(self.delimiters.record_length(text)?);
        let input = self.reader.get_mut();
        input.extend(without_line_end(written));
        input.push_back(self.delimiters.line_end);

        let mut record = ByteRecord::new();
        match self.reader.read_byte_record(&mut record) {
            Ok(true) => Ok((record, rest)),
            _ => Err(Violation::Unclosed),
        }
    }
}

impl Delimiters {
    /// Returns the length of the first record with its line end, if its quotes are valid.
    fn record_length(self, text: &[u8]) -> Result<usize, Violation> {
        let mut is_quoted = false;
        for at in memchr::memchr2_iter(b'"', self.line_end, text) {
            if text[at] == self.line_end {
                if is_quoted {
                    continue;
                }
                return Ok(at + 1);
            }

            // A doubled quote closes the cell and opens it again.
            let outside = match (&text[..at], &text[at + 1..]) {
                (before, _) if !is_quoted => before.last(),
                (_, [b'\r'] | [b'\r', b'\n', ..]) => None,
                (_, after) => after.first(),
            };
            if outside.is_some_and(|byte| ![b'"', self.separator, self.line_end].contains(byte)) {
                return Err(Violation::StrayQuote);
            }
            is_quoted = !is_quoted;
        }
        if is_quoted {
            return Err(Violation::Unclosed);
        }
        Ok(text.len())
    }

    /// Checks a table below any titles. Returns its number of columns so far, and the first violation.
    pub(super) fn check(self, mut text: &[u8]) -> (usize, Option<Violation>) {
        let mut parser = Parser::new(self);
        let mut columns = 1;
        loop {
            let blank = text.iter().take_while(|byte| b"\r\n".contains(byte));
            text = &text[blank.count()..];
            if text.is_empty() {
                return (columns, None);
            }
            match parser.record(text) {
                Ok((record, rest)) if columns == 1 || record.len() == columns => {
                    columns = record.len();
                    text = rest;
                }
                Ok(_) => return (columns, Some(Violation::Ragged)),
                Err(violation) => return (columns, Some(violation)),
            }
        }
    }

    /// Whether a text is TSV without quoting, as its media type defines it: each line is a row, and a
    /// quote within a cell shows that the writer escapes none.
    pub(super) fn is_unquoted_tsv(self, text: &[u8]) -> bool {
        if self.separator != b'\t' {
            return false;
        }
        let lines = text
            .split(|byte| *byte == self.line_end)
            .map(without_line_end);
        let rows: Vec<Vec<&[u8]>> = lines
            .filter(|line| !line.is_empty())
            .map(|line| line.split(|byte| *byte == b'\t').collect())
            .collect();
        let is_bare = |cell: &&[u8]| {
            let cell = cell.trim_ascii();
            cell.contains(&b'"') && !matches!(cell, [b'"', .., b'"'])
        };
        rows.iter()
            .all(|row| row.len() > 1 && row.len() == rows[0].len())
            && rows.iter().flatten().any(is_bare)
    }
}
