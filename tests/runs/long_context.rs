//! Tests `model.context_length`. The tiny model's own context has 256 tokens.

use std::fs;

use serde_json::{Value, json};
use tina_model::{ModelSource, open_text};

use crate::fixtures::{Bench, Ended};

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
fn a_run_is_forked_to_a_longer_context_from_a_checkpoint() {
    let bench = Bench::new();
    up(&bench, "a", "--set learner.checkpoint_every=100").summary();

    let more = "--set run.steps=3 --set sampling.max_tokens=300";
    let ended = up(&bench, "b", &format!("--from a {more}"));
    assert_refused(&ended, "raise model.context_length");
    let ended = up(&bench, "a", &format!("--resume {LONGER}"));
    assert_refused(&ended, "model.context_length: was unset, is 1024");
    // Step 1 would be replayed with another RoPE than it was trained with.
    let ended = up(&bench, "b", &format!("--from a@1 {more} {LONGER}"));
    assert_refused(&ended, "needs the model.context_length");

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
