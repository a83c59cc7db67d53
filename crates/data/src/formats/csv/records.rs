//! A lenient CSV parser that tolerates the quoting errors of hand-edited files and common
//! exporters.

use std::{
    borrow::Cow,
    collections::VecDeque,
    io::{BufRead, Result},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use csv::ByteRecord;

/// Maximum number of lines in one quoted field.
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
}

/// The positions of a field's closing quote and of the unescaped quotes before it.
struct Marks {
    end: Option<usize>,
    lone: Vec<usize>,
}

impl Dialect {
    /// Detects the dialect from the start of the file.
    pub(super) fn detect(start: &[u8], separator: u8) -> Self {
        let is_escaped =
            |three: &[u8]| three.starts_with(b"\\\"") && three[2].is_ascii_alphanumeric();
        // Classic Mac OS ends lines with a lone carriage return.
        let is_old = start.contains(&b'\r') && !start.contains(&b'\n');
        let opened = |quote: u8| {
            let opens = |two: &&[u8]| [separator, b'\n'].contains(&two[0]) && two[1] == quote;
            start.windows(2).filter(opens).count()
        };
        // To detect single-quoted fields, count closing quotes as well as opening quotes, because
        // an unquoted cell may also start with an apostrophe.
        let lines = start.split(|byte| *byte == b'\n');
        let cells = lines.flat_map(|line| line.split(|byte| *byte == separator));
        let closed = cells.filter(|cell| cell.trim_ascii_end().ends_with(b"'"));
        let has_single = opened(b'\'').min(closed.count()) > 2 * opened(b'"') + 1;
        Self {
            separator,
            quote: if has_single { b'\'' } else { b'"' },
            has_escapes: start.windows(3).any(is_escaped),
            line_end: if is_old { b'\r' } else { b'\n' },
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
    /// Lines that were read ahead in search of a closing quote and must be parsed again.
    ahead: VecDeque<Vec<u8>>,
    /// Number of lines consumed so far.
    lines: usize,
    /// Number of cells in the previous row.
    cells: usize,
    /// The 1-based line number of the first quoted field that appears to contain other table rows,
    /// which suggests a stray quote. It is 0 if there is no such field.
    doubtful: Arc<AtomicUsize>,
}

impl<R: BufRead> Records<R> {
    pub(super) fn new(input: R, dialect: Dialect, doubtful: Arc<AtomicUsize>) -> Self {
        let ahead = VecDeque::new();
        Self {
            input,
            dialect,
            ahead,
            lines: 0,
            cells: 0,
            doubtful,
        }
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
        let mut text = loop {
            match self.line()? {
                Some(line) if line.iter().all(|byte| b"\r\n".contains(byte)) => {}
                Some(line) => break line,
                None => return Ok(None),
            }
        };
        let (dialect, before) = (self.dialect, self.lines - 1);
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
                Some(close) => {
                    record.push_field(dialect.unquoted(&text[open + 1..close]).trim_ascii())
                }
                None => record.push_field(text[at..end].trim_ascii()),
            }
            if end == text.len() {
                break;
            }
            at = end + 1;
        }
        self.cells = record.len();
        Ok(Some((before, record)))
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
        let max_rows = match self.dialect.separator {
            b'\t' => TABBED_ROWS_WITHIN,
            _ => ROWS_WITHIN,
        };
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
            self.lines -= more.len();
            more.into_iter()
                .rev()
                .for_each(|line| self.ahead.push_front(line));
            return Ok(None);
        }
        if within >= DOUBTFUL_ROWS {
            let line = self.lines - more.len();
            let _ = self
                .doubtful
                .compare_exchange(0, line, Ordering::Relaxed, Ordering::Relaxed);
        }
        Ok(found)
    }
}

impl<R: BufRead> Iterator for Records<R> {
    type Item = Result<(usize, ByteRecord)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.record().transpose()
    }
}
