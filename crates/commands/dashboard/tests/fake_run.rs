//! Builds fake run folders, each with a config, a tokenizer and a journal (the database of steps
//! and completions).

use std::{fs, path::Path, sync::Arc};

use serde_json::{Map, Value, json};
use tempfile::TempDir;
use tina_base::{RoundId, Version};
use tina_config::RunConfig;
use tina_metrics::{Metric, Metrics, StepRecord};
use tina_model_files::Tokenizer;
use tina_proto::v1;
use tina_results::{Completion, RewardValue};
use tina_run::{
    folder::{ADDRESS_FILE, CONFIG_FILE, JOURNAL_FILE, TOKENIZER_FILE},
    journal::{Counters, Journal, JournalWrite, PromptRow, fingerprint},
};

const CONFIG: &str = "[run]\nname = \"made-up\"\nsteps = 100\n[model]\nsource = \"/home/me/model.gguf\"\n[data]\n\
    source = \"arithmetic:add1\"\nheld_out = 4\n[[reward]]\nkind = \"numeric\"\nweight = 2.0\n\
    [[reward]]\nkind = \"format\"\n[cost]\nusd_per_hour = 3.6\n";

const ENVIRONMENT: &str = "[run]\nname = \"played\"\nsteps = 100\n[model]\nsource = \"/home/me/model.gguf\"\n[data]\n\
    source = \"tasks.jsonl\"\nheld_out = 4\n[environment]\ncommand = [\"python3\", \"game.py\"]\n";

/// A fake run whose database (the journal) is still open for writing.
pub(crate) struct FakeRun {
    pub(crate) folder: TempDir,
    pub(crate) journal: Journal,
    tokenizer: Tokenizer,
    /// The number of prompts per step, and of completions per prompt.
    batch: (u32, u32),
}

fn version(step: u64) -> Version {
    let digest = [step as u8; 32];
    Version { step, digest }
}

/// Returns the JSON of a tokenizer with one token per printable ASCII character.
fn tokenizer() -> String {
    let characters = ('!'..='~').chain(['Ġ', 'Ċ']);
    let vocab: Map<_, _> = characters
        .zip(0..)
        .map(|(c, id): (_, u32)| (c.to_string(), json!(id)))
        .collect();
    let special = ["<|user|>", "<|tool|>", "<|assistant|>", "<|end|>"];
    let added: Vec<_> = (vocab.len()..)
        .zip(special)
        .map(|(id, text)| {
            json!({"id": id, "content": text, "special": true, "single_word": false, "lstrip": false,
                   "rstrip": false, "normalized": false})
        })
        .collect();
    let bytes = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false});
    json!({
        "version": "1.0", "added_tokens": added, "pre_tokenizer": bytes, "decoder": bytes,
        "model": {"type": "BPE", "vocab": vocab, "merges": []},
    })
    .to_string()
}

/// Makes a run that has ended a fork. All fake runs have the same id.
pub(crate) fn mark_as_fork(run_dir: &Path, parent: &str, step: u64, change: &str) {
    let forks =
        json!([{"parent": parent, "parent_id": "run-1", "step": step, "changes": [change]}]);
    // The row needs no valid checksum, because only resuming verifies those.
    let insert = "INSERT INTO meta VALUES ('forks', ?1, 0)";
    let journal = rusqlite::Connection::open(run_dir.join(JOURNAL_FILE)).unwrap();
    journal.execute(insert, [forks.to_string()]).unwrap();
}

/// Makes the run one whose reward was edited after `step`.
pub(crate) fn mark_as_edited(run_dir: &Path, step: u64) {
    set_reward_versions(run_dir, &[(0, "old"), (step, "new")]);
}

/// Records the digest that the reward's file had after each of these steps.
pub(crate) fn set_reward_versions(run_dir: &Path, versions: &[(u64, &str)]) {
    let config = fs::read_to_string(run_dir.join(CONFIG_FILE)).unwrap();
    let stage = |(after_step, digest): &(u64, &str)| {
        let programs = json!({"<b>.py (reward.0.path)": digest});
        let digests = json!({"dataset": "", "teacher": [null, null], "programs": programs});
        json!({"after_step": after_step, "config": config, "digests": digests})
    };
    let history = Value::from_iter(versions.iter().map(stage));
    let insert = "INSERT INTO meta VALUES ('settings_history', ?1, 0)";
    let journal = rusqlite::Connection::open(run_dir.join(JOURNAL_FILE)).unwrap();
    journal.execute(insert, [history.to_string()]).unwrap();
}

impl FakeRun {
    /// Starts a run with no steps. `batch` is the number of prompts per step and completions per
    /// prompt.
    pub(crate) fn begin(batch: (u32, u32)) -> Self {
        Self::begin_with(CONFIG, batch)
    }

    /// Like `begin`, but the run has an environment.
    pub(crate) fn begin_environment(batch: (u32, u32)) -> Self {
        Self::begin_with(ENVIRONMENT, batch)
    }

    /// Like `begin`, but the first steps are SFT.
    pub(crate) fn begin_with_sft(steps: u64, batch: (u32, u32)) -> Self {
        let config = CONFIG.replace("steps = 100", &format!("steps = {}", steps.max(100)));
        Self::begin_with(&format!("{config}[sft]\nsteps = {steps}\n"), batch)
    }

    pub(crate) fn encode(&self, text: &str) -> Vec<u32> {
        self.tokenizer.encode(text).unwrap()
    }

    fn begin_with(config: &str, batch: (u32, u32)) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let config = RunConfig::parse(config, "test", Path::new("/"), &[], |_, _| ()).unwrap();
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
        write(CONFIG_FILE, &config.to_toml());
        write(TOKENIZER_FILE, &tokenizer());
        write(ADDRESS_FILE, "127.0.0.1:1\n");
        fs::create_dir(folder.path().join("logs")).unwrap();
        write(
            "logs/coordinator.log",
            "INFO begun\nWARN a worker is <gone>\n",
        );
        let path = folder.path().join(JOURNAL_FILE);
        let journal = Journal::open(&path, &fingerprint(&config), "problems", "run-1", |_| {});
        let journal = journal.unwrap().0;
        journal.write(JournalWrite::Start(version(0), "model".into()));
        let tokenizer = Tokenizer::from_json(tokenizer().as_bytes()).unwrap();
        Self {
            folder,
            journal,
            tokenizer,
            batch,
        }
    }

    pub(crate) fn write(&self, write: JournalWrite) {
        self.journal.write(write);
    }

    pub(crate) async fn flush(&self) {
        self.journal.flush().await.unwrap();
    }

    /// Ends the run as a clean shutdown does.
    pub(crate) async fn end(self) -> TempDir {
        self.journal.close().await;
        fs::remove_file(self.folder.path().join(ADDRESS_FILE)).unwrap();
        self.folder
    }

    /// Adds a completion to a step that no reward function could score.
    pub(crate) fn unscored(&self, step: u64, group: u32, index: u32) {
        let mut completion = self.scored(RoundId::train(step), group, index, false);
        completion.text = (group + 5).to_string();
        completion.rewards[0].value = None;
        completion.is_scored = false;
        self.write(JournalWrite::Completion(Arc::new(completion)));
    }

    /// Writes the evaluation after `step` steps, given each example's graded reward. Each completion
    /// has a reason and a metric.
    pub(crate) fn graded_evaluation(&self, step: u64, rewards: &[f64]) {
        let round = RoundId::eval(step);
        self.prompts(round, rewards.len() as u32);
        for (group, &reward) in (0..).zip(rewards) {
            let mut completion = self.scored(round, group, 0, false);
            completion.reward = reward;
            completion.rewards = vec![RewardValue {
                name: "numeric".into(),
                value: Some(reward),
                reason: Some("too <long>".to_owned()),
                metrics: vec![("words".to_owned(), 7.0)],
                ..RewardValue::default()
            }];
            self.write(JournalWrite::Completion(Arc::new(completion)));
        }

        let mean = rewards.iter().sum::<f64>() / rewards.len() as f64;
        let record = v1::EvalRecord {
            step,
            problems: rewards.len() as u32,
            reward: Some(v1::MeanReward {
                mean,
                low: mean - 1.0,
                high: mean + 1.0,
            }),
            ..Default::default()
        };
        self.write(JournalWrite::Eval(Box::new(record), self.counters(step)));
    }

    fn completion(&self, round: RoundId, group: u32, index: u32, correct: bool) {
        let completion = self.scored(round, group, index, correct);
        self.write(JournalWrite::Completion(Arc::new(completion)));
    }

    pub(crate) fn scored(
        &self,
        round: RoundId,
        group: u32,
        index: u32,
        correct: bool,
    ) -> Completion {
        let right = group + 5;
        let answer = if correct { right } else { right + 1 + index };
        let text = format!("<b>{group}</b> and 5 make\n{answer}");
        let tokens = self.tokenizer.encode(&text).unwrap();
        let span = v1::VersionSpan {
            start: 0,
            version: Some(version(round.base_step()).into()),
        };
        let completion = v1::Completion {
            group_id: round.group(group).to_wire(),
            sample_index: index,
            logprobs: (0..tokens.len()).map(|at| -0.1 * (at % 9) as f32).collect(),
            tokens,
            finish_reason: v1::FinishReason::Stop.into(),
            versions: vec![span],
            decode_seconds: 2.0,
            ..Default::default()
        };
        let value = |name: &str, value| RewardValue {
            name: name.into(),
            value,
            ..RewardValue::default()
        };
        let reward = f64::from(u8::from(correct));
        let mut completion = Completion::new(completion).unwrap();
        completion.worker = format!("worker-{}", index % 2).into();
        completion.text = text;
        completion.rewards = vec![value("numeric", Some(reward)), value("format", None)];
        completion.reward = 2.0 * reward;
        (completion.is_scored, completion.correct) = (true, correct);
        completion
    }

    /// Writes an episode whose task is to find out a colour. Each turn is a pair of the model's
    /// context and its response.
    pub(crate) fn episode(&self, step: u64, index: u32, conversations: &[&[(&str, &str)]]) {
        let round = RoundId::train(step);
        let row = PromptRow {
            group: round.group(0),
            example_id: "t0".to_owned(),
            text: r#"{"thing":"door","colours":["blue","red"]}"#.to_owned(),
            reference: String::new(),
            tokens: vec![1, 2],
        };
        self.write(JournalWrite::Prompts(vec![row]));
        let (mut tokens, mut texts) = (Vec::new(), Vec::new());
        let encode = |text: &str| self.tokenizer.encode(text).unwrap();
        let mut turn = |(read, said): &(&str, &str)| {
            let sampled = encode(said);
            tokens.extend(&sampled);
            texts.push(said.replace("<|end|>", ""));
            v1::Turn {
                context_tokens: encode(read),
                sampled_tokens: sampled.len() as u32,
                form: String::new(),
            }
        };
        let conversations = conversations.iter().map(|turns| v1::Conversation {
            turns: turns.iter().map(&mut turn).collect(),
        });
        let episode = v1::Episode {
            conversations: conversations.collect(),
            reason: "the door is <i>blue</i>".to_owned(),
        };
        let span = v1::VersionSpan {
            start: 0,
            version: Some(version(step - 1).into()),
        };
        let mut completion = Completion::new(v1::Completion {
            group_id: round.group(0).to_wire(),
            sample_index: index,
            logprobs: vec![-0.5; tokens.len()],
            tokens,
            finish_reason: v1::FinishReason::Stop.into(),
            versions: vec![span],
            episode: Some(episode),
            ..Default::default()
        })
        .unwrap();
        completion.text = texts.join("\n");
        let value = |name: &str, value| RewardValue {
            name: name.into(),
            value: Some(value),
            ..RewardValue::default()
        };
        completion.rewards = vec![value("environment", 0.5), value("guesses", 2.0)];
        (completion.reward, completion.is_scored) = (0.5, true);
        self.write(JournalWrite::Completion(Arc::new(completion)));
    }

    pub(crate) fn prompts(&self, round: RoundId, groups: u32) {
        let row = |group| PromptRow {
            group: round.group(group),
            example_id: format!("p{group}"),
            text: format!("<|user|>\nWhat is {group} + 5?<|end|>\n"),
            reference: (group + 5).to_string(),
            tokens: vec![1, 2],
        };
        self.write(JournalWrite::Prompts((0..groups).map(row).collect()));
    }

    /// Writes a 10-second step with its completions. Later steps have more correct completions.
    pub(crate) fn step(&self, step: u64) {
        let round = RoundId::train(step);
        let (prompts, samples) = self.batch;
        self.prompts(round, prompts);
        for at in 0..prompts * samples {
            let correct = u64::from(at * 37 % 100) < step;
            self.completion(round, at / samples, at % samples, correct);
        }
        self.record(step, |_| {});
    }

    /// Writes a step's record without completions, after applying `change` to it.
    pub(crate) fn record(&self, step: u64, change: impl FnOnce(&mut StepRecord)) {
        let share = (step as f64 / 100.0).min(1.0);
        let reward = |name: &str, mean| v1::RewardRecord {
            name: name.into(),
            mean,
            ..Default::default()
        };
        let completions = self.batch.0 * self.batch.1;
        let mut record = StepRecord {
            step,
            metrics: Metrics::from([
                (Metric::RewardMean, 2.0 * share + 0.05 * (step % 7) as f64),
                (Metric::UnscoredShare, 0.0),
                (Metric::GroupsWithoutSignal, 0.25),
                (
                    Metric::CompletionTokensMean,
                    30.0 - 10.0 * share + (step % 5) as f64,
                ),
                (Metric::TruncatedShare, 0.0),
                (Metric::TokensSampled, 400.0),
                (Metric::SecondsSample, 4.0),
                (Metric::SecondsLearn, 5.0),
                (Metric::SecondsTotal, 10.0),
                (Metric::SecondsLearnerWait, 4.0),
                (Metric::SecondsRolloutWait, 3.0),
                (Metric::TokensPerSecond, 100.0),
                (Metric::CostUsd, 0.01 * step as f64),
                (Metric::Loss, 0.1),
                (Metric::Entropy, 1.5 - share),
                (Metric::GradNorm, 0.3),
                (Metric::Lr, 1e-6),
                (Metric::TokensTrained, 200.0),
                (Metric::LearnerSeconds, 5.0),
            ]),
            rewards: vec![reward("numeric", share), reward("format", 0.5)],
            version: Some(version(step).into()),
            workers: vec![v1::WorkerShare {
                worker_id: "worker-0".into(),
                completions,
                tokens: 400,
                slot_seconds: 2.0 * f64::from(completions),
            }],
            ..Default::default()
        };
        change(&mut record);
        let counters = self.counters(step);
        self.write(JournalWrite::Step(Box::new(record), counters));
    }

    fn counters(&self, step: u64) -> Counters {
        Counters {
            elapsed_seconds: 10.0 * step as f64,
            ..Counters::default()
        }
    }

    /// Writes the evaluation after `step` steps, given whether each example was answered correctly.
    pub(crate) fn evaluation(&self, step: u64, right: &[bool]) {
        let round = RoundId::eval(step);
        self.prompts(round, right.len() as u32);
        for (group, &right) in (0..).zip(right) {
            self.completion(round, group, 0, right);
        }
        let accuracy = right.iter().filter(|right| **right).count() as f64 / right.len() as f64;
        let record = v1::EvalRecord {
            step,
            problems: right.len() as u32,
            samples: 1,
            accuracy,
            accuracy_low: (accuracy - 0.2).max(0.0),
            accuracy_high: (accuracy + 0.2).min(1.0),
            ..Default::default()
        };
        self.write(JournalWrite::Eval(Box::new(record), self.counters(step)));
    }
}
