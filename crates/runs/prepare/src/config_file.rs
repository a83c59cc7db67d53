//! Loads and validates the config file of a new, resumed or forked run.

use std::{path::Path, sync::Arc};

use tina_config::{
    ConfigError, ConfigSource, RunConfig, SetKey, SettingChange, SettingOrigin, Settings, Start,
    change_rule,
};
use tina_run::{
    folder::JOURNAL_FILE,
    fork::ForkSource,
    journal::{JournalReader, is_in_fingerprint},
    open::{check_config, config_path, follow_moved_run, owning_run},
    settings_history::SettingsHistory,
    working_folder,
};

use crate::PrepareError;

/// Reads a config file with overrides (`section.key=value`), as [`RunConfig::load`] does.
pub fn load_config(path: &Path, sets: &[String]) -> Result<RunConfig, ConfigError> {
    let config = RunConfig::load(config_path(path), sets, check_config)?;
    Ok(follow_moved_run(path, config, sets))
}

/// Reads a config file only to find its run and its cluster. See [`RunConfig::locate`].
pub fn locate_config(path: &Path, sets: &[String]) -> Result<RunConfig, ConfigError> {
    Ok(follow_moved_run(
        path,
        RunConfig::locate(config_path(path), sets)?,
        sets,
    ))
}

#[derive(Clone, Copy, Debug)]
pub enum StartFrom<'a> {
    Scratch,
    /// The run in this folder is resumed.
    Run(&'a Path),
    Parent(&'a ForkSource),
}

/// Resolves the settings of any start of a run, by passing what earlier starts have recorded to
/// [`Settings::resolve`]. `notify` receives messages for the user.
pub fn resolve_settings(
    path: &Path,
    sets: &[String],
    from: StartFrom<'_>,
    notify: impl Fn(&str),
) -> Result<Settings, PrepareError> {
    let owner = owner(path);
    let earlier = match from {
        StartFrom::Scratch => None,
        StartFrom::Run(run_dir) => last_start(run_dir)?,
        StartFrom::Parent(source) => {
            SettingsHistory::read(&source.open_journal()?, &source.folder)?.into_latest()
        }
    };
    let start = match (&earlier, from) {
        (None, _) => Start::New,
        (Some(parent), StartFrom::Parent(source)) => Start::Fork {
            parent,
            step: source.step,
        },
        (Some(earlier), _) => Start::Resume(earlier),
    };
    let mut settings =
        Settings::resolve(config_path(path), owner.as_ref(), sets, start, check_config)?;
    settings.config = follow_moved_run(path, settings.config, sets);
    if let (StartFrom::Run(run_dir), Some(earlier), None) = (from, &earlier, &owner) {
        follow_working_folder(path, run_dir, &earlier.config, &mut settings.config);
    }
    // A reload compares the config in a run's folder with the journal instead.
    if owner.is_none() && settings.config.has_programs() {
        settings.choices.source =
            ConfigSource::new(config_path(path), sets, &settings).map(Arc::new);
    }

    let updates = settings.choices.updates();
    if !updates.is_empty() {
        notify(&format!(
            "kept from `tina control update`, in place of the values that the run began with: {}",
            updates.join(", ")
        ));
    }
    if let Some(earlier) = &earlier {
        if let Some(note) = kept_limits_note(&earlier.config, &settings.config) {
            notify(&note);
        }
        if let StartFrom::Run(run_dir) = from {
            report_resumed(run_dir, &earlier.config, &settings.config, &notify)?;
        }
        // The config in a run's folder shows everything that is inherited.
        if owner.is_none() {
            report_inherited(from, earlier, &settings, sets, &notify);
        }
    }
    Ok(settings)
}

/// A config outside the run's working folder is of another copy of the project, with its own programs.
fn follow_working_folder(path: &Path, run_dir: &Path, stored: &RunConfig, config: &mut RunConfig) {
    if let Some(folder) = working_folder::find(run_dir, stored)
        && path
            .canonicalize()
            .is_ok_and(|path| path.starts_with(&folder))
    {
        // A resume repeats the overrides of the start, which meant that folder.
        config.run_programs_in(folder, stored, &[]);
    }
}

/// A run with a damaged journal can still be overwritten, with its config as it is written.
fn owner(path: &Path) -> Option<Settings> {
    last_start(&owning_run(path)?).ok()?
}

fn last_start(run_dir: &Path) -> Result<Option<Settings>, PrepareError> {
    match JournalReader::open(&run_dir.join(JOURNAL_FILE))? {
        Some(journal) => Ok(SettingsHistory::read(&journal, run_dir)?.into_latest()),
        None => Ok(None),
    }
}

fn report_resumed(
    run_dir: &Path,
    was: &RunConfig,
    is: &RunConfig,
    notify: impl Fn(&str),
) -> Result<(), PrepareError> {
    let Some(journal) = JournalReader::open(&run_dir.join(JOURNAL_FILE))? else {
        return Ok(());
    };
    let fingerprint = journal.config()?;
    for change in SettingChange::between(was, is) {
        if !change.rule().is_resumable() && !is_in_fingerprint(&fingerprint, &change.key) {
            notify(&format!(
                "this differs from the run's last start, and applies from now on: {} = {}",
                change.key, change.is
            ));
        }
    }
    if let Some(note) = changed_steps_note(is, was.run.steps, journal.steps_done()?) {
        notify(&note);
    }
    Ok(())
}

/// A limit stays even if the user has removed it from the config file, which they need to know.
fn kept_limits_note(was: &RunConfig, is: &RunConfig) -> Option<String> {
    let kept = list_keys(is, |key| match key {
        "run.max_hours" => was.run.max_hours == is.run.max_hours,
        "cost.budget_usd" => was.cost.budget_usd == is.cost.budget_usd,
        _ => false,
    });
    if kept.is_empty() {
        return None;
    }
    Some(format!(
        "the run keeps {kept}; --set changes a limit, and the value {{unset=true}} removes it"
    ))
}

/// Names the overrides of the `earlier` start that a fork inherits, and those that are lost, such as a tracker.
fn report_inherited(
    from: StartFrom<'_>,
    earlier: &Settings,
    settings: &Settings,
    sets: &[String],
    notify: impl Fn(&str),
) {
    let mut name = "the run's last start".to_owned();
    if let StartFrom::Parent(source) = from {
        name = source.name();
        let taken = list_keys(&settings.config, |key| {
            settings.choices.origin(key) == SettingOrigin::Parent
        });
        if !taken.is_empty() {
            notify(&format!("not set here, and so taken from {name}: {taken}"));
        }
    }

    let lost = list_keys(&earlier.config, |key| is_lost(key, earlier, settings, sets));
    if !lost.is_empty() {
        notify(&format!(
            "not taken from {name}, and so to be repeated with --set if you want them: {lost}"
        ));
    }
}

fn is_lost(key: &str, earlier: &Settings, settings: &Settings, sets: &[String]) -> bool {
    let was_override = matches!(
        earlier.choices.origin(key),
        SettingOrigin::Override | SettingOrigin::Parent
    );
    // A reward's keys are also lost if the config has other rewards.
    let can_be_lost =
        key.starts_with("reward.") || change_rule(key).is_some_and(|rule| !rule.is_inherited());
    // The options `--device` and `--join-file` set these sections.
    let mut unreported = ["rollout", "cluster", "run.dir"]
        .map(str::to_owned)
        .to_vec();
    unreported.extend(
        sets.iter()
            .filter_map(|set| set.split('=').next())
            .map(str::to_owned),
    );
    let is_unreported = unreported
        .iter()
        .any(|path| format!("{key}.").starts_with(&format!("{path}.")));
    was_override && can_be_lost && !is_unreported && !settings.choices.contains(key)
}

/// Lists the selected keys as `key = value`, unless they have their defaults.
fn list_keys(config: &RunConfig, is_selected: impl Fn(&str) -> bool) -> String {
    let text = |key: SetKey| {
        let is_default = key.default.as_ref() == Some(&key.value);
        (!is_default && is_selected(&key.key)).then(|| format!("{} = {}", key.key, key.value))
    };
    Vec::from_iter(config.keys().into_iter().filter_map(text)).join(", ")
}

/// Explains what another `run.steps` means for a run that has completed `done` steps.
fn changed_steps_note(config: &RunConfig, planned: u64, done: u64) -> Option<String> {
    let steps = config.run.steps;
    // Zero means that the steps will be computed from `data.epochs`.
    if steps == 0 {
        return None;
    }
    if steps < done {
        return Some(format!(
            "run.steps is {steps}, but the run has already completed {done} steps. None is undone; to \
             use an earlier step, name it as RUN@STEP, or continue from it with --from"
        ));
    }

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
    let text = RunConfig::explain(config_path(path), owner(path).as_ref(), sets, check_config)?;
    Ok(tina_base::without_passwords(&text))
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
        let folder = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy"));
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
            changed_steps_note(&config, 10, 6).unwrap_or_default()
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
        // The run has values that its file lacks, and its fingerprint doesn't know one key.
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
            let config = resolve_settings(&file, &sets, StartFrom::Run(run_dir), notify)
                .unwrap()
                .config;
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
