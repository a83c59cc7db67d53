//! Parses the CSV of RFC 4180 strictly, and tells whether a file keeps to it.

use csv::ByteRecord;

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

impl Delimiters {
    /// Parses the record at the start of `text`, and returns it with the text after it.
    pub(super) fn record(self, mut text: &[u8]) -> Result<(ByteRecord, &[u8]), Violation> {
        let mut record = ByteRecord::new();
        loop {
            let mut quoted = None;
            if let Some(inner) = text.strip_prefix(b"\"") {
                let (cell, rest) = quoted_cell(inner)?;
                quoted = Some(cell);
                text = rest;
            }

            let end = memchr::memchr2(self.separator, self.line_end, text).unwrap_or(text.len());
            let is_last = text.get(end) != Some(&self.separator);
            let mut bare = &text[..end];
            if is_last {
                bare = without_line_end(bare);
            }
            match quoted {
                Some(cell) if bare.is_empty() => record.push_field(&cell),
                None if !bare.contains(&b'"') => record.push_field(bare),
                _ => return Err(Violation::StrayQuote),
            }

            text = text.get(end + 1..).unwrap_or_default();
            if is_last {
                return Ok((record, text));
            }
        }
    }

    /// Checks a table below any titles. Returns its number of columns so far, and the first violation.
    pub(super) fn check(self, mut text: &[u8]) -> (usize, Option<Violation>) {
        let mut columns = 1;
        loop {
            let blank = text.iter().take_while(|byte| b"\r\n".contains(byte));
            text = &text[blank.count()..];
            if text.is_empty() {
                return (columns, None);
            }
            match self.record(text) {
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

/// Unescapes a cell, given the text after its opening quote. Also returns the text after the cell.
fn quoted_cell(mut text: &[u8]) -> Result<(Vec<u8>, &[u8]), Violation> {
    let mut cell = Vec::new();
    loop {
        let mark = memchr::memchr(b'"', text).ok_or(Violation::Unclosed)?;
        cell.extend_from_slice(&text[..mark]);
        match text[mark + 1..].strip_prefix(b"\"") {
            Some(rest) => text = rest,
            None => return Ok((cell, &text[mark + 1..])),
        }
        cell.push(b'"');
    }
}
