use std::{io::Write as _, path::PathBuf};

use serde_json::json;
use zip::{CompressionMethod, ZipWriter, write::SimpleFileOptions};

use super::*;
use crate::Source;

fn archive(path: &Path, parts: &[(String, String)]) {
    let mut zip = ZipWriter::new(fs::File::create(path).unwrap());
    let options = SimpleFileOptions::default().compression_method(CompressionMethod::Stored);
    for (name, content) in parts {
        zip.start_file(name.as_str(), options).unwrap();
        zip.write_all(content.as_bytes()).unwrap();
    }
    zip.finish().unwrap();
}

/// Converts lines of cells that are separated by `;`. A cell or a line that starts with `<` is XML,
/// and so is everything below a line `---`.
fn sheet_xml(table: &str) -> String {
    let mut xml = String::new();
    let (table, after) = table.split_once("\n---\n").unwrap_or((table, ""));
    for (line, row) in table.lines().zip(1..) {
        if line.starts_with("<row") {
            xml += line;
            continue;
        }
        xml += &format!("<row r=\"{row}\">");
        for (cell, column) in line.split(';').zip('A'..) {
            let start = format!("<c r=\"{column}{row}\"");
            if let Some(rest) = cell.strip_prefix("<c") {
                xml += &format!("{start}{rest}</c>");
            } else if !cell.is_empty() {
                xml += &format!("{start} t=\"inlineStr\"><is><t>{cell}</t></is></c>");
            }
        }
        xml += "</row>";
    }
    format!("<worksheet><sheetData>{xml}</sheetData>{after}</worksheet>")
}

fn xlsx(folder: &Path, sheets: &[(&str, &str)]) -> PathBuf {
    const TYPES: &str = "http://schemas.openxmlformats.org/officeDocument/2006/relationships";
    let mut parts = Vec::new();
    let mut list = String::new();
    let mut links = String::new();
    for ((name, table), id) in sheets.iter().zip(1..) {
        let state = if *name == "Hidden" {
            "hidden"
        } else {
            "visible"
        };
        list += &format!(r#"<sheet name="{name}" sheetId="{id}" state="{state}" r:id="r{id}"/>"#);
        links += &format!(
            r#"<Relationship Id="r{id}" Type="{TYPES}/worksheet" Target="worksheets/{id}.xml"/>"#
        );
        parts.push((format!("xl/worksheets/{id}.xml"), sheet_xml(table)));
    }
    let root =
        format!(r#"<Relationship Id="r" Type="{TYPES}/officeDocument" Target="xl/workbook.xml"/>"#);
    let styles = r#"<cellXfs><xf numFmtId="0"/><xf numFmtId="22"/></cellXfs>"#;
    for (name, content) in [
        (
            "_rels/.rels",
            format!("<Relationships>{root}</Relationships>"),
        ),
        (
            "xl/workbook.xml",
            format!(r#"<workbook xmlns:r="{TYPES}"><sheets>{list}</sheets></workbook>"#),
        ),
        (
            "xl/_rels/workbook.xml.rels",
            format!("<Relationships>{links}</Relationships>"),
        ),
        (
            "xl/styles.xml",
            format!("<styleSheet>{styles}</styleSheet>"),
        ),
    ] {
        parts.push((name.to_owned(), content));
    }
    let path = folder.join("book.xlsx");
    archive(&path, &parts);
    path
}

fn read(source: &str, how: &FileReading) -> Result<Vec<(usize, Value)>, DataError> {
    let files = source.parse::<Source>()?.files()?;
    let rows = files[0].rows_as(&[], how)?.map(|row| row.unwrap().parse());
    Ok(rows
        .map(|(number, row)| (number, Value::Object(row.unwrap())))
        .collect())
}

fn read_table(table: &str) -> Vec<(usize, Value)> {
    let folder = tempfile::tempdir().unwrap();
    let path = xlsx(folder.path(), &[("Data", table)]);
    read(path.to_str().unwrap(), &FileReading::default()).unwrap()
}

#[test]
fn strings_stay_as_they_are_unless_a_repair_is_asked_for() {
    let folder = tempfile::tempdir().unwrap();
    let padded = r#"<c t="inlineStr"><is><t xml:space="preserve"> so </t></is>"#;
    let table = format!("question;answer\nWhy?;{padded}\nquestion;answer\n0/0?;NaN");
    let path = xlsx(folder.path(), &[("Data", &table)]);
    let answers = |how: &FileReading| -> Value {
        let rows = read(path.to_str().unwrap(), how).unwrap();
        rows.iter().map(|(_, row)| row["answer"].clone()).collect()
    };

    let how = FileReading::default();
    assert_eq!(answers(&how), json!([" so ", "answer", "NaN"]));
    assert_eq!(how.repair_warnings().len(), 3);
    let how = FileReading::new(how.options, crate::Repairs::ALL);
    assert_eq!(answers(&how), json!(["so", null]));
}

#[test]
fn cells_are_read_as_in_a_csv_export() {
    for (cell, expected) in [
        ("<c><v>8.0</v>", json!("8")),
        ("<c><v>0.30000000000000004</v>", json!("0.3")),
        ("<c t=\"b\"><v>1</v>", json!("TRUE")),
        ("<c t=\"e\"><v>#DIV/0!</v>", json!(null)),
        ("<c s=\"1\"><v>45376</v>", json!("2024-03-25")),
        ("<c s=\"1\"><v>45376.5</v>", json!("2024-03-25 12:00:00")),
        ("<c s=\"1\"><v>0.75</v>", json!("18:00:00")),
        (r#""a | \"b, c"#, json!(r#""a | \"b, c"#)),
        ("", json!("")),
    ] {
        let rows = read_table(&format!("question;answer\nq;{cell}"));
        assert_eq!(rows, [(2, json!({"question": "q", "answer": expected}))]);
    }
}

#[test]
fn the_header_is_found_and_every_column_is_named() {
    let plain = json!({"question": "q", "answer": "a"});
    assert_eq!(
        read_table("\n;Our quiz\n\n;question;;answer\n\n;q;;a"),
        [(6, plain)]
    );
    assert_eq!(
        read_table("Our quiz\nAuthor:;A. Teacher\nDate:;Monday\n\nid;question;answer\n7;q;a"),
        [(6, json!({"id": "7", "question": "q", "answer": "a"}))]
    );
    assert_eq!(
        read_table("id;Quiz;\n;question;answer\n7;q;a"),
        [(3, json!({"id": "7", "question": "q", "answer": "a"}))]
    );
    assert_eq!(
        read_table("text;text;;text_2\na;b;c;d"),
        [(
            2,
            json!({"text": "a", "text_3": "b", "column_3": "c", "text_2": "d"})
        )]
    );
    let table: String = (0..20)
        .map(|n| format!("What is {n} + 1?;{}\n", n + 1))
        .collect();
    let rows = read_table(&table);
    assert_eq!(rows.len(), 20);
    assert_eq!(
        rows[0],
        (1, json!({"column_1": "What is 0 + 1?", "column_2": "1"}))
    );
    assert_eq!(read_table("text\na\nb").len(), 2);
    assert_eq!(read_table("question;answer"), []);
}

#[test]
fn other_sheets_are_reported_and_can_be_selected() {
    let folder = tempfile::tempdir().unwrap();
    let sheets = [
        ("Hidden", "text\nh"),
        ("Empty", ""),
        ("Train", "text\na"),
        ("No. #2", "text\nb"),
    ];
    let path = xlsx(folder.path(), &sheets).display().to_string();
    let how = FileReading::default();
    assert_eq!(read(&path, &how).unwrap(), [(2, json!({"text": "a"}))]);
    let warning = how.take_warnings().concat();
    assert!(
        warning.contains(r#""Train" is read, not ["No. #2", "Hidden"]"#),
        "{warning}"
    );
    let second = format!("{path}#No. #2");
    assert_eq!(read(&second, &how).unwrap(), [(2, json!({"text": "b"}))]);
    assert!(how.take_warnings().is_empty());
    let source: Source = second.parse().unwrap();
    assert_eq!(source.name(), "book");
    assert_eq!(source.files().unwrap()[0].path().unwrap(), Path::new(&path));
    let error = read(&format!("{path}#Test"), &how).unwrap_err().to_string();
    assert!(
        error.contains("no sheet \"Test\"") && error.contains("Train"),
        "{error}"
    );
}

#[test]
fn a_far_away_cell_costs_no_memory() {
    let far = r#"<row r="1048576"><c r="XFD1048576"><v>1</v></c></row>"#;
    let rows = read_table(&format!("question;answer\nq;a\n{far}"));
    assert_eq!(rows[0].1["answer"], "a");
    assert_eq!(rows[1].0, 1_048_576);
}

#[test]
fn a_label_that_is_merged_over_rows_is_in_each_of_them() {
    let merged =
        r#"<mergeCells><mergeCell ref="B2:B3"/><mergeCell ref="B5:B1048576"/></mergeCells>"#;
    let table = format!("text;label\na;up\nb;\nc;\nd;down\ne;\n---\n{merged}");
    let folder = tempfile::tempdir().unwrap();
    let path = xlsx(folder.path(), &[("Data", &table)]);
    let labels = |options| -> Vec<Value> {
        let rows = read(
            path.to_str().unwrap(),
            &FileReading::new(options, options.repairs(&[])),
        )
        .unwrap();
        rows.iter().map(|(_, row)| row["label"].clone()).collect()
    };
    assert_eq!(
        labels(&crate::ReaderOptions::DEFAULT),
        ["up", "up", "", "down", "down"]
    );
    assert_eq!(
        labels(crate::options::without!(merged_cells)),
        ["up", "", "", "down", ""]
    );
}

#[test]
fn formulas_without_saved_results_are_reported() {
    let folder = tempfile::tempdir().unwrap();
    let warnings = |cell: &str| {
        let path = xlsx(folder.path(), &[("Data", &format!("text;label\na;{cell}"))]);
        let how = FileReading::default();
        read(path.to_str().unwrap(), &how).unwrap();
        how.take_warnings().concat()
    };
    let warning = warnings("<c><f>1+1</f><v></v>");
    assert!(
        warning.contains("B2") && warning.contains("save it"),
        "{warning}"
    );
    assert_eq!(warnings("<c><f>1+1</f><v>2</v>"), "");
    assert_eq!(warnings("<c t=\"str\"><f>T(1)</f><v></v>"), "");
}

fn ods(path: &Path, manifest: &str) {
    let cell = |text: &str| {
        format!(
            r#"<table:table-cell office:value-type="string"><text:p>{text}</text:p></table:table-cell>"#
        )
    };
    let date = r#"<table:table-cell office:value-type="date" office:date-value="2024-03-25"/>"#;
    let content = format!(
        "<office:document-content><table:table table:name=\"Data\"><table:table-row>{}{}\
         </table:table-row><table:table-row>{}{date}</table:table-row></table:table>\
         </office:document-content>",
        cell("question"),
        cell("answer"),
        cell("When?")
    );
    let parts = [
        ("mimetype", "application/vnd.oasis.opendocument.spreadsheet"),
        ("META-INF/manifest.xml", manifest),
        ("content.xml", &content),
    ];
    archive(
        path,
        &parts.map(|(name, text)| (name.to_owned(), text.to_owned())),
    );
}

#[test]
fn an_opendocument_file_is_read_unless_it_has_a_password() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("book.ODS");
    let read = || read(path.to_str().unwrap(), &FileReading::default());
    ods(&path, "<manifest:manifest/>");
    assert_eq!(
        read().unwrap(),
        [(2, json!({"question": "When?", "answer": "2024-03-25"}))]
    );
    ods(
        &path,
        "<manifest:file-entry><manifest:encryption-data></manifest:encryption-data></manifest:file-entry>",
    );
    let error = read().unwrap_err().to_string();
    assert!(error.contains("without a password"), "{error}");
}

#[test]
fn a_damaged_or_empty_workbook_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let error = |path: &Path| {
        let rows = read(path.to_str().unwrap(), &FileReading::default());
        rows.unwrap_err().to_string()
    };
    let empty = xlsx(folder.path(), &[("Empty", "")]);
    assert!(error(&empty).contains("are empty"));
    let bytes = fs::read(empty).unwrap();
    for extension in WORKBOOK_EXTENSIONS {
        let path = folder.path().join("damaged").with_extension(extension);
        for content in [&bytes[..bytes.len() / 2], b"a,b\n", b""] {
            fs::write(&path, content).unwrap();
            assert!(error(&path).contains("save it again"), "{}", error(&path));
        }
    }
}
