//! Tests `model.context_length`. The tiny model's own context has 256 tokens.

use std::fs;

use serde_json::{Value, json};
use tina_model::{ModelSource, open_text};

use crate::fixtures::{Bench, Ended, Server};

const SMALL: &str = "--set run.steps=2 --set algorithm.prompts_per_step=2 \
    --set algorithm.completions_per_prompt=4 --set sampling.max_tokens=16 --set cluster.dashboard_port=0";
const LONGER: &str = "--set model.context_length=1024";

fn run(bench: &Bench, line: &str) -> Ended {
    bench.run(&Vec::from_iter(line.split_whitespace()))
}

fn up(bench: &Bench, name: &str, options: &str) -> Ended {
    let line = format!("up run.toml --json --set run.name={name} {SMALL} {options}");
    run(bench, &line)
}

fn assert_refused(ended: &Ended, words: &str) {
    assert_eq!(ended.status, Some(1), "{}", ended.stdout);
    assert!(ended.stderr.contains(words), "{}", ended.stderr);
}

fn edit_config(bench: &Bench, model: &str, fields: &Value) {
    let path = bench.path(&format!("{model}/config.json"));
    let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    for (name, value) in fields.as_object().unwrap() {
        config[name] = value.clone();
    }
    fs::write(path, config.to_string()).unwrap();
}

#[test]
fn the_setting_trains_and_exports_as_a_model_with_yarn_in_its_config_does() {
    let bench = Bench::new();
    bench.copy("model", "edited");
    let yarn = json!({"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 256});
    let fields = json!({"max_position_embeddings": 1024, "rope_scaling": yarn});
    edit_config(&bench, "edited", &fields);

    let sft = "--set sft.steps=1";
    up(&bench, "plain", sft).summary();
    up(&bench, "set", &format!("{sft} {LONGER}")).summary();
    up(
        &bench,
        "edited",
        &format!("{sft} --set model.source=edited"),
    )
    .summary();
    assert!(bench.final_adapter("set") == bench.final_adapter("edited"));
    assert!(bench.final_adapter("set") != bench.final_adapter("plain"));

    let config = |folder| {
        open_text(&ModelSource::Folder(bench.path(folder)))
            .unwrap()
            .config
    };
    bench.copy("runs/set/adapters/latest/", "adapter");
    for (input, out) in [("runs/set@latest", "of-run"), ("adapter", "of-adapter")] {
        let ended = run(&bench, &format!("export {input} --out {out}"));
        assert_eq!(ended.status, Some(0), "{}", ended.stderr);
        assert_eq!(config(out), config("edited"));
    }
    let tokenizer = fs::read_to_string(bench.path("of-run/tokenizer_config.json")).unwrap();
    assert!(
        tokenizer.contains("\"model_max_length\": 1024"),
        "{tokenizer}"
    );
}

#[test]
fn a_run_is_forked_to_a_longer_context_from_any_step() {
    let bench = Bench::new();
    up(&bench, "a", "--set learner.checkpoint_every=100").summary();

    let more = "--set run.steps=3 --set sampling.max_tokens=300";
    let ended = up(&bench, "b", &format!("--from a {more}"));
    assert_refused(&ended, "raise model.context_length");
    let ended = up(&bench, "a", &format!("--resume {LONGER}"));
    assert_refused(&ended, "model.context_length: was unset, is 1024");
    // Step 1 has no checkpoint, and is replayed with the RoPE that it was trained with.
    up(&bench, "early", &format!("--from a@1 {more} {LONGER}")).summary();
    assert_eq!(bench.steps("early")[0].version, bench.steps("a")[0].version);

    up(&bench, "same", "--from a@1 --set model.context_length=256").summary();
    assert!(bench.final_adapter("same") == bench.final_adapter("a"));

    up(&bench, "b", &format!("--from a {more} {LONGER}")).summary();
    assert_eq!(bench.steps("b")[1].version, bench.steps("a")[1].version);
    let resumed = "--resume --set run.steps=4 --set sampling.max_tokens=300";
    up(&bench, "b", resumed).summary();
    assert_eq!(bench.steps("b").len(), 4);
}

#[test]
fn an_edited_config_json_is_named_and_the_remedy_works() {
    let bench = Bench::new();
    up(&bench, "a", "").summary();
    let original = fs::read(bench.path("model/config.json")).unwrap();
    edit_config(&bench, "model", &json!({"max_position_embeddings": 512}));

    let fork = "--from a --set run.steps=3 --set sampling.max_tokens=300";
    let ended = up(&bench, "b", fork);
    assert_refused(&ended, "max_position_embeddings: was 256, is 512");

    fs::write(bench.path("model/config.json"), original).unwrap();
    let (_, remedy) = ended.stderr.split_once("fork the run with ").unwrap();
    up(&bench, "b", &format!("{fork} {remedy}")).summary();
}

/// Trains `a` for two steps, and its fork `b` for a third one with a longer context.
fn forked_to_longer_context(options: &str) -> Bench {
    let bench = Bench::new();
    up(&bench, "a", &format!("--set run.keep_every=1 {options}")).summary();
    up(&bench, "b", &format!("--from a --set run.steps=3 {LONGER}")).summary();
    bench
}

#[test]
fn a_replay_gives_each_step_the_rope_that_it_was_trained_with() {
    let with_frozen_models = "--set algorithm.kl_beta=0.1 --set teacher.system_prompt={answer} \
                              --set learner.max_policy_change=0.05";
    let bench = forked_to_longer_context(with_frozen_models);
    let trained = bench.final_adapter("b");
    for folder in ["checkpoints", "adapters"] {
        fs::remove_dir_all(bench.path("runs/b").join(folder)).unwrap();
    }
    let resumed = "--resume --set run.steps=3 --set learner.ranks=2";
    up(&bench, "b", resumed).summary();
    assert!(bench.final_adapter("b") == trained);
}

#[test]
fn an_inherited_adapter_keeps_its_rope_in_every_command() {
    let bench = forked_to_longer_context("");
    bench.copy("runs/b/adapters/000002", "copy");
    let context = |input: &str| {
        let ended = run(&bench, &format!("export {input} --out out-{input}"));
        assert_eq!(ended.status, Some(0), "{}", ended.stderr);
        let exported = open_text(&ModelSource::Folder(bench.path(&format!("out-{input}"))));
        exported.unwrap().config.max_positions
    };
    assert_eq!(["b@2", "copy", "b@3"].map(context), [256, 256, 1024]);

    let sample = |policy: &str| {
        let line = format!("sample {policy} --temperature 1 --seed 1 --max-tokens 64 hello");
        let ended = run(&bench, &line);
        assert_eq!(ended.status, Some(0), "{}", ended.stderr);
        ended.stdout
    };
    assert_eq!(sample("b@2"), sample("a@2"));

    let logprobs = |served: &str| {
        let request = json!({"model": "step-2", "prompt": "say 3 and more", "max_tokens": 4, "temperature": 0, "echo": true, "logprobs": 1});
        let answer = Server::start(&bench, &["serve", served]).post("/v1/completions", &request);
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.json()["choices"][0]["logprobs"].clone()
    };
    assert_eq!(logprobs("runs/b"), logprobs("runs/a"));

    let ended = run(&bench, "eval b --adapter 2 --out evaluated");
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    assert!(!ended.stdout.contains("RoPE"), "{}", ended.stdout);
    let ended = run(&bench, "eval b --adapter 2 --adapter 3");
    assert_refused(&ended, "evaluate them separately");
}

#[test]
fn a_teacher_s_adapter_runs_on_the_model_that_it_was_trained_on() {
    let bench = Bench::new();
    up(&bench, "long", LONGER).summary();
    up(&bench, "plain", "").summary();
    for (teacher, of_student) in [("long", ""), ("plain", LONGER)] {
        let export = format!("export {teacher}@latest --out merged --overwrite --dtype f32");
        assert_eq!(run(&bench, &export).status, Some(0));
        let first_kl = |key: &str| {
            let options = format!("--overwrite --stop-after 1 --set {key}");
            up(&bench, "student", &options).summary();
            let first = bench.steps("student").swap_remove(0);
            first.learner.unwrap().teacher_kl()
        };
        let of_adapter = first_kl(&format!(
            "teacher.adapter=runs/{teacher}@latest {of_student}"
        ));
        if of_student.is_empty() {
            let of_export = first_kl("teacher.source=merged");
            assert!(
                (of_adapter / of_export - 1.0).abs() < 1e-3,
                "{of_adapter} {of_export}"
            );
        } else {
            // A teacher without an adapter gets the student's context, and is another model then.
            let of_export = first_kl(&format!("teacher.source=merged {of_student}"));
            assert!(
                (of_adapter / of_export - 1.0).abs() > 1e-2,
                "{of_adapter} {of_export}"
            );
        }
    }
}

#[test]
fn a_run_gets_the_context_of_its_initial_adapter_unless_it_names_another() {
    let bench = Bench::new();
    up(&bench, "long", LONGER).summary();
    let from_long = "--set lora.init_from=runs/long@latest";
    up(&bench, "derived", from_long).summary();
    up(&bench, "named", &format!("{from_long} {LONGER}")).summary();
    up(&bench, "fork", "--from derived@1").summary();
    for name in ["derived", "fork"] {
        assert!(bench.final_adapter(name) == bench.final_adapter("named"));
    }

    let other = format!("{from_long} --set model.context_length=512");
    up(&bench, "other", &other).summary();
    let said = fs::read_to_string(bench.path("runs/other/warnings.txt")).unwrap();
    assert!(
        said.contains("trained with model.context_length = 1024"),
        "{said}"
    );
}
