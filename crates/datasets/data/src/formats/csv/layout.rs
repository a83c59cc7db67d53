//! Detects a table's separator and header row. If the first row looks like data, the table has no
//! header, and the columns are named by position.

use std::{borrow::Cow, cmp::Reverse, collections::HashSet};

use csv::{ByteRecord, StringRecord};
use tina_reward::task::word_count;

use super::{
    HEADER_SEARCH_ROWS, SEPARATORS,
    records::{Dialect, Quoting, Records, trimmed},
};
use crate::{
    ReaderOptions, Repairs,
    formats::{
        field_names::{is_known, is_question},
        headings::{names_below_headings, unique_names},
        preamble,
        reading::FileReading,
    },
    looks::{is_address, is_date, mostly, recur},
    rows::place_name,
};

/// Number of rows that are examined to detect a table's separator and header.
const SAMPLE: usize = 100;
/// Minimum number of rows after the first row that are needed to decide whether the first row is a
/// header.
const MIN_ROWS: usize = 3;
/// Minimum number of rows that must split into equally many cells before the agreement is trusted
/// not to be a coincidence.
const MIN_CONSISTENT_ROWS: usize = 10;
/// Minimum number of words for a cell to count as a sentence.
const SENTENCE: usize = 6;
/// A column's name has fewer words than this.
const MAX_NAME_WORDS: usize = 5;

/// The layout of a table, detected from the start of the file.
pub(super) struct TableLayout {
    pub(super) dialect: Dialect,
    /// The header as it is written.
    pub(super) names: StringRecord,
    /// The field of each column. A column with an empty one is left out.
    pub(super) fields: StringRecord,
    /// Index of the table's first row, after any title.
    pub(super) first: usize,
    /// Index of the first row below the header.
    pub(super) first_data: usize,
    /// Number of rows from there on that seem to explain the columns.
    pub(super) explanations: usize,
    /// Whether the header has a space after each separator, which is then no part of any cell.
    pub(super) is_padded: bool,
    /// Number of lines before the table.
    pub(super) above: usize,
    /// Number of lines before a row with several cells that is taken for part of the title.
    pub(super) skipped: Option<usize>,
    /// Whether the table's first row has group headings, and the names are in the second.
    pub(super) has_headings: bool,
    /// Whether a row may have more cells than the first one. Only a tab is safe to take for a
    /// further separator, because text rarely contains one.
    is_ragged: bool,
}

/// The start of a table, parsed with one candidate separator.
struct CandidateSplit {
    dialect: Dialect,
    /// The records with their cells trimmed.
    records: Vec<(usize, ByteRecord)>,
    /// Whether the first row has a space after each separator.
    is_padded: bool,
    /// Index of the first row that has several cells or a known question column name. This skips
    /// titles, which have one cell.
    first: Option<usize>,
    /// Number of lines before a row with several cells that `first` is below.
    skipped: Option<usize>,
    /// Number of non-empty cells in the first row.
    cells: usize,
    /// Whether most rows have as many cells as the first row.
    is_even: bool,
}

impl TableLayout {
    /// Returns whether some separator splits most lines into the same number of cells.
    pub(super) fn is_even(start: &[u8], options: &'static ReaderOptions) -> bool {
        let how = FileReading::new(options, Repairs::ALL);
        let mut splits = SEPARATORS
            .iter()
            .map(|separator| CandidateSplit::by(start, *separator, &how));
        splits.any(|split| split.is_even && split.records.len() >= MIN_CONSISTENT_ROWS)
    }

    /// Detects the layout. If several separators fit equally well, the first one wins.
    pub(super) fn detect(start: &[u8], separators: &[u8], how: &FileReading) -> Self {
        let options = how.options;
        let splits = separators
            .iter()
            .rev()
            .map(|separator| CandidateSplit::by(start, *separator, how));
        let best = splits.max_by_key(|split| {
            // A valid table of one column isn't split because some of its texts have a semicolon.
            let is_one_column = options.verbatim
                && split.dialect.separator == separators[0]
                && split.dialect.quoting == Quoting::Standard { columns: 1 };
            let first = split.first.or(is_one_column.then_some(0)).map(Reverse);
            // Text has many commas, so a file that is known to have tabs is split at those.
            let is_expected = options.more_table_layouts
                && separators[0] == b'\t'
                && split.dialect.separator == b'\t'
                && (split.first.is_some() || !is_one_column);
            let header = options.table_preambles.then(|| split.header_fit());
            (split.is_even, header, first, is_expected, split.cells)
        });
        let split = best.unwrap_or_else(|| CandidateSplit::by(start, SEPARATORS[0], how));
        let first = split.first.unwrap_or(0);
        let mut rows = split.records.into_iter().skip(first);
        let (above, names) = rows.next().unwrap_or_default();
        let names = names
            .iter()
            .map(|name| split.dialect.within_single_quotes(name).unwrap_or(name));
        let mut names = StringRecord::from_byte_record_lossy(names.collect());
        let rest = rows.map(|(_, row)| StringRecord::from_byte_record_lossy(row));
        let mut rest: Vec<StringRecord> = rest.collect();
        let mut has_headings = false;
        if options.csv_group_headings
            && let Some(lower) = below_headings(&names, &rest)
        {
            names = lower;
            rest.remove(0);
            has_headings = true;
        }
        let lacks_header =
            options.headerless_tables && split.first.is_some() && is_data(&names, &rest, options);
        if lacks_header {
            names = by_place(&names, &rest);
        }
        Self {
            dialect: split.dialect,
            fields: field_names(&names, &rest, options),
            names,
            first,
            first_data: first + usize::from(has_headings) + usize::from(!lacks_header),
            explanations: if lacks_header { 0 } else { explanations(&rest) },
            is_padded: split.is_padded && !lacks_header,
            skipped: split.skipped,
            has_headings,
            above,
            is_ragged: lacks_header
                && split.dialect.separator == b'\t'
                && options.more_table_layouts,
        }
    }

    /// Returns the fields of a row's cells.
    pub(super) fn names_for(&self, record: &ByteRecord) -> Cow<'_, StringRecord> {
        let mut names = Cow::Borrowed(&self.fields);
        if self.is_ragged && record.len() > names.len() {
            let further = (names.len()..record.len()).map(place_name);
            names.to_mut().extend(further);
        }
        names
    }
}

/// Returns a field for each column, except for the unnamed and empty ones that spreadsheets add.
fn field_names(
    header: &StringRecord,
    rows: &[StringRecord],
    options: &ReaderOptions,
) -> StringRecord {
    if !options.all_csv_columns {
        return header.clone();
    }
    let mut names = Vec::from_iter(header.iter().map(str::to_owned));
    let is_number = |row: &StringRecord| row.get(0).is_some_and(|cell| cell.parse::<u64>().is_ok());
    // pandas writes its index without a name. Under this one, `tina init` takes it for metadata.
    if header.get(0) == Some("") && mostly(rows, is_number) {
        "Unnamed: 0".clone_into(&mut names[0]);
    }

    let mut fields = unique_names(names);
    for (place, name) in header.iter().enumerate() {
        let is_blank = |row: &StringRecord| row.get(place).is_none_or(str::is_empty);
        if name.is_empty() && rows.iter().all(is_blank) {
            fields[place].clear();
        }
    }
    StringRecord::from(fields)
}

impl CandidateSplit {
    fn by(start: &[u8], separator: u8, how: &FileReading) -> Self {
        let dialect = Dialect::detect(start, separator, how.repairs);
        let written: Vec<(usize, ByteRecord)> =
            Records::new(start, dialect, FileReading::default())
                .take(HEADER_SEARCH_ROWS + SAMPLE)
                .filter_map(Result::ok)
                .collect();
        let records: Vec<(usize, ByteRecord)> = written
            .iter()
            .map(|(line, record)| (*line, trimmed(record)))
            .collect();
        let filled = |record: &ByteRecord| record.iter().filter(|cell| !cell.is_empty()).count();
        let is_name = |cell: &[u8]| std::str::from_utf8(cell).is_ok_and(is_question);
        let mut firsts = records.iter().take(HEADER_SEARCH_ROWS);
        let mut first = firsts.position(|(_, row)| filled(row) > 1 || row.iter().any(is_name));
        let mut skipped = None;
        let top = first.unwrap_or(0);
        if how.options.table_preambles
            && let Some(lower) = below_preamble(&written[top..])
        {
            let mut above = records[..top + lower].iter();
            skipped = above
                .find(|(_, row)| filled(row) > 1)
                .map(|(line, _)| *line);
            first = Some(top + lower);
        }

        let none = ByteRecord::new();
        let names = first.map_or(&none, |first| &records[first].1);
        let rest = first.map_or(&[][..], |first| &records[first + 1..]);
        let cells = filled(names);
        let is_like_first = |(_, row): &(usize, ByteRecord)| row.len() == names.len();
        let is_even = cells > 1 && !rest.is_empty() && mostly(rest, is_like_first);
        Self {
            dialect,
            first,
            skipped,
            cells,
            is_even,
            is_padded: first.is_some_and(|first| is_padded(&written[first].1)),
            records,
        }
    }

    /// A title with a comma and rows with decimal commas also split evenly at commas, but their header doesn't.
    fn header_fit(&self) -> HeaderFit {
        let (Some(first), true) = (self.first, self.is_even) else {
            return HeaderFit::default();
        };
        let header = &self.records[first].1;
        let mut next = self.records[first + 1..].iter().take(HEADER_SEARCH_ROWS);
        let mut names = header.iter().flat_map(std::str::from_utf8);
        HeaderFit {
            has_known_name: names.any(|name| is_known(name) && !name.ends_with(':')),
            splits_next_rows: next.all(|(_, row)| row.len() > 1),
        }
    }
}

/// How much the first row of a split looks like a header. The first field counts the most.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct HeaderFit {
    has_known_name: bool,
    splits_next_rows: bool,
}

fn below_preamble(records: &[(usize, ByteRecord)]) -> Option<usize> {
    let text = |cell| String::from_utf8_lossy(cell).into_owned();
    let rows = records
        .iter()
        .map(|(_, row)| row.iter().map(text).collect());
    let rows: Vec<Vec<String>> = rows.collect();
    preamble::header_below(&Vec::from_iter(rows.iter().map(Vec::as_slice)))
}

/// Returns whether a row's cells are unlike the numbers, dates or questions below them, and none is a value.
pub(crate) fn names_its_columns(row: &StringRecord, rest: &[StringRecord]) -> bool {
    let rest = Vec::from_iter(rest);
    let columns = filled_columns(row, &rest);
    let is_value = |column: &Column<'_>| {
        column.values.contains(&column.first)
            || is_one_of(column.first, &column.values) == Some(true)
    };
    rest.len() >= MIN_ROWS
        && columns.iter().any(Column::starts_with_name)
        && !columns.iter().any(is_value)
}

fn is_padded(row: &ByteRecord) -> bool {
    let mut later = row
        .iter()
        .skip(1)
        .filter(|cell| !cell.is_empty())
        .peekable();
    later.peek().is_some() && later.all(|cell| cell.starts_with(b" "))
}

fn below_headings(first: &StringRecord, rest: &[StringRecord]) -> Option<StringRecord> {
    let cells = |row: &StringRecord| row.iter().map(str::to_owned).collect();
    let rows: Vec<Vec<String>> = [first].into_iter().chain(rest).map(cells).collect();
    let rows: Vec<&[String]> = rows.iter().map(Vec::as_slice).collect();
    names_below_headings(&rows).map(StringRecord::from)
}

/// Returns whether the first row is data rather than a header. It is data if some cell looks like
/// the other values in its column and no cell looks like a column name.
fn is_data(first: &StringRecord, rest: &[StringRecord], options: &ReaderOptions) -> bool {
    // Concatenated files repeat the header.
    let rest: Vec<&StringRecord> = rest.iter().filter(|row| *row != first).collect();
    if rest.len() < MIN_ROWS {
        return false;
    }

    // A column may be named after one of its labels, but then the other names stand out.
    let columns = filled_columns(first, &rest);
    let labels = columns
        .iter()
        .filter(|column| is_label(column.first, &column.values))
        .count();
    let outliers = columns.iter().filter(|column| column.first_stands_out());
    if labels > 0 && (!options.more_table_layouts || labels >= outliers.count()) {
        return true;
    }

    if has_column_numbers(first) || columns.iter().any(Column::starts_with_name) {
        return false;
    }
    columns
        .iter()
        .any(|column| column.starts_with_value(options))
}

/// A column's first cell, which may be its name, and the filled cells below it.
struct Column<'a> {
    first: &'a str,
    values: Vec<&'a str>,
}

impl Column<'_> {
    fn first_stands_out(&self) -> bool {
        is_label(self.values[0], &self.values) && !self.values.contains(&self.first)
            || is_one_of(self.first, &self.values) == Some(false)
    }

    fn starts_with_name(&self) -> bool {
        is_known(self.first) || is_one_of(self.first, &self.values) == Some(false)
    }

    fn starts_with_value(&self, options: &ReaderOptions) -> bool {
        is_one_of(self.first, &self.values) == Some(true)
            || options.more_table_layouts && is_as_long(self.first, &self.values)
    }
}

fn filled_columns<'a>(first_row: &'a StringRecord, rest: &[&'a StringRecord]) -> Vec<Column<'a>> {
    let mut columns = Vec::new();
    for (index, first) in first_row.iter().enumerate() {
        let mut values: Vec<&str> = rest.iter().filter_map(|row| row.get(index)).collect();
        values.retain(|value| !value.is_empty());
        if !first.is_empty() && !values.is_empty() {
            columns.push(Column { first, values });
        }
    }
    columns
}

/// pandas writes `0,1,2` as the header of unnamed columns.
fn has_column_numbers(row: &StringRecord) -> bool {
    row.iter()
        .enumerate()
        .all(|(index, cell)| cell == index.to_string() || cell == (index + 1).to_string())
}

/// Returns whether `text` is too long for a column's name, and about as long as the column's values.
/// A survey's column is named by its question, which may be that long too.
fn is_as_long(text: &str, values: &[&str]) -> bool {
    let words = word_count(text);
    let is_similar = |value: &&str| (words / 4..=4 * words).contains(&word_count(value));
    // Chinese names of columns have up to five characters, which count as two words.
    let is_long = words >= MAX_NAME_WORDS || words > 2 && !text.contains(' ');
    is_long && !text.ends_with(['?', ':']) && mostly(values, is_similar)
}

/// Returns whether the column holds class labels and `text` is one of them.
fn is_label(text: &str, values: &[&str]) -> bool {
    let labels: HashSet<&&str> = values.iter().collect();
    labels.contains(&text) && labels.len() > 1 && recur(labels.len(), values.len())
}

/// Returns whether `text` has the same type (number, date, address, question or sentence) as the
/// column's values, or `None` if that can't be determined.
fn is_one_of(text: &str, values: &[&str]) -> Option<bool> {
    let is_number = |text: &str| text.parse::<f64>().is_ok();
    let asks = |text: &str| text.ends_with(['?', '？', '؟']);
    let is_sentence =
        |text: &str| text.ends_with(['.', '!']) && text.split_whitespace().count() >= SENTENCE;
    // A column's name has no full stop, so even a short sentence among sentences is a value.
    let has_full_stop = |text: &str| text.ends_with(['.', '!', '。', '！']);
    let is_short_sentence =
        has_full_stop(text) && mostly(values, |value| has_full_stop(value) || asks(value));
    let kinds: [&dyn Fn(&str) -> bool; 4] = [&is_number, &is_date, &is_address, &asks];
    match kinds.iter().find(|is| mostly(values, |value| is(value))) {
        Some(is) => Some(is(text)),
        None if is_short_sentence => Some(true),
        None => (is_sentence(text)
            && mostly(values, |value| value.split_whitespace().count() >= SENTENCE))
        .then_some(true),
    }
}

/// Names the columns of a headerless table `column_1`, `column_2` and so on. Tables in MMLU's
/// layout get the names `question`, `A`, `B`, …, `answer` instead.
fn by_place(first: &StringRecord, rest: &[StringRecord]) -> StringRecord {
    let count = first.len();
    let letters: Vec<String> = ('A'..='J')
        .map(String::from)
        .take(count.saturating_sub(2))
        .collect();
    let is_letter = |row: &StringRecord| {
        row.get(count - 1)
            .is_some_and(|cell| letters.iter().any(|own| own == cell))
    };
    if letters.len() > 1 && mostly(rest, is_letter) {
        let names = ["question"]
            .into_iter()
            .chain(letters.iter().map(String::as_str));
        return names.chain(["answer"]).collect();
    }
    (0..count).map(place_name).collect::<Vec<_>>().into()
}

/// Counts the extra header rows that Qualtrics and SurveyMonkey write below the column names.
fn explanations(rest: &[StringRecord]) -> usize {
    let is_import = |row: &StringRecord| row.iter().any(|cell| cell.starts_with("{\"ImportId\""));
    let is_kind = |cell: &str| ["Response", "Open-Ended Response"].contains(&cell);
    let are_kinds = |row: &&StringRecord| row.get(0) == Some("") && row.iter().any(is_kind);
    match rest.iter().take(2).position(is_import) {
        Some(at) => at + 1,
        None => usize::from(rest.first().is_some_and(|row| are_kinds(&row))),
    }
}
