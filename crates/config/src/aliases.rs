//! Translates between the documented and the older names of sections and keys.
//!
//! Every input gets the documented names before it is merged, so the names can be mixed across files and
//! overrides. A run's `config.toml` has them too. The configs in a journal, and JSON fields, keep the older
//! ones, because fingerprints and programs depend on them. A key declares its new name with `#[renamed_to]`.

use std::{collections::BTreeSet, sync::LazyLock};

use tina_config_schema::{
    KeyError,
    toml::{Table, Value},
    tree::{Node, Tree},
};

use crate::RunConfig;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Alias {
    /// The documented name of the key's section, or `None` for the alias of a section.
    pub(crate) section: Option<&'static str>,
    pub(crate) stored: &'static str,
    pub(crate) documented: &'static str,
}

const SECTION_ALIASES: [Alias; 1] = [Alias {
    section: None,
    stored: "warmup",
    documented: "sft",
}];

pub(crate) static ALIASES: LazyLock<Vec<Alias>> = LazyLock::new(|| {
    let mut aliases = BTreeSet::from(SECTION_ALIASES);
    for (section, key) in RunConfig::schema() {
        if key.stored_name != key.name {
            aliases.insert(Alias {
                section: Some(section),
                stored: key.stored_name,
                documented: key.name,
            });
        }
    }
    Vec::from_iter(aliases)
});

#[derive(Clone, Copy, Debug)]
pub enum Spelling {
    Documented,
    Stored,
}

impl Spelling {
    pub fn section(self, name: &str) -> &str {
        self.name(None, name)
    }

    pub fn key<'a>(self, section: &str, name: &'a str) -> &'a str {
        self.name(Some(Self::Documented.section(section)), name)
    }

    fn name<'a>(self, section: Option<&str>, name: &'a str) -> &'a str {
        let alias = ALIASES.iter().find(|alias| {
            alias.section == section && (name == alias.stored || name == alias.documented)
        });
        match (alias, self) {
            (None, _) => name,
            (Some(alias), Self::Documented) => alias.documented,
            (Some(alias), Self::Stored) => alias.stored,
        }
    }

    /// Renames the sections and keys of a whole config.
    pub fn table(self, config: Table) -> Table {
        let mut renamed = Table::new();
        for (section, mut value) in config {
            match &mut value {
                Value::Array(items) => {
                    for item in items {
                        self.rename_keys_of(&section, item);
                    }
                }
                keys => self.rename_keys_of(&section, keys),
            }
            renamed.insert(self.section(&section).to_owned(), value);
        }
        renamed
    }

    fn rename_keys_of(self, section: &str, value: &mut Value) {
        if let Value::Table(keys) = value {
            for (name, value) in std::mem::take(keys) {
                keys.insert(self.key(section, &name).to_owned(), value);
            }
        }
    }

    /// Names below a key, such as those in a reward's `kwargs`, are the user's own and never change.
    fn path(self, path: &str) -> String {
        let mut names: Vec<&str> = path.split('.').collect();
        let section = self.section(names[0]);
        names[0] = section;
        if let Some(key) = names[1..]
            .iter_mut()
            .find(|name| name.parse::<usize>().is_err())
        {
            *key = self.key(section, key);
        }
        names.join(".")
    }
}

/// Spells a dotted path as the documentation does: `warmup.ramp_steps` becomes `sft.warmup_steps`.
pub fn documented_key(path: &str) -> String {
    Spelling::Documented.path(path)
}

/// Spells a dotted path as the configs in a journal do.
pub fn stored_key(path: &str) -> String {
    Spelling::Stored.path(path)
}

/// Gives all sections and keys their documented names. A table with both names of one is rejected,
/// because it is unclear which should take precedence.
pub(crate) fn rename_keys(root: &mut Node) -> Result<(), KeyError> {
    rename_entries(root, None, "")?;
    let Tree::Table(sections) = &mut root.tree else {
        return Ok(());
    };

    for section in sections {
        let name = section.key.as_str();
        if let Tree::Array(items) = &mut section.node.tree {
            for (index, item) in items.iter_mut().enumerate() {
                rename_entries(item, Some(name), &format!("{name}.{index}."))?;
            }
        } else {
            rename_entries(&mut section.node, Some(name), &format!("{name}."))?;
        }
    }
    Ok(())
}

fn rename_entries(table: &mut Node, section: Option<&str>, prefix: &str) -> Result<(), KeyError> {
    let Tree::Table(entries) = &mut table.tree else {
        return Ok(());
    };

    for alias in ALIASES.iter().filter(|alias| alias.section == section) {
        let Some(index) = entries.iter().position(|entry| entry.key == alias.stored) else {
            continue;
        };
        let name = alias.documented;
        if entries.iter().any(|entry| entry.key == name) {
            // Without the removal, it would also be reported as an unknown key.
            let older = entries.remove(index);
            return Err(KeyError {
                place: Some(older.place),
                key: format!("{prefix}{}", older.key),
                message: format!(
                    "this is the older name of `{name}`, and both are given; use only `{name}`"
                ),
            });
        }
        name.clone_into(&mut entries[index].key);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;
    use crate::{ConfigError, Settings, Start};

    const REQUIRED: &str = "[run]\nname = 'r'\n[model]\nsource = 'hf:a/b'\n[data]\n\
                            source = 'hf:a/c'\n[[reward]]\nkind = 'accuracy'\n";
    const NAMES: [&str; 2] = ["sft", "warmup"];

    fn parse(more: &str, sets: &[String]) -> Result<RunConfig, ConfigError> {
        let text = format!("{REQUIRED}{more}");
        RunConfig::parse(&text, "c.toml", Path::new("/"), sets, |_, _| {})
    }

    #[test]
    fn either_name_overrides_the_other() {
        for in_file in NAMES {
            let section = format!("[{in_file}]\nsteps = 3\nramp_steps = 2\n");
            for in_override in NAMES {
                let config = parse(&section, &[format!("{in_override}.steps=5")]).unwrap();
                assert_eq!((config.sft.steps, config.sft.ramp_steps), (5, Some(2)));
                let config = parse(&section, &[format!("{in_override}={{steps=4}}")]).unwrap();
                assert_eq!(config.sft.steps, 4);
            }
        }
    }

    #[test]
    fn the_names_mix_across_extended_files_and_stored_configs() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("top.toml");
        for [below, above] in [["sft", "warmup"], ["warmup", "sft"]] {
            let base = format!("{REQUIRED}[{below}]\nsteps = 3\nramp_steps = 2\n");
            fs::write(folder.path().join("base.toml"), base).unwrap();
            fs::write(
                &path,
                format!("extends = 'base.toml'\n[{above}]\nsteps = 5\n"),
            )
            .unwrap();
            let sets = ["warmup={steps=1, lr=0.25}".to_owned()];
            let stored = Settings::resolve(&path, None, &sets, Start::New, |_, _| {}).unwrap();
            let resumed = Settings::resolve(&path, None, &[], Start::Resume(&stored), |_, _| {});
            let sft = resumed.unwrap().config.sft;
            assert_eq!(
                (sft.steps, sft.ramp_steps, sft.lr),
                (5, Some(2), Some(0.25))
            );
        }
    }

    #[test]
    fn stored_configs_and_json_keep_the_older_name() {
        let config = parse("[sft]\nsteps = 3\n", &[]).unwrap();
        let stored = config.to_toml();
        assert!(stored.contains("\n[warmup]\nsteps = 3\n"), "{stored}");
        assert!(!stored.contains("[sft]"), "{stored}");
        assert_eq!(RunConfig::from_toml(&stored).unwrap(), config);
        assert!(config.keys().iter().any(|key| key.key == "warmup.steps"));
    }

    #[test]
    fn a_file_with_both_names_is_refused() {
        let error = parse("[sft]\nsteps = 3\n[warmup]\nlr = 0.1\n", &[]).unwrap_err();
        let error = error.to_string();
        assert!(error.starts_with("c.toml:11:2: warmup: "), "{error}");
    }

    #[test]
    fn the_learning_rate_warm_up_is_another_key() {
        let config = parse("", &["learner.warmup_steps=7".to_owned()]).unwrap();
        assert_eq!(
            (config.learner.warmup_steps, config.sft.steps),
            (Some(7), 0)
        );
    }

    /// Each row has a key's older path, its documented path, and a value other than its default.
    const RENAMED: [[&str; 3]; 6] = [
        ["cluster.page_port", "cluster.dashboard_port", "9"],
        ["data.form_field", "data.constraint_field", "'form'"],
        ["eval.problems", "eval.examples", "7"],
        ["reward.0.judge", "reward.0.verifier", "'boxed'"],
        ["reward.0.not_judged", "reward.0.unscored", "'zero'"],
        ["warmup.ramp_steps", "sft.warmup_steps", "2"],
    ];

    #[test]
    fn both_names_of_every_key_give_the_same_stored_config() {
        assert_eq!(ALIASES.len(), RENAMED.len() + SECTION_ALIASES.len());
        let sft = "[sft]\nsteps = 3\n";
        for [older, documented, value] in RENAMED {
            let config = parse(sft, &[format!("{older}={value}")]).unwrap();
            assert_ne!(config, parse(sft, &[]).unwrap(), "{older}");
            assert_eq!(
                config,
                parse(sft, &[format!("{documented} = {value}")]).unwrap()
            );

            let stored = config.to_toml();
            assert!(
                crate::value_at(&stored.parse().unwrap(), older).is_some(),
                "{stored}"
            );
            assert!(
                crate::value_at(&config.to_table(), documented).is_some(),
                "{documented}"
            );
            assert_eq!(RunConfig::from_toml(&stored).unwrap(), config);
            assert_eq!(
                RunConfig::from_toml(&config.to_documented_toml()).unwrap(),
                config
            );
            assert_eq!(
                Ok(Spelling::Stored.table(config.to_table())),
                stored.parse()
            );
        }
    }

    #[test]
    fn an_override_may_have_older_names_in_its_value_or_unset_them() {
        for (set, examples) in [
            ("eval={problems=5}", 5),
            ("eval.problems={unset=true}", 100),
        ] {
            let config = parse("[eval]\nexamples = 7\n", &[set.to_owned()]).unwrap();
            assert_eq!(config.eval_examples(), examples, "{set}");
        }
    }

    #[test]
    fn a_table_with_both_names_of_a_key_gets_one_error() {
        let in_file = parse("unscored = 'zero'\nnot_judged = 'omit'\n", &[]);
        let in_override = parse(
            "",
            &[
                "eval={problems=1,examples=2}".to_owned(),
                "run.steps=9".to_owned(),
            ],
        );
        for (result, words) in [
            (
                in_file,
                "c.toml:10:1: reward.0.not_judged: this is the older name of `unscored`",
            ),
            (
                in_override,
                "eval.problems: this is the older name of `examples`",
            ),
        ] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(words) && !error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn names_in_other_places_are_left_alone() {
        for path in [
            "",
            "reward.0.kwargs.judge",
            "data.problems",
            "learner.warmup_steps",
        ] {
            assert_eq!([documented_key(path), stored_key(path)], [path; 2]);
        }
    }

    #[test]
    fn choices_that_were_recorded_under_older_names_still_count() {
        let json = r#"{"given": "", "origins": {"sft.ramp_steps": "override"}}"#;
        let choices: crate::Choices = serde_json::from_str(json).unwrap();
        assert!(choices.contains("sft.warmup_steps"));
    }
}
