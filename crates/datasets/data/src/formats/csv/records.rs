//! Splits a table into records. A valid file is read by its standard. Any other is read leniently,
//! which tolerates the quoting errors of hand-edited files and common exporters.

use std::{
    borrow::Cow,
    collections::VecDeque,
    io::{BufRead, Result},
    sync::atomic::Ordering,
};

use csv::ByteRecord;
use tina_config::Repair;

use super::standard::{Delimiters, Parser, Violation, without_line_end};
use crate::{Repairs, formats::reading::FileReading};

/// Maximum number of lines in one quoted field of a file that is read leniently.
const MAX_LINES: usize = 10_000;
/// The number of consecutive lines inside a quoted field that must look like table rows before the
/// parser treats the opening quote as a literal character. The limit for TSV is lower, because
/// ordinary text rarely contains tabs.
const ROWS_WITHIN: usize = 5;
const TABBED_ROWS_WITHIN: usize = 1;
/// The number of lines inside a quoted field that must look like table rows to trigger a warning
/// about a possibly unclosed quote.
const DOUBTFUL_ROWS: usize = 3;

/// The separator, quoting and line ending of a CSV file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dialect {
    pub(super) separator: u8,
    /// Whether `\"` escapes a quote inside a quoted field, as in exports from Spark and MySQL.
    has_escapes: bool,
    line_end: u8,
    /// The quote character, which is `"` or `'`.
    quote: u8,
    pub(super) quoting: Quoting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quoting {
    /// The file starts as RFC 4180 demands. Only a later row that doesn't is read leniently.
    Standard {
        columns: usize,
    },
    /// Quotes are ordinary characters.
    None,
    Lenient,
}

impl Quoting {
    fn detect(start: &[u8], delimiters: Delimiters) -> Self {
        // The start of a file may end anywhere in a line.
        let end = memchr::memrchr(delimiters.line_end, start);
        let lines = &start[..end.unwrap_or(start.len())];
        match delimiters.check(lines) {
            (_, Some(_)) if delimiters.is_unquoted_tsv(lines) => Self::None,
            (columns, None | Some(Violation::Unclosed)) => Self::Standard { columns },
            (_, Some(_)) => Self::Lenient,
        }
    }
}

/// The positions of a field's closing quote and of the unescaped quotes before it.
struct Marks {
    end: Option<usize>,
    lone: Vec<usize>,
}

impl Dialect {
    /// Detects the dialect from the start of the file.
    pub(super) fn detect(start: &[u8], separator: u8, repairs: Repairs) -> Self {
        let is_escaped =
            |three: &[u8; 3]| three.starts_with(b"\\\"") && three[2].is_ascii_alphanumeric();
        // Classic Mac OS ends lines with a lone carriage return.
        let is_old = start.contains(&b'\r') && !start.contains(&b'\n');
        let opened = |quote: u8| {
            let opens =
                |[before, mark]: &&[u8; 2]| [separator, b'\n'].contains(before) && *mark == quote;
            start.array_windows().filter(opens).count()
        };
        // To detect single-quoted fields, count closing quotes as well as opening quotes, because
        // an unquoted cell may also start with an apostrophe.
        let lines = start.split(|byte| *byte == b'\n');
        let cells = lines.flat_map(|line| line.split(|byte| *byte == separator));
        let closed = cells.filter(|cell| cell.trim_ascii_end().ends_with(b"'"));
        let has_single = opened(b'\'').min(closed.count()) > 2 * opened(b'"') + 1;
        let line_end = if is_old { b'\r' } else { b'\n' };
        let quoting = if repairs.has(Repair::Quotes) {
            Quoting::Lenient
        } else {
            Quoting::detect(
                start,
                Delimiters {
                    separator,
                    line_end,
                },
            )
        };
        Self {
            separator,
            quote: if has_single { b'\'' } else { b'"' },
            has_escapes: start.array_windows().any(is_escaped),
            line_end,
            quoting,
        }
    }

    /// Returns the text within a cell's single quotes, if the file seems to quote with them, but is
    /// valid without that guess.
    pub(super) fn within_single_quotes(self, cell: &[u8]) -> Option<&[u8]> {
        if self.quote != b'\'' || self.quoting == Quoting::Lenient {
            return None;
        }
        cell.strip_prefix(b"'")?.strip_suffix(b"'")
    }

    /// The number of lines in a quoted field that, if they look like rows, show its quote to be stray.
    fn max_rows_within(self) -> usize {
        match self.separator {
            b'\t' => TABBED_ROWS_WITHIN,
            _ => ROWS_WITHIN,
        }
    }

    fn blanks(self, text: &[u8]) -> usize {
        let is_blank = |byte: &&u8| matches!(byte, b' ' | b'\t') && **byte != self.separator;
        text.iter().take_while(is_blank).count()
    }

    /// Returns the end of an unquoted cell that starts at `from`.
    fn end(self, text: &[u8], from: usize) -> usize {
        let rest = &text[from..];
        let end = rest.iter().position(|byte| *byte == self.separator);
        end.map_or(text.len(), |end| from + end)
    }

    /// Counts the cells in a line, ignoring quoting.
    fn cells(self, line: &[u8]) -> usize {
        1 + line.iter().filter(|byte| **byte == self.separator).count()
    }

    fn marks(self, text: &[u8], from: usize) -> Marks {
        let (mut lone, mut at) = (Vec::new(), from);
        while let Some(next) = text[at..].iter().position(|byte| *byte == self.quote) {
            let mark = at + next;
            at = mark + 1;
            if self.has_escapes && text[from..mark].ends_with(b"\\") {
                continue;
            }
            if text.get(at) == Some(&self.quote) {
                at += 1;
                continue;
            }
            let remainder = at + self.blanks(&text[at..]);
            let remainder = text.get(remainder).copied();
            if remainder.is_none_or(|byte| [self.separator, b'\r', b'\n'].contains(&byte)) {
                let end = Some(mark);
                return Marks { end, lone };
            }
            lone.push(mark);
        }
        Marks { end: None, lone }
    }

    /// Unescapes the quotes inside a quoted field.
    fn unquoted(self, text: &[u8]) -> Cow<'_, [u8]> {
        if !text.contains(&self.quote) {
            return text.into();
        }
        let mut plain = Vec::with_capacity(text.len());
        let mut bytes = text.iter().copied().peekable();
        while let Some(byte) = bytes.next() {
            let may_stand_for_mark = byte == self.quote || byte == b'\\' && self.has_escapes;
            let mark = bytes.next_if(|next| may_stand_for_mark && *next == self.quote);
            plain.push(mark.unwrap_or(byte));
        }
        plain.into()
    }
}

/// Iterates over the records of a table, each with its zero-based line number.
pub(super) struct Records<R> {
    input: R,
    dialect: Dialect,
    standard: Parser,
    /// Lines that were read ahead in search of a closing quote and must be parsed again.
    ahead: VecDeque<Vec<u8>>,
    /// Number of lines consumed so far.
    lines: usize,
    /// Number of cells in the previous row.
    cells: usize,
    how: FileReading,
}

impl<R: BufRead> Records<R> {
    pub(super) fn new(input: R, dialect: Dialect, how: FileReading) -> Self {
        Self {
            input,
            dialect,
            standard: Parser::new(Delimiters {
                separator: dialect.separator,
                line_end: dialect.line_end,
            }),
            ahead: VecDeque::new(),
            lines: 0,
            cells: 0,
            how,
        }
    }

    /// Returns lines that were read ahead, so that they are read again.
    fn put_back(&mut self, lines: Vec<Vec<u8>>) {
        self.lines -= lines.len();
        for line in lines.into_iter().rev() {
            self.ahead.push_front(line);
        }
    }

    /// Records the line of a quote that may be stray, unless an earlier one is recorded.
    fn doubt(&self, line: usize) {
        let first = &self.how.doubtful_line;
        let _ = first.compare_exchange(0, line, Ordering::Relaxed, Ordering::Relaxed);
    }

    fn line(&mut self) -> Result<Option<Vec<u8>>> {
        let line = match self.ahead.pop_front() {
            Some(line) => line,
            None => {
                let mut line = Vec::new();
                self.input.read_until(self.dialect.line_end, &mut line)?;
                line
            }
        };
        self.lines += usize::from(!line.is_empty());
        Ok(Some(line).filter(|line| !line.is_empty()))
    }

    fn record(&mut self) -> Result<Option<(usize, ByteRecord)>> {
        let line = loop {
            match self.line()? {
                Some(line) if line.iter().all(|byte| b"\r\n".contains(byte)) => {}
                Some(line) => break line,
                None => return Ok(None),
            }
        };
        let before = self.lines - 1;
        let valid = match self.dialect.quoting {
            Quoting::Standard { columns } => self.standard_record(&line, columns)?,
            Quoting::None => Some(
                without_line_end(&line)
                    .split(|byte| *byte == b'\t')
                    .collect(),
            ),
            Quoting::Lenient => None,
        };
        let record = match valid {
            Some(record) => record,
            None => self.lenient_record(line)?,
        };
        self.cells = record.len();
        Ok(Some((before, record)))
    }

    /// Reads the record that starts with the line `first`. Returns `None` if it isn't valid.
    fn standard_record(&mut self, first: &[u8], columns: usize) -> Result<Option<ByteRecord>> {
        let dialect = self.dialect;
        match self.standard.record(first) {
            Ok((record, _)) if record.len() == columns => return Ok(Some(record)),
            Err(Violation::Unclosed) => {}
            _ => return Ok(None),
        }

        // Quotes come in pairs, so the record ends with the next line that has an odd number of them.
        let number = self.lines;
        let mut more = Vec::new();
        while let Some(line) = self.line()? {
            let quotes = memchr::memchr_iter(b'"', &line).count();
            more.push(line);
            if quotes % 2 == 1 {
                break;
            }
        }
        let text = [first, &more.concat()].concat();
        let record = match self.standard.record(&text) {
            Ok((record, [])) if record.len() == columns => record,
            _ => {
                self.put_back(more);
                return Ok(None);
            }
        };

        let is_row = |line: &[u8]| columns > 1 && dialect.cells(line) == columns;
        if is_row(first) {
            let within = more.iter().take_while(|line| is_row(line)).count();
            if within >= dialect.max_rows_within() {
                self.how.suspect(Repair::Quotes, number);
            } else if within >= DOUBTFUL_ROWS {
                self.doubt(number);
            }
        }
        Ok(Some(record))
    }

    fn lenient_record(&mut self, mut text: Vec<u8>) -> Result<ByteRecord> {
        let dialect = self.dialect;
        let mut record = ByteRecord::new();
        let mut at = 0;
        loop {
            let open = at + dialect.blanks(&text[at..]);
            let close = match text.get(open) {
                Some(mark) if *mark == dialect.quote => self.close(&mut text, open)?,
                _ => None,
            };
            let end = dialect.end(&text, close.unwrap_or(at));
            match close {
                Some(close) => record.push_field(&dialect.unquoted(&text[open + 1..close])),
                None => record.push_field(without_line_end(&text[at..end])),
            }
            if end == text.len() {
                break;
            }
            at = end + 1;
        }
        Ok(record)
    }

    /// Finds the closing quote for the quote at `open`, appending further lines to `text` if the
    /// field spans them. Returns `None` if the opening quote is a literal character.
    fn close(&mut self, text: &mut Vec<u8>, open: usize) -> Result<Option<usize>> {
        let Marks { end, lone } = self.dialect.marks(text, open + 1);
        if let (Some(end), Some(first)) = (end, lone.first()) {
            // Distinguish a partly quoted cell (`"Great" film, they "said"`) from a fully quoted
            // one (`"They said "great" to me"`).
            let is_end = !text[*first - 1].is_ascii_whitespace()
                && !text[*first + 1].is_ascii_alphanumeric();
            let is_fully_quoted = lone.len() % 2 == 1 || !is_end;
            return Ok(is_fully_quoted.then_some(end));
        }
        if end.is_some() || !lone.is_empty() {
            return Ok(end);
        }
        let cells = match self.cells {
            0 | 1 => self.dialect.cells(text),
            cells => cells,
        };
        let dialect = self.dialect;
        let is_row = |line: &[u8]| cells > 1 && dialect.cells(line) == cells;
        let max_rows = dialect.max_rows_within();
        let (first, mut are_rows, mut within) = (text.len(), is_row(text), 0);
        let mut more = Vec::new();
        let mut found = None;
        while found.is_none() && within < max_rows && more.len() < MAX_LINES {
            let Some(line) = self.line()? else { break };
            let from = text.len();
            text.extend_from_slice(&line);
            are_rows &= is_row(&line);
            within += usize::from(are_rows);
            more.push(line);
            let Marks { end, lone } = self.dialect.marks(text, from);
            if !lone.is_empty() {
                break;
            }
            found = end;
        }
        if found.is_none() || within >= max_rows {
            text.truncate(first);
            self.put_back(more);
            return Ok(None);
        }
        if within >= DOUBTFUL_ROWS {
            self.doubt(self.lines - more.len());
        }
        Ok(found)
    }
}

pub(super) fn trimmed(record: &ByteRecord) -> ByteRecord {
    record.iter().map(<[u8]>::trim_ascii).collect()
}

impl<R: BufRead> Iterator for Records<R> {
    type Item = Result<(usize, ByteRecord)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.record().transpose()
    }
}
