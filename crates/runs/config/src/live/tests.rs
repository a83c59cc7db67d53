use std::fs;

use super::*;
use crate::{SettingChange, Start};

const FILE: &str = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                    reward = [{kind = 'numeric'}]\nlearner.lr = 0.5\n";

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// `more` is appended to the file.
fn resolve(more: &str, sets: &str, start: Start<'_>) -> Settings {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("t.toml");
    fs::write(&path, format!("{FILE}{more}")).unwrap();
    Settings::resolve(&path, None, &words(sets), start, |_, _| ()).unwrap()
}

fn update(settings: &Settings, sets: &str) -> Settings {
    settings.updated(&words(sets), 4).unwrap()
}

#[test]
fn an_update_gives_the_config_of_a_fork() {
    for more in [
        "",
        "learner.schedule_steps = 50",
        "learner.warmup_steps = 3",
        "sft.steps = 10",
        "sft.steps = 2\nsft.lr = 0.25",
    ] {
        let parent = resolve(more, "", Start::New);
        let sets = "learner.lr=0.125 run.steps=300 eval.every=7 run.max_hours=2";
        let start = Start::Fork {
            parent: &parent,
            step: 4,
        };
        let fork = resolve(more, sets, start);
        assert_eq!(update(&parent, sets).config, fork.config, "{more}");
    }
}

#[test]
fn an_update_holds_until_a_start_gives_a_new_value() {
    let file = "run.steps = 10";
    let begun = resolve(file, "run.max_hours=1", Start::New);
    let updated = update(&begun, "run.steps=20 run.max_hours=3 learner.lr=0.25");
    let values = |settings: &Settings| (settings.config.run.steps, settings.config.run.max_hours);

    let plain = resolve(file, "", Start::Resume(&updated));
    assert_eq!(plain.config, updated.config);
    let repeated = resolve(file, "run.max_hours=1", Start::Resume(&plain));
    assert_eq!(repeated.config, updated.config);

    let edited = resolve("run.steps = 30", "", Start::Resume(&repeated));
    assert_eq!(values(&edited), (30, Some(3.0)));
    let undone = resolve(
        file,
        "run.steps=10 run.max_hours=2",
        Start::Resume(&updated),
    );
    assert_eq!(values(&undone), (10, Some(2.0)));
    assert_eq!(undone.choices.updates(), ["learner.lr = 0.25"]);
}

#[test]
fn an_update_holds_against_a_file_that_no_start_has_read() {
    let file = "run.steps = 10";
    let owner = resolve(file, "", Start::New);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("config.toml");
    fs::write(&path, owner.config.to_toml()).unwrap();
    let begun = Settings::resolve(&path, Some(&owner), &[], Start::New, |_, _| ()).unwrap();
    let updated = update(&begun, "run.steps=20 learner.lr=0.25 eval.every=7");

    let resumed = resolve(file, "", Start::Resume(&updated));
    let config = &resumed.config;
    assert_eq!((config.run.steps, config.learner.lr), (20, Some(0.25)));

    let edited = resolve(
        "run.steps = 30\neval.every = 3",
        "",
        Start::Resume(&resumed),
    )
    .config;
    assert_eq!((edited.run.steps, edited.eval.every), (30, 3));
}

#[test]
fn updated_steps_replace_the_epochs_until_those_change() {
    let file = "data.epochs = 2";
    let mut begun = resolve(file, "", Start::New);
    begun.config.settle_steps(80);
    let updated = update(&begun, "run.steps=500");

    assert_eq!(
        resolve(file, "", Start::Resume(&updated)).config,
        updated.config
    );
    let longer = resolve("data.epochs = 3", "", Start::Resume(&updated)).config;
    assert_eq!((longer.data.epochs, longer.run.steps), (Some(3.0), 0));
}

#[test]
fn a_limit_can_be_removed() {
    let file = "run.max_hours = 1";
    let begun = resolve(file, "", Start::New);
    let updated = update(&begun, "run.max_hours={unset=true}");
    let changes = SettingChange::live_between(&begun.config, &updated.config);
    assert_eq!(changes[0].to_string(), "run.max_hours: was 1.0, is unset");

    let resumed = resolve(file, "", Start::Resume(&updated));
    assert_eq!(resumed.config.run.max_hours, None);
}

#[test]
fn a_refusal_names_its_remedy() {
    let only_sft = "sft.steps = 100\nsft.lr = 0.25";
    for (more, sets, expected) in [
        ("", "", "expected --set KEY=VALUE"),
        ("", "learner.lr", "expected --set KEY=VALUE"),
        ("", "lr=1", "those are run.steps, run.max_hours"),
        ("", "run={dir='/x'}", "those are"),
        ("", "lora.rank=2", "Start a new run"),
        ("", "reward.0.command=['sh']", "--from RUN"),
        ("", "run.store=s3://a/b", "--resume"),
        (
            "",
            "learner.lr=/etc/passwd",
            "--set learner.lr=/etc/passwd: ",
        ),
        ("", "learner.lr=7", "--set learner.lr=7: "),
        ("", "learner.lr={unset=true}", "needs a value"),
        ("", "run.steps=3", "step 4 is done"),
        ("", "run.steps=4 learner.lr=0.1", "raise run.steps too"),
        ("", "sft.lr=0.1", "no SFT step is left"),
        ("", "cost.budget_usd=5", "needs a price"),
        ("data.held_out = 0", "eval.every=2", "no held-out examples"),
        (
            "sft.steps = 10",
            "run.steps=8",
            "sft.steps: must not be more",
        ),
        (only_sft, "run.steps=200", "only SFT steps"),
        (only_sft, "learner.lr=0.1", "set sft.lr"),
    ] {
        let refused = resolve(more, "", Start::New).updated(&words(sets), 4);
        let error = refused.unwrap_err().to_string();
        assert!(error.contains(expected), "{sets}: {error}");
    }
}

#[test]
fn every_live_key_is_a_number() {
    for (section, key) in RunConfig::schema().iter().filter(|(_, key)| key.is_live) {
        let is_number = key.kind.contains("number") || key.kind.contains("integer");
        assert!(is_number, "{section}.{}: {}", key.name, key.kind);
    }
}
