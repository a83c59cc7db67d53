//! Scores `tina init` on the made-up datasets of `corpus/`, each of which has its expected reading.

use std::{fs, path::Path, process::Command};

use serde::Deserialize;

use crate::fixtures::{Bench, tina};

/// The number of times that a case's rows are repeated.
const REPEATS: usize = 40;

#[derive(Deserialize)]
struct Corpus {
    case: Vec<Case>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    name: String,
    /// The file's name, which is `a.jsonl` by default.
    file: Option<String>,
    header: Option<String>,
    /// These lines are repeated, each time with another number of two digits in place of `{n}`.
    rows: String,
    /// Further options of `tina init`.
    #[serde(default)]
    options: Vec<String>,
    #[serde(default)]
    outcome: Outcome,
    /// Texts that the output or the config must have.
    has: Vec<String>,
    /// Texts that the config must not have.
    #[serde(default)]
    lacks: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq)]
enum Outcome {
    #[default]
    #[serde(rename = "can start")]
    CanStart,
    #[serde(rename = "needs a reward")]
    NeedsReward,
    #[serde(rename = "asks")]
    Asks,
    /// Without a terminal, the config is written with a warning that offers other readings.
    #[serde(rename = "warns")]
    Warns,
    #[serde(rename = "is refused")]
    Fails,
}

impl Case {
    /// Writes the dataset, and returns its file's name.
    fn write(&self, bench: &Bench) -> &str {
        let file = self.file.as_deref().unwrap_or("a.jsonl");
        let number = |repeat: usize| (repeat * 7 % REPEATS + 10).to_string();
        let rows = (0..REPEATS).map(|repeat| self.rows.replace("{n}", &number(repeat)));
        let lines = self.header.clone().into_iter().chain(rows);
        fs::write(
            bench.path(file),
            lines.map(|line| line + "\n").collect::<String>(),
        )
        .unwrap();
        file
    }

    /// Runs `tina init`, and says what is wrong with its reading.
    fn check(&self, bench: &Bench) -> Result<(), String> {
        let mut init = tina();
        init.current_dir(bench.path(""));
        init.args([
            "init",
            self.write(bench),
            "--model",
            "model",
            "--out",
            "t.toml",
            "--overwrite",
        ]);
        let _ = fs::remove_file(bench.path("t.toml"));
        let _ = fs::remove_file(bench.path("t_reward.py"));
        let output = init.args(&self.options).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let config = fs::read_to_string(bench.path("t.toml")).unwrap_or_default();
        let outcome = outcome_of(&printed);
        let is_missing = |text: &&String| !printed.contains(*text) && !config.contains(*text);
        let problem = if outcome != self.outcome {
            format!("the outcome is {outcome:?}")
        } else if let Some(text) = self.has.iter().find(is_missing) {
            format!("{text:?} is missing")
        } else if let Some(text) = self.lacks.iter().find(|text| config.contains(*text)) {
            format!("the config has {text:?}")
        } else if outcome == Outcome::NeedsReward && config.contains("[sft]") {
            "data for a checker is an SFT target".to_owned()
        } else if matches!(outcome, Outcome::Asks | Outcome::Warns) {
            return check_offered_commands(bench, &printed);
        } else {
            return Ok(());
        };
        Err(format!("{problem}\n{printed}{config}"))
    }
}

fn outcome_of(printed: &str) -> Outcome {
    if printed.contains("Choose a reading") {
        Outcome::Asks
    } else if printed.contains("first of these readings") {
        Outcome::Warns
    } else if printed.contains("skipped") || printed.contains("say little") {
        Outcome::Fails
    } else if printed.contains("it needs a reward") {
        Outcome::NeedsReward
    } else if printed.contains("Start it with") {
        Outcome::CanStart
    } else {
        Outcome::Fails
    }
}

/// Passes each command through a shell, as a user who copies it does.
fn check_offered_commands(bench: &Bench, printed: &str) -> Result<(), String> {
    for arguments in printed
        .lines()
        .filter_map(|line| line.trim().strip_prefix("tina "))
    {
        let mut shell = Command::new("sh");
        shell.current_dir(bench.path(""));
        shell
            .args(["-c", &format!("\"$0\" {arguments}")])
            .arg(tina().get_program());
        let output = shell.output().unwrap();
        if !output.status.success() {
            return Err(format!(
                "tina {arguments}: {}",
                String::from_utf8_lossy(&output.stderr)
            ));
        }
    }
    Ok(())
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_every_dataset_of_the_corpus_is_read_as_expected() {
    let bench = Bench::new();
    let (mut count, mut misses) = (0, Vec::new());
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/data/corpus");
    for file in fs::read_dir(folder).unwrap() {
        let corpus: Corpus =
            toml::from_str(&fs::read_to_string(file.unwrap().path()).unwrap()).unwrap();
        for case in corpus.case {
            count += 1;
            misses.extend(
                case.check(&bench)
                    .err()
                    .map(|problem| format!("{}: {problem}", case.name)),
            );
        }
    }
    let score = format!(
        "{} of {count} datasets are read as expected",
        count - misses.len()
    );
    assert!(
        count > 0 && misses.is_empty(),
        "{}\n{score}",
        misses.join("\n\n")
    );
}

#[test]
fn a_base_model_gets_a_config_that_trains() {
    let bench = Bench::new();
    let tokenizer_config = bench.path("model/tokenizer_config.json");
    let mut keys: serde_json::Value =
        serde_json::from_slice(&fs::read(&tokenizer_config).unwrap()).unwrap();
    keys.as_object_mut()
        .unwrap()
        .remove("chat_template")
        .unwrap();
    fs::write(tokenizer_config, keys.to_string()).unwrap();
    let run = |arguments: &str| {
        let output = tina()
            .current_dir(bench.path(""))
            .args(arguments.split(' '))
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    };
    let printed = run("init problems.jsonl --model model --out t.toml");
    assert!(
        printed.contains("Question: ") && printed.contains("\nAnswer:\n"),
        "{printed}"
    );
    run("up t.toml --set run.steps=2 --set sft.steps=1 --set eval.examples=2");
    assert_eq!(bench.steps("t").len(), 2);
}
