//! Tests synthetic data generation (`tina init --generator`) and `tina eval --against` with a mock of
//! a large model.

use std::{
    collections::BTreeSet,
    fs,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use serde_json::{Value, json};

use crate::fixtures::{
    Bench, Ended,
    judge::{FAILED, Judge, TRUNCATED, WEB_PAGE},
    tina,
};

const TOOLS: &str = r#"{"tools": [
    {"name": "on", "inputSchema": {"type": "object", "required": ["n"], "properties": {"n": {"type": "integer"}}}},
    {"name": "off", "inputSchema": {"type": "object", "required": ["n"], "properties": {"n": {"type": "integer"}}}}]}"#;

fn run(bench: &Bench, arguments: &[&str]) -> Ended {
    let mut command = tina();
    command.current_dir(bench.path(".")).args(arguments);
    command.env_remove("TINA_LOG");
    Bench::launch(command, bench.path("runs")).finish()
}

fn init(bench: &Bench, file: &str, url: &str, more: &[&str]) -> Ended {
    fs::write(bench.path("tools.json"), TOOLS).unwrap();
    let model = ["init", file, "--model", "model", "--overwrite"];
    let generator = [
        "--generator",
        url,
        "--generator-rows",
        "20",
        "--generator-out",
        "new.jsonl",
    ];
    run(bench, &[&model[..], &generator, more].concat())
}

fn rows(bench: &Bench) -> Vec<Value> {
    let text = fs::read_to_string(bench.path("new.jsonl")).unwrap();
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// A mock generator of requests such as `on 7`. Each batch has one example with a wrong argument,
/// one with a string instead of a number, and one duplicate.
fn writer(question: &str, numbers: &AtomicUsize) -> (u16, String) {
    if let Some((name @ ("on" | "off"), n)) = question.split_once(' ') {
        return (
            200,
            format!(
                "<tool_call>{{\"name\": \"{name}\", \"arguments\": {{\"n\": {n}}}}}</tool_call>"
            ),
        );
    }
    if !question.contains("examples") {
        return (200, "I can't do that.".to_owned());
    }
    let name = ["on", "off"]
        .into_iter()
        .find(|name| question.contains(&format!("\"name\":\"{name}\"")));
    let example = |at: usize| {
        let n = numbers.fetch_add(1, Relaxed);
        let request = format!("{} {n}", name.unwrap_or("sing"));
        match at {
            0 => json!({"request": request, "arguments": {"n": n + 1000}}),
            1 => json!({"request": request, "arguments": {"n": "many"}}),
            _ => json!({"request": request, "arguments": {"n": n}}),
        }
    };
    let mut examples: Vec<Value> = (0..7).map(example).collect();
    examples.push(examples[6].clone());
    (200, json!({ "examples": examples }).to_string())
}

#[test]
fn a_tool_list_becomes_validated_examples_and_no_request_is_paid_twice() {
    let (bench, numbers) = (Bench::new(), AtomicUsize::new(0));
    let credit = Arc::new(AtomicUsize::new(12));
    let left = credit.clone();
    let server = Judge::start(move |question| {
        match left.try_update(Relaxed, Relaxed, |n| n.checked_sub(1)) {
            Ok(_) => writer(question, &numbers),
            Err(_) => (402, "Pay first.".to_owned()),
        }
    });
    let price = ["--generator-price", "1,10", "--generator-slots", "1"];
    let first = init(&bench, "tools.json", &server.url, &price);
    assert_eq!(first.status, Some(1), "{}", first.stdout);
    assert!(first.stderr.contains("no credit left"), "{}", first.stderr);
    // There were twelve responses, each with 1,000 prompt tokens and 100 completion tokens.
    assert!(
        first
            .stdout
            .contains("12000 input tokens and 1200 output tokens, $0.02"),
        "{}",
        first.stdout
    );
    // The user edits the dataset before generation resumes.
    let so_far = rows(&bench);
    let corrected: String = so_far[1..].iter().map(|row| format!("{row}\n")).collect();
    fs::write(bench.path("new.jsonl"), corrected.trim_end()).unwrap();

    credit.store(1000, Relaxed);
    let second = init(&bench, "tools.json", &server.url, &price);
    assert_eq!(second.status, Some(0), "{}", second.stderr);
    for words in [
        "didn't match the schema",
        "were duplicates",
        "got a different answer",
        "tina up new.toml",
    ] {
        assert!(second.stdout.contains(words), "{words}: {}", second.stdout);
    }
    let all = rows(&bench);
    assert!(all.len() == 19 && !all.contains(&so_far[0]), "{all:?}");
    for row in &all {
        let [question, answer] = [&row["messages"][0], &row["messages"][1]];
        let call = &answer["tool_calls"][0]["function"];
        let asked = question["content"].as_str().unwrap();
        match call["name"].as_str() {
            Some(name) => assert_eq!(asked, format!("{name} {}", call["arguments"]["n"])),
            None => assert!(asked.starts_with("sing"), "{row}"),
        }
    }
    // Only the rejected request was sent twice.
    let asked = server.asked();
    assert_eq!(asked.iter().collect::<BTreeSet<_>>().len(), asked.len() - 1);
    assert_eq!(
        init(&bench, "tools.json", &server.url, &price).status,
        Some(0)
    );
    assert_eq!((server.asked().len(), rows(&bench)), (asked.len(), all));
}

#[test]
fn a_few_rows_become_many_with_a_share_for_each_label() {
    let (bench, numbers) = (Bench::new(), AtomicUsize::new(0));
    let table = "text,team\nbill 1,Billing\nsoup 1,Kitchen\nbill 2,Billing\nsoup 2,Kitchen\n";
    fs::write(bench.path("few.csv"), table).unwrap();
    let server = Judge::start(move |question| {
        let word = if question.contains("label \"Billing\"") {
            "bill"
        } else {
            "soup"
        };
        // The mock generates a text of the class Kitchen at the start of each batch, whichever
        // class was requested.
        let text = |at| json!({"request": format!("{} {}", if at == 0 { "soup" } else { word }, numbers.fetch_add(1, Relaxed) + 3)});
        let reply = match question.split_once(' ') {
            Some(("bill", _)) => "Billing".to_owned(),
            Some(("soup", _)) => "The label is Kitchen.".to_owned(),
            _ => Value::from_iter((0..8).map(text)).to_string(),
        };
        (200, reply)
    });
    let ended = init(&bench, "few.csv", &server.url, &[]);
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    assert!(
        ended
            .stdout
            .contains("Answer with one of: Billing, Kitchen."),
        "{}",
        ended.stdout
    );
    let all = rows(&bench);
    let count = |word: &str, team: &str| {
        let is =
            |row: &&Value| row["text"].as_str().unwrap().starts_with(word) && row["team"] == team;
        all.iter().filter(is).count()
    };
    assert_eq!(
        [
            count("bill", "Billing"),
            count("soup", "Kitchen"),
            all.len()
        ],
        [12, 12, 24]
    );
}

#[test]
fn a_useless_data_generator_is_abandoned_with_the_reason() {
    let bench = Bench::new();
    let nonsense = Judge::start(|_| (200, "Once upon a time {".to_owned()));
    let ended = init(&bench, "tools.json", &nonsense.url, &[]);
    assert!(
        ended.stderr.contains("too few of the generated examples"),
        "{}",
        ended.stderr
    );
    assert!(
        ended.stdout.contains("no examples that could be read") && nonsense.asked().len() <= 12
    );
    // This port accepts connections but never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let ended = init(&bench, "tools.json", &url, &["--generator-timeout", "1"]);
    assert!(
        ended.stderr.contains("the request timed out"),
        "{}",
        ended.stderr
    );

    let flags = ["--generator", &nonsense.url, "--generator-rows", "20"];
    let foreign = run(&bench, &[&["init", "tools.json"][..], &flags].concat());
    assert!(
        foreign.stderr.contains("problems.jsonl exists"),
        "{}",
        foreign.stderr
    );
    let alone = run(&bench, &["init", "tools.json"]);
    assert!(alone.stderr.contains("--generator URL"), "{}", alone.stderr);
}

#[test]
fn a_server_that_answered_nonsense_is_asked_again_once_it_is_mended() {
    // The server fails from the start, from the first check of an example, or after some are kept.
    for good_replies in [0, 3, 6] {
        let (bench, numbers) = (Bench::new(), AtomicUsize::new(0));
        let good = Arc::new(AtomicUsize::new(good_replies));
        let left = good.clone();
        let server = Judge::start(move |question| {
            match left.try_update(Relaxed, Relaxed, |n| n.checked_sub(1)) {
                Ok(_) => writer(question, &numbers),
                Err(_) => (200, "Once upon a time {".to_owned()),
            }
        });
        let start = || {
            init(
                &bench,
                "tools.json",
                &server.url,
                &["--generator-slots", "1"],
            )
        };
        let first = start();
        assert!(
            first.stderr.contains("begins \"Once upon a time"),
            "{}",
            first.stderr
        );

        good.store(1000, Relaxed);
        let second = start();
        assert_eq!(second.status, Some(0), "{}", second.stderr);
        assert_eq!(rows(&bench).len(), 20);
    }
}

#[test]
fn a_web_page_and_a_rate_limit_are_described_plainly() {
    let bench = Bench::new();
    let proxy = Judge::start(|_| (200, WEB_PAGE.to_owned()));
    let said = init(&bench, "tools.json", &proxy.url, &[]).stderr;
    assert!(
        said.contains("Please sign in") && !said.contains("can't be reached"),
        "{said}"
    );

    let (numbers, requests) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let limited = Judge::start(move |question| match requests.fetch_add(1, Relaxed) {
        0..3 => (429, "Slow down.".to_owned()),
        _ => writer(question, &numbers),
    });
    let ended = init(&bench, "tools.json", &limited.url, &[]);
    let said = &ended.stderr;
    assert_eq!(ended.status, Some(0), "{said}");
    assert!(
        said.matches("Slow down").count() == 1 && !said.contains("tina_http_client"),
        "{said}"
    );
}

#[test]
fn another_model_answers_the_same_held_out_problems() {
    let bench = Bench::new();
    let sets = [
        "--set",
        "run.steps=1",
        "--set",
        "reward=[{kind=\"accuracy\"}]",
    ];
    bench.up("small", &sets).finish().summary();
    let answers = AtomicUsize::new(0);
    let large = Judge::start(move |question| match answers.fetch_add(1, Relaxed) {
        0 => (200, "No idea.".to_owned()),
        _ => (200, question.replace("say ", "It is ")),
    });
    let against = [
        "eval",
        "small",
        "--against",
        &large.url,
        "--against-model",
        "large",
        "--against-price",
        "1,10",
    ];
    let report = run(&bench, &[&against[..], &["--json"]].concat()).summary();
    let results = &report["against"][0];
    assert_eq!(
        (&results["model"], &results["pass_at_1"]["value"]),
        (&json!("large"), &json!(0.75))
    );
    assert!((results["usd_per_thousand"].as_f64().unwrap() - 2.0).abs() < 1e-9);
    let table = run(&bench, &against).stdout;
    assert!(
        table.contains("| large | held-out | 75.0 % (") && table.contains("| best | held-out |"),
        "{table}"
    );
    assert_eq!(large.asked().len(), 4);
}

#[test]
fn replies_that_were_cut_off_failed_or_flagged_are_told_from_wrong_ones() {
    let bench = Bench::new();
    let sets = [
        "--set",
        "run.steps=1",
        "--set",
        "reward=[{kind=\"accuracy\"}]",
    ];
    bench.up("small", &sets).finish().summary();
    let (answers, flagged) = (AtomicUsize::new(0), OnceLock::new());
    let large = Judge::start(move |question| {
        if flagged.get_or_init(|| question.to_owned()) == question {
            return (403, "Your input was flagged".to_owned());
        }
        match answers.fetch_add(1, Relaxed) {
            0 => (200, TRUNCATED.to_owned()),
            1 => (200, FAILED.to_owned()),
            _ => (200, question.replace("say ", "It is ")),
        }
    });
    let against = ["eval", "small", "--against", &large.url];
    let table = run(&bench, &against).stdout;
    for words in [
        "| 66.7 % (",
        "1 of the replies",
        "--against-max-tokens",
        "refused 1 of",
    ] {
        assert!(table.contains(words), "{words}: {table}");
    }
    let report = run(&bench, &[&against[..], &["--json"]].concat()).summary();
    let results = &report["against"][0];
    assert_eq!([&results["truncated"], &results["flagged"]], [1, 1]);
    let longer = [&against[..], &["--json", "--against-max-tokens", "9000"]].concat();
    assert_eq!(
        run(&bench, &longer).summary()["against"][0]["pass_at_1"]["value"],
        1.0
    );
}

#[test]
fn a_generator_whose_replies_are_cut_off_names_the_limit() {
    let server = Judge::start(|_| (200, TRUNCATED.to_owned()));
    let ended = init(&Bench::new(), "tools.json", &server.url, &[]);
    assert!(
        ended.stdout.contains("--generator-max-tokens"),
        "{}",
        ended.stdout
    );
}
