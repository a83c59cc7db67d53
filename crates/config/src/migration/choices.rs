//! Supplies the choices of runs whose release didn't record them, and the defaults that it had.

use std::collections::{BTreeMap, BTreeSet};

use tina_config_schema::toml::Table;

use crate::{
    Choices, RunConfig, SettingOrigin, Settings, documented_key, live::LiveValues, retain_keys,
};

/// Earlier releases stored these even if nobody set them. Users aren't told to repeat a value that
/// would be derived again.
const SCHEDULE_KEYS: [&str; 2] = ["learner.schedule_steps", "learner.warmup_steps"];

/// The default of this key was 1 in earlier releases. It has none now.
const CHECKPOINT_EVERY: &str = "learner.checkpoint_every";

impl Choices {
    /// Reconstructs the choices of a run of an earlier release, which recorded at most the keys of its
    /// files and its derived rates. As in those releases, any other key counts as chosen, unless it is
    /// `algorithm.importance`, or belongs to `[eval]` or a reward, and deriving it gives the same value.
    /// Their default of `learner.checkpoint_every` isn't a choice either.
    pub fn infer(config: &RunConfig, in_files: &[String], derived_rates: &[String]) -> Self {
        let has = |keys: &[String], path: &str| keys.iter().any(|key| documented_key(key) == path);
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
            let origin = if has(in_files, &path) || is_default_schedule {
                SettingOrigin::File
            } else {
                SettingOrigin::Override
            };
            origins.insert(path, origin);
        }
        let given = config.to_toml();
        Self {
            source: None,
            given,
            live: LiveValues::default(),
            origins,
            // Those releases made no difference between a stored value and an edited one.
            takes_config_as_written: true,
        }
    }
}

/// Returns the defaults of the run's release for keys that aren't inherited. Nobody has written them,
/// so nobody would know to repeat them.
pub(crate) fn former_defaults(run: &Settings) -> Table {
    let mut values = run.config.to_table();
    retain_keys(&mut values, |path| {
        path == "learner" || (path == CHECKPOINT_EVERY && !run.choices.contains(path))
    });
    values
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
