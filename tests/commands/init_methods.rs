//! Tests the configs that `tina init` writes for a method, the user's reward and the dataset's own splits.

use std::{fs, process::Command};

use serde_json::json;

use crate::fixtures::{Bench, checkout};

const REWARD: &str =
    "def compute_score(solution_str, ground_truth): return solution_str == ground_truth\n";

fn run(bench: &Bench, line: &str) -> String {
    let ended = bench.run(&Vec::from_iter(line.split_whitespace()));
    assert_eq!(ended.status, Some(0), "{line}: {}", ended.stderr);
    ended.stdout
}

/// Writes 40 copies of `rows`, each with its own number in place of `{n}`.
fn write(bench: &Bench, name: &str, header: &str, rows: &str) {
    let rows = (10..50).map(|n| rows.replace("{n}", &n.to_string()) + "\n");
    let path = bench.path(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, header.to_owned() + &rows.collect::<String>()).unwrap();
}

/// Returns what `tina init` prints, followed by the config.
fn init(bench: &Bench, options: &str) -> String {
    fs::write(bench.path("r.py"), REWARD).unwrap();
    let printed = run(
        bench,
        &format!("init --model model --out t.toml --overwrite {options}"),
    );
    assert!(printed.contains("Start it with"), "{printed}");
    run(bench, "check t.toml");
    printed + &fs::read_to_string(bench.path("t.toml")).unwrap()
}

/// A text that starts with `!` must be absent.
#[track_caller]
fn assert_has(text: &str, expected: &[&str]) {
    for words in expected {
        let holds = match words.strip_prefix('!') {
            Some(absent) => !text.contains(absent),
            None => text.contains(words),
        };
        assert!(holds, "{words}: {text}");
    }
}

const QUERIES: &str = "\
    who is in room {n},select name from guest where room = {n},train
who is on floor {n},select name from guest where floor = {n},train
who has key {n},select name from guest where key = {n},train
who has car {n},select name from guest where car = {n},dev
who has dog {n},select name from guest where dog = {n},test";

#[test]
fn the_users_reward_selects_the_best_adapter_with_any_method() {
    let bench = Bench::new();
    write(&bench, "a.csv", "question,sql,split\n", QUERIES);
    for (options, expected) in [
        ("--method sft", &["[sft]", "steps = 23\n", "patience"][..]),
        (
            "--method sft+grpo",
            &["[sft]", "steps = 23\n", "steps = 73\n", "!patience"],
        ),
        ("--method grpo", &["![sft]"]),
        ("", &["![sft]"]),
        ("--task text", &["![sft]", "task = \"text\""]),
    ] {
        let written = init(&bench, &format!("a.csv --reward r.py {options}"));
        assert_has(&written, expected);
        assert_has(
            &written,
            &[
                "answer_field = \"sql\"",
                "kind = \"python\"",
                "120 examples to train on, 40 held out",
            ],
        );
        assert_eq!(written.matches("[[reward]]").count(), 1);
    }
}

#[test]
fn rows_with_a_worked_answer_go_to_sft_and_all_rows_to_rl() {
    let bench = Bench::new();
    let (both, own) = ("--method sft+grpo", "--method sft+grpo --reward r.py");
    let of_40 = "which 40 of 80 examples have";
    for (file, header, rows, options, expected) in [
        (
            "a.csv",
            "question,sql,result\n",
            "rooms on floor {n},select count(*) from room where floor = {n},{n}\nguests on floor {n},,1{n}",
            own,
            &[
                "answer_field = \"result\"",
                "solution_field = \"sql\"",
                of_40,
                "!context_fields",
            ][..],
        ),
        (
            "a.jsonl",
            "",
            r#"{"problem": "{n} + 1?", "answer": "{n}1", "solution": "We add one to it, and so we get the number {n}1"}
{"problem": "{n} + 2?", "answer": "{n}2"}"#,
            both,
            &[
                "answer_field = \"answer\"",
                "solution_field = \"solution\"",
                of_40,
                "kind = \"accuracy\"",
            ],
        ),
        (
            "a.jsonl",
            "",
            r#"{"prompt": "List folder {n}", "command": "ls -l -a /home/{n}"}
{"prompt": "Remove folder {n}", "command": null}"#,
            own,
            &[
                "answer_field = \"command\"",
                "solution_field = \"command\"",
                of_40,
            ],
        ),
        (
            "a.jsonl",
            "",
            r#"{"question": "Twice {n}?", "answer": "It is {n}+{n}=<<{n}+{n}=7>>7 in all.\n#### 7{n}"}"#,
            both,
            &["solution_field = \"answer\"", "!\nfilter", "!number only"],
        ),
        (
            "a.jsonl",
            "",
            r#"{"text": "Write f, which gives {n}.", "mine": "f = lambda: {n}", "test_list": ["assert f() == {n}"]}"#,
            "--solution mine",
            &[
                "kind = \"code\"",
                "solution_field = \"mine\"",
                "and then GRPO",
            ],
        ),
    ] {
        write(&bench, file, header, rows);
        assert_has(&init(&bench, &format!("{file} {options}")), expected);
    }
}

#[test]
fn a_method_that_the_rows_cannot_serve_is_refused() {
    let bench = Bench::new();
    write(
        &bench,
        "tests.jsonl",
        "",
        r#"{"prompt": "Write f{n}.", "tests": ["assert f{n}()"], "mine": ""}"#,
    );
    write(
        &bench,
        "texts.txt",
        "",
        "It was the year {n}, and all was calm and quiet",
    );
    write(
        &bench,
        "blank.csv",
        "question,sql,result\n",
        "rooms {n},select {n},{n}\nguests {n}, ,{n}",
    );
    for (options, words) in [
        (
            "blank.csv --solution sql",
            "must have nothing at all in \"sql\"",
        ),
        (
            "tests.jsonl --method sft",
            "name their column with --solution",
        ),
        (
            "tests.jsonl --solution mine",
            "no training row has a worked answer in \"mine\"",
        ),
        ("tests.jsonl --solution typo", "has a field \"typo\""),
        ("tests.jsonl --solution mine --method grpo", "only for SFT"),
        ("texts.txt --task document --method sft+grpo", "whole texts"),
        (
            "problems.jsonl --held-out-by typo",
            "no row has the field \"typo\"",
        ),
    ] {
        let line = format!("init --model model --out t.toml {options}");
        let ended = bench.run(&Vec::from_iter(line.split(' ')));
        assert_has(&ended.stderr, &[words]);
        assert!(ended.status == Some(1) && !bench.path("t.toml").exists());
    }
}

#[test]
fn the_held_out_examples_are_the_datasets_own_validation_split_or_whole_groups() {
    let bench = Bench::new();
    let sum = |sign: &str, split: &str| format!("{{n}} {sign} 1?,{{n}},{{n}},{split}");
    let header = "question,answer,template,split\n";
    let rows = [
        sum("+", "train"),
        sum("-", "train"),
        sum("*", "train"),
        sum("/", "Valid"),
        sum("%", "test"),
    ];
    write(&bench, "a.csv", header, &rows.join("\n"));
    let own_split = [
        "held_out_filter = ['split in [\"Valid\"]']",
        "the held-out examples are from the validation split",
        "120 examples to train on, 40 held out",
    ];
    assert_has(&init(&bench, "a.csv"), &own_split);
    assert_has(&init(&bench, "a.csv --reward r.py"), &own_split);
    assert_has(
        &init(&bench, "a.csv --all-rows"),
        &["!held_out_filter", "150 examples to train on"],
    );
    assert_has(
        &init(&bench, "a.csv --held-out-by template"),
        &[
            "!held_out_filter",
            "90 examples to train on, 30 held out from 10 groups",
        ],
    );

    let few = header.to_owned() + "0 + 0?,0,0,dev\n";
    write(&bench, "few.csv", &few, &sum("+", "train"));
    assert_has(
        &init(&bench, "few.csv"),
        &["!held_out_filter", "fewer than 10 examples"],
    );

    write(&bench, "set/train.csv", "question,answer\n", "{n} + 1?,{n}");
    write(&bench, "set/dev.csv", "question,answer\n", "{n} - 1?,{n}");
    assert_has(
        &init(&bench, "set"),
        &[
            "held_out_source = \"set/dev.csv\"",
            "40 examples to train on, 40 held out",
        ],
    );
}

#[test]
fn a_validation_file_may_have_a_column_of_split_names() {
    let bench = Bench::new();
    let header = "question,answer,split\n";
    write(&bench, "set/train.csv", header, "{n} + 1?,{n},train");
    write(&bench, "set/dev.csv", header, "{n} - 1?,{n},dev");
    assert_has(
        &init(&bench, "set"),
        &[
            "held_out_source = \"set/dev.csv\"",
            "40 examples to train on, 40 held out",
        ],
    );
}

#[test]
fn only_sft_leaves_out_a_row_whose_worked_answer_is_too_long() {
    let bench = Bench::new();
    let long = "we add and add ".repeat(20);
    let header = format!("question,answer,solution\n7 + 1?,8,{long}8\n");
    write(&bench, "a.csv", &header, "{n} + 0?,{n},it stays {n}");
    assert_has(
        &init(
            &bench,
            "a.csv --method sft+grpo --solution solution --answer answer",
        ),
        &[
            "max_target_tokens = 116",
            "31 examples to train on, 10 held out",
        ],
    );
    let ended = bench.run(&["data", "t.toml"]);
    assert_has(&(ended.stdout + &ended.stderr), &["data.max_target_tokens"]);
}

#[test]
fn thinking_is_turned_off_only_for_targets_that_are_trained_on() {
    let bench = Bench::new();
    let path = bench.path("model/tokenizer_config.json");
    let config = fs::read_to_string(&path).unwrap();
    let switch = "{% endif %}{% if enable_thinking is false %}{% endif %}";
    fs::write(path, config.replace("{% endif %}", switch)).unwrap();
    write(
        &bench,
        "a.csv",
        "text,label\n",
        "i like {n},good\ni hate {n},bad",
    );

    assert_has(&init(&bench, "a.csv"), &["enable_thinking = false"]);
    assert_has(
        &init(&bench, "a.csv --method grpo"),
        &["!enable_thinking = false"],
    );
}

/// Writes the two files of GeoQuery that the recipe reads, with made-up contents.
fn write_geoquery(bench: &Bench) {
    fs::create_dir_all(bench.path("checkout/data")).unwrap();
    let database =
        rusqlite::Connection::open(bench.path("checkout/data/geography-db.added-in-2020.sqlite"))
            .unwrap();
    database
        .execute("CREATE TABLE state (name TEXT, area INTEGER)", [])
        .unwrap();
    let mut sentences = Vec::new();
    for n in 0..30 {
        database
            .execute(
                "INSERT INTO state VALUES (?1, ?2)",
                (format!("s{n}"), 1000 + n),
            )
            .unwrap();
        let split = ["train", "train", "train", "dev", "test"][n as usize % 5];
        sentences.push(json!({"text": "how large is name0", "variables": {"name0": format!("s{n}")}, "question-split": split}));
    }
    let query =
        "SELECT STATEalias0.AREA FROM STATE AS STATEalias0 WHERE STATEalias0.NAME = \"name0\" ;";
    let entries = json!([{"sql": [query], "sentences": sentences}]);
    fs::write(
        bench.path("checkout/data/geography.json"),
        entries.to_string(),
    )
    .unwrap();
}

#[test]
fn the_geoquery_recipe_trains_on_a_few_queries_and_then_on_all_results() {
    let bench = Bench::new();
    bench.add_role_to_prompts();
    write_geoquery(&bench);
    for name in ["make_data.py", "reward.py"] {
        fs::copy(
            checkout().join("examples/geoquery").join(name),
            bench.path(name),
        )
        .unwrap();
    }
    let mut script = Command::new("python3");
    script
        .current_dir(bench.path(""))
        .args(["make_data.py", "checkout", "--queries=5"]);
    assert!(script.output().unwrap().status.success());

    let written = run(
        &bench,
        "init geo.csv --method sft+grpo --reward reward.py --model model",
    );
    assert_has(
        &written,
        &[
            "18 examples to train on, 6 held out",
            "5 examples for SFT",
            "--- worked answer for SFT: SELECT area FROM state WHERE name = 's",
            "Start it with",
        ],
    );
    assert_has(&run(&bench, "data geo.toml"), &["score: 5 of 5 correct"]);

    let up = "up geo.toml --set run.steps=3 --set sft.steps=2 --set sft.warmup_steps=0 --set cluster.dashboard_port=0 \
              --set cluster.listen=127.0.0.1:0 --set algorithm.completions_per_prompt=2";
    run(&bench, &format!("{up} --stop-after 1"));
    let trained = run(&bench, &format!("{up} --resume"));
    assert_has(
        &trained,
        &[
            "step 2/3  SFT",
            "step 3/3  reward",
            "of 6 held-out examples",
        ],
    );
    assert_has(
        &run(&bench, "eval runs/geo@best --suite test.csv"),
        &["| best | test | 6 |"],
    );
}
