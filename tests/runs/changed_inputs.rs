//! Tests that commands notice when what a run was made from has changed. `commands::sequences` tests
//! the plain cases in all orders; these are the overrides, the Hub, and adapters outside their run.

use std::fs;

use serde_json::Value;

use crate::fixtures::{Bench, Ended, hub, tina};

fn run(bench: &Bench, line: &str) -> Ended {
    bench.run(&line.split(' ').collect::<Vec<_>>())
}

fn succeed(bench: &Bench, line: &str) -> Ended {
    let ended = run(bench, line);
    assert_eq!(ended.status, Some(0), "{line}: {}", ended.stderr);
    ended
}

fn assert_refused(bench: &Bench, line: &str, words: &str) {
    let ended = run(bench, line);
    assert!(
        ended.status == Some(1) && ended.stderr.contains(words),
        "{line}: {}",
        ended.stderr
    );
}

fn caveats(bench: &Bench, line: &str) -> String {
    succeed(bench, &format!("{line} --json")).summary()["caveats"].to_string()
}

/// Three steps train on all 20 training examples.
fn trained() -> Bench {
    let bench = Bench::new();
    succeed(&bench, "up run.toml --set run.name=r --set run.steps=3");
    bench
}

fn read(bench: &Bench, name: &str) -> String {
    fs::read_to_string(bench.path(name)).unwrap()
}

#[test]
fn other_weights_are_used_only_if_they_are_named_and_then_get_no_results() {
    let bench = trained();
    bench.copy("model", "original");
    bench.copy("runs/r/adapters/000003", "alone");
    bench.write_weights(8);
    for line in [
        "export r --out out",
        "export alone --out out",
        "sample r hi",
        "sample --adapter alone hi",
        "eval r --adapter base",
        "eval run.toml --set run.name=r",
        "up run.toml --resume --set run.name=r",
    ] {
        assert_refused(&bench, line, "is not the base model");
    }
    let moved = succeed(&bench, "export r --out moved --model original");
    assert!(!moved.stderr.contains("warning"), "{}", moved.stderr);
    assert!(read(&bench, "moved/README.md").contains("accuracy after"));

    let other = succeed(&bench, "export r --out other --model model");
    assert!(other.stderr.contains("warning: "), "{}", other.stderr);
    let card = read(&bench, "other/README.md");
    assert!(
        card.contains("another base model") && !card.contains("accuracy"),
        "{card}"
    );
    assert!(caveats(&bench, "eval r --model model").contains("other base weights"));
    fs::write(
        bench.path("runs/r/corrections.jsonl"),
        r#"{"question": "x", "answer": "b"}"#,
    )
    .unwrap();
    assert_refused(
        &bench,
        "improve r --model model",
        "the run's own base model",
    );

    let line = "up run.toml --set run.name=next --set run.steps=1 --set lora.init_from=alone";
    succeed(&bench, line);
    assert!(read(&bench, "runs/next/warnings.txt").contains("other base weights"));
}

#[test]
fn another_tokenizer_or_a_replaced_adapter_is_refused() {
    let bench = trained();
    let weights = |step| format!("runs/r/adapters/{step}/adapter_model.safetensors");
    bench.copy(&weights("000002"), &weights("000003"));
    assert_refused(
        &bench,
        "export r --adapter latest --out out",
        "with the adapter that step 3 saved",
    );

    let mut tokenizer: Value = serde_json::from_str(&read(&bench, "model/tokenizer.json")).unwrap();
    let vocabulary = &mut tokenizer["model"]["vocab"];
    (vocabulary["x"], vocabulary["z"]) = (vocabulary["z"].clone(), vocabulary["x"].clone());
    fs::write(bench.path("model/tokenizer.json"), tokenizer.to_string()).unwrap();
    let adapter = "runs/r/adapters/000002";
    assert_refused(
        &bench,
        &format!("sample --adapter {adapter} hi"),
        "its tokenizer differs",
    );
    assert_refused(
        &bench,
        &format!("up run.toml --set run.name=s --set run.steps=1 --set lora.init_from={adapter}"),
        "another tokenizer",
    );
    assert_refused(
        &bench,
        "export r --adapter 2 --out out",
        "its tokenizer differs",
    );
    assert_refused(
        &bench,
        "up run.toml --resume --set run.name=r",
        "the model's tokenizer",
    );
}

#[test]
fn an_adapter_without_its_run_warns_about_another_chat_template() {
    let bench = trained();
    let lines = [
        "sample --adapter runs/r/adapters/latest hi --max-tokens 1",
        "export runs/r/adapters/latest --out merged --overwrite",
        "export runs/r/adapters/latest --out adapter --format peft --overwrite",
    ];
    let warns = |line| {
        succeed(&bench, line)
            .stderr
            .contains("another chat template")
    };
    assert_eq!(lines.map(warns), [false; 3]);
    fs::write(
        bench.path("model/chat_template.jinja"),
        "{{ messages[-1].content }}",
    )
    .unwrap();
    assert_eq!(lines.map(warns), [true; 3]);
}

#[test]
fn an_adapter_without_its_run_names_the_prompt_settings_that_it_lacks() {
    let bench = trained();
    succeed(
        &bench,
        "up run.toml --set run.name=s --set run.steps=1 --set data.system_prompt=hello",
    );
    let (adapter, words) = ("runs/s/adapters/latest", "data.system_prompt = \"hello\"");
    for line in [
        format!("sample --adapter {adapter} hi --max-tokens 1"),
        format!("export {adapter} --out merged"),
    ] {
        assert!(succeed(&bench, &line).stderr.contains(words), "{line}");
    }
    assert!(caveats(&bench, &format!("eval r --adapter {adapter}")).contains("other prompts"));
    let onto_another_run = format!("export r --format peft --out {adapter} --overwrite");
    assert_refused(&bench, &onto_another_run, "adapter's own folder");
}

#[test]
fn a_copy_without_links_is_refused_until_a_resume_restores_them() {
    let bench = trained();
    for link in ["best", "latest"] {
        fs::remove_file(bench.path(&format!("runs/r/adapters/{link}"))).unwrap();
    }
    assert_refused(&bench, "eval r", "lacks the symbolic link");
    let resumed = succeed(&bench, "up runs/r/config.toml --resume");
    assert!((resumed.stdout + &resumed.stderr).contains("were missing"));
    succeed(&bench, "export r --out out");
}

#[test]
fn a_run_resumes_after_a_copy_has_flattened_its_links() {
    let bench = trained();
    // Python's `zipfile` leaves an empty folder, and Git without links a file with the target's name.
    let [best, latest] =
        ["best", "latest"].map(|link| bench.path(&format!("runs/r/adapters/{link}")));
    let target = fs::read_link(&best).unwrap();
    fs::remove_file(&best).unwrap();
    fs::write(&best, target.to_str().unwrap()).unwrap();
    fs::remove_file(&latest).unwrap();
    fs::create_dir(&latest).unwrap();

    succeed(&bench, "export r --out out");
    assert_refused(&bench, "sample r@latest hi", "lacks the symbolic link");
    succeed(&bench, "up runs/r/config.toml --resume --set run.steps=4");
    assert!(best.is_symlink() && fs::read_link(latest).unwrap().ends_with("000004"));
}

#[test]
fn an_export_never_replaces_what_it_is_made_from() {
    let bench = trained();
    assert_refused(
        &bench,
        "export r --out model --overwrite",
        "this is the base model",
    );
    let onto_adapter =
        "export r --adapter 2 --format peft --out runs/r/adapters/latest --overwrite";
    assert_refused(&bench, onto_adapter, "adapter's own folder");
    succeed(&bench, "export r --format peft --out out");
    assert_refused(
        &bench,
        "export r --out out --overwrite",
        "has an adapter, which would stay",
    );
}

#[test]
fn a_resumed_run_notices_another_teacher_and_other_fields_for_its_rewards() {
    let bench = trained();
    bench.copy("runs/r/adapters/000002", "teacher");
    let student = "up run.toml --set run.name=s --set teacher.adapter=teacher";
    succeed(&bench, &format!("{student} --stop-after 1"));
    bench.copy("runs/r/adapters/000003/.", "teacher");
    assert_refused(&bench, &format!("{student} --resume"), "teacher.adapter");

    let rows = read(&bench, "problems.jsonl");
    let with_kind = |kind: &str| {
        let rows = rows.replace('{', &format!(r#"{{"kind": "{kind}", "#));
        fs::write(bench.path("problems.jsonl"), rows).unwrap();
        let line = "up run.toml --set run.name=k --set reward.0.filter=['kind!=0'] --stop-after 1";
        let ended = succeed(&bench, &format!("{line} --resume-or-start"));
        (ended.stdout + &ended.stderr).contains("that rewards read")
    };
    assert_eq!(["a", "a", "b"].map(with_kind), [false, false, true]);
}

#[test]
fn a_run_that_is_moved_while_it_trains_ends_and_its_adapters_stay_its_own() {
    let bench = trained();
    let mut live = bench.up("live", &["--set", "run.steps=100000"]);
    live.wait_for_step(3);
    fs::rename(bench.path("runs/live"), bench.path("runs/moved")).unwrap();
    let ended = live.finish();
    assert_eq!(ended.status, Some(1), "{}", ended.stderr);

    bench.copy("runs/moved/adapters/latest/.", "runs/r/adapters/000099");
    assert_refused(
        &bench,
        "export r --adapter 99 --out out",
        "is from another run",
    );

    bench.copy("runs/moved/adapters/latest/.", "runs/r/adapters/latest/");
    assert_refused(
        &bench,
        "export r@latest --out out",
        "`tina up --resume` restores",
    );
    succeed(&bench, "up runs/r/config.toml --resume");
    succeed(&bench, "export r@latest --out out");
}

#[test]
fn cached_results_are_not_reused_for_other_weights() {
    let bench = Bench::new();
    let report = || succeed(&bench, "eval run.toml --set run.name=r --max-tokens 2").stdout;
    let measurements = || {
        succeed(&bench, "try run.toml --set run.name=r");
        fs::read_dir(bench.path("runs/pass-rates")).unwrap().count()
    };
    let folder = |printed: String| printed.split_once("Report: ").unwrap().1.to_owned();
    let first = folder(report());
    assert_eq!(
        (folder(report()), measurements(), measurements()),
        (first.clone(), 1, 1)
    );
    bench.write_weights(8);
    assert_ne!(folder(report()), first);
    assert_eq!(measurements(), 2);
}

#[test]
fn an_edited_reward_gets_new_pass_rates_in_a_resumed_run_as_in_a_new_one() {
    let bench = Bench::new();
    let write_reward = |letter: char| {
        let program = format!(
            "def compute_score(data_source, solution_str, ground_truth, extra_info=None):\n    \
             return float('{letter}' in solution_str)\n"
        );
        fs::write(bench.path("reward.py"), program).unwrap();
    };
    let config = read(&bench, "run.toml");
    let (config, _) = config.split_once("[[reward]]").unwrap();
    let config = format!("{config}[[reward]]\nkind = 'python'\npath = 'reward.py'\n");
    fs::write(bench.path("run.toml"), config).unwrap();
    let up = |name: &str, more: &str| {
        let sets = "--set run.steps=2 --set data.pass_rate=[0.2,1.0] --set eval.examples=0";
        succeed(
            &bench,
            &format!("up run.toml {sets} --set run.name={name} {more}"),
        );
        read(&bench, &format!("runs/{name}/problems.txt"))
    };
    let measurements = || fs::read_dir(bench.path("runs/pass-rates")).unwrap().count();

    write_reward('a');
    let kept = up("first", "--stop-after 1");
    write_reward('e');
    // This start fails after it has chosen the examples again.
    let resume = "up run.toml --set run.name=first --resume";
    let too_long = "--set eval.examples=2 --set eval.max_tokens=100000";
    assert_refused(&bench, &format!("{resume} {too_long}"), "100000");
    let chosen_again = up("first", "--resume");
    assert_ne!(chosen_again, kept);
    assert_eq!(up("second", "--stop-after 1"), chosen_again);
    assert_eq!(measurements(), 2);

    // The run's own copy has been replaced too.
    fs::remove_dir_all(bench.path("runs/pass-rates")).unwrap();
    assert_eq!(up("first", "--resume"), chosen_again);
    assert!(!bench.path("runs/pass-rates").exists());

    // No completion has this letter, so no example is left in the range.
    write_reward('Ω');
    assert_refused(&bench, resume, "`--from RUN --set data.pass_rate=");
    let wider = "--set data.pass_rate=[0.0,1.0] --set run.steps=3 --set run.name=wider";
    succeed(&bench, &format!("up run.toml --from runs/first {wider}"));
}

#[test]
fn an_adapter_whose_alpha_was_edited_is_refused() {
    let bench = trained();
    let file = "runs/r/adapters/latest/adapter_config.json";
    let mut config: Value = serde_json::from_str(&read(&bench, file)).unwrap();
    config["lora_alpha"] = 0.5.into();
    fs::write(bench.path(file), config.to_string()).unwrap();
    assert_refused(
        &bench,
        "export r --adapter latest --out out",
        "lora_alpha = ",
    );
}

#[test]
fn held_out_examples_outlive_the_dataset_unless_others_are_asked_for() {
    let bench = trained();
    let other_split = caveats(&bench, "eval r --adapter latest --set data.held_out=10");
    assert!(
        other_split.contains("latest was trained on 6 of the 10 held-out"),
        "{other_split}"
    );
    fs::remove_file(bench.path("problems.jsonl")).unwrap();
    for line in ["eval r", "eval run.toml --set run.name=r --max-tokens 2"] {
        assert!(!caveats(&bench, line).contains("was trained on"));
    }
}

#[test]
fn an_exported_adapter_knows_its_examples_under_another_instruction() {
    let bench = trained();
    succeed(&bench, "export r --adapter latest --format peft --out kept");
    fs::remove_dir_all(bench.path("runs/r")).unwrap();
    let other = "--set data.held_out=10 --set data.prompt_template=Q:{question} --set data.system_prompt=Go";
    let evaluated = caveats(
        &bench,
        &format!("eval run.toml --set run.name=new --adapter kept --max-tokens 2 {other}"),
    );
    assert!(
        evaluated.contains("kept was trained on 6 of the 10 held-out"),
        "{evaluated}"
    );

    let stage = "--set run.name=next --set run.steps=1 --set eval.examples=10 --set lora.init_from=kept \
                 --set data.deduplicate=false";
    let expected = "lora.init_from was trained on 6 of the 10 held-out";
    assert!(caveats(&bench, &format!("up run.toml {stage} {other}")).contains(expected));
    fs::remove_dir_all(bench.path("kept")).unwrap();
    assert!(caveats(&bench, "eval next").contains(expected));
}

#[test]
fn the_config_in_a_copied_run_names_the_copy() {
    let bench = trained();
    let original = bench.final_adapter("r");
    bench.copy("runs/r", "runs/copy");
    succeed(
        &bench,
        "up runs/copy/config.toml --overwrite --set run.steps=1",
    );
    assert!(bench.final_adapter("r") == original);
    assert_eq!(bench.steps("copy").len(), 1);
}

#[test]
fn a_run_stays_on_the_commits_that_it_started_with() {
    let bench = Bench::new();
    fs::create_dir(bench.path("hub")).unwrap();
    let publish = |commit: &str| {
        bench.copy("model", &format!("hub/{commit}"));
        bench.copy("problems.jsonl", &format!("hub/{commit}/train.jsonl"));
        fs::write(bench.path("hub/main"), commit).unwrap();
    };
    let endpoint = hub::start(bench.path("hub"));
    // Each command has an empty cache, as on another machine.
    let succeed = |line: &str| {
        let cache = tempfile::tempdir().unwrap();
        let mut command = tina();
        command.current_dir(bench.path(".")).args(line.split(' '));
        command
            .env("HF_ENDPOINT", &endpoint)
            .env("HF_HUB_CACHE", cache.path());
        command
            .env("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")
            .env_remove("HF_HUB_OFFLINE");
        let output = command.output().unwrap();
        assert!(
            output.status.success(),
            "{line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    };
    let up = "up run.toml --set run.name=r --set model.source=hf:acme/tiny \
              --set data.source=hf:acme/sums:train.jsonl";
    let first = "1".repeat(40);
    publish(&first);
    succeed(&format!("{up} --set run.steps=1"));

    bench.write_weights(8);
    fs::write(bench.path("problems.jsonl"), "").unwrap();
    publish(&"2".repeat(40));
    succeed(&format!("{up} --set run.steps=2 --resume"));
    succeed("up runs/r/config.toml --set run.steps=3 --resume");
    succeed("eval r");
    succeed("export r --format peft --out out");
    for file in ["out/adapter_config.json", "out/README.md"] {
        assert!(read(&bench, file).contains(&first), "{file}");
    }
}

/// Publishes the bench's model and dataset as the only commit of the mock Hub.
fn squash_history(bench: &Bench, commit: &str) {
    let _ = fs::remove_dir_all(bench.path("hub"));
    fs::create_dir(bench.path("hub")).unwrap();
    bench.copy("model", &format!("hub/{commit}"));
    bench.copy("problems.jsonl", &format!("hub/{commit}/train.jsonl"));
    fs::write(bench.path("hub/main"), commit).unwrap();
}

#[test]
fn a_broken_push_leaves_the_cached_model_usable_offline() {
    let bench = Bench::new();
    let endpoint = hub::start(bench.path("hub"));
    let loads = |offline: &str| {
        let mut command = tina();
        command
            .args(["logprobs", "--model=hf:acme/tiny", "--device=cpu"])
            .env("HF_ENDPOINT", &endpoint)
            .env("HF_HUB_CACHE", bench.path("cache"))
            .env("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")
            .env("HF_HUB_OFFLINE", offline);
        command.output().unwrap().status.success()
    };
    squash_history(&bench, &"1".repeat(40));
    assert!(loads("0"));

    for (digit, file) in [("2", "model.safetensors"), ("3", "config.json")] {
        let commit = digit.repeat(40);
        squash_history(&bench, &commit);
        fs::write(bench.path(&format!("hub/{commit}/{file}")), "{").unwrap();
        assert!(!loads("0"), "{file}");
        assert!(loads("1"), "{file}");
    }
}

#[test]
fn a_run_moves_to_another_commit_only_if_its_files_are_the_same() {
    let bench = Bench::new();
    let endpoint = hub::start(bench.path("hub"));
    let up = |more: &str| {
        let cache = tempfile::tempdir().unwrap();
        let mut command = bench.command("up", "r");
        command
            .args(["--set", "model.source=hf:acme/tiny"])
            .args(["--set", "data.source=hf:acme/sums:train.jsonl"])
            .args(more.split(' '))
            .env("HF_ENDPOINT", &endpoint)
            .env("HF_HUB_CACHE", cache.path())
            .env("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")
            .env_remove("HF_HUB_OFFLINE");
        Bench::launch(command, bench.path("runs/r")).finish()
    };
    let commits = ["1", "2", "3", "4", "5"].map(|digit| digit.repeat(40));
    squash_history(&bench, &commits[0]);
    up("--set run.steps=1").summary();

    squash_history(&bench, &commits[1]);
    up("--resume --set run.steps=2").summary();
    assert!(read(&bench, "runs/r/config.toml").contains(&commits[1]));

    bench.copy(
        &format!("hub/{}", commits[1]),
        &format!("hub/{}", commits[2]),
    );
    let named = format!("hf:acme/tiny@{}", commits[2]);
    up(&format!(
        "--resume --set run.steps=3 --set model.source={named}"
    ))
    .summary();

    bench.write_weights(8);
    squash_history(&bench, &commits[3]);
    let error = up("--resume --set run.steps=4").stderr;
    assert!(error.contains("has other weights"), "{error}");

    bench.write_weights(7);
    let rows = read(&bench, "problems.jsonl").replace("say", "write");
    fs::write(bench.path("problems.jsonl"), rows).unwrap();
    squash_history(&bench, &commits[4]);
    let error = up("--resume --set run.steps=4").stderr;
    assert!(error.contains("a different dataset"), "{error}");
    assert!(read(&bench, "runs/r/config.toml").contains(&named));
}

#[test]
fn a_status_and_a_report_of_several_runs_make_sense() {
    let bench = trained();
    succeed(
        &bench,
        "up run.toml --resume --set run.name=r --set run.steps=2",
    );
    let status = succeed(&bench, "status r").stdout;
    assert!(
        status.contains("step 3/3") && !status.contains("0.00e0"),
        "{status}"
    );
    assert_refused(&bench, "run report runs", "give runs/NAME");
}
