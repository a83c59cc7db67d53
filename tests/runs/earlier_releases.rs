//! Tests that this release can open the files that earlier releases wrote. `tests/stored/` has one
//! folder per recorded release. Its `record.py` created them on another machine, so the paths inside the
//! files don't exist here.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::Value;
use tina_base::digest::{hex, sha256};
use tina_data::{Dataset, PromptRenderer};
use tina_model::ModelSource;
use tina_run::{
    examples::{self, EarlierExamples},
    open::{Overrides, Run},
};

use crate::fixtures::{Bench, tina};

/// The commits whose files were recorded. a161531 precedes the first release, and has journal version 3.
/// No files were recorded for the releases 344026d and bea0253. They wrote the same format versions as 1bca4a3c.
const RELEASES: [&str; 8] = [
    "a161531", "b4f79bc", "1bca4a3c", "1425f176", "1c886022", "96bbb406", "f375c287", "5abd0f2f",
];
/// The releases that had `run.store` and the Tinker API.
const WITH_STORES: [&str; 7] = [
    "b4f79bc", "1bca4a3c", "1425f176", "1c886022", "96bbb406", "f375c287", "5abd0f2f",
];
/// The releases whose runs have copies of their chat template and held-out examples.
const WITH_RECORDS: [&str; 4] = ["1c886022", "96bbb406", "f375c287", "5abd0f2f"];
/// The releases with a recorded fork, and a pipeline that was killed.
const WITH_FORKS: [&str; 3] = ["96bbb406", "f375c287", "5abd0f2f"];

/// A temporary copy of the files that an earlier release wrote.
struct Stored(tempfile::TempDir);

impl Stored {
    fn of(release: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/stored");
        let copied = Command::new("cp")
            .args(["-R", "-P"])
            .arg(format!("{stored}/{release}/."))
            .arg(folder.path())
            .status();
        assert!(copied.unwrap().success());
        Self(folder)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = tina();
        command.current_dir(self.0.path()).args(arguments);
        command
    }

    /// Runs a command, asserts that it succeeds, and returns its output.
    fn run(&self, arguments: &[&str]) -> String {
        let done = self.command(arguments).output().unwrap();
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success(), "{arguments:?}: {said}");
        String::from_utf8(done.stdout).unwrap()
    }

    /// The last line that a command prints, as JSON.
    fn json(&self, arguments: &[&str]) -> Value {
        let printed = self.run(arguments);
        serde_json::from_str(printed.lines().last().unwrap()).unwrap()
    }

    /// Makes the paths in a run's config lead into this copy, and returns the path of that config.
    fn relocate(&self, run: &str) -> String {
        let config = format!("runs/{run}/config.toml");
        let here = self.0.path().to_str().unwrap();
        let text = fs::read_to_string(self.0.path().join(&config)).unwrap();
        let text = text
            .replace("/tmp/project", here)
            .replace("/data/project", here);
        fs::write(self.0.path().join(&config), text).unwrap();
        config
    }

    fn config(&self, run: &str) -> toml::Table {
        let path = self.0.path().join(format!("runs/{run}/config.toml"));
        fs::read_to_string(path).unwrap().parse().unwrap()
    }

    /// Forks a run from its first step and then resumes it, both with the config in its folder.
    fn fork_and_resume(&self, run: &str, steps: u64, more: &[&str]) {
        let config = self.relocate(run);
        let from = format!("--from={run}@1");
        for flags in [&[&from, "--set=run.name=fork"][..], &["--resume"]] {
            let summary = self.json(&[&["up", &config, "--json"], flags, more].concat());
            assert_eq!(summary["steps"], steps, "{run} {flags:?}");
        }
    }

    /// Starts a server, and stops it as soon as it has printed its address.
    fn serve(&self, arguments: &[&str]) {
        let server = self.command(arguments).stdout(Stdio::piped()).spawn();
        let mut server = server.unwrap();
        let lines = BufReader::new(server.stdout.take().unwrap()).lines();
        let serves = lines
            .map_while(Result::ok)
            .any(|line| line.contains("http://"));
        server.kill().unwrap();
        server.wait().unwrap();
        assert!(serves, "{arguments:?}");
    }

    /// Returns the hash of each file's content, keyed by path.
    fn files(&self) -> BTreeMap<PathBuf, [u8; 32]> {
        let (mut files, mut folders) = (BTreeMap::new(), vec![self.0.path().to_owned()]);
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                if path.is_symlink() {
                    continue;
                }
                if path.is_dir() {
                    folders.push(path);
                } else {
                    let digest = sha256(&fs::read(&path).unwrap());
                    files.insert(path, digest);
                }
            }
        }
        files
    }
}

#[test]
fn commands_that_read_a_run_open_those_of_every_release_and_leave_them_as_they_are() {
    for release in RELEASES {
        let stored = Stored::of(release);
        let out = tempfile::tempdir().unwrap();
        let text = out.path().join("text.jsonl");
        fs::write(&text, "{\"text\": \"say 3\"}\n").unwrap();
        let before = stored.files();
        let page = stored.json(&["run", "report", "runs/ended", "--json"]);
        assert_eq!(
            (&page["state"], &page["done"]),
            (&"finished".into(), &4.into())
        );
        assert_eq!(page["steps"].as_array().unwrap().len(), 4, "{release}");
        let of_run = ["runs/ended", "--model", "model"];
        stored.run(&[&["sample"], &of_run[..], &["--max-tokens", "2", "say 3"]].concat());
        stored.run(&[&["logprobs"], &of_run[..], &[text.to_str().unwrap()]].concat());
        let merged = out.path().join("merged");
        let to = ["--out", merged.to_str().unwrap(), "--model", "model"];
        stored.run(&[&["export", "runs/ended"], &to[..]].concat());
        stored.serve(&[
            "serve",
            "runs/ended",
            "--model",
            "model",
            "--listen",
            "127.0.0.1:0",
        ]);
        stored.serve(&["show", "runs/ended", "--listen", "127.0.0.1:0"]);
        assert!(stored.files() == before, "{release}: files have changed");
    }
}

#[test]
fn a_run_of_every_release_gets_the_checks_that_its_journal_allows() {
    for release in RELEASES {
        let stored = Stored::of(release);
        let path = |name: &str| stored.0.path().join(name);
        // This puts the run's inputs where its config expects them.
        let config = fs::read_to_string(path("runs/ended/config.toml")).unwrap();
        let mut config: toml::Table = config.parse().unwrap();
        config["model"]["source"] = path("model").to_str().unwrap().into();
        config["data"]["source"] = path("problems.jsonl").to_str().unwrap().into();
        fs::write(path("runs/ended/config.toml"), config.to_string()).unwrap();
        let assert_refused = |arguments: &[&str], words: &str| {
            let said = stored.command(arguments).output().unwrap().stderr;
            let said = String::from_utf8_lossy(&said);
            assert!(said.contains(words), "{release}: {said}");
        };
        stored.run(&["eval", "ended"]);
        let seen = stored.json(&[
            "eval",
            "ended",
            "--adapter",
            "4",
            "--suite",
            "problems.jsonl",
            "--json",
        ]);
        assert!(
            seen["caveats"]
                .to_string()
                .contains("trained on 8 of the 12"),
            "{seen}"
        );

        let file = path("model/tokenizer_config.json");
        let template = fs::read_to_string(&file).unwrap();
        fs::write(&file, template.replace("endfor %}", "endfor %}stop")).unwrap();
        let export = ["export", "ended", "--out", "unchecked"];
        if WITH_RECORDS.contains(&release) {
            stored.run(&export);
        } else {
            assert_refused(&export, r#"and the export has "stop"#);
            assert!(!path("unchecked").exists());
            stored.run(&[&export[..], &["--no-prompt-check"]].concat());
        }
        fs::write(&file, template).unwrap();

        let rows = fs::read_to_string(path("problems.jsonl")).unwrap();
        fs::write(path("problems.jsonl"), rows.replace("say", "write") + &rows).unwrap();
        if WITH_RECORDS.contains(&release) {
            stored.run(&["eval", "ended"]);
        } else {
            let words = "held-out examples are no longer the run's";
            assert_refused(&["eval", "ended"], words);
        }
        let mut weights = fs::read(path("model/model.safetensors")).unwrap();
        let last = weights.len() - 4;
        weights[last] ^= 1;
        fs::write(path("model/model.safetensors"), weights).unwrap();
        assert_refused(
            &["export", "ended", "--out", "out"],
            "is not the base model",
        );
    }
}

#[test]
fn an_evaluation_of_every_release_is_told_again_without_sampling() {
    for release in RELEASES {
        let stored = Stored::of(release);
        let evaluations = fs::read_dir(stored.0.path().join("runs/ended/evals")).unwrap();
        let folder = evaluations.flatten().next().unwrap().path();
        let report = || fs::read_to_string(folder.join("report.json")).unwrap();
        let seconds = |report: &str| {
            let report: Value = serde_json::from_str(report).unwrap();
            report["adapters"][0]["seconds"].clone()
        };
        let before = seconds(&report());
        let options = [
            "--suite",
            "held-out",
            "--adapter",
            "base,latest",
            "--max-tokens",
            "8",
        ];
        let out = ["--out", folder.to_str().unwrap(), "--json"];
        stored.run(&[&["eval", "run.toml"], &options[..], &out].concat());
        assert_eq!(seconds(&report()), before, "{release}");
    }
}

#[test]
fn a_run_that_was_killed_under_any_release_is_resumed_to_its_end() {
    for release in RELEASES {
        let stored = Stored::of(release);
        let steps = |run: &Path| {
            let journal = rusqlite::Connection::open(run.join("run.db")).unwrap();
            let mut select = journal
                .prepare("SELECT digest FROM steps ORDER BY step LIMIT 6")
                .unwrap();
            let digests = select.query_map([], |row| row.get::<_, Vec<u8>>(0));
            digests.unwrap().map(Result::unwrap).collect::<Vec<_>>()
        };
        let run = stored.0.path().join("runs/killed");
        let before = steps(&run);
        // The number of steps was set on the original command line. Resuming must work without
        // passing it again.
        let killed = [
            "up",
            "run.toml",
            "--resume",
            "--json",
            "--set",
            "run.name=killed",
        ];
        assert_eq!(stored.json(&killed)["steps"], 12, "{release}");
        assert_eq!(steps(&run), before, "{release}");
    }
}

#[test]
fn a_pipeline_that_was_killed_keeps_the_completions_of_its_open_steps() {
    for release in WITH_FORKS {
        check_killed_pipeline(&Stored::of(release));
    }
}

fn check_killed_pipeline(stored: &Stored) {
    let query = |sql: &str| -> Vec<Vec<u8>> {
        let journal =
            rusqlite::Connection::open(stored.0.path().join("runs/pipelined/run.db")).unwrap();
        let mut select = journal.prepare(sql).unwrap();
        let rows = select.query_map([], |row| row.get(0)).unwrap();
        rows.map(Result::unwrap).collect()
    };
    let completions = "SELECT completions.tokens FROM completions JOIN prompts USING (group_id) WHERE purpose = 'train'";
    let open = query(&format!(
        "{completions} AND step > (SELECT max(step) + 1 FROM steps)"
    ));
    assert!(!open.is_empty());

    assert_eq!(
        stored.json(&[
            "up",
            "run.toml",
            "--resume",
            "--json",
            "--set",
            "run.name=pipelined",
            "--set",
            "algorithm.max_staleness=3"
        ])["steps"],
        12
    );
    let all = query(completions);
    assert!(open.iter().all(|tokens| all.contains(tokens)));
}

#[test]
fn a_fork_of_a_release_is_resumed_and_forked_again() {
    for release in WITH_FORKS {
        let stored = Stored::of(release);
        let up = ["up", "run.toml", "--json", "--set", "run.steps=6"];
        for more in [
            &["--from", "forked@3", "--set", "run.name=again"][..],
            &["--resume", "--set", "run.name=forked"],
        ] {
            assert_eq!(stored.json(&[&up[..], more].concat())["steps"], 6);
        }
    }
}

/// Each run was stopped after two of its four steps.
#[test]
fn sft_exploration_and_distillation_of_a_release_are_resumed_and_forked() {
    check_methods(&Stored::of("f375c287"));
    check_methods(&Stored::of("5abd0f2f"));
}

fn check_methods(stored: &Stored) {
    for run in ["sft", "exploring", "distilled"] {
        let config = format!("{run}.toml");
        let from = format!("{run}@1");
        for flags in [&["--resume"][..], &["--from", &from]] {
            let summary = stored.json(&[&["up", &config, "--json"], flags].concat());
            assert_eq!(summary["steps"], 4, "{run} {flags:?}");
        }
        stored.run(&["export", run, "--out", &format!("merged-{run}")]);
    }
}

/// These runs only have checkpoints of their last two steps, so step 2 is rebuilt from the journal.
#[test]
fn a_run_of_every_release_is_forked_and_stays_as_it_is() {
    for release in RELEASES {
        let stored = Stored::of(release);
        let before = stored.files();
        let rewards = |run: &str| {
            let mut report = stored.json(&["run", "report", run, "--json"]);
            let steps = report["steps"].as_array_mut().unwrap().iter_mut();
            Vec::from_iter(steps.map(|step| step["reward_mean"].take()))
        };

        for step in [2, 4] {
            let from = format!("ended@{step}");
            let changes = ["--set", "learner.lr=1e-4", "--set", "run.steps=6"];
            let up = ["up", "run.toml", "--json", "--from", &from];
            assert_eq!(stored.json(&[&up[..], &changes].concat())["steps"], 6);
            let fork = format!("runs/ended-from-{step}");
            assert!(rewards("runs/ended")[0].is_number());
            assert_eq!(
                rewards(&fork)[..step],
                rewards("runs/ended")[..step],
                "{release}"
            );
            stored.run(&["export", &fork, "--out", &format!("merged-{step}")]);
        }
        let mut after = stored.files();
        after.retain(|path, _| before.contains_key(path));
        assert!(after == before, "{release}: files have changed");
    }
}

#[test]
fn a_run_of_every_release_is_forked_and_resumed_with_the_config_that_it_stored() {
    for release in RELEASES {
        let stored = Stored::of(release);
        stored.fork_and_resume("killed", 12, &[]);
        assert_eq!(
            stored.config("fork")["sft"],
            stored.config("killed")["sft"],
            "{release}"
        );
    }
}

#[test]
fn a_run_that_was_configured_with_former_names_keeps_their_values_and_its_examples() {
    let stored = Stored::of("former-names");
    let examples = stored
        .0
        .path()
        .join("runs/renamed/prepared-examples.jsonl.gz");
    let inode = || fs::metadata(&examples).unwrap().ino();
    let before = inode();

    let refused = stored.command(&["up", "renamed.toml", "--resume"]).output();
    let said = String::from_utf8(refused.unwrap().stderr).unwrap();
    assert!(said.contains("warmup: unknown section"), "{said}");

    stored.fork_and_resume("renamed", 4, &[]);
    assert_eq!(inode(), before);
    for config in ["renamed", "fork"].map(|run| stored.config(run)) {
        for (key, value) in [
            ("sft.steps", "1"),
            ("sft.warmup_steps", "1"),
            ("data.constraint_field", r#""form""#),
            ("eval.examples", "3"),
            ("reward.0.unscored", r#""zero""#),
            ("reward.1.verifier", r#""boxed""#),
            ("cluster.dashboard_port", "0"),
        ] {
            let found = tina_config::value_at(&config, key).map(ToString::to_string);
            assert_eq!(found.as_deref(), Some(value), "{key}");
        }
    }

    let changed = [
        "up",
        "runs/renamed/config.toml",
        "--resume",
        "--set=reward.0.unscored=skip",
    ];
    let said = String::from_utf8(stored.command(&changed).output().unwrap().stderr).unwrap();
    assert!(
        said.contains(r#"reward.0.unscored: was "zero", is "skip""#),
        "{said}"
    );
}

/// The folder is named after a hash of the settings, which include the model's location and the rewards' keys.
#[test]
fn an_evaluation_has_the_folder_that_it_had_with_the_former_names() {
    let stored = Stored::of("former-names");
    let evaluations = stored.0.path().join("runs/renamed/evals");
    let recorded = fs::read_dir(&evaluations)
        .unwrap()
        .flatten()
        .next()
        .unwrap();
    let journal = rusqlite::Connection::open(recorded.path().join("run.db")).unwrap();
    let [fingerprint, examples] = ["config", "problems"].map(|key| -> String {
        let select = "SELECT value FROM meta WHERE key = ?1";
        journal.query_row(select, [key], |row| row.get(0)).unwrap()
    });
    let settings =
        fingerprint.replace("/tmp/project", stored.0.path().to_str().unwrap()) + &examples;
    let hash = hex(&sha256(settings.as_bytes())[..4]);

    stored.relocate("renamed");
    stored.run(&["eval", "renamed", "--adapter", "latest"]);
    let name = format!("held-out+held-out-without-form-k1-{hash}");
    assert!(evaluations.join(name).exists());
}

#[test]
fn a_run_keeps_the_pass_rates_that_it_has_measured() {
    let stored = Stored::of("former-names");
    let measurements = || {
        fs::read_dir(stored.0.path().join("runs/pass-rates"))
            .unwrap()
            .count()
    };
    stored.fork_and_resume("filtered", 4, &[]);
    assert_eq!(measurements(), 1);
}

#[test]
fn a_run_that_named_the_copied_test_script_goes_on_with_the_reward_that_stood_for_it() {
    let stored = Stored::of("former-names");
    let unisolated = "--set=reward.1.sandbox=none";
    stored.fork_and_resume("scripted", 4, &[unisolated]);
    for run in ["scripted", "fork"] {
        let reward = &stored.config(run)["reward"][1];
        let found = ["kind", "name", "partial"].map(|key| reward[key].to_string());
        assert_eq!(found, [r#""code""#, r#""tests""#, "true"], "{run}");
    }

    fs::remove_file(stored.0.path().join("unit_tests.py")).unwrap();
    let longer = [
        "up",
        "runs/scripted/config.toml",
        "--resume",
        "--json",
        "--set=run.steps=5",
    ];
    assert_eq!(stored.json(&longer)["steps"], 5);
}

#[test]
fn a_handwritten_config_does_not_run_the_copied_test_script_without_a_sandbox() {
    let stored = Stored::of("former-names");
    let path = stored.0.path().join("mine.toml");
    let text = "run.name = 'r'\nmodel.source = 'hf:a/b'\ndata.source = 'hf:a/c:d.jsonl'\n\
                reward = [{kind = 'external', command = ['python3', 'unit_tests.py']}]";
    fs::write(&path, text).unwrap();
    let path = tina_run::open::config_path(&path);
    let config = tina_config::RunConfig::load(path, &[], tina_run::open::check_config).unwrap();
    assert_eq!(config.reward[0].kind.as_str(), "code");
}

#[test]
fn an_edited_test_script_stays_a_program() {
    let stored = Stored::of("former-names");
    fs::write(stored.0.path().join("unit_tests.py"), "print('mine')").unwrap();
    stored.relocate("scripted");
    let run = Run::open(&stored.0.path().join("runs/scripted"), Overrides::default()).unwrap();
    assert_eq!(run.config().reward[1].kind.as_str(), "external");
}

#[test]
fn an_edit_of_an_older_runs_config_does_not_change_its_history() {
    let stored = Stored::of("1c886022");
    let file = stored.0.path().join("runs/ended/config.toml");
    let mut config: toml::Table = fs::read_to_string(&file).unwrap().parse().unwrap();
    config["learner"]["lr"] = 0.5.into();
    fs::write(file, config.to_string()).unwrap();
    let printed = stored.run(&[
        "up",
        "run.toml",
        "--from",
        "ended@2",
        "--set",
        "learner.lr=0.5",
    ]);
    assert!(
        printed.contains("learner.lr: was 0.001, is 0.5"),
        "{printed}"
    );
}

/// Its journal doesn't tell an unset key from one that the release lacked, so it can't refuse the key.
#[test]
fn a_key_that_is_added_to_an_older_run_is_kept_and_supersedes_its_evaluations() {
    let stored = Stored::of("1c886022");
    fs::remove_file(stored.0.path().join("runs/ended/config.toml")).unwrap();
    let resume = ["up", "run.toml", "--resume", "--set=run.steps=5"];
    let printed =
        stored.run(&[&resume[..], &[r#"--set=reward.0.filter=['answer != "x"']"#]].concat());
    assert!(
        printed.contains("applies from now on: reward.0.filter"),
        "{printed}"
    );

    stored.run(&resume);
    let config = fs::read_to_string(stored.0.path().join("runs/ended/config.toml")).unwrap();
    assert!(config.contains("answer !="), "{config}");
    assert_eq!(
        stored.json(&["status", "runs/ended", "--json"])["evals"][0]["superseded"],
        true
    );
}

#[test]
fn a_run_goes_on_from_the_store_of_a_release() {
    for release in WITH_STORES {
        let stored = Stored::of(release);
        let store = format!("run.store={}/store", stored.0.path().display());
        let resume = [
            "up",
            "run.toml",
            "--resume",
            "--json",
            "--set",
            "run.name=stored",
        ];
        let more = ["--set", &store, "--set", "run.steps=6"];
        let ended = stored.json(&[&resume[..], &more].concat());
        assert_eq!(ended["steps"], 6);
        assert!(ended["tokens"].as_u64() > Some(310), "{ended}");
    }
}

#[test]
fn a_checkpoint_of_the_tinker_api_is_opened() {
    for release in WITH_STORES {
        let stored = Stored::of(release);
        let runs = fs::read_dir(stored.0.path().join("runs/tinker")).unwrap();
        let run = runs.flatten().next().unwrap().path();
        let page = stored.json(&["run", "report", run.to_str().unwrap(), "--json"]);
        assert!(page["done"].as_u64() > Some(0), "{page}");
        let checkpoint = run.join("weights/ck1");
        let checkpoint = checkpoint.to_str().unwrap();
        stored.run(&["export", checkpoint, "--out", "merged", "--model", "model"]);
        stored.run(&[
            "sample",
            "--adapter",
            checkpoint,
            "--model",
            "model",
            "--max-tokens",
            "2",
            "say 3",
        ]);
    }
}

#[test]
fn an_improvement_of_a_release_is_used_survives_a_resume_and_can_be_undone() {
    check_improvement(&Stored::of("1bca4a3c"));
    check_improvement(&Stored::of("1425f176"));
    check_improvement(&Stored::of("1c886022"));
    check_improvement(&Stored::of("96bbb406"));
    check_improvement(&Stored::of("f375c287"));
    check_improvement(&Stored::of("5abd0f2f"));
}

fn check_improvement(stored: &Stored) {
    let answer = || {
        let of_run = ["sample", "runs/improved", "--model", "model"];
        let greedy = ["--temperature", "0", "--max-tokens", "8", "say 99"];
        stored
            .run(&[&of_run[..], &greedy].concat())
            .trim()
            .to_owned()
    };
    let improvement = || stored.json(&["status", "runs/improved", "--json"])["improvement"].take();
    assert_eq!(answer(), "a");

    let modules = "lora.target_modules=['v_proj', 'up_proj', 'down_proj']";
    stored.run(&[
        "up",
        "run.toml",
        "--resume",
        "--set",
        "run.name=improved",
        "--set",
        modules,
    ]);
    assert_eq!((answer(), improvement()), ("a".into(), "improved-1".into()));
    stored.run(&["improve", "runs/improved", "--undo", "--model", "model"]);
    assert_ne!(answer(), "a");
    assert_eq!(improvement(), "");
}

/// Newer releases put more dataset columns into the prompt, such as `context`. A resumed run must
/// keep the prompts that it started with.
#[test]
fn a_run_goes_on_with_the_questions_that_it_began_with() {
    let bench = Bench::new();
    let rows = (0..20).map(|n| {
        format!("{{\"context\": \"There are {n} birds.\", \"question\": \"How many, and {n} more?\", \"answer\": {n}}}\n")
    });
    fs::write(bench.path("birds.jsonl"), rows.collect::<String>()).unwrap();
    let text = "[run]\nname = \"t\"\n[model]\nsource = \"model\"\n[data]\nsource = \"birds.jsonl\"\nheld_out = 5\n\
                [[reward]]\nkind = \"numeric\"\n";
    let config = tina_run::open::parse_config(text, "t.toml", &bench.path(""), &[]).unwrap();
    let source: ModelSource = config.model.source.parse().unwrap();
    let mut model = tina_model::open_text(&source).unwrap();
    let renderer = PromptRenderer::new(&config, &mut model).unwrap();
    let earlier = Dataset::read(
        &config,
        &renderer,
        examples::options_named("344026d"),
        &Default::default(),
        &|_| {},
    );
    let earlier = earlier.unwrap().digest();
    let again = |digest| {
        let begun_with = EarlierExamples { file: None, digest };
        let data =
            examples::load(&config, &renderer, &|_| {}, begun_with, &Default::default()).unwrap();
        // `tina eval --against` sends these held-out examples to another model, so their prompts
        // must match too.
        let problems = data
            .examples_of(&data.held_out(1), &config, &renderer)
            .unwrap();
        let has_context = data.held_out(1)[0].text.contains("birds");
        assert_eq!(problems[0].0.prompt.contains("birds"), has_context);
        (data.digest(), has_context)
    };
    let (today, has_context) = again(None);
    assert!(today != earlier && has_context);
    assert_eq!(again(Some(&earlier)), (earlier.clone(), false));
    assert_eq!(again(Some(&today)), (today.clone(), true));
}

/// The model of this run has a template with CR LF, a `tool_use` template, and special tokens that its
/// release didn't read.
#[test]
fn a_run_keeps_the_template_dialect_that_it_began_with() {
    let stored = Stored::of("legacy-templates");
    let path = |name: &str| stored.0.path().join(name);
    let assert_prompts = |run: &str, flags: &[&str], start: &str| {
        let name = format!("run.name={run}");
        stored.run(&[&["up", "run.toml", "--set", &name], flags].concat());
        let journal = rusqlite::Connection::open(path(&format!("runs/{run}/run.db"))).unwrap();
        let last = "SELECT text FROM prompts WHERE purpose = 'train' ORDER BY step DESC";
        let text: String = journal.query_row(last, [], |row| row.get(0)).unwrap();
        assert!(text.starts_with(start), "{flags:?}: {text:?}");
    };

    let legacy = "0.000011\r\nsay ";
    assert_prompts("fork", &["--from=ended@1", "--set=run.steps=2"], legacy);
    assert_prompts("ended", &["--resume", "--set=run.steps=2"], legacy);
    // Without this file, the prompts are rendered again, as those of an environment always are.
    fs::remove_file(path("runs/fork/prepared-examples.jsonl.gz")).unwrap();
    assert_prompts("fork", &["--resume", "--set=run.steps=3"], legacy);

    let run = Run::open(&path("runs/fork"), Overrides::default()).unwrap();
    let mut model = run.open_text(&|_| {}).unwrap();
    run.install_chat_template(&mut model).unwrap();
    let served = model.chat.unwrap().render(&[], true).unwrap();
    assert_eq!(served, "0.00001\r\n<|im_start|>");

    let today = "Tools: <|im_start|><unk>1e-051\nsay ";
    assert_prompts("new", &["--set=run.steps=1"], today);
    assert_prompts("new", &["--resume", "--set=run.steps=2"], today);
}

/// This run has near-duplicates of its held-out examples and its suite, rows that differ only in their
/// answers, a `\frac` in JSON, and too few letters to tell its encoding.
#[test]
fn a_run_keeps_the_examples_that_a_new_one_would_leave_out_or_refuse() {
    let stored = Stored::of("overlapping");
    let path = |name: &str| stored.0.path().join(name);
    let digest = |run: &str| {
        let run = Run::open(&path(&format!("runs/{run}")), Overrides::default()).unwrap();
        run.journal().unwrap().dataset_digest().unwrap()
    };
    let up = |run: &str, flags: &str| {
        let line = format!("up run.toml --set=run.name={run} {flags}");
        let done = stored
            .command(&Vec::from_iter(line.split(' ')))
            .output()
            .unwrap();
        (
            done.status.success(),
            String::from_utf8(done.stderr).unwrap(),
        )
    };
    let summary =
        |run: &str| fs::read_to_string(path(&format!("runs/{run}/problems.txt"))).unwrap();
    let begun_with = digest("ended");

    for (run, flags) in [
        ("fork", "--from=ended@1 --set=run.steps=2"),
        ("ended", "--resume --set=run.steps=3"),
        ("fork", "--resume --set=run.steps=3"),
    ] {
        let (has_trained, said) = up(run, flags);
        assert!(has_trained, "{said}");
        assert_eq!(digest(run), begun_with, "{flags}");
        // Without this file, the next start reads the dataset again.
        fs::remove_file(path("runs/fork/prepared-examples.jsonl.gz")).ok();
    }

    let (has_trained, said) = up(
        "other",
        "--from=ended@2 --set=run.steps=3 --set=data.held_out=2",
    );
    assert!(has_trained, "{said}");
    assert!(summary("other").contains("left out as near-duplicates"));

    let mut flags = "--set=run.steps=1".to_owned();
    for (key, remedy) in [
        ("data.encoding", "cp1252"),
        ("data.repairs", "['json_escapes']"),
    ] {
        let (has_trained, said) = up("new", &flags);
        assert!(!has_trained && said.contains(key), "{said}");
        flags += &format!(" --set={key}={remedy}");
    }
    let (has_trained, said) = up("new", &flags);
    assert!(has_trained, "{said}");
    assert!(summary("new").contains("left out as part of eval.suites"));
}

#[test]
fn a_resumed_run_keeps_the_checkpoint_interval_that_was_its_default() {
    for release in RELEASES {
        let stored = Stored::of(release);
        let file = stored.0.path().join("runs/ended/config.toml");
        let has_interval = || {
            fs::read_to_string(&file)
                .unwrap()
                .contains("checkpoint_every = 1\n")
        };
        let had_interval = has_interval();
        let resume = ["up", "run.toml", "--resume", "--set"];

        // The second resume reads the choices that the first one has recorded.
        for steps in ["run.steps=5", "run.steps=6"] {
            let printed = stored.run(&[&resume[..], &[steps]].concat());
            assert_eq!(has_interval(), had_interval, "{release}");
            assert!(
                !printed.contains("checkpoint_every"),
                "{release}: {printed}"
            );
        }
        stored.run(&[&resume[..], &["learner.checkpoint_every={unset=true}"]].concat());
        assert!(!has_interval(), "{release}");
    }
}

#[test]
fn a_resumed_run_of_an_earlier_release_keeps_its_overrides_or_names_them() {
    let stored = Stored::of("1c886022");
    let file = stored.0.path().join("runs/ended/config.toml");
    let mut config: toml::Table = fs::read_to_string(&file).unwrap().parse().unwrap();
    config["learner"]["checkpoint_every"] = 3.into();
    config["learner"]["schedule_steps"] = 100.into();
    config["learner"]["rank_timeout_s"] = 7.0.into();
    fs::write(&file, config.to_string()).unwrap();

    let printed = stored.run(&["up", "run.toml", "--resume"]);
    assert!(printed.contains("learner.rank_timeout_s = 7"), "{printed}");
    let kept = fs::read_to_string(file).unwrap();
    for line in ["checkpoint_every = 3", "schedule_steps = 100"] {
        assert!(kept.contains(line), "{kept}");
    }
}
