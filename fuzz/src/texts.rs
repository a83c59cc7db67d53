//! Fuzz targets for configs, datasets, chat templates and completions.

use std::{path::Path, sync::Arc};

use ::parquet::{
    basic::Compression,
    data_type::{ByteArray, ByteArrayType, Int64Type},
    file::{properties::WriterProperties, writer::SerializedFileWriter},
    schema::parser::parse_message_type,
};
use tina_config::{BadRows, RunConfig};
use tina_data::{Filter, PromptTemplate, RowFormat, Source, SourceFile, first_rows, read_examples};
use tina_model::{ChatMessage, ChatRole, ChatTemplate};
use tina_remote_store::Manifest;
use tina_reward::{MathConfig, ReferenceAnswer};
use tina_run::open::parse_config;

use crate::{file, texts};

fn parse(text: &str, sets: &[String]) -> Option<RunConfig> {
    parse_config(text, "run.toml", Path::new("/nowhere"), sets).ok()
}

/// Parses the input as a run config. Any text after the last NUL is used as a `--set` override. An
/// accepted config must survive a round trip unchanged.
pub fn config(bytes: &[u8]) -> Option<()> {
    let text = std::str::from_utf8(bytes).ok()?;
    let (text, set) = match text.rsplit_once('\0') {
        Some((text, set)) => (text, vec![set.to_owned()]),
        None => (text, Vec::new()),
    };
    let config = parse(text, &set)?;
    let written = config.to_toml();
    assert_eq!(parse(&written, &[]), Some(config), "{written}");
    Some(())
}

/// Returns the quickstart config, with and without overrides, and a config with a mixture of
/// datasets.
pub fn config_seeds() -> Vec<Vec<u8>> {
    let quickstart = include_str!("../../deploy/quickstart.toml");
    let mixture = "
[run]
name = \"a\"
[model]
source = \"hf:a/b@main\"
[data]
held_out = 10
bad_rows = \"skip\"
prompt_template = \"{question} {extra.a}\"
filter = [\"level >= 3\"]
[[data.sources]]
source = \"x-{0..3}.jsonl\"
weight = 0.5
[[data.sources]]
source = \"hf:a/b:c.parquet\"
weight = 1
limit = 10
[[reward]]
kind = \"accuracy\"
weight = 2.0
[[reward]]
kind = \"tag_count\"
weight = 0.5
[rollout]
workers = [{ device = \"cpu\", slots = 4 }]
";
    let set = format!("{quickstart}\0learner.lr=1e-5");
    let reward = format!("{quickstart}\0reward=[{{ kind = \"accuracy\" }}]");
    texts([quickstart, mixture, &set, &reward])
}

/// Reads a dataset twice: once with a filter and nested field paths, and once with plain columns.
fn try_row_formats(path: &Path) -> Option<()> {
    let source = path.display().to_string().parse::<Source>().ok()?;
    let template = |text| PromptTemplate::parse(text).expect("a template");
    let formats = [
        RowFormat {
            filter: vec![Filter::parse("level >= 2").expect("a filter")],
            ..RowFormat::new(
                "question",
                "extra.answer",
                template("{question}: {extra.a.0}"),
            )
        },
        RowFormat::new("question", "answer", template("{question}")),
    ];
    let read = formats.map(|format| read_examples(&source, &format, BadRows::Skip).is_ok());
    read.contains(&true).then_some(())
}

/// Reads the input as a JSONL dataset.
pub fn json_lines(bytes: &[u8]) -> Option<()> {
    try_row_formats(&file("problems.jsonl", bytes))
}

/// Returns datasets with flat rows, nested rows, and JSON embedded in strings.
pub fn json_lines_seeds() -> Vec<Vec<u8>> {
    let plain = r#"{"id": "x", "question": "1 + 1?", "answer": "2"}
{"question": "2 + 2?", "answer": 4, "level": 3}

{"question": "π?", "answer": "3.14", "level": null}
"#;
    let nested = r#"{"question": "a", "extra": {"answer": "1", "a": ["x", {"b": 2}]}, "level": 2}
{"question": "b", "extra": "{\"answer\": \"[1]\", \"a\": [1.5e3]}", "level": "5"}
"#;
    texts([plain, nested])
}

/// Reads the input as a CoNLL file.
pub fn conll(bytes: &[u8]) -> Option<()> {
    let file = SourceFile::Local(file("tagged.conll", bytes));
    let rows = first_rows(&[file]).ok()?;
    (!rows.is_empty()).then_some(())
}

/// Returns files with the tag in the last column and in the first.
pub fn conll_seeds() -> Vec<Vec<u8>> {
    texts([
        "-DOCSTART- -X- O\n\n# id = 1\nOrla N B-PER\nVenn N I-PER\n\n# # O\nBern N S-LOC\n",
        "O\tin\nB-LOC\tBern\n\nO\tnow\n",
    ])
}

/// Reads the input as an XML dataset.
pub fn xml(bytes: &[u8]) -> Option<()> {
    try_row_formats(&file("rows.xml", bytes))
}

/// Returns a file with attributes, lists and inline entities.
pub fn xml_seeds() -> Vec<Vec<u8>> {
    texts([
        r#"<?xml version="1.0"?><all><row level="1"><question>1 &lt; 2?</question><answer>yes</answer></row>
<row><question>Where?</question><answer>Bern</answer><answer>Berne</answer><note>In <e type="LOC">Bern</e></note></row></all>"#,
    ])
}

/// Reads the input as a Parquet dataset.
pub fn parquet(bytes: &[u8]) -> Option<()> {
    try_row_formats(&file("problems.parquet", bytes))
}

/// Returns a file with two row groups for each compression codec.
pub fn parquet_seeds() -> Vec<Vec<u8>> {
    [
        Compression::UNCOMPRESSED,
        Compression::SNAPPY,
        Compression::GZIP(Default::default()),
        Compression::ZSTD(Default::default()),
    ]
    .map(seed)
    .to_vec()
}

/// A Parquet column's values, definition levels and repetition levels.
type Column<'a> = (&'a [&'a str], &'a [i16], Option<&'a [i16]>);

fn seed(compression: Compression) -> Vec<u8> {
    const SCHEMA: &str = "message schema {
        OPTIONAL BYTE_ARRAY question (UTF8);
        OPTIONAL BYTE_ARRAY answer (UTF8);
        OPTIONAL INT64 level;
        OPTIONAL group extra { OPTIONAL BYTE_ARRAY answer (UTF8); }
        OPTIONAL group choices (LIST) { REPEATED group list { OPTIONAL BYTE_ARRAY element (UTF8); } }
    }";
    let schema = Arc::new(parse_message_type(SCHEMA).expect("a schema"));
    let properties = WriterProperties::builder()
        .set_compression(compression)
        .build();
    let mut writer =
        SerializedFileWriter::new(Vec::new(), schema, Arc::new(properties)).expect("a writer");
    for number in 0..2 {
        let mut group = writer.next_row_group().expect("a group");
        let (question, answer) = (format!("{number} + 1?"), (number + 1).to_string());
        let columns: [Column<'_>; 4] = [
            (&[&question, "π?"], &[1, 0, 1], None),
            (&[&answer, "3.14"], &[1, 0, 1], None),
            (&[&answer, "3.14"], &[2, 0, 2], None),
            (&["a", "b", "c"], &[3, 3, 0, 3], Some(&[0, 1, 0, 0])),
        ];
        for (at, (values, levels, repeat)) in columns.into_iter().enumerate() {
            if at == 2 {
                let mut column = group.next_column().expect("a column").expect("one more");
                let numbers = column.typed::<Int64Type>();
                numbers
                    .write_batch(&[number, 3], Some(&[1, 0, 1]), None)
                    .expect("written");
                column.close().expect("closed");
            }
            let mut column = group.next_column().expect("a column").expect("one more");
            let values: Vec<ByteArray> = values.iter().map(|text| ByteArray::from(*text)).collect();
            let typed = column.typed::<ByteArrayType>();
            typed
                .write_batch(&values, Some(levels), repeat)
                .expect("written");
            column.close().expect("closed");
        }
        group.close().expect("closed");
    }
    writer.into_inner().expect("written")
}

/// Compiles the input as a chat template, and renders two conversations with it.
pub fn chat_template(bytes: &[u8]) -> Option<()> {
    let text = std::str::from_utf8(bytes).ok()?;
    let special = [("bos_token".to_owned(), "<s>".to_owned())];
    let template = ChatTemplate::new(text, &special).ok()?;
    let template = template.at(1_700_000_000);
    let message = |role: &str, content: &str| ChatMessage::new(ChatRole::from_name(role), content);
    let _ = template.render(&[message("assistant", "{{ 2 }}\n")], false);
    let conversation = [message("system", "Think."), message("user", "1 + 1?")];
    let rendered = template.render(&conversation, true).ok()?;
    rendered.contains("1 + 1?").then_some(())
}

/// Returns templates with the Jinja features that real models use.
pub fn chat_template_seeds() -> Vec<Vec<u8>> {
    texts([
        "{% for m in messages %}<|im_start|>{{ m['role'] }}\n{{ m['content'] | trim }}<|im_end|>\n\
         {% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}",
        "{{- bos_token }}{%- if messages[0].role == 'system' %}{% set s = messages[0].content %}\
         {% set messages = messages[1:] %}{% else %}{% set s = '' %}{% endif %}{{ s.strip() }}\
         {{ strftime_now('%d %b %Y') }}{{ messages | tojson(indent=2) }}",
        "{% set ns = namespace(n=0) %}{% for m in messages %}{% set ns.n = ns.n + 1 %}\
         {% if m.role not in ['user', 'assistant', 'system'] %}{{ raise_exception('role') }}\
         {% endif %}{% generation %}{{ m.content.split('</think>')[-1].lstrip('\\n') }}\
         {% endgeneration %}{% endfor %}{{ ns.n }}{{ range(3) | list | length }}",
    ])
}

/// Treats the first line as the reference answer and the rest as the completion. Every verifier
/// must score any such pair without panicking.
pub fn verify(bytes: &[u8]) -> Option<()> {
    let text = std::str::from_utf8(bytes).ok()?;
    let (reference, completion) = text.split_once('\n').unwrap_or((text, text));
    ReferenceAnswer::read(reference).verify(completion, Some(reference));
    for config in [MathConfig::math_verify(), MathConfig::tina()] {
        config.verify(reference, completion);
        // Wrapping the completion in `\boxed` makes it reach the LaTeX parser more often.
        config.verify(
            &format!("${reference}$"),
            &format!("\\boxed{{{completion}}}"),
        );
    }
    Some(())
}

/// Returns pairs of a reference answer and a completion, for several kinds of mathematical answers.
pub fn verify_seeds() -> Vec<Vec<u8>> {
    texts([
        "\\frac{1}{2}\nso the answer is $\\boxed{0.5}$",
        "$x^2+2x+1$\n$(x+1)^2$",
        "\\{1, 2, 3\\}\n\\left\\{3, 2, 1\\right\\}",
        "[1, \\infty)\nx \\geq 1",
        "\\begin{pmatrix}1&2\\\\3&4\\end{pmatrix}\n\\boxed{\\begin{pmatrix}1&2\\\\3&4\\end{pmatrix}}",
        "2^{10}!\n\\sqrt[3]{27} + \\binom{5}{2} \\mod 7",
    ])
}

/// Parses the input as the manifest that lists a run's files in remote storage (`run.store`).
pub fn manifest(bytes: &[u8]) -> Option<()> {
    let _ = Manifest::read(bytes).ok()?.bytes();
    Some(())
}

/// Returns the seed input: a manifest with one symbolic link, and one file that is stored in two
/// chunks.
pub fn manifest_seeds() -> Vec<Vec<u8>> {
    texts([
        r#"{"format":1,"run_id":"a-1","step":3,"writer":"b:7","files":[{"path":"adapters/000003/a.json","size":5,
        "parts":["00ff","01fe"]}],"links":{"adapters/latest":"000003"}}"#,
    ])
}
