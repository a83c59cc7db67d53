//! Lists the settings that have changed between two starts of a run, or from a run to its fork.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::{RunConfig, SetKey, with_documented_section};

/// These keys and sections only say where a run computes and how it is stored and monitored.
const OPERATIONAL: [&str; 21] = [
    "run.name",
    "run.dir",
    "run.store",
    "run.keep_",
    "run.max_hours",
    "run.max_reward_outage_s",
    "run.trackers",
    "model.backend",
    "teacher.url",
    "teacher.key_env",
    "learner.device",
    "learner.memory_mb",
    "learner.checkpoint_every",
    "learner.keep_checkpoints",
    "learner.ranks",
    "learner.rank_",
    "learner.full_entropy",
    "rollout.",
    "cluster.",
    "cost.",
    "sweep.",
];

/// The adapter, the optimiser state or the selection of examples depends on these keys, so a fork must
/// keep them. The base model is compared by its weights instead.
const FIXED_IN_FORKS: [&str; 8] = [
    "model.dtype",
    "lora.rank",
    "lora.alpha",
    "lora.rslora",
    "lora.target_modules",
    "lora.init_from",
    "learner.optimizer",
    "data.pass_rate_policy",
];

/// These keys decide the completions of an evaluation and how they are scored.
const OF_EVALUATIONS: [&str; 15] = [
    "eval.problems",
    "eval.samples",
    "eval.temperature",
    "eval.top_p",
    "eval.max_tokens",
    "eval.reward",
    "sampling.top_k",
    "sampling.min_p",
    "sampling.stop",
    "sampling.choices",
    "sampling.regex",
    "sampling.schema",
    "sampling.tool_schemas",
    "data.require_reasoning",
    "environment.",
];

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
        let (was, is) = (values(was), values(is));
        let keys: BTreeSet<&String> = was.keys().chain(is.keys()).collect();
        let text = |value: Option<&String>| value.map_or("unset", String::as_str).to_owned();

        let mut changes = Vec::new();
        for key in keys {
            if was.get(key) != is.get(key) && !starts_with_any(key, &OPERATIONAL) {
                changes.push(Self {
                    key: key.clone(),
                    was: text(was.get(key)),
                    is: text(is.get(key)),
                });
            }
        }

        // The other keys of a reward that was added, removed or replaced are no news.
        let replaced: Vec<String> = changes
            .iter()
            .filter_map(|change| Some(change.key.strip_suffix("kind")?.to_owned()))
            .collect();
        let is_implied = |key: &str| replaced.iter().any(|reward| key.starts_with(reward));
        changes.retain(|change| change.key.ends_with(".kind") || !is_implied(&change.key));
        changes
    }

    /// Whether a fork may give `key` another value than its parent had.
    pub fn is_allowed_in_forks(key: &str) -> bool {
        !FIXED_IN_FORKS.contains(&key)
    }

    /// Whether the evaluations of `config` can't be compared with those from before the change.
    pub fn affects_evaluations(&self, config: &RunConfig) -> bool {
        let eval_reward = format!("reward.{}.", config.eval_reward());
        let reward_key = self.key.strip_prefix(&eval_reward);
        starts_with_any(&self.key, &OF_EVALUATIONS) || reward_key.is_some_and(|key| key != "weight")
    }
}

impl fmt::Display for SettingChange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: was {}, is {}", self.key, self.was, self.is)
    }
}

fn values(config: &RunConfig) -> BTreeMap<String, String> {
    let entry = |key: SetKey| (with_documented_section(&key.key), key.value_without_paths());
    config.keys().into_iter().map(entry).collect()
}

fn starts_with_any(key: &str, starts: &[&str]) -> bool {
    starts.iter().any(|start| key.starts_with(start))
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
            changes.iter().any(|one| one.affects_evaluations(&changed))
        };
        for set in ["eval.max_tokens=9", "sampling.top_k=3", "reward.0.name=x"] {
            assert!(affects(set), "{set}");
        }
        for set in ["eval.every=2", "reward.0.weight=2", "reward.1.pattern=b"] {
            assert!(!affects(set), "{set}");
        }
    }
}
