//! Finds the settings in which several runs differ.

use std::collections::{BTreeMap, BTreeSet};

use super::{RunConfig, SetKey, public::public_toml};

/// These keys and sections say where a run computes and is stored, and not what it learns.
const PLACEMENT: [&str; 7] = [
    "run.name",
    "run.dir",
    "run.store",
    "learner.device",
    "rollout.",
    "cluster.",
    "sweep.",
];

/// Returns for each config its values of the keys that aren't equal in all of them. The values are
/// the public ones, as TOML, and a key that a config doesn't set has the value `unset`.
pub fn differing_settings(configs: &[&RunConfig]) -> Vec<BTreeMap<String, String>> {
    let keys_of = |config: &&RunConfig| -> BTreeMap<String, SetKey> {
        let keys = config.keys().into_iter();
        let keys = keys.filter(|key| !PLACEMENT.iter().any(|start| key.key.starts_with(start)));
        keys.map(|key| (key.key.clone(), key)).collect()
    };
    let all: Vec<BTreeMap<String, SetKey>> = configs.iter().map(keys_of).collect();
    let names: BTreeSet<&String> = all.iter().flat_map(BTreeMap::keys).collect();
    let mut settings = vec![BTreeMap::new(); configs.len()];
    for name in names {
        let keys: Vec<Option<&SetKey>> = all.iter().map(|keys| keys.get(name)).collect();
        let values: BTreeSet<_> = keys.iter().map(|key| key.map(|key| &key.value)).collect();
        if values.len() == 1 {
            continue;
        }
        let public = |key: &SetKey| public_toml(&key.key, &key.value);
        let shown: BTreeSet<_> = keys.iter().map(|key| key.map(public)).collect();
        for (own, key) in settings.iter_mut().zip(keys) {
            let value = match key {
                None => "unset".to_owned(),
                Some(key) if shown.len() == values.len() => public(key),
                // Values that differ only in what is omitted must not look like one setting.
                Some(key) => {
                    let place = values.iter().position(|value| *value == Some(&key.value));
                    format!("{} ({})", public(key), place.unwrap_or(0) + 1)
                }
            };
            own.insert(name.clone(), value);
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn only_what_changes_the_result_is_listed() {
        let config = |sets: &[&str]| {
            let text = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = '/a/x.jsonl'\n\
                        reward = [{kind = 'numeric'}]";
            let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
            RunConfig::parse(text, "t", Path::new("/"), &sets, |_, _| ()).unwrap()
        };
        let first = config(&["run.name=u", "learner.device=cuda:1", "sft.lr=0.5"]);
        let second = config(&["data.source=/b/x.jsonl"]);
        let found = differing_settings(&[&first, &second]);
        let listed = |at: usize| format!("{:?}", found[at]).replace(['"', '\\'], "");
        assert_eq!(listed(0), "{data.source: x.jsonl (1), sft.lr: 0.5}");
        assert_eq!(listed(1), "{data.source: x.jsonl (2), sft.lr: unset}");
    }

    #[test]
    fn texts_in_kwargs_are_told_apart_but_not_shown() {
        let config = |key: &str| {
            let text = format!(
                "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = '/a/x.jsonl'\n\
                 reward = [{{kind = 'python', path = '/r.py', function = 'f', kwargs = {{key = '{key}'}}}}]"
            );
            RunConfig::parse(&text, "t", Path::new("/"), &[], |_, _| ()).unwrap()
        };
        let found = differing_settings(&[&config("s3cret-a"), &config("s3cret-b")]);
        assert_eq!(found[0]["reward.0.kwargs"], r#"{ key = "(omitted)" } (1)"#);
        assert_eq!(found[1]["reward.0.kwargs"], r#"{ key = "(omitted)" } (2)"#);
    }
}
