//! Infers the choices of runs whose release didn't record them.

use std::collections::{BTreeMap, BTreeSet};

use tina_config::{Choices, RunConfig, SettingOrigin, retain_keys};
use toml::Table;

use super::names::rename_path;

/// Earlier releases stored these even if nobody set them. A value that would be derived again is no
/// choice, so it follows another `run.steps`.
const SCHEDULE_KEYS: [&str; 2] = ["learner.schedule_steps", "learner.warmup_steps"];

/// The default of this key was 1 in earlier releases. It has none now.
const CHECKPOINT_EVERY: &str = "learner.checkpoint_every";

/// Reconstructs the choices of a run of an earlier release, which recorded at most the keys of its
/// files and its derived rates. As in those releases, any other key counts as chosen, unless it is
/// `algorithm.importance`, or belongs to `[eval]` or a reward, and deriving it gives the same value.
/// Their default of `learner.checkpoint_every` isn't a choice either.
pub(super) fn infer(config: &RunConfig, in_files: &[String], derived_rates: &[String]) -> Choices {
    let has = |keys: &[String], path: &str| keys.iter().any(|key| rename_path(key) == path);
    let completed = |table: &Table| {
        let mut config = RunConfig::from_toml(&table.to_string()).ok()?;
        config.fill_dependent_keys();
        Some(config)
    };

    let mut chosen = config.to_table();
    retain_keys(&mut chosen, |path| !has(derived_rates, path));
    if config.learner.checkpoint_every == Some(1) && !has(in_files, CHECKPOINT_EVERY) {
        retain_keys(&mut chosen, |path| path != CHECKPOINT_EVERY);
    }
    let expected = completed(&chosen);
    for path in paths_in(chosen.clone()) {
        let derivable = ["algorithm.importance", "eval.", "reward."];
        if derivable.iter().any(|start| path.starts_with(start)) {
            let remaining = without(&chosen, &path);
            if completed(&remaining) == expected {
                chosen = remaining;
            }
        }
    }

    let mut origins = BTreeMap::new();
    for path in paths_in(chosen.clone()) {
        let is_default_schedule =
            SCHEDULE_KEYS.contains(&&*path) && completed(&without(&chosen, &path)) == expected;
        if has(in_files, &path) {
            origins.insert(path, SettingOrigin::File);
        } else if !is_default_schedule {
            origins.insert(path, SettingOrigin::Override);
        }
    }

    let mut choices = Choices::default();
    choices.given = config.to_toml();
    choices.origins = origins;
    // Those releases made no difference between a stored value and an edited one.
    choices.takes_config_as_written = true;
    choices
}

fn without(table: &Table, path: &str) -> Table {
    let mut remaining = table.clone();
    retain_keys(&mut remaining, |other| other != path);
    remaining
}

fn paths_in(mut table: Table) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    retain_keys(&mut table, |path| paths.insert(path.to_owned()));
    paths
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tina_config::{Derived, Settings, Start};

    use super::*;

    const CONFIG: &str = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                          reward = [{kind = 'accuracy'}, {kind = 'soft_overlong'}]";

    /// Resolves `text`, and derives the rest as the coordinator does.
    fn started(text: &str, owner: Option<&Settings>, sets: &str, start: Start<'_>) -> Settings {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, text).unwrap();
        let sets: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
        let mut settings = Settings::resolve(file.path(), owner, &sets, start, |_, _| ()).unwrap();
        settings.config.fill_unset(Derived {
            lr: 3e-4,
            max_tokens: 128,
        });
        settings
    }

    fn fork_of(parent: &Settings) -> Start<'_> {
        Start::Fork { parent, step: 0 }
    }

    #[test]
    fn a_fork_of_an_earlier_release_inherits_what_it_did_in_that_release() {
        let forked = |sets: &str| {
            let config = started(CONFIG, None, sets, Start::New).config;
            let choices = infer(
                &config,
                &["sampling.top_k".to_owned()],
                &["learner.lr".to_owned()],
            );
            let changes = "sampling.max_tokens=200 algorithm.max_staleness=2 sft.steps=1";
            started(
                CONFIG,
                None,
                changes,
                fork_of(&Settings { config, choices }),
            )
            .config
        };

        let derived = forked("sampling.top_k=5");
        assert_eq!(
            (
                derived.eval_max_tokens(),
                derived.sampling.top_k,
                derived.learner.lr
            ),
            (200, 0, Some(1e-4))
        );
        assert_eq!(derived.algorithm.importance().as_str(), "token");
        assert!(derived.to_toml().contains("max_len = 200"));

        let chosen = forked(
            "eval.max_tokens=70 reward.1.max_len=80 algorithm.max_staleness=4 algorithm.importance=none",
        );
        assert_eq!(chosen.eval_max_tokens(), 70);
        assert_eq!(chosen.algorithm.importance().as_str(), "none");
        assert!(chosen.to_toml().contains("max_len = 80"));

        let parent = Settings {
            choices: infer(&derived, &[], &[]),
            config: derived,
        };
        let fork = started(
            &parent.config.to_toml(),
            Some(&parent),
            "sampling.max_tokens=300",
            fork_of(&parent),
        );
        assert_eq!(fork.config.eval_max_tokens(), 200);
        assert!(!fork.choices.contains("eval.max_tokens"));
    }
}
