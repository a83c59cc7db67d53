//! Reads CSV and TSV files. `records` splits the text into cells, by the rules of `standard` if it
//! keeps to them, and `layout` finds the header row.

mod layout;
mod plain;
mod records;
mod standard;

use std::io::BufRead as _;

use csv::{ByteRecord, StringRecord};
use serde_json::Value;
use tina_config::Repair;

pub(super) use self::layout::names_its_columns;
use self::{
    layout::TableLayout,
    records::{Records, trimmed},
};
use super::{
    cell_repairs::{check_spaces, repair_missing_values},
    error::MalformedRow,
    file_names::extension,
    headings,
    reading::FileReading,
    text::{Text, checked},
    token_rows,
};
use crate::{
    DataError,
    rows::{RawRow, Row, Rows, place_name},
};

/// Candidate column separators, in order of preference. Excel writes semicolons in locales with a
/// decimal comma.
pub(crate) const SEPARATORS: [u8; 4] = *b",;\t|";

/// Number of leading rows that are searched for the header.
pub(crate) const HEADER_SEARCH_ROWS: usize = 10;

/// Reads a table row by row and skips empty rows. Rows are numbered from 1 as in a spreadsheet,
/// including any lines above the header. `name` is used in error messages.
pub(crate) fn rows(mut input: Text, name: &str, how: &FileReading) -> Result<Rows, DataError> {
    if !how.options.csv_layouts {
        return plain::rows(input, name, how);
    }

    let file = name.to_owned();
    let unreadable = move |error| DataError::unreadable(&file, error);
    let start = input.fill_buf().map_err(&unreadable)?;
    let (separators, skipped) = match named_separator(start) {
        Some((separator, length)) => (vec![separator], length),
        None if ["tsv", "tab"].contains(&&*extension(name.as_ref())) || is_tabbed(start) => {
            (vec![b'\t', b',', b';', b'|'], 0)
        }
        None => (SEPARATORS.to_vec(), 0),
    };
    let layout = TableLayout::detect(&start[skipped..], &separators, how);
    input.consume(skipped);
    if layout.has_headings {
        how.warn(headings::warning(layout.above + 2, layout.above + 1));
    } else if let Some(skipped) = layout.skipped {
        how.warn(headings::warning(layout.above + 1, skipped + 1));
    }
    if how.options.all_csv_columns {
        for warning in headings::renamed_warnings(&layout.names, &layout.fields) {
            how.warn(warning);
        }
    }
    let records = Records::new(input, layout.dialect, how.clone());
    let records = records.enumerate().skip(layout.first_data);
    let reading = how.clone();
    let rows = Box::new(records.filter_map(move |(index, record)| match record {
        Ok((_, record)) => data_row(&record, index, &layout, &reading).map(Ok),
        Err(error) => Some(Err(unreadable(error))),
    }));
    if how.options.more_table_layouts {
        return token_rows::rows(rows);
    }
    Ok(rows)
}

/// Converts the record with this index. Returns `None` if it has no data.
fn data_row(
    written: &ByteRecord,
    index: usize,
    layout: &TableLayout,
    how: &FileReading,
) -> Option<RawRow> {
    let number = layout.above + index - layout.first + 1;
    let record = trimmed(written);
    let is_fence =
        is_nothing(&record) && (record.len() < layout.names.len() || !how.options.verbatim);
    let is_markdown_rule =
        layout.dialect.separator == b'|' && index == layout.first_data && is_rule(&record);
    if record.iter().all(<[u8]>::is_empty) || is_fence || is_markdown_rule {
        return None;
    }
    // Concatenated files repeat the header.
    let is_header = index < layout.first_data + layout.explanations
        || *layout.names.as_byte_record() == record
        || is_rule(&record);
    if is_header && how.may_repair(Repair::ExtraHeaders, number) {
        return None;
    }

    let is_single_quoted = |cell| layout.dialect.within_single_quotes(cell).is_some();
    if record.iter().any(is_single_quoted) {
        how.suspect(Repair::Quotes, number);
    }
    let trims = layout.is_padded || how.repairs.has(Repair::Spaces);
    let record = if trims { &record } else { written };
    let row = row(&layout.names_for(record), record, number, how);
    Some(RawRow::ready(number, row))
}

/// Returns whether a file looks like CSV or TSV, for files whose extension doesn't say so. The text
/// must not be JSON, and either every line contains a tab or most lines have the same number of
/// cells.
pub(crate) fn is_table(start: &[u8], how: &FileReading) -> bool {
    let mut lines = start.split(|byte| *byte == b'\n').take(HEADER_SEARCH_ROWS);
    let is_json = |line: &[u8]| matches!(line.trim_ascii().first(), Some(b'{' | b'['));
    !lines.any(is_json) && (is_tabbed(start) || TableLayout::is_even(start, how.options))
}

/// Returns whether every non-empty line contains a tab.
fn is_tabbed(start: &[u8]) -> bool {
    let whole = start.iter().rposition(|byte| *byte == b'\n');
    let lines = start[..whole.unwrap_or(start.len())].split(|byte| *byte == b'\n');
    let mut lines = lines
        .filter(|line| !line.trim_ascii().is_empty())
        .peekable();
    lines.peek().is_some() && lines.all(|line| line.contains(&b'\t'))
}

/// Parses Excel's `sep=;` line, and returns the separator and the length of the line.
pub(crate) fn named_separator(start: &[u8]) -> Option<(u8, usize)> {
    let line = start.split_inclusive(|byte| *byte == b'\n').next()?;
    let rest = line.trim_ascii_end().strip_prefix(b"sep=")?;
    Some((*rest.first()?, line.len()))
}

/// Returns whether a CSV row has no data. A Markdown code fence also counts as empty, because
/// tables that are pasted from a chatbot often end with one.
pub(crate) fn is_nothing(record: &ByteRecord) -> bool {
    record.iter().all(|cell| cell.is_empty() || cell == b"```")
}

/// Returns whether a row is like the line below the header of a Markdown table.
fn is_rule(record: &ByteRecord) -> bool {
    record.iter().flatten().all(|byte| b"-:".contains(byte))
}

fn row(
    header: &StringRecord,
    record: &ByteRecord,
    number: usize,
    how: &FileReading,
) -> Result<Row, MalformedRow> {
    let is_beyond = record
        .iter()
        .skip(header.len())
        .any(|cell| !cell.trim_ascii().is_empty());
    if is_beyond {
        return Err(MalformedRow::TooManyColumns {
            columns: record.len(),
            header: header.len(),
        });
    }
    let mut row = Row::with_capacity(header.len());
    for (place, (name, cell)) in header.iter().zip(record).enumerate() {
        if !name.is_empty() && !row.contains_key(name) {
            row.insert(name.to_owned(), checked(cell)?.into());
        } else if how.options.all_csv_columns && !cell.trim_ascii().is_empty() {
            // The column was empty in the rows from which the layout was detected.
            row.entry(place_name(place))
                .or_insert(checked(cell)?.into());
        }
    }
    check_spaces(row.values().filter_map(Value::as_str), number, how);
    repair_missing_values(&mut row, number, how);
    Ok(row)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ReaderOptions, formats::text::utf8};

    type Read = Vec<(usize, Result<String, String>)>;

    fn read_as(text: &str, options: &'static ReaderOptions) -> Read {
        read_repaired(text, options, &[])
    }

    fn read_repaired(text: &str, options: &'static ReaderOptions, repairs: &[Repair]) -> Read {
        let input = utf8(std::io::Cursor::new(text.to_owned().into_bytes())).unwrap();
        let how = FileReading::new(options, options.repairs(repairs));
        let rows = rows(input, "p.csv", &how).unwrap();
        rows.map(|row| {
            let (line, row) = row.unwrap().parse();
            let row = row.map_err(|error| error.to_string());
            (line, row.map(|row| Value::Object(row).to_string()))
        })
        .collect()
    }

    #[test]
    fn group_headings_above_the_header_are_skipped() {
        let text = "Details,,Values,\nid,question,answer,added\n1,What is 1 + 30?,31,2026-03-11\n";
        let row = r#"{"id":"1","question":"What is 1 + 30?","answer":"31","added":"2026-03-11"}"#;
        assert_eq!(
            read_as(text, &ReaderOptions::DEFAULT),
            [(3, Ok(row.to_owned()))]
        );
        assert_eq!(
            read_as(
                text,
                crate::options::without!(csv_group_headings, table_preambles)
            )
            .len(),
            2
        );
        // pandas leaves the name of the index empty.
        assert_eq!(
            cells(",text,label\n0,Hello,question\n")[0],
            ["Unnamed: 0", "text", "label"]
        );
    }

    #[test]
    fn no_title_becomes_a_header() {
        let questions = |separator: &str, decimals: &str| {
            let row = |n| {
                format!(
                    "{n}{separator}What is {n} + 1?{separator}{}{decimals}\n",
                    n + 1
                )
            };
            (1..30).map(row).collect::<String>()
        };
        let (commas, semicolons) = (questions(",", ""), questions(";", ",5"));
        for title in [
            "Word problems,,\nAuthor:,A. Teacher,\n,,\n",
            "Word problems, week 3\n",
            "Word problems, week 3, class 4b\n",
            "Task:,Addition\nDate:,2024-03-01\n\n",
            "Name,Quiz 1,\nTeacher,A. Teacher,\n",
            "# Exported on Monday, 4 March, by Ada\n",
            &"A remark\n".repeat(15),
        ] {
            for names in [["id", "question", "answer"], ["Nr", "Frage", "Antwort"]] {
                for (separator, rows) in [(",", &commas), (";", &semicolons)] {
                    let text = format!("{title}{}\n{rows}", names.join(separator));
                    let cells = cells(&text);
                    assert_eq!(cells[0], names, "{text}");
                    assert_eq!(
                        (cells.len(), &*cells[1][1]),
                        (30, "What is 1 + 1?"),
                        "{text}"
                    );
                }
            }
        }

        let text = format!("Author:,A. Teacher,\n,,\nid,question,answer\n{commas}");
        assert_eq!(read_as(&text, &ReaderOptions::DEFAULT)[0].0, 4);
        assert_eq!(
            read_as(
                &text,
                crate::options::without!(all_csv_columns, table_preambles)
            )[0]
            .0,
            3
        );
    }

    #[test]
    fn no_row_becomes_a_header() {
        for text in [
            "word,synonym\nanswer,response\nbig,large\ntiny,small\nquick,fast\n",
            "Wort,Art,\nHaus,Nomen,house\nrot,Adjektiv,red\ngehen,Verb,go\nFrage,Nomen,query\n",
            "field,type\nquestion,text\nage,number\nname,text\ncity,text\n",
            "question,level,\nWhy?,hard,so\nHow?,1,thus\nWho?,2,me\nWhen?,3,now\n",
        ] {
            assert_eq!(cells(text).len(), 5, "{text}");
        }
    }

    #[test]
    fn a_doubt_about_the_header_is_reported() {
        let text = "Author:,A. Teacher,\nquestion,answer,answer\nWhy?,so,thus\n";
        let how = FileReading::default();
        let input = utf8(std::io::Cursor::new(text)).unwrap();
        assert_eq!(rows(input, "p.csv", &how).unwrap().count(), 1);
        let warnings = how.take_warnings();
        assert!(warnings[0].starts_with("row 2 is read as the header, and row 1 isn't"));
        assert!(warnings[1].contains("column 3 is read as \"answer_2\""));
    }

    #[test]
    fn no_column_is_lost_to_its_name() {
        for (header, names) in [
            ("text,text,label", "text text_2 label"),
            ("text,,label", "text column_2 label"),
            (",text,label", "column_1 text label"),
            ("text,label,", "text label column_3"),
            ("text,text,text_2", "text text_3 text_2"),
            ("text, text, label", "text text_2 label"),
        ] {
            let table = format!("{header}\nClaim 1,Proof 1,a\nClaim 2,Proof 2,b\n");
            let cells = cells(&table);
            assert_eq!(cells[0].join(" "), names);
            assert_eq!(cells[1], ["Claim 1", "Proof 1", "a"]);
        }

        let late = format!("text,label,\n{}b,c,late\n", "a,b,\n".repeat(200));
        assert_eq!(cells(&late)[201], ["b", "c", "late"]);
        let stored = read_as(
            "text,text,label\na,b,c\n",
            crate::options::without!(all_csv_columns, table_preambles),
        );
        assert_eq!(stored, [(2, Ok(r#"{"text":"a","label":"c"}"#.to_owned()))]);
    }

    /// Reads a simple table and asserts that the readers with and without detection agree.
    fn read(text: &str) -> Read {
        let today = read_as(text, &ReaderOptions::DEFAULT);
        assert_eq!(
            today,
            read_as(text, crate::options::without!(csv_layouts, verbatim)),
            "{text}"
        );
        today
    }

    /// Returns the header followed by the cells of each row.
    fn cells(text: &str) -> Vec<Vec<String>> {
        let rows =
            read_repaired(text, &ReaderOptions::DEFAULT, &[Repair::ExtraHeaders]).into_iter();
        let rows = rows.map(|(_, row)| crate::object(&row.unwrap()).unwrap());
        let rows: Vec<Row> = rows.collect();
        let names = rows[0].keys().cloned().collect();
        let cell = |cell: &Value| cell.as_str().unwrap_or_default().to_owned();
        let cells = rows.iter().map(|row| row.values().map(cell).collect());
        [names].into_iter().chain(cells).collect()
    }

    #[test]
    fn single_quotation_marks_count_where_they_enclose_cells() {
        let quoted = "topic;text\nWeb;'a; b'\nSport;plain\nWeb;'it''s \"c\"; d'\nArt;'e; f'\n";
        let texts = |table| {
            cells(table)
                .into_iter()
                .map(|row| row[1].clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            texts(quoted),
            ["text", "a; b", "plain", "it's \"c\"; d", "e; f"]
        );
        let apostrophes = "topic,text\nWeb,'Tis so\nArt,'90s music\nWeb,'em all\nArt,\"a, b\"\n";
        assert_eq!(
            texts(apostrophes),
            ["text", "'Tis so", "'90s music", "'em all", "a, b"]
        );
    }

    #[test]
    fn a_table_is_read_however_its_program_writes_it() {
        let row = |line, question: &str, answer: &str| {
            let row = serde_json::json!({"question": question, "answer": answer});
            (line, Ok(row.to_string()))
        };
        let plain = [row(2, "1, 2; 3?", "x"), row(3, "say \"so\"", "3,14")];
        for text in [
            "question,answer\n\"1, 2; 3?\",x\n\"say \"\"so\"\"\",\"3,14\"\n",
            "question;answer\r\n\"1, 2; 3?\";x\r\nsay \"so\";3,14",
            "question\tanswer\r1, 2; 3?\tx\rsay \"so\"\t3,14\r",
            "question | answer\n1, 2; 3? | x\nsay \"so\" | 3,14\n | \n\n",
            "question,answer,,\n\"1, 2; 3?\",x,,\n\"say \"\"so\"\"\",\"3,14\",,\n,,,\n",
        ] {
            assert_eq!(read(text), plain, "{text}");
        }
        assert_eq!(read("sep=;\nquestion;answer\na;b\n"), [row(2, "a", "b")]);
        assert_eq!(read("question,answer\n\"two\nlines\",b\nc,d\n")[1].0, 3);
        assert_eq!(read(""), []);
        for above in [
            "Our quiz,\n,\n",
            "# Exported: 2024-03-25\n\n",
            "```csv\n\r\n",
        ] {
            let table = format!("{above}question,answer\na,b\n```\n");
            assert_eq!(read(&table), [row(4, "a", "b")], "{table}");
        }
        assert_eq!(read("question\na\nb,c\n")[0].0, 2);
        let text = "question,answer\na,#DIV/0!\n";
        let row = read_repaired(text, &ReaderOptions::DEFAULT, &[Repair::MissingValues])[0]
            .1
            .clone();
        assert_eq!(row.unwrap(), r#"{"question":"a","answer":null}"#);
        let error = read("question,answer\n1, 2 or 3?,3\n")[0].1.clone();
        assert!(error.unwrap_err().contains("double quotes"));
    }

    #[test]
    fn a_first_row_like_the_others_is_data() {
        let table = |row: &dyn Fn(usize) -> String| (0..20).map(row).collect::<String>();
        let labels = |n: usize| ["good", "bad"][n % 2];
        let tabs = table(&|n| format!("{}\tIt was {n}, I think\n", labels(n)));
        let dates = table(&|n| format!("\"{}\",\"2024-03-{:02}\",\"Number {n}\"\n", n * 7, n + 1));
        let questions = table(&|n| format!("What is {n} + 1?,{}\n", n + 1));
        for (text, names) in [
            (&tabs, "column_1 column_2"),
            (&dates, "column_1 column_2 column_3"),
            (&questions, "column_1 column_2"),
            (
                &table(&|n| format!("Which is {n}?,{n},x,{}\n", ["A", "B"][n % 2])),
                "question A B answer",
            ),
            (
                &table(&|n| format!("we saw it rain on day {n}\tes regnete am Tag {n}\n")),
                "column_1 column_2",
            ),
            (
                &format!(
                    "said,kind,is_new,good\n{}",
                    table(&|n| format!("{n}x,{},{},{}\n", labels(n), n % 2, labels(n)))
                ),
                "said kind is_new good",
            ),
            (&format!("mark,said\n{questions}"), "mark said"),
            (
                &format!("Timestamp,When?,Who?\n{dates}"),
                "Timestamp When? Who?",
            ),
            (&format!("0,1\n{questions}"), "0 1"),
            (
                &format!(
                    "label,text\n{}",
                    table(&|n| format!("{},It was {n}\n", labels(n)))
                ),
                "label text",
            ),
        ] {
            let cells = cells(text);
            assert_eq!(cells[0].join(" "), names, "{text}");
            assert_eq!(cells.len(), 21, "{text}");
        }
        assert_eq!(read_as(&tabs, &ReaderOptions::DEFAULT)[0].0, 1);
    }

    #[test]
    fn rows_of_a_tabbed_table_without_a_header_may_have_more_cells() {
        let text = "It is one.\tIt's one.\nIt is two.\tIt's two.\n".repeat(2)
            + "It is six.\tIt's six.\tSix.\n";
        let text = format!("It is ten.\tIt's ten.\n{text}");
        assert_eq!(cells(&text)[6], ["It is six.", "It's six.", "Six."]);
        assert!(
            read_as(
                &text,
                crate::options::without!(
                    more_table_layouts,
                    table_preambles,
                    csv_group_headings,
                    verbatim
                )
            )[5]
            .1
            .is_err()
        );
    }

    #[test]
    fn quotation_marks_are_read_as_they_are_meant() {
        for (row, text) in [
            (
                r#""She said \"great\" about it",x"#,
                r#"She said "great" about it"#,
            ),
            (
                r#""She said ""great"", twice", "x""#,
                r#"She said "great", twice"#,
            ),
            (r#""A 5" pipe",x"#, r#"A 5" pipe"#),
            (
                r#""Great" film and "good" too,x"#,
                r#""Great" film and "good" too"#,
            ),
            ("\"Two\nlines, and\nmore\",x", "Two\nlines, and\nmore"),
            ("\"Not closed,x\nanother,x", "\"Not closed"),
        ] {
            let cells = cells(&format!("text, label\n{row}\nlast,x\n"));
            assert_eq!(cells[1], [text, "x"], "{row}");
            assert_eq!(cells.last().unwrap()[0], "last", "{row}");
        }
        let rows = (0..40).map(|n| {
            let mark = if n % 20 == 5 { "\"" } else { "" };
            format!("{mark}Film {n}\tgood{mark}\n")
        });
        let table = format!("text\tlabel\n{}", rows.collect::<String>());
        assert_eq!(cells(&table).len(), 41);
    }

    #[test]
    fn rows_that_explain_the_columns_are_no_data() {
        for (explained, names) in [
            (
                "Start Date,What?\n\"{\"\"ImportId\"\":\"\"startDate\"\"}\",\"{\"\"ImportId\"\":\"\"Q1\"\"}\"\n",
                "StartDate,Q1",
            ),
            (",Open-Ended Response\n", "StartDate,What?"),
            ("---,:--\n", "question,answer"),
        ] {
            let cells = cells(&format!(
                "{names}\n{explained}2024-03-01,a\n2024-03-02,b\n{names}\n"
            ));
            assert_eq!(
                cells[1..],
                [["2024-03-01", "a"], ["2024-03-02", "b"]],
                "{explained}"
            );
        }
    }
}
