//! Tests with the formats of published datasets, annotation tools and APIs.

use tina_config::BadRows;
use tina_data::{
    Fields, PromptTemplate, ReaderOptions, RowFormat, Source, SourceExamples, read_examples,
};

const FEWER_DEFAULTS: &ReaderOptions = &ReaderOptions {
    more_default_fields: false,
    structured_answers: false,
    ..ReaderOptions::DEFAULT
};

/// Writes `text` to a file called `name`, and reads it with the given question and answer fields.
fn read(
    name: &str,
    text: &str,
    fields: [&str; 2],
    options: &'static ReaderOptions,
) -> SourceExamples {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join(name);
    std::fs::write(&path, text).expect("written");
    let source: Source = path.display().to_string().parse().expect("a source");
    let [question, answer] = fields;
    let format = RowFormat {
        options,
        repairs: options.repairs(&[tina_config::Repair::EndMarkers]),
        ..RowFormat::new(question, answer, PromptTemplate::field("question"))
    };
    read_examples(&source, &format, BadRows::Fail).expect(text)
}

fn rows(row: &dyn Fn(usize) -> String) -> String {
    (0..20).map(row).collect()
}

#[test]
fn question_and_answer_are_found_in_each_form() {
    let default = ["question", "answer"];
    let label = |n: usize| ["good", "bad"][n % 2];
    let system = r#""systemInstruction": {"parts": [{"text": "Be brief."}]}"#;
    let gemini = format!(
        r#"{{{system}, "contents": [{{"role": "user", "parts": [{{"text": "Soup 0"}}]}}, {{"role": "model", "parts": [{{"text": "good"}}]}}]}}"#
    );
    for (name, text) in [
        ("gemini.jsonl", gemini),
        (
            "label_studio.json",
            r#"[{"data": {"text": "Soup 0"}, "annotations": [{"result": [{"value": {"choices": ["good"]}}]}]}]"#.to_owned(),
        ),
        (
            "preferences.json",
            r#"[{"conversations": [{"from": "human", "value": "Soup 0"}], "chosen": {"from": "gpt", "value": "good"}}]"#.to_owned(),
        ),
        (
            "pairs.json",
            r#"[{"conversation": [{"human": "Soup 0", "assistant": "good"}]}]"#.to_owned(),
        ),
        (
            "completions.jsonl",
            r#"{"prompt": "Soup 0", "completion": "good<|endoftext|>"}"#.to_owned(),
        ),
        (
            "squad.json",
            r#"{"version": 2, "data": [{"title": "Soups", "paragraphs": [{"qas": [{"question": "Soup 0", "answers": [{"text": "good", "answer_start": 3}]}]}]}]}"#.to_owned(),
        ),
        (
            "spacy.jsonl",
            rows(&|n| format!(r#"{{"text": "Soup {n}", "cats": {{"good": {}.0, "bad": {}.0}}}}"#, 1 - n % 2, n % 2) + "\n"),
        ),
    ] {
        let read = read(name, &text, default, &ReaderOptions::DEFAULT);
        let first = &read.examples[0];
        assert_eq!((&*first.prompt, first.answer.text()), ("Soup 0", "good"), "{name}");
        let has_system = first.earlier.first().is_some_and(|turn| turn.text() == "Be brief.");
        assert_eq!(has_system, name == "gemini.jsonl");
    }
    let unnamed = ["column_2", "column_1"];
    for (name, text) in [
        (
            "SMSCollection",
            rows(&|n| format!("{}\tSoup {n}, or not\n", label(n))),
        ),
        (
            "emotions.txt",
            rows(&|n| format!("{};Soup {n}{} or not\n", label(n), [",", ""][n % 2])),
        ),
        (
            "stsa.train",
            rows(&|n| format!("{} Soup {n}, or not\n", n % 2)),
        ),
        (
            "intents.json",
            format!(
                r#"{{"test": [["x", "y"]], "train": [{}["good", "Soup"]]}}"#,
                rows(&|n| format!(r#"["{}", "Soup {n}, or not"],"#, label(n)))
            ),
        ),
    ] {
        let read = read(name, &text, unnamed, &ReaderOptions::DEFAULT);
        assert_eq!(read.examples[0].prompt, "Soup 0, or not", "{name}");
        assert!(read.examples.len() >= 20, "{name}");
    }
}

#[test]
fn the_columns_of_a_table_without_a_header_are_numbered() {
    let table = rows(&|n| format!("{},Soup {n}\n", ["good", "bad"][n % 2]));
    let read = read(
        "p.csv",
        &table,
        ["column_2", "column_1"],
        &ReaderOptions::DEFAULT,
    );
    assert_eq!(read.examples.len(), 20);
}

#[test]
fn a_first_row_that_looks_like_data_is_the_header_if_the_config_names_its_columns() {
    for (names, answers) in [
        (["text", "spam"], ["spam", "ham"]),
        (["review", "positive"], ["positive", "negative"]),
        (["country", "2020"], ["1999", "2031"]),
    ] {
        let table = rows(&|n| format!("Soup {n},{}\n", answers[n % 2]));
        let table = format!("{}\n{table}", names.join(","));
        let read = read("p.csv", &table, names, &ReaderOptions::DEFAULT);
        assert_eq!(read.examples.len(), 20, "{names:?}");
        assert_eq!(read.examples[0].prompt, "Soup 0");
    }
}

#[test]
fn more_default_fields_add_context_to_prompts_and_filter_rejected_rows() {
    let science = r#"{"question": "What?", "support": "Soup is hot.", "correct_answer": "hot"}"#;
    let prompt = |options| {
        let read = read("p.jsonl", science, ["question", "answer"], options);
        read.examples[0].prompt.clone()
    };
    assert_eq!(prompt(&ReaderOptions::DEFAULT), "Soup is hot.\n\nWhat?");
    assert_eq!(prompt(FEWER_DEFAULTS), "What?");
    let marked = rows(&|n| {
        let decision = if n % 5 == 0 { "reject" } else { "accept" };
        format!(
            "{{\"text\": \"Soup {n}\", \"label\": \"l{}\", \"answer\": \"{decision}\"}}\n",
            n % 2
        )
    });
    let count = |options| {
        let read = read("p.jsonl", &marked, ["text", "label"], options);
        (read.examples.len(), read.report.filtered)
    };
    assert_eq!(count(&ReaderOptions::DEFAULT), (16, 4));
    assert_eq!(count(FEWER_DEFAULTS), (20, 0));
}

#[test]
fn other_names_of_roles_and_answers_are_known() {
    let turns = r#"{"question": [{"role": "developer", "content": "Be brief."}, {"role": "User", "content": "Hi"},
        {"role": "ai", "content": "Hello"}, {"role": "user", "content": "Soup?"}], "answer": "good"}"#;
    let roles = |options| {
        let text = turns.replace('\n', "");
        let read = read("p.jsonl", &text, ["question", "answer"], options);
        let turns = read.examples[0].earlier.iter();
        turns.map(|turn| turn.role.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(
        roles(&ReaderOptions::DEFAULT),
        ["system", "user", "assistant"]
    );
    let preference = r#"{"prompt": "Soup?", "chosen": "good", "rejected": "bad"}"#;
    let row = serde_json::from_str(preference).expect("a row");
    let answer = |options| Fields::from_rows_as(std::slice::from_ref(&row), options).answer;
    assert_eq!(answer(&ReaderOptions::DEFAULT).as_deref(), Some("chosen"));
    assert_eq!(answer(FEWER_DEFAULTS), None);
}

#[test]
fn what_looks_wrong_is_named_with_a_command() {
    let label = |n: usize| {
        if n == 7 {
            "odd"
        } else {
            ["good", "bad"][n % 2]
        }
    };
    let table = rows(&|n| format!("2024-03-{:02},Soup {n},{}\n", n + 1, label(n)));
    let table = format!("date,said,label\n{table}");
    let warnings = |fields| {
        read("p.csv", &table, fields, &ReaderOptions::DEFAULT)
            .report
            .warnings
    };
    let all = warnings(["date", "label"]).join("\n");
    assert!(
        all.contains("are dates") && all.contains("--question \"said\""),
        "{all}"
    );
    let all = warnings(["said", "label"]);
    assert!(all.len() == 1 && all[0].contains("label != "), "{all:?}");
    for (text, words) in [
        (
            "\"Soup 1,x,y\nSoup 2,x,y\nSoup 3,x,y\nSoup 4\",x,y\n",
            "sed -i '2s",
        ),
        (
            "\"Cold, he said,\nand wet, she said.\nLate, too\",x,y\n",
            "",
        ),
    ] {
        let table = format!("said,team,city\n{text}Soup,z,y\n");
        let read = read("p.csv", &table, ["said", "team"], &ReaderOptions::DEFAULT);
        let all = read.report.warnings;
        let expected = (2, usize::from(!words.is_empty()));
        assert_eq!((read.examples.len(), all.len()), expected, "{all:?}");
        assert!(all.iter().all(|one| one.contains(words)), "{all:?}");
    }
}
