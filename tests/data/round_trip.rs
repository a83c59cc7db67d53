//! Checks that what a standard writer wrote is read back unchanged, and that each repair needs its key.

use std::{fs, path::Path, sync::Arc};

use csv::{QuoteStyle, Terminator, WriterBuilder};
use parquet::{
    data_type::{ByteArray, ByteArrayType},
    file::writer::SerializedFileWriter,
    schema::parser::parse_message_type,
};
use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use tina_config::{BadRows, Repair};
use tina_data::{ReaderOptions, RowFormat, SourceExamples, read_examples};
use tina_reward::task::TaskName;
use tina_run::examples::options_named;

const SEEDS: u64 = 60;
const HEADER: [&str; 2] = ["question", "answer"];

/// Texts are made of these, most of which some repair would change.
const PIECES: &[&str] = &[
    "a",
    "word",
    "7",
    "é",
    "中",
    "😀",
    " ",
    "  ",
    "\t",
    "\n",
    "\r\n",
    "\n\n",
    "\u{a0}",
    "\u{2028}",
    "\"",
    "\"\"",
    "'",
    ",",
    ";",
    "|",
    "\\",
    "\\\"x",
    "\\frac",
    "\\n",
    "\neq",
    "\nmid",
    "\text",
    "\times",
    "\u{c}rac",
    "\u{8}oxed",
    "\right",
    "$",
    "# ",
    "//",
    "```",
    "###",
    "</s>",
    "<eos>",
    "&amp;",
    "<br/>",
    "@yes",
    " ||| ",
    "{",
    "]",
    "a,b\nc,d\ne,f\ng,h\ni,j\nk,l\nm",
    "x\ty\nz\tw",
];
/// Some repairs look at a whole cell.
const CELLS: &[&str] = &[
    "NaN",
    "#N/A",
    "-",
    ":",
    "```",
    "[]",
    "'a'",
    "007",
    "1.50",
    " 3 ",
    "[5, 3, 8, 1, 2]",
    "['It rains.', 'We stay.']",
    r#"{"text": "hi", "lang": "en"}"#,
    "question",
    "answer",
];

type Table = Vec<[String; 2]>;

fn random_cell(rng: &mut ChaCha8Rng, pieces: &[&str]) -> String {
    if rng.random_bool(0.2) {
        return (*CELLS.choose(rng).unwrap()).to_owned();
    }
    loop {
        let length = rng.random_range(1..6);
        let text: String = (0..length).map(|_| *pieces.choose(rng).unwrap()).collect();
        if !text.trim().is_empty() {
            return text;
        }
    }
}

fn random_table(rng: &mut ChaCha8Rng) -> Table {
    // Dialects are guessed from how often a mark occurs, so each table has a few marks many times.
    let count = rng.random_range(2..12);
    let mut pieces: Vec<&str> = PIECES.sample(rng, count).copied().collect();
    pieces.push("a");
    let rows = rng.random_range(1..30);
    (0..rows)
        .map(|_| [random_cell(rng, &pieces), random_cell(rng, &pieces)])
        .collect()
}

fn objects(table: &Table) -> Vec<Value> {
    let object = |[question, answer]: &[String; 2]| json!({"question": question, "answer": answer});
    table.iter().map(object).collect()
}

fn json_lines(table: &Table) -> String {
    objects(table)
        .iter()
        .map(|row| format!("{row}\n"))
        .collect()
}

/// Writes a table as pandas' `to_json` does by default.
fn json_columns(table: &Table) -> String {
    let column = |at: usize| -> Value {
        let cells = table.iter().enumerate();
        cells
            .map(|(index, row)| (index.to_string(), &*row[at]))
            .collect()
    };
    json!({"question": column(0), "answer": column(1)}).to_string()
}

fn csv(table: &Table, separator: u8, rng: &mut ChaCha8Rng) -> Vec<u8> {
    let styles = [
        QuoteStyle::Necessary,
        QuoteStyle::Always,
        QuoteStyle::NonNumeric,
    ];
    let mut writer = WriterBuilder::new()
        .delimiter(separator)
        .quote_style(*styles.choose(rng).unwrap())
        .terminator(
            *[Terminator::CRLF, Terminator::Any(b'\n')]
                .choose(rng)
                .unwrap(),
        )
        .from_writer(Vec::new());
    writer.write_record(HEADER).unwrap();
    for row in table {
        writer.write_record(row).unwrap();
    }
    writer.into_inner().unwrap()
}

fn parquet(table: &Table) -> Vec<u8> {
    let schema =
        "message m { REQUIRED BYTE_ARRAY question (UTF8); REQUIRED BYTE_ARRAY answer (UTF8); }";
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let mut writer = SerializedFileWriter::new(Vec::new(), schema, Arc::default()).unwrap();
    let mut group = writer.next_row_group().unwrap();
    for at in 0..2 {
        let cells: Vec<ByteArray> = table.iter().map(|row| row[at].as_str().into()).collect();
        let mut column = group.next_column().unwrap().unwrap();
        column
            .typed::<ByteArrayType>()
            .write_batch(&cells, None, None)
            .unwrap();
        column.close().unwrap();
    }
    group.close().unwrap();
    writer.into_inner().unwrap()
}

fn xml(table: &Table) -> String {
    let escaped = |text: &str| {
        text.replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
    };
    let row = |[question, answer]: &[String; 2]| {
        format!(
            "<row><question>{}</question><answer>{}</answer></row>",
            escaped(question),
            escaped(answer)
        )
    };
    format!("<data>{}</data>", table.iter().map(row).collect::<String>())
}

/// Replaces the characters that a format can't hold.
fn without(table: &Table, characters: &[char]) -> Table {
    let row = |row: &[String; 2]| row.clone().map(|cell| cell.replace(characters, "_"));
    table.iter().map(row).collect()
}

fn read(path: &Path, content: impl AsRef<[u8]>, format: &RowFormat) -> SourceExamples {
    fs::write(path, &content).unwrap();
    let source = path.to_str().unwrap().parse().unwrap();
    read_examples(&source, format, BadRows::Fail)
        .unwrap_or_else(|error| panic!("{error}\n{:?}", String::from_utf8_lossy(content.as_ref())))
}

fn texts(read: &SourceExamples) -> Table {
    let examples = read.examples.iter();
    examples
        .map(|example| [example.prompt.clone(), example.answer.text().to_owned()])
        .collect()
}

#[test]
fn what_a_standard_writer_wrote_is_read_back_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    for seed in 0..SEEDS {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let table = random_table(rng);
        let format = RowFormat {
            task: *[None, Some(TaskName::Answer), Some(TaskName::Text)]
                .choose(rng)
                .unwrap(),
            repairs: ReaderOptions::DEFAULT.repairs(&[Repair::JsonEscapes]),
            ..RowFormat::default()
        };
        let check = |name: &str, content: Vec<u8>, table: &Table| {
            let found = texts(&read(&folder.path().join(name), content, &format));
            assert_eq!(found, *table, "seed {seed}, {name}");
        };

        check("a.jsonl", json_lines(&table).into(), &table);
        check(
            "list.json",
            serde_json::to_vec_pretty(&objects(&table)).unwrap(),
            &table,
        );
        check("columns.json", json_columns(&table).into(), &table);
        check("a.csv", csv(&table, b',', rng), &table);
        check("excel.csv", csv(&table, b';', rng), &table);
        check("a.tsv", csv(&table, b'\t', rng), &table);
        check("a.parquet", parquet(&table), &table);

        // In XML, a line break at the start of a text can't be told from indentation.
        let mut lines = without(&table, &['\n', '\r', '\u{8}', '\u{c}']);
        lines.push(["A 5\" pipe".to_owned(), "two\u{2028}lines".to_owned()]);
        check("a.xml", xml(&lines).into(), &lines);

        // The bare quote above shows that this writer escapes nothing.
        let cells = without(&lines, &['\t']);
        let rows: String = cells.iter().map(|row| row.join("\t") + "\n").collect();
        check(
            "plain.tsv",
            format!("question\tanswer\n{rows}").into(),
            &cells,
        );
    }
}

#[test]
fn floats_reach_the_rewards_as_the_same_numbers() {
    let rng = &mut ChaCha8Rng::seed_from_u64(0);
    let mut words = ["1e-05", "2.5e+20", "0.0001", "3.0"]
        .map(str::to_owned)
        .to_vec();
    words.extend((0..500).map(|_| rng.random::<f64>().to_string()));
    for word in words {
        let row = tina_data::object(&format!(
            r#"{{"a": NaN, "b": [{{"c": {word}}}], "d": "{word}"}}"#
        ))
        .unwrap();
        assert_eq!(row["b"][0]["c"].as_f64(), word.parse().ok(), "{word}");
        assert_eq!(row["d"], word);
    }
}

#[test]
fn a_column_on_its_own_is_not_split() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a.csv");
    fs::write(
        &path,
        "sentence\nIt rains.\nWe stay; they go.\n\"So, then\"\n",
    )
    .unwrap();
    let rows = tina_data::first_rows(&[tina_data::SourceFile::Local(path)]).unwrap();
    let cells: Vec<&Value> = rows.iter().map(|row| &row["sentence"]).collect();
    assert_eq!(cells, ["It rains.", "We stay; they go.", "So, then"]);
}

/// A valid file that looks damaged, with its first example as it is and after the repair.
struct Damaged {
    repair: Repair,
    name: &'static str,
    content: &'static str,
    as_it_is: [&'static str; 2],
    repaired: [&'static str; 2],
}

const DAMAGED: &[Damaged] = &[
    Damaged {
        repair: Repair::Backslashes,
        name: "a.jsonl",
        content: r#"{"question": "2 \times 3", "answer": "\frac{12}{2}"}"#,
        as_it_is: ["2 \times 3", "\u{c}rac{12}{2}"],
        repaired: [r"2 \times 3", r"\frac{12}{2}"],
    },
    Damaged {
        repair: Repair::Quotes,
        name: "a.csv",
        content: "'question','answer'\n'Why?','so'\n'How?','thus'\n",
        as_it_is: ["'Why?'", "'so'"],
        repaired: ["Why?", "so"],
    },
    Damaged {
        repair: Repair::Quotes,
        name: "a.tsv",
        content: "answer\tquestion\nso\t\"Why\nthus\tHow\"\n",
        as_it_is: ["Why\nthus\tHow", "so"],
        repaired: ["\"Why", "so"],
    },
    Damaged {
        repair: Repair::Spaces,
        name: "a.csv",
        content: "question,answer\nWhy?, so\n",
        as_it_is: ["Why?", " so"],
        repaired: ["Why?", "so"],
    },
    Damaged {
        repair: Repair::MissingValues,
        name: "a.csv",
        content: "question,answer\n1/0?,#DIV/0!\n",
        as_it_is: ["1/0?", "#DIV/0!"],
        repaired: ["1/0?", ""],
    },
    Damaged {
        repair: Repair::ExtraHeaders,
        name: "a.csv",
        content: "question,answer\nquestion,answer\nWhy?,so\n",
        as_it_is: HEADER,
        repaired: ["Why?", "so"],
    },
    Damaged {
        repair: Repair::EndMarkers,
        name: "a.jsonl",
        content: r#"{"question": "Strike it.", "answer": "<s>it</s>"}"#,
        as_it_is: ["Strike it.", "<s>it</s>"],
        repaired: ["Strike it.", "<s>it"],
    },
    Damaged {
        repair: Repair::Literals,
        name: "a.jsonl",
        content: r#"{"question": "[5, 3, 8, 1, 2]", "answer": "{\"text\": \"hi\"}"}"#,
        as_it_is: ["[5, 3, 8, 1, 2]", r#"{"text": "hi"}"#],
        repaired: ["5 3 8 1 2", "hi"],
    },
];

#[test]
fn a_repair_applies_only_with_its_key_which_a_warning_names() {
    let folder = tempfile::tempdir().unwrap();
    for case in DAMAGED {
        let read_with = |options: &'static ReaderOptions, wanted: &[Repair]| {
            let format = RowFormat {
                options,
                repairs: options.repairs(wanted),
                task: Some(TaskName::Answer),
                needs_answer: false,
                ..RowFormat::default()
            };
            let read = read(&folder.path().join(case.name), case.content, &format);
            let mut warnings = read.report.warnings.clone();
            warnings.retain(|warning| warning.contains("data.repairs"));
            (texts(&read).remove(0), warnings)
        };

        let mut others = Repair::ALL.to_vec();
        others.retain(|repair| *repair != case.repair);
        let (first, warnings) = read_with(&ReaderOptions::DEFAULT, &others);
        assert_eq!(first, case.as_it_is);
        // With `json_escapes`, the user has already said what the backslashes mean.
        let expected = usize::from(case.repair != Repair::Backslashes);
        assert_eq!(warnings.len(), expected, "{warnings:?}");
        let remedy = format!("add {:?}", case.repair.as_str());
        assert!(
            warnings.iter().all(|warning| warning.contains(&remedy)),
            "{warnings:?}"
        );

        let repaired = (case.repaired.map(str::to_owned), Vec::new());
        assert_eq!(read_with(&ReaderOptions::DEFAULT, &[case.repair]), repaired);
        assert_eq!(read_with(options_named("default"), &[]), repaired);
    }
    assert!(
        Repair::ALL
            .iter()
            .filter(|repair| **repair != Repair::JsonEscapes)
            .all(|repair| DAMAGED.iter().any(|case| case.repair == *repair))
    );
}

#[test]
fn only_a_row_that_is_no_json_gets_its_backslashes_escaped() {
    let folder = tempfile::tempdir().unwrap();
    let lines = r#"{"question": "x = 2\neq1 = x + 1", "answer": "3"}
        {"question": "\pi \neq 3?", "answer": "\text{yes}"}"#;
    let read = read(&folder.path().join("a.jsonl"), lines, &RowFormat::default());
    assert_eq!(
        texts(&read),
        [["x = 2\neq1 = x + 1", "3"], [r"\pi \neq 3?", r"\text{yes}"]]
    );
    assert_eq!(read.report.warnings, [""; 0]);
}
