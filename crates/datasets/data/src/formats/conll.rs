//! Reads CoNLL files, which have one token and its BIO tag on each line, and a blank line after
//! each sentence.

use std::io::BufRead as _;

use super::{
    error::MalformedRow,
    text::{Text, checked},
};
use crate::{
    DataError,
    rows::{RawRow, Row, Rows},
};

pub(crate) const EXTENSIONS: [&str; 5] = ["conll", "iob", "iob2", "bio", "conllu"];

/// Number of lines that are examined to detect the format and its columns.
const SAMPLE: usize = 2000;
/// Detection by content tolerates one malformed line in this many. The reader then reports it.
const LINES_PER_ERROR: usize = 50;

/// The columns of a token's line.
#[derive(Clone)]
struct Columns {
    count: usize,
    token: usize,
    /// The columns with tags, starting with the one that most likely has the named entities.
    tags: Vec<usize>,
    /// Whether tags are bare types, such as `PER`, as in the IO scheme.
    has_bare_tags: bool,
}

impl Columns {
    /// Chooses the layout that fits most lines.
    fn detect(sentences: &[Vec<&str>]) -> Option<Self> {
        let mut lines: Vec<Vec<&str>> =
            sentences.iter().flatten().map(|line| cells(line)).collect();
        let mut counts: Vec<usize> = lines.iter().map(Vec::len).collect();
        counts.sort_unstable();
        let count = *counts.get(counts.len() / 2)?;
        lines.retain(|cells| cells.len() == count);

        let mut tags: Vec<usize> = (0..count)
            .filter(|column| share(&lines, *column, is_tag) >= 0.5)
            .collect();
        tags.sort_by_key(|column| tag_priority(&lines, *column));
        let first = *tags.first()?;

        let token = (0..count)
            .find(|column| !tags.contains(column) && share(&lines, *column, is_integer) < 0.9)?;
        let has_bare_tags = count_cells(&lines, first, |tag| tag != "O" && is_tag(tag)) == 0;
        Some(Self {
            count,
            token,
            has_bare_tags,
            tags,
        })
    }

    /// Returns the token and its tags, or `None` if the line doesn't have this layout.
    fn parse<'a>(&self, line: &'a str) -> Option<(&'a str, Vec<&'a str>)> {
        let cells = cells(line);
        // A comment such as `# text = Plan B` may happen to end with a tag.
        let is_metadata = line.starts_with("# ") && line.contains(" = ");
        if cells.len() != self.count || is_metadata {
            return None;
        }
        let tags: Vec<&str> = self.tags.iter().map(|at| tag_in(cells[*at])).collect();
        let is_bare = self.has_bare_tags && !is_comment(line);
        (is_tag(tags[0]) || is_bare).then_some((cells[self.token], tags))
    }
}

/// Sorts the main column of entity tags first. CoNLL-2003 also has a column of phrases, and GermEval
/// a sparse one of nested entities.
fn tag_priority(lines: &[Vec<&str>], column: usize) -> impl Ord + use<> {
    let has_phrases = count_cells(lines, column, |tag| tag == "B-NP") > 0;
    let outside = count_cells(lines, column, |tag| tag == "O");
    (has_phrases, outside)
}

fn count_cells(lines: &[Vec<&str>], column: usize, test: fn(&str) -> bool) -> usize {
    lines
        .iter()
        .filter(|cells| test(tag_in(cells[column])))
        .count()
}

fn share(lines: &[Vec<&str>], column: usize, test: fn(&str) -> bool) -> f64 {
    count_cells(lines, column, test) as f64 / lines.len() as f64
}

fn is_integer(cell: &str) -> bool {
    cell.parse::<usize>().is_ok()
}

/// Returns the tag among the attributes in CoNLL-U's last column, such as `name=B-PER|SpaceAfter=No`.
/// Any other cell is returned unchanged.
fn tag_in(cell: &str) -> &str {
    let mut values = cell
        .split('|')
        .filter_map(|part| Some(part.split_once('=')?.1));
    values.find(|value| is_tag(value)).unwrap_or(cell)
}

fn cells(line: &str) -> Vec<&str> {
    if line.trim_ascii().contains('\t') {
        return line.trim_ascii().split('\t').map(str::trim_ascii).collect();
    }
    line.split_ascii_whitespace().collect()
}

/// Returns whether the text is a tag of the BIO, BIOES or BILOU scheme.
pub(crate) fn is_tag(text: &str) -> bool {
    match text.split_once(['-', '_']) {
        Some((position, class)) => {
            ["B", "I", "M", "E", "S", "L", "U"].contains(&position) && !class.is_empty()
        }
        None => ["O", "B", "I", "E", "S"].contains(&text),
    }
}

fn ends_sentence(line: &str) -> bool {
    line.trim().is_empty() || line.starts_with("-DOCSTART-")
}

/// Returns whether the line starts like a comment. The line of the token `#` does too, so the
/// reader tries to parse a line first.
fn is_comment(line: &str) -> bool {
    line.split_ascii_whitespace().next() == Some("#")
}

/// Returns the sentences at the start of a file as lists of lines, without comments.
fn sample(start: &[u8]) -> Vec<Vec<&str>> {
    let lines = start.split(|byte| *byte == b'\n').take(SAMPLE);
    let lines = lines.filter_map(|line| std::str::from_utf8(line).ok());
    let lines: Vec<&str> = lines
        .filter(|line| !is_comment(line) && !is_multiword(line))
        .collect();
    let sentences = lines.split(|line| ends_sentence(line));
    sentences
        .filter(|lines| !lines.is_empty())
        .map(<[&str]>::to_vec)
        .collect()
}

/// Returns whether the line is a word of CoNLL-U, such as `1-2 im`, whose tokens follow it.
fn is_multiword(line: &str) -> bool {
    let range = line
        .split_once('\t')
        .and_then(|(first, _)| first.split_once('-'));
    let is_range =
        range.is_some_and(|(from, to)| from.parse::<u16>().is_ok() && to.parse::<u16>().is_ok());
    is_range && line.contains("\t_")
}

/// Returns whether the text is clearly CoNLL, for files whose extension doesn't say so.
pub(crate) fn is_in(start: &[u8]) -> bool {
    let sentences = sample(start);
    let lines = sentences.concat();
    // A table has no blank lines, or one after every row.
    if sentences.len() < 2 || lines.len() < 2 * sentences.len() {
        return false;
    }
    let Some(columns) = Columns::detect(&sentences) else {
        return false;
    };
    let tagged = lines.iter().filter_map(|line| columns.parse(line));
    let words = tagged.filter(|(token, _)| !token.contains(' '));
    let tags: Vec<&str> = words.map(|(_, tags)| tags[0]).collect();
    let has_header = columns.parse(lines[0]).is_none();
    !has_header
        && LINES_PER_ERROR * (lines.len() - tags.len()) <= lines.len()
        && tags.contains(&"O")
        && tags.iter().any(|tag| tag.len() > 2)
}

/// Reads each sentence as a row with the fields `tokens` and `ner_tags`. Further tags are named after
/// their column, as `tags_3`. A row has the number of the line with its first token.
pub(crate) fn rows(mut input: Text, name: &str) -> Result<Rows, DataError> {
    let start = input.fill_buf();
    let sentences = sample(start.map_err(|error| DataError::unreadable(name, error))?);
    let Some(columns) = Columns::detect(&sentences) else {
        return Err(DataError::source(
            name,
            "no BIO tags were found: write one token on each line, with a tag such as O, B-PER or \
             I-PER in one of the columns",
        ));
    };
    let name = name.to_owned();
    let mut lines = (1..).zip(input.split(b'\n'));
    Ok(Box::new(std::iter::from_fn(move || {
        let mut sentence = Sentence::default();
        for (number, line) in lines.by_ref() {
            let line = match line {
                Ok(line) => line,
                Err(error) => return Some(Err(DataError::unreadable(&name, error))),
            };
            match checked(&line) {
                Ok(line) if !ends_sentence(line) => sentence.add(number, line, &columns),
                Ok(_) if sentence.first_line.is_some() => break,
                Ok(_) => {}
                Err(error) => sentence.fail(number, error),
            }
        }
        sentence.into_row(&columns).map(Ok)
    })))
}

#[derive(Default)]
struct Sentence {
    first_line: Option<usize>,
    tokens: Vec<String>,
    /// The tags of each token, one for each column of tags.
    tags: Vec<Vec<String>>,
    /// The value of a comment such as `# intent = play_music`.
    intent: Option<String>,
    /// The first malformed line makes the whole sentence a bad row.
    error: Option<MalformedRow>,
}

impl Sentence {
    fn add(&mut self, number: usize, line: &str, columns: &Columns) {
        if let Some((token, tags)) = columns.parse(line) {
            self.first_line.get_or_insert(number);
            self.tokens.push(token.to_owned());
            self.tags
                .push(tags.into_iter().map(str::to_owned).collect());
        } else if let Some(intent) = line.strip_prefix("# intent") {
            self.intent = Some(intent.trim_matches([' ', '=', ':', '\r']).to_owned());
        } else if !is_comment(line) && !is_multiword(line) {
            let error = MalformedRow::NoTag {
                columns: columns.count,
                tag_column: columns.tags[0] + 1,
            };
            self.fail(number, error);
        }
    }

    fn fail(&mut self, number: usize, error: MalformedRow) {
        self.first_line.get_or_insert(number);
        self.error.get_or_insert_with(|| MalformedRow::InLine {
            number,
            source: Box::new(error),
        });
    }

    fn into_row(self, columns: &Columns) -> Option<RawRow> {
        let number = self.first_line?;
        if let Some(error) = self.error {
            return Some(RawRow::ready(number, Err(error)));
        }
        let mut row = Row::from_iter([("tokens".to_owned(), self.tokens.into())]);
        for (layer, column) in columns.tags.iter().enumerate() {
            let name = match layer {
                0 => "ner_tags".to_owned(),
                _ => format!("tags_{}", column + 1),
            };
            row.insert(name, self.tags.iter().map(|tags| &*tags[layer]).collect());
        }
        row.extend(
            self.intent
                .map(|intent| ("intent".to_owned(), intent.into())),
        );
        Some(RawRow::ready(number, Ok(row)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{ReaderOptions, SourceFile, formats::reading::FileReading};

    type Read = Vec<(usize, Result<Value, String>)>;

    fn read_as(name: &str, text: &str, options: &'static ReaderOptions) -> Result<Read, DataError> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        let rows = SourceFile::Local(path)
            .rows_as(&[], &FileReading::new(options, options.repairs(&[])))?;
        let rows = rows.map(|row| row.unwrap().parse());
        Ok(rows
            .map(|(line, row)| {
                (
                    line,
                    row.map(Value::Object).map_err(|error| error.to_string()),
                )
            })
            .collect())
    }

    fn read(name: &str, text: &str) -> Result<Read, DataError> {
        read_as(name, text, &ReaderOptions::DEFAULT)
    }

    #[test]
    fn each_sentence_is_a_row() {
        let first =
            json!({"tokens": ["Orla", "is", "#", "1"], "ner_tags": ["B-PER", "O", "O", "O"]});
        let second = json!({"tokens": ["In", "Bern"], "ner_tags": ["O", "S-LOC"]});
        for text in [
            "# id = 1\n\nOrla B-PER\nis O\n# O\n1 O\n\nIn O\nBern S-LOC",
            "\r\n# a note\r\nOrla\tB-PER\r\nis\tO\r\n#\tO\r\n1\tO\r\n\t\r\nIn\tO\r\nBern\tS-LOC\r\n",
            "-DOCSTART- -X- O\n\nOrla N B-PER\nis V O\n# # O\n1 C O\n\nIn P O\nBern N S-LOC\n\n\n",
            "\n\nB-PER\tOrla\nO\tis\nO\t#\nO\t1\n\nO\tIn\nS-LOC\tBern\n",
        ] {
            for name in ["a.conll", "a.IOB2", "a.txt", "a.tsv", "eng.train", "train"] {
                let expected = [(3, Ok(first.clone())), (8, Ok(second.clone()))];
                assert_eq!(read(name, text).unwrap(), expected, "{name}: {text}");
            }
        }
    }

    #[test]
    fn tokens_and_tags_are_found_in_any_column() {
        for (text, tag) in [
            ("1\tIn\tO\t-\n2\tBern\tB-LOC\t-\n", "B-LOC"),
            (
                "1-2\tInBern\t_\n1\tIn\tname=O\n2\tBern\tSpaceAfter=No|name=B-LOC\n",
                "B-LOC",
            ),
            ("In B-PP O\nBern B-NP B_LOC\n", "B_LOC"),
            ("In\tO\nBern\tLOC\n", "LOC"),
        ] {
            let rows = read("a.txt", &format!("{text}\n{text}")).unwrap();
            let row = rows[0].1.as_ref().unwrap();
            assert_eq!(row["tokens"], json!(["In", "Bern"]), "{text}");
            assert_eq!(row["ner_tags"], json!(["O", tag]), "{text}");
        }
        let rows = read(
            "a.conll",
            "# intent = go\nIn O B-x\nBern B-LOC I-x\nnow B-T O\nso B-T O",
        )
        .unwrap();
        let row = rows[0].1.as_ref().unwrap();
        assert_eq!(
            (&row["intent"], &row["tags_3"][0]),
            (&json!("go"), &json!("B-x"))
        );
    }

    #[test]
    fn tables_stay_tables() {
        for text in [
            "a\tO\nb\tB-X\nc\tO\nd\tO\n",
            "a\tO\n\nb\tB-X\n\nc\tO\n",
            "word\ttag\na\tO\n\nb\tB-X\nc\tO\n",
            "Ann\tO\nBob\tB\n\nCy\tO\nDi\tB\n",
            "so dull\tO\nloved it\tB-X\n\nnot bad\tO\nvery good\tO\n",
        ] {
            assert!(!is_in(text.as_bytes()), "{text}");
        }
        let text = "a\tO\nb\tB-X\n\nc\tO\nd\tO\n";
        assert_eq!(read("a.tsv", text).unwrap().len(), 2);
        assert_eq!(
            read_as(
                "a.tsv",
                text,
                crate::options::without!(csv_layouts, more_table_layouts)
            )
            .unwrap()
            .len(),
            3
        );
    }

    #[test]
    fn errors_name_the_line_or_the_format() {
        let rows = read("a.bio", "In O\nNew York B-LOC\n\nHi O\nyou O\n").unwrap();
        assert!(
            rows[0]
                .1
                .as_ref()
                .unwrap_err()
                .starts_with("line 2: write 2 columns")
        );
        assert!(rows[1].1.is_ok());
        let error = |text| read("a.conll", text).unwrap_err().to_string();
        assert!(
            error("# text = Hi\n1\tHi\thi\tINTJ\t_\t_\t0\troot\t_\t_\n").contains("no BIO tags")
        );
        assert!(error("The DET\ncat NOUN\n").contains("no BIO tags"));
        assert!(error("").contains("no BIO tags"));
    }
}
