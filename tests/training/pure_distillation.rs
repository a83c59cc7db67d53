//! Tests runs that learn from a teacher alone, and `tina init` and `tina try` for them.

use std::fs;

use serde_json::Value;

use crate::fixtures::Bench;

const CONFIG: &str = r#"
[run]
name = "student"
steps = 3
max_steps_without_signal = 1

[model]
source = "model"

[data]
source = "rows.jsonl"
held_out = 4

[sampling]
temperature = 1.0
max_tokens = 4

[teacher]
system_prompt = "Be brief."

[algorithm]
prompts_per_step = 10
completions_per_prompt = 1

[cluster]
listen = "127.0.0.1:0"
"#;

/// Returns a folder whose `run.toml` distils on 24 rows, of which the first `answered` have an answer.
fn bench_with_answers(answered: usize) -> Bench {
    let bench = Bench::new();
    let mut rows = String::new();
    for n in 0..24 {
        let mut row = serde_json::json!({ "question": format!("say {n}") });
        if n < answered {
            row["answer"] = n.into();
        }
        rows += &format!("{row}\n");
    }
    fs::write(bench.path("rows.jsonl"), rows).unwrap();
    fs::write(bench.path("run.toml"), CONFIG).unwrap();
    bench
}

/// Runs a command whose words have no spaces, and returns all that it printed.
fn output(bench: &Bench, command: &str, status: i32) -> String {
    let ended = bench.run(&Vec::from_iter(command.split_whitespace()));
    let all = format!("{}{}", ended.stderr, ended.stdout);
    assert_eq!(ended.status, Some(status), "{command}: {all}");
    all
}

fn json(bench: &Bench, command: &str) -> Value {
    bench
        .run(&Vec::from_iter(command.split_whitespace()))
        .summary()
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn one_completion_is_refused_where_groups_are_compared() {
    let bench = bench_with_answers(24);
    assert_has(
        &output(&bench, "check run.toml --set data.source=absent.jsonl", 0),
        &["skips if no row has a reference answer"],
    );
    let group_size = "algorithm.completions_per_prompt: must be 2 or more";
    for (set, error) in [
        ("reward=[{kind='accuracy'}]", group_size),
        (
            "algorithm.entropy_bonus=1",
            "algorithm.entropy_bonus: has no effect",
        ),
        (
            "algorithm.self_imitation=1",
            "algorithm.self_imitation: has no effect",
        ),
        (
            "algorithm.max_resamples=1",
            "algorithm.max_resamples: replaces groups",
        ),
        (
            "data.pass_rate=[0.1,0.9]",
            "data.pass_rate: samples every example",
        ),
        (
            "algorithm.kl_in=reward --set algorithm.kl_beta=0.1",
            "algorithm.kl_in: a penalty",
        ),
    ] {
        assert_has(
            &output(&bench, &format!("check run.toml --set {set}"), 1),
            &[error],
        );
    }
}

#[test]
fn bare_prompts_are_all_trained_on_and_nothing_is_evaluated() {
    let bench = bench_with_answers(0);
    let shown = output(&bench, "up run.toml --set teacher.top_k=4", 0);
    assert_has(
        &shown,
        &[
            "24 examples to train on",
            "so nothing is evaluated",
            "step 3/3  teacher KL ",
            "Teacher KL: ",
        ],
    );
    for absent in ["reward 0", "unscored", "accuracy 0", "accuracy before"] {
        assert!(!shown.contains(absent), "{absent}: {shown}");
    }

    let status = json(&bench, "status runs/student --json");
    assert_eq!(status["evals"], serde_json::json!([]));
    let step = &status["tail"][2];
    assert!(step["reward_mean"].is_null() && step["accuracy"].is_null());
    assert_eq!(step["learner"]["completions_trained"], 10);
    assert!(step["learner"]["grad_norm"].as_f64() > Some(0.0));

    let resumed = json(&bench, "up run.toml --resume --set run.steps=4 --json");
    let kl = &resumed["teacher_kl"];
    assert_eq!([&kl["first_step"], &kl["last_step"]], [1, 4]);
    assert_eq!(kl["first"], status["tail"][0]["learner"]["teacher_kl"]);

    fs::write(bench.path("other.jsonl"), r#"{"question": "say more"}"#).unwrap();
    for (set, error) in [
        ("data.answer_field=gold", "data.answer_field: no row has"),
        (
            "data.held_out_source=other.jsonl",
            "data.held_out_source: no row has",
        ),
    ] {
        assert_has(
            &output(&bench, &format!("data run.toml --set {set}"), 1),
            &[error],
        );
    }
}

#[test]
fn a_misspelt_answer_field_of_one_source_is_an_error() {
    let bench = bench_with_answers(24);
    let answered = |n| format!("{{\"question\": \"say more {n}\", \"solution\": \"more\"}}\n");
    fs::write(bench.path("other.jsonl"), answered(0)).unwrap();
    let mix = |keys: &str| {
        let sources =
            format!("sources = [{{source = 'rows.jsonl'}}, {{source = 'other.jsonl'{keys}}}]");
        let config = CONFIG.replace(r#"source = "rows.jsonl""#, &sources);
        fs::write(bench.path("run.toml"), config).unwrap();
    };

    for keys in ["", ", answer_field = 'solution'"] {
        mix(keys);
        output(&bench, "data run.toml", 0);
    }
    mix(", answer_field = 'solutoin'");
    assert_has(
        &output(&bench, "data run.toml", 1),
        &[
            "other.jsonl",
            "no row has the field \"solutoin\"",
            "solution",
        ],
    );

    // Fields are guessed from the first rows, but a later row may be the first with an answer.
    let bare = (0..150).map(|n| format!("{{\"question\": \"say {n} again\"}}\n"));
    let rows: String = bare.chain([answered(1)]).collect();
    fs::write(bench.path("other.jsonl"), rows).unwrap();
    mix(", answer_field = 'solution'");
    output(&bench, "data run.toml", 0);
}

#[test]
fn only_rows_with_answers_are_held_out_and_measured() {
    let bench = bench_with_answers(12);
    let shown = output(
        &bench,
        "up run.toml --set algorithm.advantage=whitened_leave_one_out",
        0,
    );
    assert_has(
        &shown,
        &[
            "12 of the 20 training examples have no reference answer",
            "Accuracy on 4 held-out",
            "%  entropy",
        ],
    );
    assert!(
        !shown.contains("unscored") && !shown.contains("not be scored"),
        "{shown}"
    );
    for step in bench.steps("student") {
        let learner = step.learner.unwrap();
        assert_eq!(learner.completions_trained(), 10);
        assert!(learner.grad_norm() > 0.0);
    }

    // A row without an answer is no bad row.
    let skipping =
        "data run.toml --set data.bad_rows=skip --set algorithm.completions_per_prompt=2";
    assert_has(&output(&bench, skipping, 0), &["total: 20 to train on"]);

    // An answer may be missing, but not unreadable.
    let rows = fs::read_to_string(bench.path("rows.jsonl")).unwrap();
    let odd = r#"{"question": "odd", "answer": {"value": {"x": 1}}}"#;
    fs::write(bench.path("rows.jsonl"), rows + odd).unwrap();
    assert_has(&output(&bench, "data run.toml", 1), &["rows.jsonl:25"]);
}

#[test]
fn init_takes_bare_prompts_and_refuses_a_teacher_that_can_not_teach() {
    let bench = bench_with_answers(0);
    bench.copy("model", "other");
    let init = "init rows.jsonl --model model --teacher";
    assert_has(
        &output(&bench, &format!("{init} model"), 1),
        &["is the student itself"],
    );
    assert_has(
        &output(&bench, &format!("{init} runs/none"), 2),
        &["is not a run"],
    );

    let shown = output(&bench, &format!("{init} other"), 0);
    assert_has(
        &shown,
        &[
            "24 examples to train on",
            "nothing is held out or evaluated",
        ],
    );
    let config = fs::read_to_string(bench.path("rows.toml")).unwrap();
    assert_has(
        &config,
        &[
            "source = \"other\"",
            "top_k = ",
            "completions_per_prompt = 1\n",
        ],
    );

    // The reader would take this column for the answer by its name.
    let rows = (0..24).map(|n| format!("Write about {n} things,{}\n", ["fun", "work"][n % 2]));
    let table = format!("prompt,category\n{}", rows.collect::<String>());
    fs::write(bench.path("topics.csv"), table).unwrap();
    let shown = output(&bench, "init topics.csv --model model --teacher other", 0);
    assert!(!shown.contains("reference answer: "), "{shown}");

    let file = bench.path("other/tokenizer.json");
    let mut tokenizer: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let vocabulary = &mut tokenizer["model"]["vocab"];
    (vocabulary["a"], vocabulary["b"]) = (vocabulary["b"].take(), vocabulary["a"].take());
    fs::write(&file, tokenizer.to_string()).unwrap();
    // The dataset isn't read first.
    let refused = output(
        &bench,
        "init missing.jsonl --model model --teacher other",
        1,
    );
    assert_has(&refused, &["--teacher other has another vocabulary"]);
}

#[test]
#[ignore = "slow: trains a teacher and a student"]
fn slow_a_trained_run_becomes_the_teacher_of_a_student_that_is_prompted_like_it() {
    let bench = Bench::new();
    let format = "--set data.prompt_template=Q:{question} --set data.system_prompt=Hi --set sampling.stop=['z'] \
                  --set reward.0.pattern=^[a-d]";
    output(
        &bench,
        &format!("up run.toml --set run.name=teacher --set run.steps=25 {format}"),
        0,
    );

    let shown = output(
        &bench,
        "init problems.jsonl --model model --teacher runs/teacher",
        0,
    );
    assert_has(&shown, &["Q:say ", "20 examples to train on, 4 held out"]);
    assert!(!shown.contains("didn't hold out"), "{shown}");
    let config: toml::Table = fs::read_to_string(bench.path("problems.toml"))
        .unwrap()
        .parse()
        .unwrap();
    let config = serde_json::json!(config);
    assert_eq!(config["teacher"]["adapter"], "runs/teacher@best");
    assert!(config["teacher"]["source"].is_null());
    assert_eq!(config["data"]["system_prompt"], "Hi");
    assert_eq!(config["sampling"]["stop"][0], "z");
    assert_eq!(config["sampling"]["max_tokens"], 12);
    assert_eq!(config["reward"][0]["pattern"], "^[a-d]");
    assert_eq!(config["reward"][0]["weight"], 0);

    let listen = "--set cluster.listen=127.0.0.1:0";
    let tried = json(&bench, &format!("try problems.toml --json {listen}"));
    assert_eq!(tried["teacher"]["verdict"], "better", "{tried}");
    assert!(tried["advice"]["key"].is_null() && tried["groups_with_signal"].is_null());

    // A student that starts from the teacher has nothing to gain.
    let same = "--set lora.init_from=runs/teacher@best --set lora.rank=4 --set lora.alpha=8";
    let tried = output(&bench, &format!("try problems.toml {same} {listen}"), 0);
    assert_has(
        &tried,
        &["warning: the teacher is", "Advice: change teacher.adapter"],
    );

    let summary = json(
        &bench,
        &format!("up problems.toml --json --set run.steps=20 --set learner.lr=2e-3 {listen}"),
    );
    let kl = |name: &str| summary["teacher_kl"][name].as_f64().unwrap();
    assert!(kl("last") < kl("first") / 2.0, "{summary}");

    let other =
        "init problems.jsonl --model model --teacher runs/teacher --instruction Go. --overwrite";
    assert_has(
        &output(&bench, other, 0),
        &["warning: the teacher isn't prompted as it was trained"],
    );

    // A run that has filtered its rows has drawn its held-out examples from fewer.
    let filtered =
        "up run.toml --set run.name=picky --set run.steps=1 --set data.filter=['answer!=\"3\"']";
    output(&bench, filtered, 0);
    let init = "init problems.jsonl --model model --teacher runs/picky@latest --overwrite";
    assert_has(&output(&bench, init, 0), &["runs/picky didn't hold out"]);
}

#[test]
#[ignore = "slow: starts several workers"]
fn slow_try_samples_the_teacher_with_its_own_system_prompt() {
    let bench = bench_with_answers(0);
    let are_same = |report: &Value| {
        let mut shown = report["answers"].as_array().unwrap().iter();
        shown.all(|one| one["teacher_answer"].as_str().unwrap() == one["answer"])
    };

    let hinted = json(&bench, "try run.toml --json");
    assert_eq!(hinted["teacher"]["verdict"], "unmeasured");
    assert_eq!(hinted["samples"], 1);
    assert!(!are_same(&hinted), "{hinted}");

    bench.copy("model", "copy");
    let copy = "--set teacher.system_prompt={unset=true} --set teacher.source=copy";
    assert!(are_same(&json(
        &bench,
        &format!("try run.toml --json {copy}")
    )));
}
