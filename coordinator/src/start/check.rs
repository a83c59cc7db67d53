//! Loads and validates the config file of a new, resumed or forked run.

use std::path::Path;

use tina_config::{
    ConfigError, RunConfig, SetKey, SettingChange, keys_in_files, with_documented_section,
    without_keys,
};
use tina_run::{
    folder::JOURNAL_FILE,
    fork::ForkSource,
    journal::{JournalReader, inherited_settings},
    open::{check_config, follow_moved_run},
    settings_history::SettingsHistory,
};

use crate::CoordinatorError;

/// Reads a config file with overrides (`section.key=value`), as [`RunConfig::load`] does.
pub fn load_config(path: &Path, sets: &[String]) -> Result<RunConfig, ConfigError> {
    let config = RunConfig::load(path, sets, check_config)?;
    Ok(follow_moved_run(path, config, sets))
}

/// Reads a config file only in order to locate a run that may be resumed. See
/// [`RunConfig::load_before_resume`].
pub fn load_config_before_resume(path: &Path, sets: &[String]) -> Result<RunConfig, ConfigError> {
    let config = RunConfig::load_before_resume(path, sets, check_config)?;
    Ok(follow_moved_run(path, config, sets))
}

/// Like [`load_config`], but for a resumed run. Keys that neither the file nor the overrides set
/// keep the values that the run in `run_dir` started with. `notify` receives messages for the user.
pub fn load_resumed_config(
    path: &Path,
    sets: &[String],
    run_dir: &Path,
    notify: impl Fn(&str),
) -> Result<RunConfig, CoordinatorError> {
    let Some(journal) = JournalReader::open(&run_dir.join(JOURNAL_FILE))? else {
        return Ok(load_config(path, sets)?);
    };
    let history = SettingsHistory::read(&journal, run_dir)?;
    let latest = history.latest().map(RunConfig::to_toml).unwrap_or_default();
    let planned = history.latest().map(|latest| latest.run.steps);
    let stored = inherited_settings(&journal.config()?, &latest);
    let config = RunConfig::load_resumed(path, sets, &stored, check_config)?;
    let config = follow_moved_run(path, config, sets);
    for key in journal.additions(&config)? {
        notify(&format!(
            "this key was not in the run's original config and applies from now on: {key}"
        ));
    }
    if let Some(note) = changed_steps_note(&config, planned, journal.steps_done()?) {
        notify(&note);
    }
    Ok(config)
}

/// Like [`load_resumed_config`], for a new fork. It takes the keys that it doesn't set from its parent,
/// except those that the parent derived from other keys, and those that the user has removed from the files.
pub fn load_forked_config(
    path: &Path,
    sets: &[String],
    source: &ForkSource,
    notify: impl Fn(&str),
) -> Result<RunConfig, CoordinatorError> {
    let history = SettingsHistory::read(&source.open_journal()?, &source.folder)?;
    let latest = history.latest().map(RunConfig::to_toml_without_derived);
    let latest = latest.unwrap_or_default();
    let (in_parent, in_fork) = (history.keys_in_files(), keys_in_files(path));
    let stored = inherited_settings(&latest, &latest);
    let derived = history.derived_rates();
    let not_inherited = in_parent.difference(&in_fork).chain(derived.keys());
    let stored = without_keys(&stored, not_inherited);
    let mut config = RunConfig::load_resumed(path, sets, &stored, check_config)?;

    // An unset `sft.lr` would follow the fork's own `learner.lr`, and misstate the inherited steps.
    let inherits_all_sft = (1..=source.step).contains(&config.sft.steps);
    if inherits_all_sft && derived.has_sft_lr() && config.learner.lr.is_some() {
        let of_parent = history.latest().and_then(|parent| parent.sft.lr);
        config.sft.lr = config.sft.lr.or(of_parent);
    }

    if let Ok(alone) = RunConfig::load_before_resume(path, sets, check_config) {
        let chosen = config.keys().into_iter().filter(|key| key.changed);
        let chosen: Vec<String> = chosen
            .map(|key| with_documented_section(&key.key))
            .collect();
        let inherited: Vec<String> = SettingChange::between(&alone, &config)
            .into_iter()
            .filter(|change| chosen.contains(&change.key))
            .map(|change| format!("{} = {}", change.key, change.is))
            .collect();
        if !inherited.is_empty() {
            let keys = inherited.join(", ");
            notify(&format!(
                "not set here, and so taken from {}: {keys}",
                source.name()
            ));
        }
    }
    if let Some(parent) = history.latest() {
        let is_named = |key: &String| {
            let is_overridden = |set: &String| set.split('=').next() == Some(key);
            in_parent.contains(key) || in_fork.contains(key) || sets.iter().any(is_overridden)
        };
        let is_no_override = |key: &String| is_named(key) || derived.keys().contains(key);
        let dropped = dropped_overrides(parent, &config, is_no_override).join(", ");
        if !dropped.is_empty() {
            notify(&format!(
                "not taken from {}, and so to be repeated with --set if you want them: {dropped}",
                source.name()
            ));
        }
    }
    Ok(follow_moved_run(path, config, sets))
}

/// Lists the keys that the parent got with `--set` and that its fork lacks, such as a budget. Like a
/// resumed run, a fork only inherits what it isn't free to change at every start.
fn dropped_overrides(
    parent: &RunConfig,
    fork: &RunConfig,
    is_named: impl Fn(&String) -> bool,
) -> Vec<String> {
    let own = fork.keys();
    let is_kept = |key: &SetKey| own.iter().any(|own| own.key == key.key && own.changed);
    let is_of_run = |key: &SetKey| {
        let sections = ["run.", "algorithm.", "learner.", "eval.", "cost."];
        sections.iter().any(|section| key.key.starts_with(section))
    };

    let mut keys = parent.keys();
    keys.retain(|key| key.changed && is_of_run(key) && !is_kept(key) && !is_named(&key.key));
    keys.retain(|key| !["run.name", "run.dir"].contains(&&*key.key));
    let text = |key: &SetKey| format!("{} = {}", key.key, key.value);
    keys.iter().map(text).collect()
}

/// Explains what another `run.steps` means for a run that has completed `done` steps.
fn changed_steps_note(config: &RunConfig, planned: Option<u64>, done: u64) -> Option<String> {
    let steps = config.run.steps;
    // Zero means that the steps will be computed from `data.epochs`.
    if steps == 0 {
        return None;
    }
    if steps < done {
        return Some(format!(
            "run.steps is {steps}, but the run has already completed {done} steps. None is undone; to \
             use an earlier step, name it with --adapter, or continue from it with --from"
        ));
    }
    let planned = planned?;
    // A loaded config always has `schedule_steps`, which by default covers the rest of the run.
    let default_schedule = steps.checked_sub(config.schedule_start());
    let follows_steps = config.learner.schedule_steps == default_schedule && !config.is_sft_only();
    if steps == planned || steps == done || !follows_steps {
        return None;
    }
    Some(format!(
        "run.steps was {planned} and is now {steps}, so the remaining steps follow the learning-rate \
         schedule of that length; learner.schedule_steps fixes the schedule's length"
    ))
}

/// Renders the config as TOML, annotated with where each key was set. See [`RunConfig::explain`].
pub fn explain_config(path: &Path, sets: &[String]) -> Result<String, ConfigError> {
    RunConfig::explain(path, sets, check_config)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tina_run::{
        folder::CONFIG_FILE,
        journal::{Journal, fingerprint},
        open::parse_config,
    };

    use super::*;

    const SMALL: &str = r#"
[run]
name = "small"
[model]
source = "hf:org/name"
[data]
source = "problems.jsonl"
[[reward]]
kind = "numeric"
"#;

    fn errors(text: &str, set: &str) -> String {
        let read = parse_config(text, "c.toml", Path::new("/"), &[set.into()]);
        read.expect_err(set).to_string()
    }

    #[test]
    fn invalid_values_are_reported_at_their_location() {
        for set in [
            "data.source=arithmetic:addmax",
            "data.prompt_template={question",
            "data.answer_template=7",
            "data.answer_template=x",
            "data.source=s3:bucket/x.jsonl",
            "data.source=x.numbers",
            "data.held_out_source=hf:a/b",
            "data.filter=['level = 2']",
            "algorithm.max_resamples=4000000",
        ] {
            let (key, _) = set.split_once('=').expect("a key");
            let start = format!("--set {set}: {key}: ");
            let errors = errors(SMALL, set);
            assert!(errors.starts_with(&start), "{errors}");
        }
    }

    #[test]
    fn each_of_several_sources_is_looked_at() {
        let several = SMALL.replace(
            "source = \"problems.jsonl\"",
            "[[data.sources]]\nsource = \"a.jsonl\"\n[[data.sources]]\nsource = \"hf:a/b:c.parquet\"",
        );
        for (set, word) in [
            ("data.sources.1.filter=['level']", "data.sources.1.filter"),
            (
                "data.sources.0.prompt_template=x",
                "data.sources.0.prompt_template",
            ),
            ("data.sources.0.source=arithmetic:x", "addmix"),
        ] {
            let errors = errors(&several, set);
            assert!(
                errors.contains(word) && errors.lines().count() == 1,
                "{errors}"
            );
        }
    }

    #[test]
    fn the_configs_to_start_from_are_fine_as_they_are() {
        let folder = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy"));
        let mut files = 0;
        for entry in std::fs::read_dir(folder).expect("deploy") {
            let path = entry.expect("an entry").path();
            if path.extension().is_some_and(|ending| ending == "toml") {
                let read = load_config(&path, &[]);
                read.unwrap_or_else(|error| panic!("{error}"));
                files += 1;
            }
        }
        assert!(files >= 3, "{files}");
    }

    #[test]
    fn a_resumed_run_says_what_another_number_of_steps_changes() {
        let note = |sets: &[&str]| {
            let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
            let config = parse_config(SMALL, "c.toml", Path::new("/"), &sets).unwrap();
            changed_steps_note(&config, Some(10), 6).unwrap_or_default()
        };
        assert_eq!(note(&["run.steps=10"]), "");
        assert!(note(&["run.steps=4"]).contains("already completed 6 steps"));
        assert!(note(&["run.steps=20"]).contains("was 10 and is now 20"));
        assert_eq!(note(&["run.steps=20", "learner.schedule_steps=10"]), "");
    }

    #[tokio::test]
    async fn a_resumed_run_keeps_the_values_that_its_config_leaves_out() {
        let folder = tempfile::tempdir().unwrap();
        let (run_dir, file) = (folder.path(), folder.path().join("t.toml"));
        let text = "[run]\nname = \"t\"\n[model]\nsource = \"m\"\n[data]\nsource = \"arithmetic:add1\"\n\
                    held_out = 5\n[[reward]]\nkind = \"numeric\"\n";
        fs::write(&file, text).unwrap();
        let path = run_dir.join(JOURNAL_FILE);
        let open = |fingerprint: &str| {
            Journal::open(&path, fingerprint, "problems", "run-1", |_| {})
                .map(|(journal, _)| journal)
        };
        // Simulate a run started by an older release, which had different defaults for these two
        // keys and lacked a third key.
        let sets = [
            "learner.lr=0.5",
            "reward.0.weight=3",
            "model.source=/old/m",
            "run.steps=7",
            "eval.every=3",
        ];
        let begun = parse_config(text, "t.toml", run_dir, &sets.map(str::to_owned)).unwrap();
        let without_new_key = fingerprint(&begun).replace("mask_truncated = false\n", "");
        open(&without_new_key).unwrap().close().await;
        fs::write(run_dir.join(CONFIG_FILE), begun.to_toml()).unwrap();
        let resume = |sets: &[&str]| {
            let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
            let notices = std::cell::RefCell::new(Vec::new());
            let notify = |text: &str| notices.borrow_mut().push(text.to_owned());
            let config = load_resumed_config(&file, &sets, run_dir, notify).unwrap();
            (config, notices.into_inner())
        };

        let (same, notices) = resume(&[]);
        assert_eq!((same.learner.lr, same.reward[0].weight), (Some(0.5), 3.0));
        assert_eq!((same.run.steps, same.eval.every, notices.len()), (7, 3, 0));
        open(&fingerprint(&same)).unwrap().close().await;

        let (changed, _) = resume(&["learner.lr=0.25", "data.epochs=2"]);
        assert_eq!(changed.run.steps, 0, "they follow from data.epochs");
        let error = open(&fingerprint(&changed)).unwrap_err().to_string();
        assert!(error.contains("learner.lr: was 0.5, is 0.25"), "{error}");

        let (added, notices) = resume(&["algorithm.mask_truncated=true"]);
        assert!(
            notices[0].contains("algorithm.mask_truncated = true"),
            "{notices:?}"
        );
        open(&fingerprint(&added)).unwrap().close().await;
    }
}
