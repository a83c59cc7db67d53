//! Lists the settings that have changed between two starts of a run, or from a run to its fork.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::{Artifact, ChangeRule, KeyInfo, RunConfig, SCHEDULE_KEYS, SetKey, live::live_keys};

/// Keys of these names may hold the path of an input whose content is compared, so the path may change.
pub const FILE_KEYS: [&str; 5] = [
    "source",
    "adapter",
    "held_out_source",
    "chat_template",
    "init_from",
];

/// Returns the declaration of the key that a dotted path names or lies in, such as `reward.0.weight`
/// or `data.sources.1.limit`.
pub(crate) fn key_info(path: &str) -> Option<&'static KeyInfo> {
    let mut names = path
        .split('.')
        .filter(|name| name.parse::<usize>().is_err());
    let wanted = (names.next()?, names.next()?);
    let found = RunConfig::schema()
        .iter()
        .find(|(section, key)| (*section, key.name) == wanted);
    found.map(|(_, key)| key)
}

/// Returns `None` if the dotted path is that of a section, or of no key at all.
pub fn change_rule(path: &str) -> Option<ChangeRule> {
    key_info(path).map(|key| key.change)
}

/// The values are TOML without directories, or `unset`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingChange {
    pub key: String,
    pub was: String,
    pub is: String,
}

impl SettingChange {
    /// Lists the changes that may affect results. A file that has only moved is no change.
    pub fn between(was: &RunConfig, is: &RunConfig) -> Vec<Self> {
        let mut changes = Self::all_between(was, is);
        changes.retain(|change| change.rule().may_affect_results());

        // The other keys of a reward that was added, removed or replaced are no news.
        let replaced: Vec<String> = changes
            .iter()
            .filter_map(|change| Some(change.key.strip_suffix("kind")?.to_owned()))
            .collect();
        let is_implied = |key: &str| replaced.iter().any(|reward| key.starts_with(reward));
        changes.retain(|change| change.key.ends_with(".kind") || !is_implied(&change.key));
        changes
    }

    /// Lists the changes of the keys that a running job can change, and of those that follow from them.
    pub fn live_between(was: &RunConfig, is: &RunConfig) -> Vec<Self> {
        let live = live_keys();
        let mut changes = Self::all_between(was, is);
        changes
            .retain(|change| live.contains(&change.key) || SCHEDULE_KEYS.contains(&&*change.key));
        changes
    }

    /// Lists the changes from `recorded` to `edited` that `next` doesn't have.
    pub fn lost_edits(recorded: &RunConfig, edited: &RunConfig, next: &RunConfig) -> Vec<Self> {
        let overwritten = Self::all_between(edited, next);
        let mut edits = Self::all_between(recorded, edited);
        edits.retain(|edit| overwritten.iter().any(|change| change.key == edit.key));
        edits
    }

    fn all_between(was: &RunConfig, is: &RunConfig) -> Vec<Self> {
        let (was, is) = (values(was), values(is));
        let keys: BTreeSet<&String> = was.keys().chain(is.keys()).collect();
        let text = |value: Option<&String>| value.map_or("unset", String::as_str).to_owned();

        let mut changes = Vec::new();
        for key in keys {
            if was.get(key) != is.get(key) {
                changes.push(Self {
                    key: key.clone(),
                    was: text(was.get(key)),
                    is: text(is.get(key)),
                });
            }
        }
        changes
    }

    pub fn rule(&self) -> ChangeRule {
        change_rule(&self.key).unwrap_or(ChangeRule::DEFAULT)
    }

    /// Returns what the change invalidates for a run that now has `config`.
    pub fn invalidates(&self, config: &RunConfig) -> Vec<Artifact> {
        let mut artifacts = self.rule().invalidates.to_vec();
        if self.key.starts_with("reward.") && !config.scores_evaluations(&self.key) {
            artifacts.retain(|artifact| *artifact == Artifact::Scores);
        }
        if self.key.starts_with("reward.")
            && self.key.ends_with(".weight")
            && config.has_rival_rewards()
        {
            artifacts.push(Artifact::Evaluations);
        }
        artifacts
    }
}

impl fmt::Display for SettingChange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!("{}: was {}, is {}", self.key, self.was, self.is);
        out.write_str(&tina_base::without_passwords(&text))
    }
}

fn values(config: &RunConfig) -> BTreeMap<String, String> {
    let entry = |key: SetKey| (key.key.clone(), key.value_without_paths());
    config.keys().into_iter().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn config(sets: &[&str]) -> RunConfig {
        let text = "run.name = 't'\nmodel.source = '/a/model'\ndata.source = '/a/x.jsonl'\n\
                    reward = [{kind = 'numeric'}, {kind = 'regex', pattern = 'a'}]";
        let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
        RunConfig::parse(text, "t", Path::new("/"), &sets, |_, _| ()).unwrap()
    }

    #[test]
    fn moved_files_and_other_machines_are_no_change() {
        let moved = [
            "run.name=u",
            "data.source=/b/x.jsonl",
            "learner.device=cuda:0",
            "sft.lr=0.5",
        ];
        let changes = SettingChange::between(&config(&[]), &config(&moved));
        let texts: Vec<String> = changes.iter().map(ToString::to_string).collect();
        assert_eq!(texts, ["sft.lr: was unset, is 0.5"]);
    }

    #[test]
    fn only_what_an_evaluation_samples_or_scores_affects_it() {
        let affects = |set: &str| {
            let changed = config(&[set]);
            let changes = SettingChange::between(&config(&[]), &changed);
            assert!(!changes.is_empty(), "{set}");
            changes
                .iter()
                .any(|one| one.invalidates(&changed).contains(&Artifact::Evaluations))
        };
        for set in ["eval.max_tokens=9", "sampling.top_k=3", "reward.0.name=x"] {
            assert!(affects(set), "{set}");
        }
        for set in ["eval.every=2", "reward.0.weight=2", "reward.1.pattern=b"] {
            assert!(!affects(set), "{set}");
        }
    }
}
