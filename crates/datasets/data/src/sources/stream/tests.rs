use super::*;
use crate::{Filter, PromptTemplate};

fn read_text(text: &str, format: &RowFormat, bad_rows: BadRows) -> Result<SourceExamples, String> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("p.jsonl");
    std::fs::write(&path, text).expect("written");
    let source: Source = path.display().to_string().parse().expect("a source");
    read_examples(&source, format, bad_rows).map_err(|error| error.to_string())
}

fn format(template: &str) -> RowFormat {
    let template = PromptTemplate::parse(template).expect("a template");
    RowFormat::new("problem", "answer", template)
}

fn read(text: &str, template: &str) -> Result<Vec<Example>, String> {
    read_text(text, &format(template), BadRows::Fail).map(|read| read.examples)
}

#[test]
fn rows_become_problems() {
    let text = "{\"problem\": \"1 + 1?\", \"answer\": 2, \"unit\": \"m\"}\n\n\
                {\"id\": \"b\", \"problem\": \"x?\", \"answer\": \"y\", \"unit\": \"s\"}\r\n";
    let examples = read(text, "In {unit}: {question}").expect("rows");
    assert_eq!(examples.len(), 2);
    assert_eq!(examples[0].id, "1");
    assert_eq!(examples[0].answer.text(), "2");
    assert_eq!(examples[0].prompt, "In m: 1 + 1?");
    assert_eq!(examples[1].id, "b");
    assert_eq!(examples[1].prompt, "In s: x?");
}

#[test]
fn nested_fields_are_found() {
    let text = r#"{"q": {"text": "1 + 1?"}, "a": ["2", "two"], "choices": ["1", "2"], "x": 1}"#;
    let mut format = format("{question} {choices.0} or {choices.1}");
    format.question_field = "q.text".to_owned();
    format.answer_field = "a.0".to_owned();
    let read = read_text(text, &format, BadRows::Fail).expect("rows");
    let example = &read.examples[0];
    assert_eq!(example.prompt, "1 + 1? 1 or 2");
    assert_eq!(example.answer.text(), "2");
}

/// Checks that `data.answer_template` is applied, and that the answer is found in JSON that is
/// stored inside a string. II-Thought, a dataset used in the Tina paper, has that layout.
#[test]
fn the_gold_answer_has_a_template_and_is_found_inside_json_text() {
    let text = r#"{"messages": [{"content": "1/2 of 1?"}],
        "info": "{\"answer\": {\"value\": \"\\\\frac{1}{2}\"}}", "unit": "m"}"#;
    let mut format = format("{question}");
    format.question_field = "messages.0.content".to_owned();
    format.answer_field = "info.answer.value".to_owned();
    let template = PromptTemplate::parse("${answer}$ {unit}").expect("a template");
    format.answer_template = template;
    let text = text.replace('\n', " ");
    let read = read_text(&text, &format, BadRows::Fail).expect("rows");
    assert_eq!(read.examples[0].prompt, "1/2 of 1?");
    assert_eq!(read.examples[0].answer.text(), r"$\frac{1}{2}$ m");
}

#[test]
fn a_bad_row_is_named_with_its_line_and_what_to_do() {
    let good = "{\"problem\": \"1 + 1?\", \"answer\": 2}\n";
    for (row, words) in [
        ("{\"problem\": 1", vec!["p.jsonl:2:", "not a JSON object"]),
        ("[1]", vec!["p.jsonl:2:", "one object a line"]),
        (
            "{\"question\": 1}",
            vec!["p.jsonl:2:", "\"problem\"", "data.question_field"],
        ),
        (
            "{\"problem\": \"x\"}",
            vec!["p.jsonl:2:", "\"answer\"", "data.answer_field"],
        ),
        (
            "{\"problem\": \"x\", \"answer\": null}",
            vec!["p.jsonl:2:", "it is null"],
        ),
        (
            "{\"problem\": \" \", \"answer\": 1}",
            vec!["p.jsonl:2:", "not empty"],
        ),
    ] {
        let error = read(&format!("{good}{row}"), "{question}").expect_err(row);
        for word in words {
            assert!(error.contains(word), "{row}: {error}");
        }
    }
    let error = read(good, "{unit} {question}").expect_err("no such field");
    assert!(
        error.contains("\"unit\"") && error.contains("data.prompt_template"),
        "{error}"
    );
    let error = read("\n", "{question}").expect_err("empty");
    assert!(error.contains("no examples"), "{error}");
}

#[test]
fn bad_rows_are_counted_shown_and_skipped_on_request() {
    let good = "{\"problem\": \"1 + 1?\", \"answer\": 2}\n";
    let fields: String = (0..6).map(|n| format!("{{\"f{n}\": 1}}\n")).collect();
    let text = format!("{good}{}{fields}{good}", "x\n".repeat(7));
    let error = read_text(&text, &format("{question}"), BadRows::Fail).expect_err("bad rows");
    let lines: Vec<&str> = error.lines().collect();
    assert_eq!(lines.len(), 7, "{error}");
    assert!(lines[0].contains("p.jsonl:2:") && lines[0].ends_with("(7 rows)"));
    assert!(lines[1].contains("p.jsonl:9:") && lines[4].contains("p.jsonl:12:"));
    assert_eq!(lines[5], "... and 2 more bad rows");
    assert!(lines[6].contains("data.bad_rows = \"skip\""));

    let read = read_text(&text, &format("{question}"), BadRows::Skip).expect("good rows");
    assert_eq!(
        (read.report.rows, read.report.bad, read.examples.len()),
        (15, 13, 2)
    );
    let lines: Vec<usize> = read.report.first_bad.iter().map(|row| row.line).collect();
    assert_eq!(lines, [2, 9, 10, 11, 12]);

    // The error doesn't suggest skipping bad rows if every row is bad.
    let error = read_text("x\ny\n", &format("{question}"), BadRows::Fail).expect_err("none good");
    assert!(error.contains("all its 2 rows are bad"), "{error}");
    assert!(!error.contains("skip"), "{error}");
    let error = read_text("x\ny\n", &format("{question}"), BadRows::Skip).expect_err("none good");
    assert!(
        error.contains("all its 2 rows are bad") && error.contains("p.jsonl:1:"),
        "{error}"
    );
}

#[test]
fn filters_and_kinds_of_answers_leave_rows_out() {
    let text: String = (1..=6)
        .map(|n| {
            let answer = if n % 2 == 0 {
                n.to_string()
            } else {
                "x".repeat(n)
            };
            format!("{{\"problem\": \"{n}?\", \"answer\": \"{answer}\", \"level\": {n}}}\n")
        })
        .collect();
    let mut format = format("{question}");
    format.filter = vec![Filter::parse("level <= 5").expect("a filter")];
    format.answers = Answers::Number;
    let read = read_text(&text, &format, BadRows::Fail).expect("rows");
    let questions: Vec<&str> = read.examples.iter().map(|p| p.question.as_str()).collect();
    assert_eq!(questions, ["2?", "4?"]);
    assert_eq!((read.report.filtered, read.report.unfit_answer), (1, 3));

    format.filter = vec![Filter::parse("levl <= 5").expect("a filter")];
    let error = read_text(&text, &format, BadRows::Fail).expect_err("no such field");
    assert!(
        error.contains("\"levl\"") && error.contains("problem, answer, level"),
        "{error}"
    );
}

#[test]
fn files_of_a_range_are_read_in_order_and_their_rows_told_apart() {
    let folder = tempfile::tempdir().expect("a folder");
    for number in 8..=10 {
        let row = format!("{{\"problem\": \"{number}?\", \"answer\": {number}}}\n");
        std::fs::write(folder.path().join(format!("p-{number:02}.jsonl")), row).expect("written");
    }
    let pattern = folder.path().join("p-{08..10}.jsonl");
    let source: Source = pattern.display().to_string().parse().expect("a source");
    let read = read_examples(&source, &format("{question}"), BadRows::Fail).expect("rows");
    let ids: Vec<&str> = read
        .examples
        .iter()
        .map(|example| example.id.as_str())
        .collect();
    assert_eq!(ids, ["p-08:1", "p-09:1", "p-10:1"]);
    assert_eq!(read.examples[2].question, "10?");
}

#[test]
fn a_file_that_is_not_there_is_named() {
    let source: Source = "/nowhere/p.jsonl".parse().expect("a source");
    let error = read_examples(&source, &format("{question}"), BadRows::Skip).expect_err("no file");
    assert!(error.to_string().starts_with("/nowhere/p.jsonl"), "{error}");
    let source: Source = "nobody/nothing".parse().expect("a source");
    let error = read_examples(&source, &format("{question}"), BadRows::Skip).expect_err("no file");
    assert!(error.to_string().contains("hf:ORG/NAME:PATH"), "{error}");
}

#[test]
fn reference_answers_can_be_filtered_by_kind() {
    let fits = |answer: &str, answers| super::fits(&ReferenceAnswer::read(answer), answers);
    assert!(fits("x^2", Answers::Parseable) && fits("7", Answers::Parseable));
    assert!(!fits("none", Answers::Parseable) && !fits("x^2", Answers::Number));
    assert!(fits("none", Answers::Any) && fits("\\frac{1}{2}", Answers::Number));
}

#[test]
fn a_gold_answer_may_be_made_of_the_row() {
    let text = "{\"problem\": \"x?\", \"answer\": \"\\\\pi\", \"unit\": \"cm\"}\n";
    let mut format = format("{question} (answer: {answer})");
    let template = |text: &str| PromptTemplate::parse(text).expect("a template");
    format.answer_template = template("${answer}$ {unit}");
    let read = read_text(text, &format, BadRows::Fail).expect("rows");
    let example = &read.examples[0];
    assert_eq!(example.answer.text(), "$\\pi$ cm");
    assert_eq!(example.prompt, "x? (answer: \\pi)");
    format.answer_template = template("{nothing}");
    let error = read_text(text, &format, BadRows::Fail).expect_err("no field");
    assert!(error.contains("data.answer_template"), "{error}");
}

#[test]
fn large_reference_answers_keep_their_digits_and_nan_is_rejected() {
    let text = r#"{"problem": "a", "answer": 1267650600228229401496703205376, "pass_rate": NaN}"#;
    let examples = read(text, "{question}").expect("rows");
    assert_eq!(examples[0].answer.text(), "1267650600228229401496703205376");
    let error = read(
        &text.replace("\"answer\": 12", "\"answer\": NaN, \"x\": 12"),
        "{question}",
    );
    let error = error.expect_err("no answer");
    assert!(
        error.contains("\"answer\"") && error.contains("NaN"),
        "{error}"
    );
}

/// Writes the files, loads `source`, and returns the question and answer of each example.
fn pairs(files: &[(&str, &str)], source: &str) -> Result<Vec<(String, String)>, String> {
    let folder = tempfile::tempdir().expect("a folder");
    for (name, text) in files {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        std::fs::write(path, text).expect("written");
    }
    let source = folder.path().join(source).display().to_string();
    let source: Source = source
        .parse()
        .map_err(|error: DataError| error.to_string())?;
    let read = read_examples(&source, &RowFormat::default(), BadRows::Fail);
    let examples = read
        .map_err(|error| error.to_string())?
        .examples
        .into_iter();
    Ok(examples
        .map(|example| (example.question, example.answer.text().to_owned()))
        .collect())
}

#[test]
fn files_of_all_formats_hold_the_same_problems() {
    let expected = [("1, 2 or 3?", "3"), ("Capital of France?", "Paris")];
    let expected = expected.map(|(question, answer)| (question.to_owned(), answer.to_owned()));
    let lines = [
        "{\"question\": \"1, 2 or 3?\", \"answer\": 3}",
        "{\"question\": \"Capital of France?\", \"answer\": \"Paris\"}",
    ];
    let list = format!("[{}]", lines.join(",\n"));
    for (name, text) in [
        ("p.jsonl", lines.join("\n")),
        ("p.jsonl", format!("\u{feff}{}\r\n", lines.join("\r\n"))),
        ("p.json", list.clone()),
        ("p.json", format!("{{\"data\": {list}}}")),
        (
            "p.CSV",
            "Question;Answer\r\n1, 2 or 3?;3\r\nCapital of France?;Paris\r\n".to_owned(),
        ),
        (
            "p.csv",
            "\u{feff}problem,solution\n\"1, 2 or 3?\",3\nCapital of France?,Paris".to_owned(),
        ),
        (
            "p.tsv",
            "prompt\tgold\n1, 2 or 3?\t3\nCapital of France?\tParis\n".to_owned(),
        ),
    ] {
        let read = pairs(&[(name, &text)], name).expect(&text);
        assert_eq!(read, expected, "{text}");
    }
    let parts = [
        ("in/a.jsonl", lines[0]),
        ("in/b.jsonl", lines[1]),
        ("in/c.md", "x"),
    ];
    for source in ["in", "in/*.jsonl"] {
        assert_eq!(pairs(&parts, source).expect(source), expected, "{source}");
    }
}

#[test]
fn fields_that_nothing_is_known_of_are_listed() {
    let table = "frage;antwort\n1 + 1?;2\n";
    let error = pairs(&[("p.csv", table)], "p.csv").expect_err("unknown fields");
    assert!(
        error.contains("the row has frage, antwort; set data.question_field"),
        "{error}"
    );
}

#[test]
fn an_instruction_is_followed_by_its_input() {
    let row = r#"{"instruction": "Add up.", "input": "1 and 1", "output": "2"}"#;
    let read = pairs(&[("p.jsonl", row)], "p.jsonl").expect("a row");
    assert_eq!(read, [("Add up.\n\n1 and 1".to_owned(), "2".to_owned())]);
}

#[test]
fn conversations_are_prompts_with_what_was_said_before() {
    let message_text =
        |role: &str, text: &str| format!("{{\"role\": \"{role}\", \"content\": \"{text}\"}}");
    let [system, first, reply, last, answer] = [
        message_text("system", "Be brief."),
        message_text("user", "1 + 1?"),
        message_text("assistant", "2"),
        message_text("user", "And 3 more?"),
        message_text("assistant", "5"),
    ];
    let before = format!("{system}, {first}, {reply}, {last}");
    let shared = before.replace("role", "from").replace("content", "value");
    for row in [
        format!("{{\"messages\": [{before}, {answer}]}}"),
        format!("{{\"messages\": [{before}, {answer}], \"answer\": \"5\"}}"),
        format!("{{\"prompt\": [{before}], \"completion\": [{answer}]}}"),
        format!("{{\"prompt\": [{before}], \"reward_model\": {{\"ground_truth\": \"5\"}}}}"),
        format!("{{\"conversations\": [{shared}], \"answer\": 5}}"),
    ] {
        let read = read_text(&row, &RowFormat::default(), BadRows::Fail).expect(&row);
        let example = &read.examples[0];
        assert_eq!(
            (&*example.prompt, example.answer.text()),
            ("And 3 more?", "5"),
            "{row}"
        );
        let earlier: Vec<&str> = example.earlier.iter().map(|turn| turn.text()).collect();
        assert_eq!(earlier, ["Be brief.", "1 + 1?", "2"], "{row}");
    }
}

#[test]
fn any_of_several_answers_is_right() {
    let row = r#"{"question": "Largest city of the USA?", "answer": ["New York", "NYC"]}"#;
    let read = read_text(row, &RowFormat::default(), BadRows::Fail).expect("a row");
    let answers: Vec<&str> = read.examples[0]
        .answer
        .each()
        .iter()
        .map(ReferenceAnswer::text)
        .collect();
    assert_eq!(answers, ["New York", "NYC"]);
}

#[test]
fn a_choice_by_its_index_is_right_by_letter_and_text_and_shown() {
    let rows = "{\"question\": \"Capital of France?\", \"choices\": [\"Rome\", \"Paris\"], \"answer\": 1}\n\
                {\"question\": \"Capital of Italy?\", \"choices\": [\"Rome\", \"Paris\"], \"answer\": 0}\n";
    let read = read_text(rows, &RowFormat::default(), BadRows::Fail).expect("rows");
    let example = &read.examples[0];
    assert_eq!(example.prompt, "Capital of France?\n\nA) Rome\nB) Paris");
    let judged = |text: &str| {
        let prompt = format!("user\n{}\nassistant\n", example.prompt);
        let verification = tina_reward::Verifier::General.verify(
            &example.answer,
            &tina_reply::ParsedReply::without_template(text, &prompt),
        );
        verification.outcome.is_correct()
    };
    for (text, correct) in [
        ("B", true),
        ("Paris", true),
        ("It is (B).", true),
        ("A", false),
        ("Rome", false),
        ("1", false),
    ] {
        assert_eq!(judged(text), Some(correct), "{text}");
    }
}

#[test]
fn commas_before_decimals_are_told_by_the_files_answers() {
    let table = "question;answer\n1,5 + 1?;2,5\nHalf of 0,5?;0,25\n10 / 4?;2,5\n";
    let file = tempfile::Builder::new()
        .suffix(".csv")
        .tempfile()
        .expect("a file");
    std::fs::write(&file, table).expect("written");
    let source: Source = file.path().display().to_string().parse().expect("a source");
    let read = read_examples(&source, &RowFormat::default(), BadRows::Fail).expect("rows");
    assert!(read.report.decimal_comma);
    let verification = read.examples[1].answer.verify("It is 0.25.", None);
    assert_eq!(verification.outcome.is_correct(), Some(true));
}

/// Reads a single row with the default format.
fn one(row: &str) -> (Example, SourceExamples) {
    let mut read = read_text(row, &RowFormat::default(), BadRows::Fail).expect(row);
    (read.examples.remove(0), read)
}

#[test]
fn a_question_is_asked_with_the_text_that_it_is_about() {
    let svamp = r#"{"Body": "5 birds sit on the fence. 6 more join them.", "Question": "How many are there now?",
        "Equation": "5+6", "Answer": 11.0}"#
        .replace('\n', " ");
    let (example, read) = one(&svamp);
    let expected = "5 birds sit on the fence. 6 more join them.\n\nHow many are there now?";
    assert_eq!(example.prompt, expected);
    assert_eq!(read.parts.contexts, ["Body"]);
    assert_eq!(read.report.not_asked, ["Equation"]);
    for (row, prompt) in [
        (
            r#"{"passage": "Ice is cold.", "question": "is ice cold", "answer": true}"#,
            "Ice is cold.\n\nis ice cold",
        ),
        // The question already contains the context, so it isn't repeated.
        (
            r#"{"context": "Ice is cold.", "question": "Ice is cold. Is it?", "answer": "yes"}"#,
            "Ice is cold. Is it?",
        ),
        (
            r#"{"context": ["Ice is cold.", "Fire is hot."], "question": "Is it?", "answer": "yes"}"#,
            "Ice is cold.\nFire is hot.\n\nIs it?",
        ),
        (
            r#"{"context": "", "question": "Is it?", "answer": "yes"}"#,
            "Is it?",
        ),
        (
            r#"{"context": 7, "question": "Is it?", "answer": "yes"}"#,
            "Is it?",
        ),
    ] {
        assert_eq!(one(&row.replace('\n', " ")).0.prompt, prompt, "{row}");
    }
    let cell = r#"{"context": "Ice is cold.", "question": "Is it?", "answers": "{'text': array(['yes'], dtype=object), 'answer_start': array([0])}"}"#;
    assert_eq!(one(cell).0.answer.text(), "yes");
    let format = RowFormat {
        repairs: crate::Repairs::from_list(&[tina_config::Repair::Literals]),
        ..RowFormat::default()
    };
    let without_offsets = cell.replace(", 'answer_start': array([0])", "");
    let read = read_text(&without_offsets, &format, BadRows::Fail).expect("a row");
    assert_eq!(read.examples[0].answer.text(), "yes");
}

#[test]
fn several_question_fields_become_named_lines() {
    let read = |rows: &str, fields: &[&str]| {
        let format = RowFormat {
            question_fields: fields.iter().map(ToString::to_string).collect(),
            ..RowFormat::default()
        };
        read_text(rows, &format, BadRows::Fail)
    };
    for (row, fields, prompt) in [
        (
            r#"{"age": 0, "city": " Bern ", "paid": false, "answer": "no"}"#,
            &["city", "age", "paid"][..],
            "city: Bern\nage: 0\npaid: false",
        ),
        (
            r#"{"age": null, "city": "", "size": {"cm": 1.5}, "answer": "no"}"#,
            &["age", "city", "size.cm"],
            "size.cm: 1.5",
        ),
        (
            r#"{"context": "Ice is cold.", "text": "Left out.", "n": 1, "answer": "no"}"#,
            &["context", "n"],
            "context: Ice is cold.\nn: 1",
        ),
        (
            r#"{"A": 7, "B": 8, "C": 9, "answer": "B"}"#,
            &["A", "B", "C"],
            "A: 7\nB: 8\nC: 9",
        ),
    ] {
        assert_eq!(read(row, fields).unwrap().examples[0].prompt, prompt);
    }
    let row = r#"{"age": null, "city": "", "answer": "no"}"#;
    let error = read(row, &["age", "town"]).unwrap_err();
    assert!(error.contains("\"town\" (data.question_fields)"), "{error}");
    let error = read(row, &["age", "city"]).unwrap_err();
    assert!(
        error.contains("none of data.question_fields has a value"),
        "{error}"
    );
}

#[test]
fn the_config_says_which_texts_stand_before_a_question() {
    let row = r#"{"context": "Ice is cold.", "note": "Fire is hot.", "question": "Is it?", "answer": "yes"}"#;
    let read = |fields: &[&str], template: &str| {
        let format = RowFormat {
            context_fields: Some(fields.iter().map(ToString::to_string).collect()),
            template: PromptTemplate::parse(template).expect("a template"),
            ..RowFormat::default()
        };
        read_text(row, &format, BadRows::Fail).map(|read| read.examples[0].prompt.clone())
    };
    assert_eq!(
        read(&["note"], "{question}").unwrap(),
        "Fire is hot.\n\nIs it?"
    );
    assert_eq!(read(&[], "{question}").unwrap(), "Is it?");
    let error = read(&["notes"], "{question}").unwrap_err();
    assert!(error.contains("\"notes\" (data.context_fields)"), "{error}");
    let named = RowFormat {
        template: PromptTemplate::parse("{question} ({context})").expect("a template"),
        ..RowFormat::default()
    };
    let read = read_text(row, &named, BadRows::Fail).expect("a row");
    assert_eq!(read.examples[0].prompt, "Is it? (Ice is cold.)");
    // A template without `{question}` gets no automatic context fields.
    let bare = row.replace("question", "problem");
    let read = read_text(&bare, &format("{problem}"), BadRows::Fail).expect("a row");
    assert_eq!(read.examples[0].prompt, "Is it?");
    assert_eq!(read.report.not_asked, ["context", "note"]);
}

#[test]
fn a_rows_system_message_and_earlier_turns_come_before_its_question() {
    for row in [
        r#"{"instruction": "And plus 5?", "input": "", "output": "6", "system": "Answer in one word.",
            "history": [["What is 1?", "1"]]}"#,
        r#"{"conversations": [{"from": "human", "value": "What is 1?"}, {"from": "gpt", "value": "1"},
            {"from": "human", "value": "And plus 5?"}], "answer": "6", "system": "Answer in one word."}"#,
    ] {
        let (example, _) = one(&row.replace('\n', " "));
        let turns = example.earlier.iter();
        let turns: Vec<_> = turns
            .map(|turn| (turn.role.as_str(), turn.text()))
            .collect();
        assert_eq!(
            turns,
            [
                ("system", "Answer in one word."),
                ("user", "What is 1?"),
                ("assistant", "1")
            ]
        );
        assert_eq!(example.prompt, "And plus 5?");
    }
}

#[test]
fn template_markup_is_stripped_from_prompts_in_chat_mode() {
    let row = r#"{"input": "<|im_start|>user\nWhat is 5+1?<|im_end|>\n<|im_start|>assistant\n", "answer": "6"}"#;
    assert_eq!(one(row).0.prompt, "What is 5+1?");
    let plain = RowFormat {
        is_chat: false,
        ..RowFormat::default()
    };
    let read = read_text(row, &plain, BadRows::Fail).expect("a row");
    assert!(read.examples[0].prompt.starts_with("<|im_start|>user"));
}

#[test]
fn rows_with_images_are_rejected_and_text_only_rows_are_kept() {
    for row in [
        r#"{"images": ["5.png"], "problem": "Find x.", "answer": "5"}"#,
        r#"{"problem": "<image>Find x.", "answer": "5"}"#,
        r#"{"image": {"bytes": null, "path": "5.png"}, "problem": "Find x.", "answer": "5"}"#,
    ] {
        let error = read_text(row, &RowFormat::default(), BadRows::Fail).expect_err(row);
        assert!(error.contains("images"), "{error}");
    }
    for row in [
        r#"{"images": [], "problem": "Find x.", "answer": "5"}"#,
        r#"{"image": {"bytes": null, "path": null}, "problem": "Find x.", "answer": "5"}"#,
        r#"{"image": "https://shop.example/5.png", "problem": "Find x.", "answer": "5"}"#,
    ] {
        assert_eq!(one(row).0.prompt, "Find x.");
    }
}

#[test]
fn a_gold_answer_is_needed_only_where_something_compares_with_it() {
    let format = RowFormat {
        needs_answer: false,
        ..RowFormat::default()
    };
    for row in [
        r#"{"prompt": "Write a sentence about the number 5."}"#,
        r#"{"prompt": "Write a sentence about the number 5.", "answer": null}"#,
    ] {
        let read = read_text(row, &format, BadRows::Fail).expect(row);
        assert_eq!(read.examples[0].answer.text(), "");
        read_text(row, &RowFormat::default(), BadRows::Fail).expect_err(row);
    }
    let row = r#"{"prompt": "1 + 1?", "answer": 2}"#;
    let read = read_text(row, &format, BadRows::Fail).expect(row);
    assert_eq!(read.examples[0].answer.text(), "2");
}

#[test]
fn choices_are_asked_however_the_file_has_them() {
    let expected = "Which is 5?\n\nA) 6\nB) 5\nC) 7";
    for row in [
        r#"{"question": "Which is 5?", "choices": "['6', '5', '7']", "answer": "1"}"#,
        r#"{"question": "Which is 5?", "choices": "['6' '5' '7']", "answer": "1"}"#,
        r#"{"question": "Which is 5?", "Options": "[\"6\", \"5\", \"7\"]", "answer": "B"}"#,
        r#"{"question": "Which is 5?", "choices": "6|5|7", "answer": "5"}"#,
        r#"{"question": "Which is 5?", "options": "a ) 6 , b ) 5 , c ) 7", "correct": "b"}"#,
        r#"{"question": "Which is 5?", "options": ["A)6", "B)5", "C)7"], "correct": "B"}"#,
        r#"{"question": "Which is 5?", "options": ["A)6", "B)5", "C)7"], "correct": "B)5"}"#,
        r#"{"question": "Which is 5?", "Option 1": 6, "Option 2": 5, "Option 3": 7, "answer": 2}"#,
        r#"{"question": "Which is 5?", "opa": "6", "opb": "5", "opc": "7", "cop": 1}"#,
        r#"{"question": "Which is 5?", "Antwort A": "6", "Antwort B": "5", "Antwort C": "7", "answer": "B"}"#,
        r#"{"question": "Which is 5?", "answer0": "6", "answer1": "5", "answer2": "7", "label": 1}"#,
    ] {
        let (example, read) = one(row);
        assert_eq!(example.prompt, expected, "{row}");
        assert_eq!(example.answer.text(), r#"["B","5"]"#, "{row}");
        assert_eq!(
            (read.report.not_asked.len(), read.report.without_choices),
            (0, 0),
            "{row}"
        );
    }
    for (row, reference) in [
        (
            r#"{"question": {"stem": "Which is 5?", "choices": [{"text": "6", "label": "A"}, {"text": "5", "label": "B"},
                {"text": "7", "label": "C"}]}, "answerKey": "B"}"#,
            r#"["B","5"]"#,
        ),
        (
            r#"{"question": "Which is 5?", "answers": ["6", "5", "7"], "label": 1}"#,
            r#"["B","5"]"#,
        ),
    ] {
        let (example, _) = one(&row.replace('\n', " "));
        assert_eq!(
            (&*example.prompt, example.answer.text()),
            (expected, reference),
            "{row}"
        );
    }
    // The choices are sorted by text, so that the position doesn't leak the answer.
    for row in [
        r#"{"question": "Which is 5?", "correct_answer": "6", "incorrect_answers": ["7", "5"]}"#,
        r#"{"question": "Which is 5?", "distractor1": "7", "distractor2": "5", "correct_answer": "6"}"#,
    ] {
        let (example, read) = one(row);
        assert_eq!(example.prompt, "Which is 5?\n\nA) 5\nB) 6\nC) 7", "{row}");
        assert_eq!(
            (example.answer.text(), read.report.not_asked.len()),
            (r#"["B","6"]"#, 0),
            "{row}"
        );
    }
    let (_, read) = one(r#"{"question": "Which of them is 5?", "answer": "B"}"#);
    assert_eq!(read.report.without_choices, 1);
}

#[test]
fn a_prompt_has_the_context_the_system_message_and_the_choices_of_its_row() {
    let row = r#"{"context": "Ice is cold.", "system": "Be brief.", "question": "Which is 5?", "choices": "6|5",
        "options": ["A)6", "B)5"], "answer": "B"}"#
        .replace('\n', " ");
    let read = read_text(&row, &RowFormat::default(), BadRows::Fail).expect("a row");
    let (text, turns) = (&read.examples[0].prompt, read.examples[0].earlier.len());
    assert!(
        text.starts_with("Ice is cold.") && text.ends_with("B) 5") && turns == 1,
        "{text}"
    );
}
