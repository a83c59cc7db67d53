//! The documentation of every key, made from its declaration.

use std::{fmt::Write as _, sync::LazyLock};

use tina_config_schema::{KeyInfo, Reload, SectionInfo};
use tina_reward::Reward;

use super::{Importance, RunConfig, changes::key_info, foreign, placement::DEFAULT_SLOTS};

impl RunConfig {
    /// Returns the Markdown documentation of every config section and key, with its type, default,
    /// unit, range and description. The text makes up most of `docs/keys.md`, and `tina check
    /// --keys` prints it.
    pub fn reference() -> String {
        let mut text = String::new();
        for (name, info) in Self::sections() {
            if name != "reward" {
                describe(&mut text, &format!("## `[{name}]`"), &info);
                continue;
            }
            describe(&mut text, "## `[[reward]]`", &info);
            for (kind, info) in Reward::kinds() {
                describe(&mut text, &format!("### `kind = \"{kind}\"`"), &info);
            }
        }
        text
    }

    /// Returns every key with its section. A key of `reward` occurs once for each kind that declares it.
    pub fn schema() -> &'static [(&'static str, KeyInfo)] {
        static SCHEMA: LazyLock<Vec<(&str, KeyInfo)>> = LazyLock::new(|| {
            let kinds = Reward::kinds().map(|(_, info)| ("reward", info));
            let sections = RunConfig::sections().into_iter().chain(kinds);
            sections
                .flat_map(|(section, info)| info.keys.into_iter().map(move |key| (section, key)))
                .collect()
        });
        &SCHEMA
    }

    /// Returns `key = value` for every config key whose change forces the processes in `role` (the
    /// learner or the workers) to reload their model.
    pub fn loaded_with(&self, role: Reload) -> Vec<String> {
        let reloads = |section: &str, name: &str| {
            key_info(&format!("{section}.{name}"))
                .is_some_and(|key| [role, Reload::Both].contains(&key.reload))
        };
        let mut found = Vec::new();
        for (section, entries) in self.tables() {
            let entries = entries.into_iter().filter(|(key, _)| reloads(section, key));
            found.extend(entries.map(|(key, value)| format!("{section}.{key} = {value}")));
        }
        found
    }

    /// Returns the keys that a name without a section may mean, in Tina or in another trainer.
    pub fn keys_named(name: &str) -> Vec<String> {
        if let Some(key) = foreign::equivalent_key(name) {
            return vec![key.replace("reward.", "reward.0.")];
        }

        let mut keys = Vec::new();
        for (section, key) in Self::schema() {
            let is_source_of_section = *section == name && key.name == "source";
            if is_source_of_section || key.name == name && *section != "reward" {
                keys.push(format!("{section}.{}", key.name));
            }
        }
        keys
    }

    /// Lists the keys whose name or description contains this text, ignoring case, each with its
    /// default and description.
    pub fn find_keys(wanted: &str) -> String {
        let kinds = Reward::kinds().map(|(kind, info)| (format!("reward ({kind})"), info));
        let sections = Self::sections()
            .into_iter()
            .map(|(name, info)| (name.to_owned(), info));
        let wanted = wanted.to_lowercase();
        let mut text = String::new();
        for (section, info) in sections.chain(kinds) {
            for key in info.keys {
                let name = format!("{section}.{}", key.name);
                let searched = format!("{name} {}", key.doc).to_lowercase();
                if searched.contains(&wanted) {
                    let default = key
                        .default
                        .map_or(String::new(), |value| format!(" = {value}"));
                    let _ = writeln!(text, "{name}{default}\n    {}", key.doc);
                }
            }
        }
        text
    }
}

/// A key that is set in a config.
#[derive(Clone, Debug, PartialEq)]
pub struct SetKey {
    /// The dotted path, such as `run.steps` or `reward.0.weight`.
    pub key: String,
    /// The value, as TOML.
    pub value: String,
    /// The default as TOML, or `None` if the key is required or unset by default.
    pub default: Option<String>,
    /// Whether the value differs from that in a minimal config.
    pub changed: bool,
}

impl SetKey {
    /// Returns the value with absolute paths shortened to file names, so that it doesn't reveal the
    /// layout of the user's directories.
    pub fn value_without_paths(&self) -> String {
        without_paths(&self.value)
    }
}

/// Shortens the quoted absolute paths in a text to their file names.
pub fn without_paths(text: &str) -> String {
    let parts = text.split('"').map(|part| match part.rsplit_once('/') {
        Some((_, name)) if part.starts_with('/') => name,
        _ => part,
    });
    parts.collect::<Vec<_>>().join("\"")
}

/// Keys that are derived from other keys when they are unset.
const FOLLOWING: [&str; 6] = [
    "learner.schedule_steps",
    "learner.warmup_steps",
    "eval.examples",
    "eval.max_tokens",
    "eval.top_p",
    "eval.reward",
];

/// Returns, as TOML, the default of a key that has another one in pipelined training, or with a trained adapter.
fn usual_default(key: &str) -> Option<String> {
    match key {
        "algorithm.importance" => Some(format!("{:?}", Importance::None.as_str())),
        "sft.warmup_steps" => Some("0".to_owned()),
        "rollout.slots" => Some(DEFAULT_SLOTS.to_string()),
        _ => None,
    }
}

impl RunConfig {
    /// Returns every key that is set, section by section, with the rewards last.
    pub fn keys(&self) -> Vec<SetKey> {
        let rewards = self.reward.iter().enumerate().map(|(at, reward)| {
            let kinds = Reward::kinds().filter(|(kind, _)| *kind == reward.kind.as_str());
            let keys = kinds.flat_map(|(_, info)| info.keys);
            let keys = Reward::section_info()
                .keys
                .into_iter()
                .chain(keys)
                .collect();
            (format!("reward.{at}"), reward.entries(), keys)
        });
        let sections = Self::sections();
        let tables = self.tables().into_iter().map(|(name, entries)| {
            let info = sections.iter().find(|(section, _)| *section == name);
            let keys = info.map_or_else(Vec::new, |(_, info)| info.keys.clone());
            (name.to_owned(), entries, keys)
        });
        // A worker's table that repeats `rollout.slots` is no change.
        let slots = format!(", slots = {}", self.slots());
        let mut all = Vec::new();
        for (section, entries, known) in tables.chain(rewards) {
            for (name, value) in entries {
                let (key, value) = (format!("{section}.{name}"), value.to_string());
                let default = known.iter().find(|info| info.name == name);
                let default = default.and_then(|info| info.default.clone());
                let default = default.or_else(|| usual_default(&key));
                let follows =
                    FOLLOWING.contains(&&*key) || (section.starts_with("reward") && name == "name");
                all.push(SetKey {
                    changed: default.as_ref() != Some(&value.replace(&slots, "")) && !follows,
                    key,
                    value,
                    default,
                });
            }
        }
        all
    }
}

fn describe(text: &mut String, header: &str, info: &SectionInfo) {
    let _ = writeln!(text, "{header}\n\n{}\n", info.doc);
    if info.keys.is_empty() {
        return;
    }
    text.push_str(
        "| Key | Type | Default | Unit | Range | Description |\n|---|---|---|---|---|---|\n",
    );
    for key in &info.keys {
        let default = match &key.default {
            Some(default) => format!("`{default}`"),
            None if key.required => "required".to_owned(),
            None => "unset".to_owned(),
        };
        // A key's own range replaces that of its type, which would contradict it.
        let kind = match key.kind.strip_suffix(", 0 or more") {
            Some(bare) if !key.range.is_empty() => bare,
            _ => &key.kind,
        };
        let cells =
            [kind, &default, key.unit, &key.range, &key.doc].map(|cell| cell.replace('|', "\\|"));
        let _ = writeln!(text, "| `{}` | {} |", key.name, cells.join(" | "));
    }
    text.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_keys_are_listed_with_their_defaults() {
        let text = "[run]\nname = \"r\"\nsteps = 7\n[model]\nsource = \"hf:a/b\"\n[data]\n\
                    source = \"hf:a/c\"\n[[reward]]\nkind = \"numeric\"\nweight = 2.0\n";
        let config = RunConfig::parse(text, "c", std::path::Path::new("/"), &[], |_, _| {});
        let keys = config.expect("a config").keys();
        let changed = keys.iter().filter(|key| key.changed);
        let changed: Vec<&str> = changed.map(|key| &*key.key).collect();
        assert_eq!(
            changed,
            [
                "run.name",
                "run.steps",
                "model.source",
                "data.source",
                "reward.0.kind",
                "reward.0.weight"
            ]
        );
        let steps = keys.iter().find(|key| key.key == "run.steps");
        assert_eq!(steps.and_then(|key| key.default.as_deref()), Some("100"));
    }

    /// Checks the list of config keys that may be changed when resuming a run. Removing a key from
    /// the list would prevent runs that changed it from resuming.
    #[test]
    fn the_keys_that_may_change_on_resume_are_fixed() {
        let expected = "algorithm.importance algorithm.max_staleness data.epochs environment.model_names environment.pass_env eval.after eval.before eval.every eval.examples eval.max_tokens eval.patience \
            eval.samples eval.suite_dir eval.suite_prompt eval.suites eval.temperature eval.top_p learner.checkpoint_every learner.device \
            learner.full_entropy learner.keep_checkpoints learner.max_logprob_mismatch learner.memory_mb learner.micro_batch_tokens learner.rank_devices learner.rank_timeout_s learner.ranks \
            learner.ranks_listen learner.schedule_steps learner.warmup_steps model.backend reward.input_price \
            reward.interpreter reward.key_env reward.memory_mb reward.output_price reward.sandbox reward.slots reward.start_timeout_s reward.timeout_s reward.url run.dir run.keep_every \
            run.keep_last run.max_hours run.max_reward_outage_s run.max_steps_without_signal run.name run.steps run.store run.threads run.trackers \
            sft.evaluate sweep.halving sweep.vary teacher.key_env teacher.url";
        let mut found = std::collections::BTreeSet::new();
        for (section, key) in RunConfig::schema() {
            let path = format!("{section}.{}", key.name);
            // Rules are looked up by name, so the kinds of reward must agree.
            assert_eq!(crate::change_rule(&path), Some(key.change), "{path}");
            if ["rollout", "cluster", "cost"].contains(section) {
                assert!(key.change.is_resumable(), "{path}");
            } else if key.change.is_resumable() {
                found.insert(path);
            }
        }
        assert_eq!(Vec::from_iter(found).join(" "), expected);
    }

    #[test]
    fn each_role_loads_anew_for_its_own_keys() {
        let usual = RunConfig::from_toml("[run]\nname = 't'\n[model]\nsource = 'hf:a/b'\n[data]\nsource = 'arithmetic:addmix'\n[[reward]]\nkind = 'numeric'").unwrap();
        let reloads = |change: fn(&mut RunConfig)| {
            let mut other = usual.clone();
            change(&mut other);
            [Reload::Learner, Reload::Workers]
                .map(|role| usual.loaded_with(role) != other.loaded_with(role))
        };
        assert_eq!(reloads(|config| config.run.seed += 1), [true, true]);
        assert_eq!(reloads(|config| config.lora.rank += 1), [true, true]);
        assert_eq!(reloads(|config| config.sft.steps += 1), [true, false]);
        assert_eq!(
            reloads(|config| config.sampling.max_tokens = Some(9)),
            [true, false]
        );
        assert_eq!(
            reloads(|config| config.algorithm.max_staleness = 1),
            [false, true]
        );
        assert_eq!(
            reloads(|config| config.algorithm.prompts_per_step += 1),
            [false, false]
        );
        assert_eq!(reloads(|config| config.run.steps += 1), [false, false]);
    }

    fn page(name: &str) -> String {
        std::fs::read_to_string(format!(
            "{}/../../../docs/{name}",
            env!("CARGO_MANIFEST_DIR")
        ))
        .expect(name)
    }

    #[test]
    fn the_documentation_has_every_key_as_it_is() {
        assert!(
            page("keys.md").ends_with(&RunConfig::reference()),
            "docs/keys.md does not say what the config does; replace all from `## [run]` on by what `tina check --keys` prints"
        );
    }

    #[test]
    fn keys_are_found_by_the_usual_terms() {
        for (term, key) in [
            ("sft", "sft.steps"),
            ("constrained", "sampling.regex"),
            ("tool call", "sampling.tool_schemas"),
            ("function calling", "data.tools"),
            ("early stopping", "eval.patience"),
            ("gradient accumulation", "learner.micro_batch_tokens"),
        ] {
            let found = RunConfig::find_keys(term);
            assert!(
                found.lines().any(|line| line.starts_with(key)),
                "{term}: {found}"
            );
        }
    }

    #[test]
    fn the_keys_that_people_change_exist_and_are_found() {
        let page = page("configuration.md");
        let table = page
            .lines()
            .skip_while(|line| !line.starts_with("| I want to"))
            .take_while(|line| !line.is_empty());
        let keys: Vec<&str> = table
            .flat_map(|line| line.split('`').skip(1).step_by(2))
            .collect();
        assert!(keys.len() >= 19, "{keys:?}");
        for key in keys {
            assert!(
                RunConfig::find_keys(&key.to_uppercase())
                    .lines()
                    .any(|line| line.split(' ').next() == Some(key)),
                "{key}"
            );
        }
    }
}
