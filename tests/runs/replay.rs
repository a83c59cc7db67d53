//! Tests that a step is recorded once, and replays exactly. `replay_cases.toml` has the settings.

use std::{collections::BTreeMap, fs};

use serde_json::{Value as Json, json};
use tina_config::RunConfig;
use tina_run::journal::{Journal, JournalReader, JournalWrite, UpdateRecord};
use toml::{Table, Value};

use crate::fixtures::{Bench, Ended, Server, checkout, judge::Judge};

/// A fork from step 2 has no checkpoint, so it replays the steps before it trains the last one.
const SMALL: &str = "--set run.steps=3 --set learner.checkpoint_every=100 \
    --set algorithm.prompts_per_step=2 --set algorithm.completions_per_prompt=4";

fn start(bench: &Bench, name: &str, options: &[&str]) -> Ended {
    bench.up(name, options).finish()
}

fn up(bench: &Bench, name: &str, options: &str) -> Ended {
    start(bench, name, &Vec::from_iter(options.split_whitespace()))
}

fn remove(bench: &Bench, folder: &str) {
    fs::remove_dir_all(bench.path(folder)).unwrap();
}

fn warnings(bench: &Bench, name: &str) -> String {
    fs::read_to_string(bench.path(&format!("runs/{name}/warnings.txt"))).unwrap_or_default()
}

fn read_cases() -> Table {
    let text = fs::read_to_string(checkout().join("tests/runs/replay_cases.toml"));
    text.unwrap().parse().unwrap()
}

fn entries(table: &Value) -> impl Iterator<Item = (&String, &Value)> {
    table.as_table().into_iter().flatten()
}

/// Returns the values of a config by their dotted keys. The rewards are one value.
fn keys_of(config: Option<&Value>) -> BTreeMap<String, Value> {
    let mut keys = BTreeMap::new();
    for (section, values) in config.into_iter().flat_map(entries) {
        if section == "reward" {
            keys.insert(section.clone(), values.clone());
            continue;
        }
        for (key, value) in entries(values) {
            keys.insert(format!("{section}.{key}"), value.clone());
        }
    }
    keys
}

#[test]
fn every_key_that_affects_training_has_a_case_with_another_value_than_its_default() {
    let mut given: Vec<(String, Value)> = Vec::new();
    for (_, case) in entries(&read_cases()["cases"]) {
        let keys = [case.get("once"), case.get("always")].map(keys_of);
        for (key, value) in keys.into_iter().flatten() {
            if key == "reward" {
                let own = value.as_array().into_iter().flatten().flat_map(entries);
                given.extend(own.map(|(key, value)| (format!("reward.{key}"), value.clone())));
            }
            given.push((key, value));
        }
    }

    let mut missing = Vec::new();
    for (section, key) in RunConfig::schema() {
        let path = format!("{section}.{}", key.name);
        let default = key.default.as_ref();
        let default = default.map(|text| text.parse::<Value>().unwrap());
        let mut values = given.iter().filter(|(other, _)| *other == path);
        let is_varied = values.any(|(_, value)| Some(value) != default.as_ref());
        if key.change.is_inherited() && key.change.may_affect_results() && !is_varied {
            missing.push(path);
        }
    }
    assert_eq!(missing, [""; 0], "add these keys to replay_cases.toml");
}

/// A folder with the files that the cases name, and with the servers that they use.
struct Project {
    bench: Bench,
    judge: Judge,
    teacher: Server,
}

impl Project {
    fn new(all: &Table) -> Self {
        let bench = Bench::new();
        // A quantized dtype needs widths that are multiples of 32.
        bench.write_model([32, 64, 4, 2]);
        use_byte_level_tokenizer(&bench);
        bench.write_weights(8);
        bench.copy("model", "teacher");
        bench.write_weights(7);
        bench.copy("model", "copy");
        up(&bench, "initial", SMALL).summary();

        for (name, text) in entries(&all["files"]) {
            fs::write(bench.path(name), text.as_str().unwrap()).unwrap();
        }
        for (name, row) in entries(&all["datasets"]) {
            let row = format!("{}\n", row.as_str().unwrap());
            let rows = (0..24).map(|number| {
                let row = row.replace("$N", &number.to_string());
                row.replace("$BIT", &(number % 2).to_string())
            });
            fs::write(bench.path(name), String::from_iter(rows)).unwrap();
        }
        Self {
            judge: Judge::start(|question| (200, verdict(question))),
            teacher: Server::start(&bench, &["serve", "teacher"]),
            bench,
        }
    }

    fn overrides(&self, config: Option<&Value>) -> Vec<String> {
        let teacher = format!("http://{}/v1", self.teacher.address);
        let mut sets = Vec::new();
        for (key, value) in keys_of(config) {
            let set = format!("--set={key}={value}").replace("$JUDGE", &self.judge.url);
            sets.push(set.replace("$TEACHER", &teacher));
        }
        sets
    }

    /// Trains a case, forks it without changes, and replays it from its journal alone.
    fn check(&self, name: &str, case: &Value, base: &Value) -> Result<(), String> {
        let bench = &self.bench;
        fs::write(bench.path("run.toml"), toml::to_string(base).unwrap()).unwrap();
        let always = self.overrides(case.get("always"));
        let run = |name: &str, options: &[String]| {
            let options = Vec::from_iter(always.iter().chain(options).map(String::as_str));
            let ended = start(bench, name, &options);
            if ended.status != Some(0) || warnings(bench, name).contains("replaying step") {
                return Err(format!("{name}: {}{}", ended.stderr, warnings(bench, name)));
            }
            Ok(bench.final_adapter(name))
        };

        let trained = run(name, &self.overrides(case.get("once")))?;
        let steps = bench.steps(name);
        let digest = |step: usize| steps[step - 1].version.clone().unwrap().digest;
        if digest(1) == digest(2) || digest(2) == digest(3) {
            return Err(format!(
                "{name}: a step has changed nothing, so it shows nothing"
            ));
        }
        remove(bench, &format!("runs/{name}/checkpoints"));
        remove(bench, &format!("runs/{name}/adapters"));

        // A pipeline's new steps depend on the timing.
        let is_pipelined = keys_of(case.get("once")).contains_key("algorithm.max_staleness");
        let from = format!("--from={name}@{}", if is_pipelined { 3 } else { 2 });
        if run(&format!("{name}-fork"), &[from])? != trained {
            return Err(format!("{name}: the fork has another adapter"));
        }
        if run(name, &["--resume".to_owned()])? != trained {
            return Err(format!("{name}: the replay gives another adapter"));
        }
        Ok(())
    }
}

fn verdict(question: &str) -> String {
    let is_even = question.bytes().fold(0, |sum, byte| sum ^ byte) % 2 == 0;
    let word = if is_even { "yes" } else { "no" };
    format!("Verdict: {word}\nRanking: 2 > 1 > 4 > 3")
}

/// Constrained decoding needs such a tokenizer.
fn use_byte_level_tokenizer(bench: &Bench) {
    let path = bench.path("model/tokenizer.json");
    let mut tokenizer: Json = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let mut vocabulary = tokenizer["model"]["vocab"].take();
    for (plain, mapped) in [(" ", "Ġ"), ("\n", "Ċ")] {
        vocabulary[mapped] = vocabulary.as_object_mut().unwrap().remove(plain).unwrap();
    }
    let byte_level = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": true});
    tokenizer["model"] = json!({"type": "BPE", "vocab": vocabulary, "merges": []});
    tokenizer["pre_tokenizer"] = byte_level.clone();
    tokenizer["decoder"] = byte_level;
    fs::write(path, tokenizer.to_string()).unwrap();
}

/// `TINA_REPLAY_CASES` may name the cases to run, separated by commas.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_every_case_replays_and_forks_to_the_same_bytes() {
    if !tina_test_support::python_or_skip() {
        return;
    }
    let all = read_cases();
    let project = Project::new(&all);
    let selected = std::env::var("TINA_REPLAY_CASES").ok();

    let mut failures = Vec::new();
    for (name, case) in entries(&all["cases"]) {
        let mut names = selected.iter().flat_map(|names| names.split(','));
        if selected.is_none() || names.any(|other| other == name) {
            failures.extend(project.check(name, case, &all["base"]).err());
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Changes the records of the run `r`.
fn edit_records(bench: &Bench, edit: impl Fn(&mut UpdateRecord)) {
    let path = bench.path("runs/r/run.db");
    let reader = JournalReader::open(&path).unwrap().unwrap();
    let mut writes = Vec::new();
    for step in 1..=reader.steps_done().unwrap() {
        let mut record = reader.update(step).unwrap().unwrap();
        edit(&mut record);
        writes.push(JournalWrite::Update(step, record));
    }

    let (config, dataset) = (reader.config().unwrap(), reader.dataset_digest().unwrap());
    drop(reader);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (journal, _) = Journal::open(&path, &config, &dataset, "", |_| {}).unwrap();
        writes.into_iter().for_each(|write| journal.write(write));
        journal.close().await;
    });
}

#[test]
fn a_teacher_keeps_its_hint_in_a_replay_even_if_the_record_lacks_it() {
    let bench = Bench::new();
    let hinted = format!("{SMALL} --set teacher.system_prompt=Say_{{answer}}.");
    up(&bench, "r", &hinted).summary();
    up(&bench, "fork", &format!("{SMALL} --from r@2")).summary();
    assert!(bench.final_adapter("fork") == bench.final_adapter("r"));

    // Earlier releases left the teacher's prompts out of the record.
    edit_records(&bench, |record| {
        assert!(!record.groups[0].teacher_prompts.is_empty());
        for group in &mut record.groups {
            group.teacher_prompts.clear();
        }
    });
    up(&bench, "stored", &format!("{SMALL} --from r@2")).summary();
    assert!(bench.final_adapter("stored") == bench.final_adapter("r"));
}

#[test]
fn a_replay_that_differs_with_the_recorded_arithmetic_ends_the_run_and_replaces_nothing() {
    let bench = Bench::new();
    up(&bench, "r", SMALL).summary();
    let trained = bench.final_adapter("r");
    edit_records(&bench, |record| {
        record.groups[0].completions[0].reward += 0.5
    });
    remove(&bench, "runs/r/checkpoints");

    // The first attempt must leave no checkpoint from which the second one would go on.
    for _ in 0..2 {
        let ended = up(&bench, "r", &format!("{SMALL} --resume --set run.steps=4"));
        assert_eq!(ended.status, Some(1), "{}", ended.stdout);
        let error = "replaying step 1 gave another adapter";
        assert!(ended.stderr.contains(error), "{}", ended.stderr);
        assert!(bench.final_adapter("r") == trained);
    }
    up(
        &bench,
        "new",
        &format!("{SMALL} --set lora.init_from=runs/r@latest"),
    )
    .summary();
}

#[test]
fn a_replay_with_other_arithmetic_continues_from_the_intact_adapter() {
    let bench = Bench::new();
    up(&bench, "r", SMALL).summary();
    let (trained, steps) = (bench.final_adapter("r"), bench.steps("r"));
    remove(&bench, "runs/r/checkpoints");

    let cramped = "--set learner.micro_batch_tokens=1 --set learner.memory_mb=1";
    up(
        &bench,
        "r",
        &format!("{SMALL} --resume --set run.steps=4 {cramped}"),
    )
    .summary();
    assert!(warnings(&bench, "r").contains("keeps the recorded adapter"));
    let kept = bench.path("runs/r/adapters/000003/adapter_model.safetensors");
    assert!(fs::read(kept).unwrap() == trained);
    assert_eq!(bench.steps("r")[..3], steps);

    // With enough memory, the optimiser's state after step 3 is another one than step 4 was trained on.
    let trained = bench.final_adapter("r");
    remove(&bench, "runs/r/checkpoints");
    up(&bench, "r", &format!("{SMALL} --resume --set run.steps=5")).summary();
    let kept = bench.path("runs/r/adapters/000004/adapter_model.safetensors");
    assert!(fs::read(kept).unwrap() == trained);
}

#[test]
fn a_resume_keeps_the_adapters_and_the_schedule_that_the_run_was_given() {
    let bench = Bench::new();
    let chosen =
        "--set run.keep_every=1 --set learner.warmup_steps=2 --set learner.schedule_steps=9";
    up(
        &bench,
        "whole",
        &format!("{SMALL} {chosen} --set run.steps=5"),
    )
    .summary();
    up(&bench, "r", &format!("{SMALL} {chosen}")).summary();
    let resume =
        "--resume --set algorithm.prompts_per_step=2 --set algorithm.completions_per_prompt=4";
    up(&bench, "r", &format!("{resume} --set run.steps=5")).summary();
    assert!(bench.final_adapter("r") == bench.final_adapter("whole"));

    // Another interval only applies from now on.
    up(
        &bench,
        "r",
        &format!("{resume} --set run.steps=8 --set run.keep_every=0 --set eval.examples=0"),
    )
    .summary();
    let is_kept = |step: &u64| bench.path(&format!("runs/r/adapters/{step:06}")).exists();
    assert_eq!(
        Vec::from_iter((1..=8).filter(is_kept)),
        [1, 2, 3, 4, 5, 7, 8]
    );
}

#[test]
fn a_run_deletes_no_adapter_that_is_being_served() {
    let bench = Bench::new();
    let options = format!("{SMALL} --set eval.examples=0");
    up(&bench, "r", &options).summary();
    let server = Server::start(&bench, &["serve", "runs/r@3"]);
    up(
        &bench,
        "r",
        &format!("{options} --resume --set run.steps=6"),
    )
    .summary();

    let answer = server.post(
        "/v1/completions",
        &json!({"prompt": "say", "max_tokens": 2}),
    );
    assert_eq!(answer.status, 200, "{}", answer.text());
    assert!(!bench.path("runs/r/adapters/000004").exists());
}
