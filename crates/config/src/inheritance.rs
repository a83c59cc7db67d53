//! The settings that a fork takes from its parent.

use std::{collections::BTreeSet, path::Path};

use tina_config_schema::{
    toml::{Table, Value},
    tree::{Node, Tree},
};

use crate::{RunConfig, files::ConfigFiles, sft_alias::stored_section_name};

/// The dotted paths of what a config's files set, such as `sampling.regex`, `reward` and
/// `reward.0.weight`. A fork doesn't inherit what its parent had from a file and its own files lack.
pub type KeysInFiles = BTreeSet<String>;

/// Returns no keys if the files can't be read. Loading the config reports that.
pub fn keys_in_files(path: &Path) -> KeysInFiles {
    let mut keys = KeysInFiles::new();
    let root = ConfigFiles::open(path)
        .ok()
        .and_then(|mut files| files.merged().ok());
    if let Some(Tree::Table(sections)) = root.map(|root| root.tree) {
        for section in &sections {
            let name = stored_section_name(&section.key);
            if matches!(section.node.tree, Tree::Array(_)) {
                keys.insert(name.to_owned());
            }
            add_keys_below(name, &section.node, &mut keys);
        }
    }
    keys
}

fn add_keys_below(path: &str, node: &Node, keys: &mut KeysInFiles) {
    match &node.tree {
        Tree::Table(entries) => {
            for entry in entries {
                let key = format!("{path}.{}", entry.key);
                add_keys_below(&key, &entry.node, keys);
                keys.insert(key);
            }
        }
        Tree::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                add_keys_below(&format!("{path}.{index}"), item, keys);
            }
        }
        _ => {}
    }
}

/// Returns the TOML text `config` without `keys`.
pub fn without_keys<'a>(config: &str, keys: impl Iterator<Item = &'a String>) -> String {
    let mut root = Value::Table(config.parse().unwrap_or_default());
    for key in keys {
        let mut parts: Vec<&str> = key.split('.').collect();
        let name = parts.pop().unwrap_or_default();
        let parent = parts
            .into_iter()
            .try_fold(&mut root, |value, part| match value {
                Value::Array(items) => items.get_mut(part.parse::<usize>().ok()?),
                value => value.get_mut(part),
            });
        if let Some(Value::Table(table)) = parent {
            table.remove(name);
        }
    }
    root.as_table().map(Table::to_string).unwrap_or_default()
}

impl RunConfig {
    /// Returns the config as TOML, without the keys whose values follow from other keys. A fork derives
    /// them anew, so `eval.max_tokens` follows another `sampling.max_tokens`, and `algorithm.importance`
    /// another `algorithm.max_staleness`.
    pub fn to_toml_without_derived(&self) -> String {
        let mut table: Table = self.to_toml().parse().unwrap_or_default();
        let Some(expected) = resolved(&table) else {
            return self.to_toml();
        };

        let mut without = table.clone();
        if let Some(Value::Table(algorithm)) = without.get_mut("algorithm") {
            algorithm.remove("importance");
        }
        if resolved(&without).as_ref() == Some(&expected) {
            table = without;
        }

        for index in 0..derivable_sections(&mut table).len() {
            let keys: Vec<String> = derivable_sections(&mut table)[index]
                .keys()
                .cloned()
                .collect();
            for key in keys {
                let mut without = table.clone();
                derivable_sections(&mut without)[index].remove(&key);
                if resolved(&without).as_ref() == Some(&expected) {
                    table = without;
                }
            }
        }
        table.to_string()
    }
}

/// Returns `[eval]` and each `[[reward]]`.
fn derivable_sections(config: &mut Table) -> Vec<&mut Table> {
    let mut sections = Vec::new();
    for (name, value) in config.iter_mut() {
        match (name.as_str(), value) {
            ("eval", Value::Table(eval)) => sections.push(eval),
            ("reward", Value::Array(rewards)) => {
                sections.extend(rewards.iter_mut().filter_map(Value::as_table_mut));
            }
            _ => {}
        }
    }
    sections
}

fn resolved(table: &Table) -> Option<RunConfig> {
    let mut config = RunConfig::from_toml(&table.to_string()).ok()?;
    config.fill_dependent_keys();
    Some(config)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn a_fork_that_turns_on_staleness_gets_the_correction_and_a_resumed_run_keeps_its_own() {
        let parse = |text: &str, set: &str| {
            RunConfig::parse(text, "t", Path::new("/"), &[set.to_owned()], |_, _| ()).unwrap()
        };
        let text = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                    reward = [{kind = 'numeric'}]\n";
        let importance = |stored: &str, set| parse(stored, set).algorithm.importance().as_str();
        let stale = "algorithm.max_staleness=4";

        let parent = parse(text, "algorithm.max_staleness=0");
        assert_eq!(importance(text, stale), "token");
        assert_eq!(
            importance(&parent.to_toml_without_derived(), stale),
            "token"
        );
        assert_eq!(importance(&parent.to_toml(), stale), "none");

        let uncorrected = parse(&format!("{text}algorithm.importance = 'none'"), stale);
        let inherited = uncorrected.to_toml_without_derived();
        assert_eq!(importance(&inherited, "algorithm.max_staleness=2"), "none");
    }

    #[test]
    fn derived_keys_follow_a_new_token_limit_and_chosen_ones_stay() {
        let with_new_limit = |sets: &[&str]| {
            let text = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                        sampling.max_tokens = 100\nreward = [{kind = 'numeric'}, {kind = 'cosine'}]";
            let parse = |text: &str, sets: &[&str]| {
                let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
                RunConfig::parse(text, "t", Path::new("/"), &sets, |_, _| ()).unwrap()
            };
            let inherited = parse(text, sets).to_toml_without_derived();
            let fork = parse(&inherited, &["sampling.max_tokens=200"]);
            let length = fork
                .keys()
                .into_iter()
                .find(|key| key.key == "reward.1.max_len");
            (fork.eval_max_tokens(), length.unwrap().value)
        };
        assert_eq!(with_new_limit(&[]), (200, "200".to_owned()));
        let chosen = ["eval.max_tokens=70", "reward.1.max_len=80"];
        assert_eq!(with_new_limit(&chosen), (70, "80".to_owned()));
    }
}
