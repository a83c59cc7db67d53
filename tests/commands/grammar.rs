//! Tests that all commands name runs, adapters and keys alike, and that near misses get a hint.

use std::{fs, os::unix::fs::symlink};

use serde_json::json;

use crate::fixtures::{Bench, Ended, Server, tina};

const TRAIN: &str = "train run.toml --set run.name=r --set run.steps=3 --set run.keep_every=1 \
    --set algorithm.prompts_per_step=3 --set cluster.dashboard_port=0";

fn expect(bench: &Bench, line: &str, status: i32, words: &str) -> Ended {
    let ended = bench.run(&Vec::from_iter(line.split_whitespace()));
    assert_eq!(ended.status, Some(status), "{line}: {}", ended.stderr);
    assert!(ended.stderr.contains(words), "{line}: {}", ended.stderr);
    ended
}

fn make_best(bench: &Bench, folder: &str) {
    let link = bench.path("runs/r/adapters/best");
    fs::remove_file(&link).unwrap();
    symlink(folder, link).unwrap();
}

/// The run `r` has three steps, of which the second is its best.
fn trained() -> Bench {
    let bench = Bench::new();
    expect(&bench, TRAIN, 0, "");
    make_best(&bench, "000002");
    bench
}

#[test]
fn every_spelling_of_an_adapter_loads_the_same_weights() {
    let bench = trained();
    fs::write(bench.path("text"), r#"{"text": "say 1"}"#).unwrap();
    bench.copy("runs/r", "runs/r@1");
    let logprobs = |model: &str| expect(&bench, &format!("logprobs {model} text"), 0, "").stdout;

    let mut seen = Vec::new();
    for spellings in [
        &["--model model", "model", "r@base"][..],
        &["r@latest", "r@3", "runs/r@latest", "r@1@latest"],
        &[
            "--adapter runs/r/adapters/000002",
            "r",
            "r@1",
            "r@best",
            "r@step-2",
            "runs/r/adapters/000002 --model model",
            "r@1@2",
            "r --adapter 2",
            "--adapter r@2",
        ],
    ] {
        let expected = logprobs(spellings[0]);
        for spelling in &spellings[1..] {
            assert_eq!(logprobs(spelling), expected, "{spelling}");
        }
        assert!(!seen.contains(&expected), "{spellings:?}");
        seen.push(expected);
    }
}

#[test]
fn commands_say_which_step_they_take() {
    let bench = trained();
    bench.copy("runs/r", "runs/other");
    for (line, meaning) in [
        ("sample r hi --max-tokens 1", "r@best: step 2 of 3"),
        ("eval r --json", "r@best: step 2 of 3"),
        (
            "sample r@latest hi --max-tokens 1",
            "r@latest: step 3 of 3 (best is step 2)",
        ),
        (
            "sample r --adapter best hi --max-tokens 1",
            "r@best: step 2 of 3",
        ),
        (
            "sample r@1 --model model hi --max-tokens 1",
            "r@1: step 1 of 3",
        ),
        ("export r --out merged", "r@best: step 2 of 3"),
        (
            "export r@step-1 --out merged --overwrite",
            "r@1: step 1 of 3",
        ),
        ("eval r@1 --json", "r@1: step 1 of 3"),
        (
            "eval r --adapter step-1,other@best",
            "other@best: step 2 of 3",
        ),
        ("run rollouts r@best", "r@best: step 2 of 3"),
    ] {
        let ended = expect(&bench, line, 0, &format!("using runs/{meaning}\n"));
        assert!(!ended.stdout.contains("using runs/"), "{line}");
    }

    for (line, status, words) in [
        ("sample r@last hi", 2, "`last` names no adapter"),
        (
            "sample r@last --model model hi",
            2,
            "`last` names no adapter",
        ),
        // The folder `model` is not a run, so this is a prompt.
        ("sample --model model model@x --max-tokens 1", 0, ""),
        ("sample r@9 hi", 1, "steps [1, 2, 3]"),
        ("sample r@1 --adapter 2 hi", 2, "already names an adapter"),
        (
            "export r@1 --adapter 2 --out x",
            2,
            "already names an adapter",
        ),
        ("eval r@1 --adapter 2", 2, "already names an adapter"),
        ("sample model@best hi", 1, "model is not a run"),
        ("status r@best", 2, "takes a whole run"),
        (
            "run rollouts r@base",
            1,
            "step 0 has no training completions",
        ),
        ("up runs/r --resume", 1, "give runs/r/config.toml"),
    ] {
        expect(&bench, line, status, words);
    }
}

#[test]
fn a_config_s_adapters_say_which_step_they_are() {
    let bench = trained();
    let line = "train run.toml --set run.name=next --set run.steps=1 \
        --set lora.init_from=runs/r@best --set teacher.adapter=runs/r@latest";

    let ended = expect(&bench, line, 0, "");
    let output = ended.stdout + &ended.stderr;
    for words in [
        "lora.init_from: using runs/r@best: step 2 of 3\n",
        "teacher.adapter: using runs/r@latest: step 3 of 3 (best is step 2)\n",
    ] {
        assert!(output.contains(words), "{output}");
    }
}

#[test]
fn the_hints_after_a_run_all_name_its_best_adapter() {
    if !tina_test_support::python_or_skip() {
        return;
    }
    let bench = Bench::new();
    let reward = "import os\ndef compute_score(**_): return float(not os.path.exists('fail'))";
    fs::write(bench.path("r.py"), reward).unwrap();
    let train = "train run.toml --set run.name=r --set run.steps=2 --set eval.every=1 \
        --set reward=[{kind='python',path='r.py'}]";

    let first = expect(&bench, &format!("{train} --stop-after 1"), 0, "").stdout;
    fs::write(bench.path("fail"), "").unwrap();
    let worse = expect(&bench, &format!("{train} --resume"), 0, "").stdout;

    assert!(!first.contains("@best"), "{first}");
    for command in ["sample", "serve", "export"] {
        assert!(worse.contains(&format!("{command} runs/r@best")), "{worse}");
    }
}

#[test]
fn a_worker_and_a_learner_find_a_run_by_its_name() {
    let bench = Bench::new();
    let _roles = ["rollout-worker", "learner"].map(|role| {
        let mut command = tina();
        command
            .current_dir(bench.path(""))
            .args([role, "--run", "r"]);
        bench.spawn_role(command)
    });

    let coordinator = bench.coordinator_with("r", &["--set", "run.steps=1"]);
    assert_eq!(coordinator.finish().summary()["steps"], 1);
}

#[test]
fn the_server_s_default_is_the_named_adapter() {
    let bench = trained();
    let server = Server::start(&bench, &["serve", "r@1"]);
    let mut request = json!({"prompt": "say 1", "max_tokens": 1});
    assert_eq!(
        server.post("/v1/completions", &request).json()["model"],
        "step-1"
    );
    request["model"] = "2".into();
    assert_eq!(
        server.post("/v1/completions", &request).json()["model"],
        "step-2"
    );
}

#[test]
fn the_server_and_its_chat_start_with_the_same_adapter() {
    let bench = trained();
    for (run, model, adapter) in [
        ("r", "best", "best"),
        ("r@latest", "latest", "latest"),
        ("r@1", "step-1", "1"),
    ] {
        let server = Server::start(&bench, &["serve", run]);
        let request = json!({"prompt": "say 1", "max_tokens": 1});
        assert_eq!(
            server.post("/v1/completions", &request).json()["model"],
            model
        );
        let page = server
            .request("GET", "/data/run/r/0", "text/plain", b"")
            .json();
        assert_eq!(page["adapter"], adapter);
        assert_eq!(page["links"], json!({"best": "step 2", "latest": "step 3"}));
    }
}

#[test]
fn a_fork_from_the_best_step_resumes_after_the_best_has_moved() {
    let bench = trained();
    let fork = format!("{TRAIN} --from r@best");
    expect(&bench, &fork, 0, "using runs/r@best: step 2 of 3");
    assert_eq!(bench.final_adapter("r-from-best"), bench.final_adapter("r"));

    make_best(&bench, "000001");
    expect(&bench, &format!("{fork} --resume --set run.steps=4"), 0, "");
    assert_eq!(bench.steps("r-from-best").len(), 4);
}

#[test]
fn a_resumed_run_compares_a_key_under_either_name() {
    let bench = Bench::new();
    expect(
        &bench,
        &format!("{TRAIN} --set reward.0.unscored=zero --stop-after 2"),
        0,
        "",
    );
    for (set, status, words) in [
        (
            "reward.0.unscored=omit",
            1,
            r#"reward.0.unscored: was "zero", is "omit""#,
        ),
        ("reward.0.unscored=zero", 0, ""),
    ] {
        expect(
            &bench,
            &format!("{TRAIN} --resume --set {set}"),
            status,
            words,
        );
    }
}

#[test]
fn check_prints_the_config_with_documented_names() {
    let bench = Bench::new();
    let line =
        "check run.toml --json --device cuda:1 --set run.name=r --set lora.init_from=runs/a@step-7";
    let config = &expect(&bench, line, 0, "").summary()["config"];
    assert_eq!(config["eval"]["examples"], 4);
    assert_eq!(config["learner"]["device"], "cuda:1");
    let adapter = config["lora"]["init_from"].as_str().unwrap();
    assert!(adapter.ends_with("/runs/a/adapters/000007"), "{adapter}");
}

#[test]
fn a_near_miss_names_what_works() {
    let bench = Bench::new();
    for (line, words) in [
        ("run run.toml", "`tina up CONFIG`"),
        ("run reprot r", "'report'"),
        ("stop r", "`tina control stop RUN`"),
        ("chat r", "`tina sample RUN`"),
        (
            "train run.toml --learning-rate=1",
            "`--set learner.lr=VALUE`",
        ),
        ("up run.toml --model m", "`--set model.source=VALUE`"),
        ("up run.toml --force", "`--overwrite`"),
        ("export r --to out", "`--out`"),
        ("sample hi", "`hi` is not a run or a model"),
        ("sample", "give a run or a model"),
    ] {
        expect(&bench, line, 2, words);
    }
}
