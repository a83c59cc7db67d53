//! Tests what `tina check` refuses, and its warnings on settings that are valid.

use std::fs;

use crate::fixtures::{Bench, FOR_GPUS};

const K1_IN_THE_LOSS: [&str; 3] = [
    "--set=run.name=r",
    "--set=algorithm.kl_beta=0.04",
    "--set=algorithm.kl_estimator=k1",
];
const WARNING: &str = "has an expected gradient of 0 in the loss";

fn check_warnings(bench: &Bench, further_keys: &[&str]) -> String {
    let check = bench.run(&[&["check", "run.toml"], &K1_IN_THE_LOSS[..], further_keys].concat());
    assert_eq!(check.status, Some(0), "{}", check.stderr);
    check.stderr
}

#[test]
fn k1_gets_a_warning_only_if_it_is_in_the_loss() {
    let bench = Bench::new();
    let warnings = check_warnings(&bench, &[]);
    assert!(warnings.contains(WARNING), "{warnings}");

    for remedy in [
        "--set=algorithm.kl_estimator=k2",
        "--set=algorithm.kl_estimator=k3",
        "--set=algorithm.kl_in=reward",
        "--set=algorithm.kl_beta=0",
    ] {
        assert_eq!(check_warnings(&bench, &[remedy]), "", "{remedy}");
    }
}

#[test]
fn a_run_with_k1_in_the_loss_trains_and_repeats_the_warning() {
    let bench = Bench::new();
    let keys = [&K1_IN_THE_LOSS[..], &["--set=run.steps=1"]].concat();
    bench.up("r", &keys).finish().summary();

    let warnings = fs::read_to_string(bench.path("runs/r/warnings.txt")).unwrap();
    assert!(warnings.contains(WARNING), "{warnings}");
}

const FOREIGN_TEMPLATE: &str = "{% for m in messages %}<|turn|>{{ m.content }}{% endfor %}";

#[test]
fn check_and_up_warn_of_another_models_format_until_it_is_unset() {
    let bench = Bench::new();
    fs::write(bench.path("other.jinja"), FOREIGN_TEMPLATE).unwrap();
    bench.copy("run.toml", "base.toml");
    let config = "extends = 'base.toml'\nrun.steps = 1\n[data]\nchat_template = 'other.jinja'\nrequire_reasoning = true";
    fs::write(bench.path("run.toml"), config).unwrap();
    let recorded = |name| {
        fs::read_to_string(bench.path(&format!("runs/{name}/warnings.txt"))).unwrap_or_default()
    };

    let check = bench.run(&["check", "run.toml", "--set=run.name=r"]);
    bench.up("r", &[]).finish().summary();
    for warnings in [check.stderr, recorded("r")] {
        assert!(warnings.contains("it writes <|turn|>"), "{warnings}");
        assert!(
            warnings.contains("data.require_reasoning doesn't fit"),
            "{warnings}"
        );
    }

    let mut options = vec![
        "--set=data.chat_template={unset=true}",
        "--set=data.require_reasoning={unset=true}",
        "--set=learner.lr={unset=true}",
    ];
    bench.up("own", &options).finish().summary();
    options.extend(["--resume", "--set=run.steps=2"]);
    assert_eq!(bench.up("own", &options).finish().summary()["steps"], 2);
    assert!(!recorded("own").contains("doesn't fit"));

    let refused = bench.up("r", &options).finish();
    assert_eq!(refused.status, Some(1));
    assert!(
        refused.stderr.contains("other.jinja\", is unset"),
        "{}",
        refused.stderr
    );

    let fork = ["--from=r@1", "--set=run.steps=2", options[1]];
    bench.up("fork", &fork).finish().summary();
    let stored = fs::read_to_string(bench.path("runs/fork/config.toml")).unwrap();
    assert!(stored.contains("require_reasoning = false"), "{stored}");
}

#[test]
fn a_template_that_needs_a_missing_token_is_explained_in_the_error() {
    let bench = Bench::new();
    fs::write(
        bench.path("t.jinja"),
        "{{ bos_token + messages[0].content }}",
    )
    .unwrap();
    let ended = bench
        .up("r", &["--set=data.chat_template=t.jinja"])
        .finish();
    assert_eq!(ended.status, Some(1));
    assert!(
        ended.stderr.contains("it uses bos_token"),
        "{}",
        ended.stderr
    );
}

#[test]
fn formats_are_compared_with_the_models_tokens_and_own_template() {
    // A template is given as what precedes a message, what follows it, and the generation prompt.
    const CHATML: &str = "<|im_start|>,<|im_end|>,";
    const THINKS: &str = "<|im_start|>,<|im_end|>,<think>";
    const BRACKETS: &str = "<|im_start|>,<|im_end|>,[THINK]";
    const THINKING_OFF: &str = "<|im_start|>,<|im_end|>,<think></think>";
    const TEXT_MARKERS: &str = "<|user|>,<|im_end|>,";
    const REQUIRED: &str = "data.require_reasoning=true";
    const AFTER: &str = "reward.1={kind='accuracy',after=['</think>']}";
    const FORMAT: &str = "reward.1.kind=format";

    let bench = Bench::new();
    for (own, configured, sets, expected) in [
        (CHATML, "<|im_start|><question>,<|im_end|>,", "", ""),
        (TEXT_MARKERS, TEXT_MARKERS, "", ""),
        (CHATML, TEXT_MARKERS, "", "it writes <|user|>,"),
        (CHATML, "<|im_start|>,<eot>,", "", "it writes <eot>,"),
        (CHATML, "[INST],<|im_end|>,", "", "leaves out <|im_start|>,"),
        (CHATML, TEXT_MARKERS, "data.chat=false", ""),
        (THINKS, CHATML, REQUIRED, ""),
        (CHATML, CHATML, REQUIRED, "without think tags"),
        (CHATML, THINKS, "", "ends with <think>"),
        (CHATML, THINKS, "sft.steps=1 sampling.max_tokens=20", ""),
        (BRACKETS, THINKS, "", "ends with <think>"),
        (BRACKETS, BRACKETS, FORMAT, "with [/THINK]"),
        (THINKS, THINKING_OFF, FORMAT, "turns thinking off"),
        (CHATML, CHATML, FORMAT, ""),
        (CHATML, CHATML, AFTER, "reward.1.after"),
        (THINKS, THINKS, AFTER, ""),
    ] {
        for (file, parts) in [("model/chat_template.jinja", own), ("t.jinja", configured)] {
            let body = parts
                .replacen(',', "{{ m.content }}", 1)
                .replace(',', "{% endfor %}{% if add_generation_prompt %}");
            let template = ["{% for m in messages %}", &body, "{% endif %}"].concat();
            fs::write(bench.path(file), template).unwrap();
        }
        let mut arguments = vec![
            "check",
            "run.toml",
            "--set=run.name=r",
            "--set=data.chat_template=t.jinja",
        ];
        arguments.extend(sets.split_whitespace().flat_map(|set| ["--set", set]));

        let warnings = bench.run(&arguments).stderr;
        let case = format!("{own} with {configured} {sets}: {warnings}");
        assert!(warnings.contains(expected), "{case}");
        assert_eq!(warnings.is_empty(), expected.is_empty(), "{case}");
    }
}

#[test]
fn the_error_for_a_list_of_tables_shows_its_syntax() {
    let bench = Bench::new();
    for (set, remedy) in [
        (
            "rollout.workers=4",
            "rollout.workers = [{ device = ... }, ...]",
        ),
        (
            "reward={kind='accuracy'}",
            "Write [[reward]] above each one",
        ),
    ] {
        let ended = bench.run(&["check", "run.toml", "--set=run.name=a", "--set", set]);
        assert!(ended.stderr.contains(remedy), "{}", ended.stderr);
    }
}

fn last_error(stderr: &str) -> &str {
    stderr.rsplit_once("error: ").expect(stderr).1
}

#[test]
fn check_refuses_what_up_refuses_with_the_same_error() {
    let bench = Bench::new();
    fs::write(bench.path("bad.jsonl"), "{\"other\": 1}\n").unwrap();
    for (sets, words) in [
        ("sampling.max_tokens=4000", "sampling.max_tokens: a prompt"),
        ("sampling.max_tokens=250", "the longest prompt ("),
        ("eval.max_tokens=250", "eval.max_tokens: the longest"),
        ("sampling.stop_token_ids=[9999]", "vocabulary"),
        ("data.source=bad.jsonl", "bad.jsonl"),
        ("data.held_out=24", "nothing is left to train on"),
        ("sampling.choices=['a']", "constrained decoding"),
        ("sft.steps=1 sampling.max_tokens=1", "the SFT target"),
        ("lora.init_from=model", "lora.init_from"),
        (
            "model.dtype=w8a8 learner.device=cuda:0",
            "learner.device is cuda:0",
        ),
        (
            "sampling.max_tokens=240 teacher.system_prompt=Think_long_and_hard_first.",
            "the teacher's context",
        ),
    ] {
        if sets.contains("cuda") {
            if !cfg!(target_os = "linux") {
                continue;
            }
            bench.write_model(FOR_GPUS);
        }
        let options = Vec::from_iter(sets.split(' ').flat_map(|set| ["--set", set]));
        let check = bench.run(&[&["check", "run.toml", "--set=run.name=r"], &options[..]].concat());
        let up = bench.up("r", &options).finish();
        assert_eq!([check.status, up.status], [Some(1); 2], "{sets}");
        assert!(check.stderr.contains(words), "{}", check.stderr);
        assert_eq!(last_error(&check.stderr), last_error(&up.stderr));
    }
}

#[test]
fn what_only_this_machine_lacks_is_a_warning_and_hides_no_mistake() {
    let bench = Bench::new();
    bench.copy("model", "no-weights");
    fs::remove_file(bench.path("no-weights/model.safetensors")).unwrap();
    for (set, name) in [
        ("model.source=no-weights", "model.safetensors"),
        ("data.source=absent.jsonl", "absent.jsonl"),
        ("data.source=shards/*.jsonl", "shards"),
        ("data.chat_template=absent.jinja", "absent.jinja"),
        ("eval.suites=['absent.jsonl']", "absent"),
        ("lora.init_from=absent", "lora.init_from"),
        ("teacher.source=absent", "teacher.source"),
        ("reward=[{kind='python',path='absent.py'}]", "absent.py"),
        ("learner.device=cuda:7", "cuda:7"),
    ] {
        let check = ["check", "run.toml", "--set=run.name=r", "--set", set];
        let json = bench.run(&[&check[..], &["--json"]].concat()).summary();
        let obstacles = json["obstacles"].as_array().unwrap();
        assert!(
            json["obstacles"][0].to_string().contains(name),
            "{obstacles:?}"
        );

        let too_long = bench.run(&[&check[..], &["--set=sampling.max_tokens=4000"]].concat());
        assert_eq!(too_long.status, Some(1), "{set}: {}", too_long.stderr);
    }
    assert!(!bench.path("runs").exists());
}

#[test]
fn the_check_and_the_run_have_the_same_warnings_about_a_config() {
    let bench = Bench::new();
    let keys = ["--set=teacher.weight=2", "--set=run.steps=1"];
    let checked = check_warnings(&bench, &keys);
    bench
        .up("r", &[&K1_IN_THE_LOSS[..], &keys].concat())
        .finish()
        .summary();
    let stored = fs::read_to_string(bench.path("runs/r/warnings.txt")).unwrap();

    let warnings = checked
        .lines()
        .filter_map(|line| line.strip_prefix("warning: "));
    let warnings = Vec::from_iter(warnings);
    assert_eq!(warnings.len(), 2, "{checked}");
    assert_eq!(stored.lines().count(), 2, "{stored}");
    assert!(
        warnings.iter().all(|warning| stored.contains(warning)),
        "{stored}"
    );
}
