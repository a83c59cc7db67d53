//! Checks that all fields of a row count, whatever its place, its file's format and the size of a read.

use std::{collections::BTreeSet, fs, io::Write as _, sync::Arc};

use flate2::{Compression, write::GzEncoder};
use parquet::{
    data_type::{ByteArray, ByteArrayType},
    file::writer::SerializedFileWriter,
    schema::parser::parse_message_type,
};
use rand::{RngExt as _, SeedableRng as _, seq::SliceRandom as _};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use tina_config::BadRows;
use tina_data::{Example, RowFormat, SourceExamples, read_examples, rows};
use tina_reward::task::TaskName;
use tina_run::examples::options_named;

use crate::fixtures::Bench;

const SEEDS: u64 = 12;
/// The reader's first sample has 100 rows.
const USUAL_ROWS: usize = 130;

fn try_read(files: &[(&str, Vec<u8>)], format: &RowFormat) -> Result<SourceExamples, String> {
    let folder = tempfile::tempdir().unwrap();
    for (name, content) in files {
        fs::write(folder.path().join(name), content).unwrap();
    }
    let name = if files.len() > 1 { "" } else { files[0].0 };
    let source = folder.path().join(name).to_str().unwrap().parse().unwrap();
    read_examples(&source, format, BadRows::Fail).map_err(|error| error.to_string())
}

fn read(name: &str, content: impl Into<Vec<u8>>) -> SourceExamples {
    try_read(&[(name, content.into())], &RowFormat::default()).unwrap()
}

fn json_lines(rows: &[Value]) -> Vec<u8> {
    String::from_iter(rows.iter().map(|row| format!("{row}\n"))).into()
}

fn columns(rows: &[Value]) -> BTreeSet<&String> {
    rows.iter()
        .flat_map(|row| row.as_object().unwrap().keys())
        .collect()
}

/// A table has a list or an object as JSON.
fn cell(value: &Value) -> Option<String> {
    (!value.is_null()).then(|| rows::text(value).unwrap_or_else(|| value.to_string()))
}

fn csv(rows: &[Value]) -> Vec<u8> {
    let (names, mut writer) = (columns(rows), csv::Writer::from_writer(Vec::new()));
    writer.write_record(&names).unwrap();
    for row in rows {
        let cells = names
            .iter()
            .map(|name| cell(&row[name]).unwrap_or_default());
        writer.write_record(cells).unwrap();
    }
    writer.into_inner().unwrap()
}

/// Writes optional strings. `levels` gives a column's definition levels for a missing and a present value.
fn parquet_with(schema: &str, columns: &[(Vec<Option<String>>, [i16; 2])]) -> Vec<u8> {
    let schema = Arc::new(parse_message_type(&format!("message m {{ {schema} }}")).unwrap());
    let mut writer = SerializedFileWriter::new(Vec::new(), schema, Arc::default()).unwrap();
    let mut group = writer.next_row_group().unwrap();
    for (cells, levels) in columns {
        let values = Vec::from_iter(cells.iter().flatten().map(|text| ByteArray::from(&**text)));
        let levels = Vec::from_iter(cells.iter().map(|cell| levels[usize::from(cell.is_some())]));
        let mut column = group.next_column().unwrap().unwrap();
        let typed = column.typed::<ByteArrayType>();
        typed.write_batch(&values, Some(&levels), None).unwrap();
        column.close().unwrap();
    }
    group.close().unwrap();
    writer.into_inner().unwrap()
}

fn parquet(rows: &[Value]) -> Vec<u8> {
    let (mut schema, mut cells) = (String::new(), Vec::new());
    for name in columns(rows) {
        schema += &format!("OPTIONAL BYTE_ARRAY {name} (UTF8);");
        cells.push((rows.iter().map(|row| cell(&row[name])).collect(), [0, 1]));
    }
    parquet_with(&schema, &cells)
}

/// A read of a gzipped file ends with a member at the latest, so small members make small reads.
fn in_gzip_members(bytes: &[u8], size: usize) -> Vec<u8> {
    let member = |part: &[u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::none());
        encoder.write_all(part).unwrap();
        encoder.finish().unwrap()
    };
    bytes.chunks(size).flat_map(member).collect()
}

fn chat(question: &str, replies: &[Value]) -> Value {
    let mut messages = Vec::new();
    for reply in replies {
        let mut reply = reply.clone();
        reply["role"] = "assistant".into();
        messages.extend([json!({"role": "user", "content": question}), reply]);
    }
    messages.into()
}

/// Returns many usual rows, followed by rows that each have a field that no other has.
fn instructions() -> Vec<Value> {
    let row = |n| json!({"instruction": format!("Where is “{n}”, Zoë?"), "output": format!("In\ndepot {n}.")});
    let mut rows = Vec::from_iter((0..USUAL_ROWS + 5).map(row));
    rows[0]["system"] = "".into();
    rows[1]["context"] = "None".into();
    let rare = [
        ("input", json!("the parcel")),
        ("system", json!("Be brief.")),
        ("context", json!("It rained all day.")),
        ("enable_thinking", json!(false)),
        ("remark", json!("checked")),
    ];
    for (row, (name, value)) in rows[USUAL_ROWS..].iter_mut().zip(rare) {
        row[name] = value;
    }
    rows
}

fn conversations() -> Vec<Value> {
    let row = |n: usize, first: Value| {
        let replies = [first, json!({"content": format!("In depot {n}.")})];
        json!({"messages": chat(&format!("Where is {n}?"), &replies)})
    };
    let mut rows = Vec::from_iter((0..USUAL_ROWS + 2).map(|n| row(n, json!({"content": "Wait."}))));
    rows[USUAL_ROWS]["system"] = "Be brief.".into();
    rows[USUAL_ROWS + 1]["chat_template_kwargs"] = json!({"effort": "low"});
    rows.push(row(200, json!({"content": "No.", "weight": 0})));
    rows.push(row(201, json!({"content": "Wait.", "mood": "calm"})));
    rows
}

/// Returns the examples without what depends on their place, and the fields that are named as unused.
fn contents(read: SourceExamples) -> (BTreeSet<String>, BTreeSet<String>) {
    let content = |example: Example| {
        let (id, answer) = (String::new(), example.answer.text().to_owned());
        format!(
            "{answer} {:?}",
            Example {
                id,
                answer: Default::default(),
                ..example
            }
        )
    };
    let examples = read.examples.into_iter().map(content).collect();
    (examples, read.report.not_asked.into_iter().collect())
}

#[test]
fn a_field_is_used_or_named_if_only_the_last_rows_have_it() {
    let SourceExamples {
        examples, report, ..
    } = read("a.jsonl", json_lines(&instructions()));
    let [input, system, context, thinking, _] = &examples[USUAL_ROWS..] else {
        panic!("{report}");
    };
    assert_eq!(input.prompt, "Where is “130”, Zoë?\n\nthe parcel");
    assert_eq!(system.earlier[0].text(), "Be brief.");
    assert_eq!(context.prompt, "It rained all day.\n\nWhere is “132”, Zoë?");
    assert_eq!(
        json!(thinking.template_variables),
        json!({"enable_thinking": false})
    );
    assert_eq!(report.not_asked, ["remark"]);

    let SourceExamples {
        examples, report, ..
    } = read("a.jsonl", json_lines(&conversations()));
    let [system, variables, masked, _] = &examples[USUAL_ROWS..] else {
        panic!("{report}");
    };
    assert_eq!(system.earlier[0].text(), "Be brief.");
    assert_eq!(variables.template_variables["effort"], "low");
    assert_eq!(masked.reply_mask, [false]);
    assert_eq!(report.not_asked, ["messages.*.mood"]);
}

#[test]
fn neither_the_order_nor_the_container_nor_the_read_size_changes_the_examples() {
    for seed in 0..SEEDS {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let mut rows = [instructions, conversations][seed as usize % 2]();
        let mut format = RowFormat::default();
        if rows[0].get("messages").is_some() {
            // `tina init` writes these keys, with which a table's cell may hold the conversation.
            format = RowFormat::new("messages", "messages", format.template);
            format.task = Some(TaskName::Text);
        }
        let expected = contents(try_read(&[("a.jsonl", json_lines(&rows))], &format).unwrap());
        assert_eq!(expected.0.len(), rows.len());
        // In every third case, the rare fields stay at the end.
        let shuffled = if seed % 3 == 0 {
            USUAL_ROWS
        } else {
            rows.len()
        };
        rows[..shuffled].shuffle(rng);

        let (first, second) = rows.split_at(rng.random_range(1..rows.len()));
        let size = rng.random_range(1..200);
        for files in [
            vec![("a.jsonl", json_lines(&rows))],
            vec![("a.json", serde_json::to_vec_pretty(&rows).unwrap())],
            vec![("a.csv", csv(&rows))],
            vec![("a.parquet", parquet(&rows))],
            vec![("a.jsonl.gz", in_gzip_members(&json_lines(&rows), size))],
            vec![("a.csv.gz", in_gzip_members(&csv(&rows), size))],
            vec![
                ("a.jsonl", json_lines(first)),
                ("b.jsonl", json_lines(second)),
            ],
            vec![
                ("a.parquet", parquet(first)),
                ("b.parquet", parquet(second)),
            ],
        ] {
            let found = contents(try_read(&files, &format).unwrap());
            let case = format!("seed {seed}, {} times {}", files.len(), files[0].0);
            assert_eq!(found.0.difference(&expected.0).next(), None, "{case}");
            assert_eq!(
                (found.0.len(), &found.1),
                (rows.len(), &expected.1),
                "{case}"
            );
        }
    }
}

#[test]
fn a_stored_run_keeps_the_fields_of_its_first_rows() {
    let format = RowFormat {
        options: options_named("typed"),
        ..RowFormat::default()
    };
    let read = try_read(&[("a.jsonl", json_lines(&instructions()))], &format).unwrap();
    assert_eq!(read.examples[USUAL_ROWS].prompt, "Where is “130”, Zoë?");
}

fn call(name: &str, arguments: Value) -> Value {
    json!({"content": null, "tool_calls": [{"function": {"name": name, "arguments": arguments}}]})
}

#[test]
fn late_tool_calls_are_read_and_only_a_required_argument_may_be_null() {
    let parameters = |minutes, city, required| json!({"properties": {"minutes": minutes, "city": city}, "required": [required]});
    let tools = json!([
        {"name": "timer", "parameters": parameters(json!({"type": "integer", "enum": null}), json!(null), "minutes")},
        {"name": "weather", "parameters": parameters(json!(null), json!({"type": ["string", "null"]}), "city")},
    ]);
    let mut rows = conversations();
    for reply in [
        call("timer", json!({"minutes": 3, "city": null})),
        call("weather", json!({"minutes": null, "city": null})),
    ] {
        rows.push(json!({"messages": chat("Now?", &[reply]), "tools": tools, "origin": "log"}));
    }

    let SourceExamples {
        examples, report, ..
    } = read("a.jsonl", json_lines(&rows));
    let [.., timer, weather] = &examples[..] else {
        panic!("{report}");
    };
    assert_eq!(
        timer.answer.text(),
        r#"[{"name":"timer","arguments":{"minutes":3}}]"#
    );
    assert_eq!(
        weather.answer.text(),
        r#"[{"name":"weather","arguments":{"city":null}}]"#
    );
    let listed = &timer.tool_chat.as_ref().unwrap().tools.functions()[0]["function"];
    assert_eq!(
        listed["parameters"]["properties"],
        json!({"minutes": {"type": "integer"}})
    );
    assert_eq!(report.not_asked, ["origin", "messages.*.mood"]);
}

#[test]
fn messages_with_the_role_tool_call_are_calls_and_share_their_mark() {
    let call = r#"{"name": "timer", "arguments": {"minutes": 3}}"#;
    let messages = json!([
        {"role": "user", "content": "Twice?"},
        {"role": "tool_call", "content": call, "loss": false},
        {"role": "tool_call", "content": call},
        {"role": "tool_response", "content": "Set."},
        {"role": "assistant", "content": "Done."},
    ]);
    let example = &read("a.jsonl", json_lines(&[json!({"messages": messages})])).examples[0];
    assert_eq!(example.history()[1].tool_calls[0].name, "timer");
    assert_eq!(example.reply_mask, [false, false]);
}

#[test]
fn the_padding_of_parquet_is_in_no_target_but_rewards_get_it() {
    let schema = "OPTIONAL BYTE_ARRAY question (UTF8); \
        OPTIONAL group answer { OPTIONAL BYTE_ARRAY name (UTF8); OPTIONAL BYTE_ARRAY city (UTF8); }";
    let cells = |cells: [Option<&str>; 2]| cells.map(|cell| cell.map(str::to_owned)).to_vec();
    let columns = [
        (cells([Some("Who?"), Some("Where?")]), [0, 1]),
        (cells([Some("Orla"), None]), [1, 2]),
        (cells([None, Some("Bern")]), [1, 2]),
    ];
    let format = RowFormat {
        task: Some(TaskName::Record),
        keep_row: true,
        ..RowFormat::default()
    };
    let read = try_read(&[("a.parquet", parquet_with(schema, &columns))], &format).unwrap();
    let targets = Vec::from_iter(read.examples.iter().map(|example| example.answer.text()));
    assert_eq!(targets, [r#"{"name": "Orla"}"#, r#"{"city": "Bern"}"#]);
    assert!(
        read.examples[0]
            .row
            .as_ref()
            .unwrap()
            .contains(r#""city":null"#)
    );
}

#[test]
fn a_mark_that_cannot_take_effect_is_refused_if_replies_are_trained_on() {
    let with_first = |mut first: Value| {
        first["content"] = first.get("content").cloned().unwrap_or("No.".into());
        chat("Why?", &[first, json!({"content": "So."})])
    };
    let mut two_targets = with_first(json!({}));
    two_targets.as_array_mut().unwrap().remove(2);
    let mut trained_question = with_first(json!({}));
    trained_question[0]["train"] = true.into();
    for (messages, words) in [
        (
            with_first(json!({"loss_scale": 2.0})),
            "\"loss_scale\": 2.0",
        ),
        (
            with_first(json!({"train_detail": [{"train": false}]})),
            "train_detail",
        ),
        (
            with_first(json!({"content": [{"text": "No.", "train": false}]})),
            "either whole",
        ),
        (two_targets, "several replies"),
        (trained_question, "isn't the assistant's"),
        (
            chat("Why?", &[json!({"content": "No.", "weight": 0})]),
            "would be its target",
        ),
    ] {
        let files = [("a.jsonl", json_lines(&[json!({"messages": messages})]))];
        let error = try_read(&files, &RowFormat::default()).unwrap_err();
        assert!(error.contains(words), "{error}");
        let for_rewards = RowFormat {
            needs_answer: false,
            ..RowFormat::default()
        };
        assert!(try_read(&files, &for_rewards).is_ok(), "{words}");
    }
}

#[test]
fn neither_a_long_cell_nor_a_long_header_hides_the_layout() {
    let rows = |extend: &dyn Fn(usize, &mut Value)| {
        let mut rows =
            Vec::from_iter((0..24).map(|n| json!({"question": format!("say {n}"), "answer": n})));
        rows.iter_mut()
            .enumerate()
            .for_each(|(n, row)| extend(n, row));
        read("a.csv", csv(&rows)).examples
    };
    for lines in [450, 60_000] {
        let table = format!(
            "| key | description |\n{}",
            "| k | one, or two |\n".repeat(lines)
        );
        let examples = rows(&|n, row| row["source"] = if n == 0 { &table } else { "short" }.into());
        assert_eq!((examples.len(), &*examples[23].prompt), (24, "say 23"));
    }
    let wide = rows(&|_, row| (0..768).for_each(|n| row[format!("feature_{n}")] = 0.5.into()));
    assert_eq!((wide.len(), &*wide[23].prompt), (24, "say 23"));
}

/// In cubic time, this many columns would take hours.
#[test]
fn thousands_of_columns_may_have_the_same_name() {
    let table = format!(
        "question,answer{}\nWhy?,so{}\n",
        ",v".repeat(20_000),
        ",1".repeat(20_000)
    );
    let unused = read("a.csv", table).report.not_asked;
    assert_eq!((unused.len(), &*unused[19_999]), (20_000, "v_20000"));
}

#[test]
fn a_text_file_is_a_corpus_even_if_its_lines_look_like_a_table() {
    let format = RowFormat {
        task: Some(TaskName::Document),
        repairs: tina_data::Repairs::NONE.for_task(Some(TaskName::Document), "text"),
        ..RowFormat::default()
    };
    let documents = |text: &str| {
        let read = try_read(&[("a.txt", text.into())], &format).unwrap();
        Vec::from_iter(read.examples.into_iter().map(|example| example.question))
    };
    let line = |n| format!("Depot {n} is by the river, and its vans leave at dawn.");
    let mut lines = Vec::from_iter((0..30).map(line));
    lines.push("# A heading, too".to_owned());
    assert_eq!(documents(&lines.join("\r\n\r\n")), lines);
    assert_eq!(documents("{\"text\": \"It rains.\"}\n"), ["It rains."]);
    assert_eq!(
        documents("id\tText\tsrc\n1\tIt rains.\tweb\n"),
        ["It rains."]
    );
    let quoted = "\"id\",\"text\"\n\"1\",\"It rains.\"\n";
    let error = try_read(&[("a.txt", quoted.into())], &format).unwrap_err();
    assert!(error.contains("the extension .csv"), "{error}");
    let prose = "We got a letter, message, and parcel.";
    assert_eq!(documents(prose), [prose]);
    assert_eq!(documents("text\tid\nIt rains.\t1\n"), ["It rains."]);
}

#[test]
fn init_reads_a_corpus_and_takes_no_history_for_the_question() {
    let bench = Bench::new();
    let init = |name: &str, content: Vec<u8>| {
        fs::write(bench.path(name), content).unwrap();
        let ended = bench.run(&["init", name, "--model=model"]);
        assert_eq!(ended.status, Some(0), "{}", ended.stderr);
        ended.stdout
    };
    let corpus =
        (0..40).map(|n| format!("Depot {n} stands by the river. Its vans leave at dawn.\n"));
    let said = init("corpus.txt", String::from_iter(corpus).into());
    assert!(said.contains("task: document"), "{said}");

    let row = |n: usize| {
        let query = ["Since when?", "And why?", "Is it damaged?"][n % 3];
        let history = [[format!("Where is parcel {n}?"), format!("In depot {n}.")]];
        json!({"query": query, "response": format!("I will write about parcel {n}."), "history": history})
    };
    let said = init("chats.jsonl", json_lines(&Vec::from_iter((0..40).map(row))));
    assert!(
        said.starts_with("question: \"query\" with history, answer: \"response\""),
        "{said}"
    );
}

#[test]
fn a_late_field_is_used_whichever_kind_of_value_comes_first() {
    let row = |n: usize| json!({"question": format!("Why {n}?"), "answer": "1"});
    for late in [[0, 1], [1, 0]] {
        let mut rows = Vec::from_iter((0..USUAL_ROWS + 2).map(row));
        rows[USUAL_ROWS + late[0]]["context"] = json!({"id": 7, "url": "x"});
        rows[USUAL_ROWS + late[1]]["context"] = "Ice is cold.".into();
        let examples = read("a.jsonl", json_lines(&rows)).examples;
        let prompt = &examples[USUAL_ROWS + late[1]].prompt;
        assert!(prompt.starts_with("Ice is cold."), "{prompt}");
    }
}

#[test]
fn the_result_of_a_tool_keeps_its_nulls() {
    let mut messages = chat("Who?", &[call("find", json!({"name": "a", "city": null}))]);
    messages.as_array_mut().unwrap().extend([
        json!({"role": "tool", "content": {"manager": null, "id": 3}}),
        json!({"role": "assistant", "content": "Nobody."}),
    ]);
    let example = &read("a.jsonl", json_lines(&[json!({"messages": messages})])).examples[0];
    let result = example.history()[2].text();
    assert!(
        result.contains("manager") && result.contains("null"),
        "{result}"
    );
}

#[test]
fn a_mark_changes_neither_a_question_for_rewards_nor_an_answer_field() {
    let masked = json!({"content": "4", "weight": 0});
    let messages = chat("Sum?", &[json!({"content": "2"}), masked.clone()]);
    let for_rewards = RowFormat {
        needs_answer: false,
        ..RowFormat::default()
    };
    let files = [("a.jsonl", json_lines(&[json!({"messages": messages})]))];
    let example = &try_read(&files, &for_rewards).unwrap().examples[0];
    assert_eq!((example.earlier.len(), example.answer.text()), (2, "4"));

    let row = json!({"messages": chat("Sum?", &[masked]), "answer": "2"});
    let example = &read("a.jsonl", json_lines(&[row])).examples[0];
    assert_eq!((example.reply_mask.len(), example.answer.text()), (0, "2"));
}
