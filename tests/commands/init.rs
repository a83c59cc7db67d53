//! Tests `tina init` from the command line, and other commands with the config that it writes.

use std::{
    fs,
    io::{Read as _, Write as _},
    process::{Output, Stdio},
};

use crate::fixtures::{Bench, terminal::pseudo_terminal, tina};

/// Runs a command in the test folder.
fn run(bench: &Bench, arguments: &[&str]) -> Output {
    let mut command = tina();
    command.current_dir(bench.path("")).args(arguments);
    command.output().unwrap()
}

/// Asserts that a command succeeded and returns its stdout.
fn printed(output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Asserts that a command failed and returns its stderr.
fn refused(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Writes a dataset from a row template, replacing `{n}` with the row number.
fn write(bench: &Bench, name: &str, row: &str) {
    let rows = (0..40).map(|n| row.replace("{n}", &n.to_string()) + "\n");
    fs::write(bench.path(name), rows.collect::<String>()).unwrap();
}

#[test]
fn a_config_is_written_that_can_be_used_and_is_never_overwritten_unasked() {
    let bench = Bench::new();
    write(
        &bench,
        "my sums.jsonl",
        r#"{"problem": "{n} + 0?", "answer": {n}}"#,
    );
    let init = ["init", "my sums.jsonl", "--model", "model"];
    let shown = printed(&run(&bench, &init));
    for words in [
        "30 examples to train on, 10 held out",
        " + 0?",
        "learner.lr = ",
        "tina up my-sums.toml",
    ] {
        assert!(shown.contains(words), "{words}: {shown}");
    }
    assert_eq!(
        shown.matches("--- reference answer: ").count(),
        3,
        "{shown}"
    );
    let config = || fs::read_to_string(bench.path("my-sums.toml")).unwrap();
    let written = config();
    assert!(
        written.contains("question_field = \"problem\""),
        "{written}"
    );
    printed(&run(&bench, &["check", "my-sums.toml"]));
    assert!(printed(&run(&bench, &["data", "my-sums.toml"])).contains("30 to train on"));

    fs::write(bench.path("my-sums.toml"), written.clone() + "# mine").unwrap();
    let message = refused(&run(&bench, &init));
    assert!(message.contains("--overwrite"), "{message}");
    assert_eq!(config(), written.clone() + "# mine");
    printed(&run(&bench, &[&init[..], &["--overwrite"]].concat()));
    assert_eq!(config(), written);
}

#[test]
fn the_reward_and_the_instruction_suit_the_answers() {
    let bench = Bench::new();
    for (name, row, words) in [
        (
            "words",
            r#"{"question": "Is {n} even?", "answer": "Yes"}
{"question": "Is {n} odd?", "answer": "no"}"#,
            "Answer with one of: no, Yes.",
        ),
        (
            "letters",
            r#"{"question": "Is {n} even? A) yes B) no", "answer": "A"}
{"question": "Is {n} odd? A) yes B) no", "answer": "B"}"#,
            "Answer with the letter",
        ),
        (
            "classes",
            r#"{"text": "Great, {n} times", "label": 1}
{"text": "Bad, {n} times", "label": 0}"#,
            "Answer with one of: 0, 1.",
        ),
        (
            "choices",
            r#"{"question": "Which is {n}?", "choices": ["x", "{n}"], "answer": "B"}"#,
            "Answer with the letter",
        ),
        (
            "code",
            r#"{"prompt": "Write f, which gives {n}.", "tests": ["assert f() == {n}"]}"#,
            "kind = \"code\"",
        ),
        (
            "humaneval",
            r#"{"prompt": "def f{n}():\n", "canonical_solution": "    return {n}", "entry_point": "f{n}", "test": "def check(candidate):\n    assert candidate() == {n}\n"}"#,
            "kind = \"code\"",
        ),
        (
            "mbpp",
            r#"{"text": "Write f, which gives {n}.", "code": "f = 1", "test_list": ["assert f() == {n}"]}"#,
            "kind = \"code\"",
        ),
    ] {
        let file = format!("{name}.jsonl");
        write(&bench, &file, row);
        printed(&run(&bench, &["init", &file, "--model", "model"]));
        let config = fs::read_to_string(bench.path(&format!("{name}.toml"))).unwrap();
        assert!(config.contains(words), "{config}");
        // Tasks with reference answers use SFT, which also teaches the model where to stop. Code
        // tasks use RL with a length penalty.
        let is_given = words.starts_with("Answer with");
        assert_eq!(config.contains("[sft]"), is_given, "{config}");
        assert_eq!(config.contains("soft_overlong"), !is_given, "{config}");
    }
}

#[test]
fn columns_are_found_by_what_is_in_them() {
    let bench = Bench::new();
    for (name, row, prompt) in [
        (
            "quittungen",
            r#"{"nr": {n}, "datum": "2026-03-0{n}", "beleg": "Laden {n}\nSumme {n},95 EUR", "gesamt_betrag": "{n}.95"}"#,
            "What is the gesamt betrag? Answer with the gesamt betrag only.",
        ),
        (
            "sums",
            r#"{"zeile": {n}, "frage": "{n} + 100 = ?", "antwort": "1{n}.5"}"#,
            "Answer with a number only.",
        ),
        (
            "reading",
            r#"{"context": "Anna was born in 19{n}1.", "question": "When was Anna no {n} born?", "answers": {"text": ["19{n}1"]}}"#,
            "context_fields = [\"context\"]",
        ),
        (
            "trains",
            r#"{"said": "I need a train to stop {n} at noon", "slots": {"when": "noon", "to": "stop {n}"}}"#,
            "Extract these fields as JSON: when, to.",
        ),
        (
            "mails",
            r#"{"mail_id": "M-{n}", "wann": "01.02.2026", "text_der_mail": "Dear Sirs, {n} of them are broken.", "isUrgent": "no"}
{"mail_id": "N-{n}", "wann": "01.02.2026", "text_der_mail": "My {n} lamps are on fire!", "isUrgent": "yes"}"#,
            "Is Urgent? Answer with one of: no, yes.",
        ),
    ] {
        let file = format!("{name}.jsonl");
        write(&bench, &file, row);
        printed(&run(&bench, &["init", &file, "--model", "model"]));
        let config = fs::read_to_string(bench.path(&format!("{name}.toml"))).unwrap();
        assert!(config.contains(prompt), "{config}");
    }
}

#[test]
fn an_instruction_of_ones_own_is_taken() {
    let bench = Bench::new();
    write(
        &bench,
        "p.jsonl",
        r#"{"text": "{n} apples", "answer": {n}}"#,
    );
    let init = ["init", "p.jsonl", "--model", "model"];
    let own = ["--instruction", "How many {apples}?"];
    let shown = printed(&run(&bench, &[&init[..], &own].concat()));
    assert!(shown.contains("How many {apples}?"), "{shown}");
}

#[test]
fn rows_in_windows_1252_are_read_and_skipped_rows_explained_once() {
    let bench = Bench::new();
    let rows = (0..80).map(|n| format!("Das Büro {} ist kalt,{}\n", n / 2, n / 2 % 2));
    let table = format!(
        "mail,label\n{}kein Büro\nkein Büro\n",
        rows.collect::<String>()
    );
    let windows: Vec<u8> = table.chars().map(|c| u8::try_from(c).unwrap()).collect();
    fs::write(bench.path("p.csv"), windows).unwrap();
    let shown = printed(&run(&bench, &["init", "p.csv", "--model", "model"]));
    for words in ["30 examples to train on", "2 bad rows", "not UTF-8"] {
        assert!(shown.contains(words), "{words}: {shown}");
    }
    assert_eq!(shown.matches("skipped: ").count(), 1, "{shown}");
    let unnamed = ["data", "p.toml", "--set=data.encoding={unset=true}"];
    let shown = printed(&run(&bench, &unnamed));
    assert!(shown.contains("not UTF-8"), "{shown}");
}

#[test]
fn columns_that_stay_unclear_are_asked_for_at_once() {
    let bench = Bench::new();
    write(
        &bench,
        "p.jsonl",
        r#"{"notiz": "Das war Nummer {n} von allen", "Name des Kunden": "Kunde {n}", "betrag": "7{n}.25"}"#,
    );
    let init = ["init", "p.jsonl", "--model", "model"];
    let message = refused(&run(&bench, &init));
    let command = "tina init p.jsonl --question notiz --answer betrag";
    assert!(message.contains(command), "{message}");
    assert!(!bench.path("p.toml").exists());
    let fields = [
        "--question",
        "notiz",
        "--answer",
        "Name des Kunden",
        "--out",
        "configs/own.toml",
    ];
    fs::create_dir(bench.path("configs")).unwrap();
    printed(&run(&bench, &[&init[..], &fields].concat()));
    printed(&run(&bench, &["data", "configs/own.toml"]));
}

/// Runs `tina init` in a terminal, and types `reply` once it asks. Returns whether it succeeded.
fn init_in_terminal(bench: &Bench, reply: &str) -> bool {
    let [mut controller, terminal] = pseudo_terminal();
    let mut init = tina()
        .current_dir(bench.path(""))
        .args(["init", "p.jsonl", "--model", "model", "--overwrite"])
        .stdin(terminal.try_clone().unwrap())
        .stdout(Stdio::null())
        .stderr(terminal)
        .spawn()
        .unwrap();
    let mut shown = Vec::new();
    while !shown.ends_with(b"nothing to cancel: ") {
        let mut byte = [0];
        let read = controller.read_exact(&mut byte);
        assert!(read.is_ok(), "{}", String::from_utf8_lossy(&shown));
        shown.extend(byte);
    }
    writeln!(controller, "{reply}").unwrap();
    init.wait().unwrap().success()
}

#[test]
fn a_doubt_about_the_columns_is_a_question_in_a_terminal_and_otherwise_a_warning() {
    let bench = Bench::new();
    let row =
        r#"{"question": "What is {n} times 100?", "answer": "7{n}7", "ground_truth": "{n}00"}"#;
    write(&bench, "p.jsonl", row);
    let has_answer = |name: &str| {
        let config = fs::read_to_string(bench.path("p.toml")).unwrap();
        config.contains(&format!("answer_field = {name:?}"))
    };

    assert!(!init_in_terminal(&bench, "") && !bench.path("p.toml").exists());
    assert!(init_in_terminal(&bench, "1") && has_answer("answer"));
    assert!(init_in_terminal(&bench, "2") && has_answer("ground_truth"));

    fs::remove_file(bench.path("p.toml")).unwrap();
    let output = run(&bench, &["init", "p.jsonl", "--model", "model"]);
    assert!(output.status.success() && has_answer("answer"));
    let warning = String::from_utf8_lossy(&output.stderr);
    let command = "tina init p.jsonl --answer ground_truth --model model --overwrite";
    assert!(warning.contains(command), "{warning}");
}

#[test]
fn a_table_without_a_text_is_prompted_with_all_its_features() {
    let bench = Bench::new();
    let rows = (0..60).map(|n| {
        format!(
            "{n},{}.5,{},{}\n",
            100 - n,
            n * 7 % 31,
            ["oak", "elm"][n % 2]
        )
    });
    let table = format!("row,leaf_length,age,tree\n{}", rows.collect::<String>());
    fs::write(bench.path("p.csv"), table).unwrap();
    let init = ["init", "p.csv", "--model", "model", "--overwrite"];
    let shown = printed(&run(&bench, &init));
    for words in [
        "one of: elm, oak.\n\nleaf_length: ",
        ".5\nage: ",
        "not in the prompt: row",
        "task: label,",
    ] {
        assert!(shown.contains(words), "{words}: {shown}");
    }
    let shown = printed(&run(
        &bench,
        &[&init[..], &["--question", "age,row"]].concat(),
    ));
    assert!(shown.contains("not in the prompt: leaf_length"), "{shown}");
    for (setting, reason) in [
        ("data.answer_field=age", "\"age\" is also the target"),
        (
            "data.question_field=age",
            "can't be combined with data.question_field",
        ),
    ] {
        let output = run(&bench, &["data", "p.toml", "--set", setting]);
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && message.contains(reason),
            "{message}"
        );
    }
}

#[test]
fn the_target_of_a_table_with_several_categories_is_asked_for() {
    let bench = Bench::new();
    let rows = (0..60).map(|n| {
        format!(
            "{}.5,{},{}\n",
            100 - n,
            ["wet", "dry", "mixed"][n % 3],
            n % 2
        )
    });
    let table = format!("credit_score,soil,healthy\n{}", rows.collect::<String>());
    fs::write(bench.path("p.csv"), table).unwrap();
    let init = ["init", "p.csv", "--model", "model"];
    let message = refused(&run(&bench, &init));
    assert!(
        message.contains("tina init p.csv --answer healthy"),
        "{message}"
    );
    let shown = printed(&run(
        &bench,
        &[&init[..], &["--answer", "healthy"]].concat(),
    ));
    assert!(shown.contains("one of: 0, 1.\n\ncredit_score: "), "{shown}");
}

#[test]
fn equal_features_with_different_classes_are_no_multi_label_task() {
    let bench = Bench::new();
    let rows = (0..120).map(|n| format!("{},{},{}\n", n % 5, n % 8, ["oak", "elm", "ash"][n % 3]));
    let table = format!("soil,age,class\n{}", rows.collect::<String>());
    fs::write(bench.path("p.csv"), table).unwrap();
    let shown = printed(&run(&bench, &["init", "p.csv", "--model", "model"]));
    for words in [
        "task: label,",
        "80 rows repeat a question with another answer",
    ] {
        assert!(shown.contains(words), "{words}: {shown}");
    }
}

#[test]
fn init_puts_needed_fields_in_the_prompt_and_lists_the_others() {
    let bench = Bench::new();
    write(
        &bench,
        "p.jsonl",
        r#"{"ID": "chal-{n}", "Body": "There are {n} birds on the fence.", "Question": "How many birds are there?", "Equation": "{n}", "Answer": {n}}"#,
    );
    let shown = printed(&run(&bench, &["init", "p.jsonl", "--model", "model"]));
    for words in [
        "question: \"Question\" with Body, answer: \"Answer\"",
        "not in the prompt: Equation",
        "birds on the fence.\n\nHow many",
        "30 examples to train on",
    ] {
        assert!(shown.contains(words), "{words}: {shown}");
    }
    let shown = printed(&run(&bench, &["data", "p.toml"]));
    assert!(shown.contains("not in the prompt: Equation"), "{shown}");

    write(
        &bench,
        "letters.jsonl",
        r#"{"question": "Which of them is number {n}?", "answer": "A"}
{"question": "Which of them isn't number {n}?", "answer": "B"}"#,
    );
    let shown = printed(&run(&bench, &["init", "letters.jsonl", "--model", "model"]));
    assert!(
        shown.contains("no field with the choices was found"),
        "{shown}"
    );
    assert!(
        !shown.contains("the letter of the right choice."),
        "{shown}"
    );
}

#[test]
fn a_regex_reward_needs_no_reference_answers() {
    let bench = Bench::new();
    write(
        &bench,
        "p.jsonl",
        r#"{"prompt": "Write a sentence about the number {n}.", "answer": null}"#,
    );
    let shown = printed(&run(&bench, &["init", "p.jsonl", "--model", "model"]));
    assert!(
        shown.contains("can't start yet: it needs a reward"),
        "{shown}"
    );
    let placeholder = fs::read_to_string(bench.path("p_reward.py")).unwrap();
    assert!(placeholder.contains("docs/rewards.md"), "{placeholder}");
    let config = |reward: &str| {
        let text = format!(
            "[run]\nname = \"p\"\n[model]\nsource = \"model\"\n[data]\nsource = \"p.jsonl\"\nheld_out = 10\n\
             [[reward]]\n{reward}\n"
        );
        fs::write(bench.path("p.toml"), text).unwrap();
        run(&bench, &["data", "p.toml"])
    };
    let shown = printed(&config("kind = \"regex\"\npattern = \"[0-9]\""));
    assert!(shown.contains("30 to train on"), "{shown}");
    let message = refused(&config("kind = \"accuracy\""));
    assert!(message.contains("field \"answer\""), "{message}");
}

#[test]
fn rl_explores_with_short_completions_and_one_reward() {
    let bench = Bench::new();
    let function = "def NAME(completions, **kwargs): return [0.0] * len(completions)\n";
    fs::write(bench.path("one.py"), function).unwrap();
    fs::write(
        bench.path("two.py"),
        function.replace("NAME", "tags") + function,
    )
    .unwrap();

    for (question, answer, reward, explores) in [
        ("What is 2{n} times 10?", "2{n}0", None, true),
        (
            "What is 2{n} times 10?",
            "2{n}0",
            Some("--reward=one.py"),
            true,
        ),
        (
            "What is 2{n} times 10?",
            "2{n}0",
            Some("--reward=two.py"),
            false,
        ),
        (
            "What is 2{n} times 10? Think step by step.",
            "2{n}0",
            Some("--reward=one.py"),
            false,
        ),
        // This config gets a length penalty, and the next one uses SFT.
        ("What is x + {n} over y?", r"\\frac{x+{n}}{y}", None, false),
        (
            "What is item {n} called?",
            "the blue item number {n}",
            None,
            false,
        ),
    ] {
        let row = format!(r#"{{"question": "{question}", "answer": "{answer}"}}"#);
        write(&bench, "rows.jsonl", &row);
        let mut init = vec!["init", "rows.jsonl", "--model=model", "--overwrite"];
        init.extend(reward);
        printed(&run(&bench, &init));

        let resolved = printed(&run(&bench, &["check", "rows.toml"]));
        for key in [
            "\nadvantage = \"maxrl\"",
            "\nself_imitation = 0.5",
            "\nentropy_bonus = 1.5",
            "\ntemperature = 1.0 ",
        ] {
            assert_eq!(resolved.contains(key), explores, "{row} {reward:?}: {key}");
        }
    }
}
