//! The model of the test: what is on disk, what each run was made from, and so what each command must do.

use std::{collections::BTreeMap, fs, path::PathBuf};

use serde_json::{Value, json};
use tina_base::RoundId;
use tina_run::journal::JournalReader;

use super::reference::Reference;
use crate::fixtures::{Bench, Ended, Server};

const QUESTION: &str = "say 99";
const WEIGHT_SEEDS: [u64; 2] = [7, 8];
const INSTRUCTIONS: [&str; 2] = ["", "Do: "];
/// The chat templates differ in the word that opens the response.
const OPENINGS: [&str; 2] = ["assistant", "bot"];
const SMALL_RUN: &str = "--set algorithm.prompts_per_step=4 --set algorithm.completions_per_prompt=4 \
                         --set learner.schedule_steps=50 --set learner.warmup_steps=0 \
                         --set run.max_steps_without_signal=0 --set cluster.dashboard_port=0";

#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Train,
    Overwrite,
    /// Starts a long run with `--overwrite`, and kills it.
    Kill,
    Resume,
    /// Replaces the other run by a fork, which has the inputs that are on disk now.
    Fork,
    Improve,
    Move,
    Copy,
    EditData,
    EditInstruction,
    EditChatTemplate,
    ReplaceWeights,
    Export,
    /// Sends a request to the folder's server, which is started first if necessary.
    Serve,
    Evaluate,
    /// Runs `tina logprobs`, which loads a run as `tina sample` does.
    Score,
}

/// Which of the two versions of each input is meant.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Inputs {
    weights: usize,
    data: usize,
    instruction: usize,
    template: usize,
}

#[derive(Clone)]
struct KnownRun {
    inputs: Inputs,
    /// The prompts of the run's latest evaluation.
    held_out: Vec<String>,
    latest_adapter: Vec<u8>,
}

impl KnownRun {
    fn prompt(&self) -> String {
        let instruction = INSTRUCTIONS[self.inputs.instruction];
        let opening = OPENINGS[self.inputs.template];
        format!("<|im_start|>user\n{instruction}{QUESTION}<|im_end|><|im_start|>{opening}\n")
    }
}

pub(super) struct World {
    servers: BTreeMap<&'static str, Server>,
    runs: BTreeMap<&'static str, KnownRun>,
    on_disk: Inputs,
    bench: Bench,
}

fn assert_refused(ended: &Ended, words: &[&str]) {
    let is_clear = words.iter().any(|word| ended.stderr.contains(word));
    assert!(
        ended.status == Some(1) && is_clear,
        "expected a refusal with one of {words:?}, found {:?}: {}",
        ended.status,
        ended.stderr
    );
}

fn assert_succeeded(ended: &Ended) {
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
}

impl World {
    pub(super) fn new() -> Self {
        let bench = Bench::new();
        for (version, seed) in WEIGHT_SEEDS.into_iter().enumerate() {
            bench.write_weights(seed);
            bench.copy("model", &format!("original-{version}"));
        }
        let world = Self {
            servers: BTreeMap::new(),
            runs: BTreeMap::new(),
            on_disk: Inputs::default(),
            bench,
        };
        world.write_weights();
        world.write_data();
        world.write_template();
        world
    }

    pub(super) fn apply(&mut self, operation: Operation, name: &'static str) {
        match operation {
            Operation::Train => self.train(name),
            Operation::Overwrite => self.overwrite(name),
            Operation::Kill => self.kill(name),
            Operation::Resume => self.resume(name),
            Operation::Fork => self.fork(name),
            Operation::Improve => self.improve(name),
            Operation::Move | Operation::Copy => self.relocate(operation, name),
            Operation::EditData => {
                self.on_disk.data ^= 1;
                self.write_data();
            }
            Operation::EditInstruction => self.on_disk.instruction ^= 1,
            Operation::EditChatTemplate => {
                self.on_disk.template ^= 1;
                self.write_template();
            }
            Operation::ReplaceWeights => {
                self.on_disk.weights ^= 1;
                self.write_weights();
            }
            Operation::Export => self.export(name),
            Operation::Serve => self.serve(name),
            Operation::Evaluate => self.evaluate(name),
            Operation::Score => self.score(name),
        }
        for (name, run) in &self.runs {
            let is_kept = self.latest_adapter(name) == run.latest_adapter;
            assert!(is_kept, "the run {name} has lost its adapter");
        }
    }

    fn write_weights(&self) {
        let original = format!("original-{}/model.safetensors", self.on_disk.weights);
        self.bench.copy(&original, "model/model.safetensors");
    }

    /// The second version has more rows at its start, so it is split differently.
    fn write_data(&self) {
        let added = 100..100 + 9 * self.on_disk.data;
        let row = |n| json!({"question": format!("say {n}"), "answer": "a"}).to_string() + "\n";
        let rows: String = added.chain(0..16).map(row).collect();
        fs::write(self.bench.path("problems.jsonl"), rows).unwrap();
    }

    fn write_template(&self) {
        let template = format!(
            "{{% for m in messages %}}<|im_start|>{{{{ m.role }}}}\n{{{{ m.content }}}}<|im_end|>{{% endfor %}}\
             {{% if add_generation_prompt %}}<|im_start|>{}\n{{% endif %}}",
            OPENINGS[self.on_disk.template]
        );
        let config = json!({"chat_template": template, "eos_token": "<|im_end|>"});
        fs::write(
            self.bench.path("model/tokenizer_config.json"),
            config.to_string(),
        )
        .unwrap();
    }

    fn tina(&self, line: &str) -> Ended {
        self.bench.run(&line.split(' ').collect::<Vec<_>>())
    }

    fn latest_folder(&self, name: &str) -> PathBuf {
        self.bench.path(&format!("runs/{name}/adapters/latest"))
    }

    fn latest_adapter(&self, name: &str) -> Vec<u8> {
        fs::read(self.latest_folder(name).join("adapter_model.safetensors")).unwrap()
    }

    fn journal(&self, folder: &str) -> JournalReader {
        let path = self.bench.path(folder).join("run.db");
        JournalReader::open(&path).unwrap().unwrap()
    }

    /// Returns the run's latest adapter on the weights that it was trained on.
    fn reference(&self, name: &str) -> Reference {
        let model = format!("original-{}", self.runs[name].inputs.weights);
        Reference::new(&self.bench.path(&model), Some(&self.latest_folder(name)))
    }

    fn start(&self, name: &str, more: &str) -> crate::fixtures::Up {
        let instruction = INSTRUCTIONS[self.on_disk.instruction];
        let template = format!("data.prompt_template=\"{instruction}{{question}}\"");
        let mut arguments = vec!["--set", &template];
        arguments.extend(SMALL_RUN.split(' ').chain(more.split(' ')));
        self.bench.up(name, &arguments)
    }

    fn remember(&mut self, name: &'static str) {
        let journal = self.journal(&format!("runs/{name}"));
        let last_evaluation = journal.evals().unwrap().pop().unwrap();
        let evaluated = journal.prompts(RoundId::eval(last_evaluation.step));
        let run = KnownRun {
            inputs: self.on_disk,
            held_out: evaluated.unwrap().into_iter().map(|row| row.text).collect(),
            latest_adapter: self.latest_adapter(name),
        };
        self.runs.insert(name, run);
    }

    fn accept_new_adapter(&mut self, name: &str) {
        self.runs.get_mut(name).unwrap().latest_adapter = self.latest_adapter(name);
    }

    fn train(&mut self, name: &'static str) {
        let ended = self.start(name, "--set run.steps=2").finish();
        if self.runs.contains_key(name) {
            return assert_refused(&ended, &["--overwrite"]);
        }
        assert_succeeded(&ended);
        self.remember(name);
    }

    fn overwrite(&mut self, name: &'static str) {
        assert_succeeded(&self.start(name, "--overwrite --set run.steps=2").finish());
        self.remember(name);
    }

    fn kill(&mut self, name: &'static str) {
        let mut up = self.start(name, "--overwrite --set run.steps=100000");
        // The replaced run has fewer steps, unless it was killed too. So its id is compared as well.
        let folder = self.bench.path(&format!("runs/{name}"));
        let process = format!("-{:x}", up.pid());
        up.wait("two steps of the new run", |_| {
            let Ok(Some(journal)) = JournalReader::open(&folder.join("run.db")) else {
                return false;
            };
            journal.run_id().is_ok_and(|id| id.ends_with(&process))
                && journal.steps_done().is_ok_and(|steps| steps >= 2)
                && folder.join("adapters/best").exists()
        });
        up.kill("learner");
        up.kill_coordinator();
        self.remember(name);
    }

    /// Resumes with the config in the run's folder, as `tina status` suggests.
    fn resume(&mut self, name: &'static str) {
        let Some(run) = self.runs.get(name) else {
            return;
        };
        let steps = self.journal(&format!("runs/{name}")).steps_done().unwrap() + 2;
        let ended = self.tina(&format!(
            "up runs/{name}/config.toml --resume --set run.steps={steps}"
        ));
        let needed = Inputs {
            instruction: self.on_disk.instruction,
            ..run.inputs
        };
        if needed != self.on_disk {
            return assert_refused(&ended, &["not the base model", "dataset"]);
        }
        assert_succeeded(&ended);
        assert_eq!(
            self.journal(&format!("runs/{name}")).steps_done().unwrap(),
            steps
        );
        self.accept_new_adapter(name);
    }

    fn fork(&mut self, parent: &'static str) {
        let name = if parent == "a" { "b" } else { "a" };
        let fork = |step: u64| {
            let steps = step + 1;
            let options =
                format!("--overwrite --from runs/{parent}@{step} --set run.steps={steps}");
            self.start(name, &options).finish()
        };
        let Some(run) = self.runs.get(parent) else {
            return assert_refused(&fork(1), &["no run in that folder"]);
        };
        let journal = self.journal(&format!("runs/{parent}"));
        let step = journal.steps_done().unwrap() - 1;
        let ended = fork(step);
        if run.inputs.weights != self.on_disk.weights {
            return assert_refused(&ended, &["not the base model"]);
        }

        assert_succeeded(&ended);
        let own = self.journal(&format!("runs/{name}"));
        let is_same =
            |step| own.adapter_digest(step).unwrap() == journal.adapter_digest(step).unwrap();
        assert!(is_same(step), "the fork starts from another adapter");
        assert!(is_same(step + 1) || run.inputs != self.on_disk);
        self.remember(name);
    }

    fn relocate(&mut self, operation: Operation, from: &'static str) {
        let to = if from == "a" { "b" } else { "a" };
        let Some(run) = self.runs.get(from).cloned() else {
            return;
        };
        let (source, target) = (format!("runs/{from}"), format!("runs/{to}"));
        self.runs.insert(to, run);
        // A start that was refused leaves a folder too, with its log.
        if self.bench.path(&target).exists() {
            fs::remove_dir_all(self.bench.path(&target)).unwrap();
        }
        if matches!(operation, Operation::Copy) {
            return self.bench.copy(&source, &target);
        }
        fs::rename(self.bench.path(&source), self.bench.path(&target)).unwrap();
        self.runs.remove(from);
    }

    /// Runs a command that needs the run and its weights. Returns `None` if it has correctly refused.
    fn with_weights(&self, name: &str, line: &str) -> Option<Ended> {
        let ended = self.tina(line);
        match self.runs.get(name) {
            None => assert_refused(&ended, &[&format!("runs/{name}")]),
            Some(run) if run.inputs.weights != self.on_disk.weights => {
                assert_refused(&ended, &["not the base model"]);
            }
            Some(_) => return Some(ended),
        }
        None
    }

    fn improve(&mut self, name: &'static str) {
        if self.runs.contains_key(name) {
            let correction = json!({"question": QUESTION, "answer": "b"}).to_string();
            let file = self.bench.path(&format!("runs/{name}/corrections.jsonl"));
            fs::write(file, correction + "\n").unwrap();
        }
        let line = format!("improve runs/{name} --rounds 1 --tolerance 4 --json");
        let Some(ended) = self.with_weights(name, &line) else {
            return;
        };
        let report: Value = serde_json::from_str(&ended.stdout).expect(&ended.stderr);
        if report["changed"] == true {
            self.accept_new_adapter(name);
        }
    }

    fn export(&self, name: &str) {
        let line = format!("export runs/{name} --adapter latest --out exported --overwrite");
        let Some(ended) = self.with_weights(name, &line) else {
            return;
        };
        assert_succeeded(&ended);
        let exported = Reference::new(&self.bench.path("exported"), None);
        let prompt = self.runs[name].prompt();
        assert_eq!(exported.render(QUESTION), prompt);
        let tokens = exported.encode(&prompt);
        self.reference(name)
            .assert_gives(&tokens, &exported.log_probs(&tokens));
    }

    fn score(&self, name: &str) {
        fs::write(
            self.bench.path("text.jsonl"),
            json!({"text": QUESTION}).to_string(),
        )
        .unwrap();
        let Some(ended) = self.with_weights(
            name,
            &format!("logprobs runs/{name} --adapter latest text.jsonl"),
        ) else {
            return;
        };
        let reply: Value = serde_json::from_str(&ended.stdout).expect(&ended.stderr);
        let found: Vec<f32> = serde_json::from_value(reply["logprobs"].clone()).unwrap();
        let reference = self.reference(name);
        reference.assert_gives(&reference.encode(QUESTION), &found);
    }

    fn evaluate(&self, name: &str) {
        let line =
            format!("eval runs/{name} --adapter latest --temperature 1 --top-p 1 --max-tokens 2");
        let Some(ended) = self.with_weights(name, &line) else {
            return;
        };
        assert_succeeded(&ended);
        let (_, report) = ended.stdout.split_once("Report: ").unwrap();
        let journal = self.journal(report.trim().trim_end_matches("/report.md"));
        let prompts = journal.prompts(RoundId::eval(0)).unwrap();
        let texts: Vec<&String> = prompts.iter().map(|row| &row.text).collect();
        assert_eq!(texts, Vec::from_iter(&self.runs[name].held_out));
        let reference = self.reference(name);
        for (prompt, completion) in prompts.iter().zip(journal.batch(RoundId::eval(0)).unwrap()) {
            let tokens = [&prompt.tokens, completion.tokens()].concat();
            reference.assert_gives(&tokens, &completion.wire().logprobs);
        }
    }

    fn serve(&mut self, name: &'static str) {
        let run = self.runs.get(name);
        let can_load = run.is_some_and(|run| run.inputs.weights == self.on_disk.weights);
        if !self.servers.contains_key(name) {
            let folder = format!("runs/{name}");
            if !can_load {
                // The address is invalid, so that a server that wrongly loads the run still exits.
                self.with_weights(name, &format!("serve {folder} --listen nowhere"));
                return;
            }
            self.servers
                .insert(name, Server::start(&self.bench, &["serve", &folder]));
        }
        let request = json!({
            "model": "latest",
            "messages": [{"role": "user", "content": QUESTION}],
            "temperature": 1, "top_p": 1, "max_tokens": 1, "seed": 1, "logprobs": true,
        });
        let answer = self.servers[name].post("/v1/chat/completions", &request);
        if answer.status != 200 {
            let is_clear =
                ["not the base model", "has no run"].map(|words| answer.text().contains(words));
            assert!(!can_load && is_clear.contains(&true), "{}", answer.text());
            return;
        }
        let answer = answer.json();
        assert!(run.is_some() && answer["model"] == "latest", "{answer}");
        let reference = self.reference(name);
        let mut tokens = reference.encode(&self.runs[name].prompt());
        assert_eq!(answer["usage"]["prompt_tokens"], tokens.len());
        let sampled = &answer["choices"][0]["logprobs"]["content"][0];
        // A stop token isn't part of the response.
        if let Some(token) = sampled["token"].as_str() {
            tokens.extend(reference.encode(token));
            reference.assert_gives(&tokens, &[sampled["logprob"].as_f64().unwrap() as f32]);
        }
    }
}
