//! Upgrades stored configs and fingerprints, so that their runs resume as they began.

use std::path::Path;

use tina_config::{FrozenPolicy, ResampleOn, value_at};
use tina_model_files::YarnFrom;
use toml::{Table, Value};

use super::{
    names::{rename_keys, rename_path, tables_of},
    settings, test_script,
};
use crate::{
    folder::JOURNAL_FILE,
    journal::{JournalReader, UNSET},
    open::owning_run,
};

/// Every release up to 5abd0f2f has stored this key in each config.
const RANK_TRANSPORT: &str = "learner.rank_transport";

const CONTEXT_LENGTH: &str = "model.context_length";

/// YaRN started from this length before a key said so.
pub(super) const UNRECORDED_YARN_FROM: YarnFrom = YarnFrom::MaxPositionEmbeddings;

/// The section and name of each config key that has been removed from Tina.
const RETIRED_KEYS: [[&str; 2]; 3] = [
    ["cluster", "adapter_relay"],
    ["cluster", "adapter_fan_out"],
    ["learner", "rank_transport"],
];

/// A reward that names one of these gets the default verifier instead.
const RETIRED_VERIFIERS: [&str; 3] = ["tina", "default", "evaluation"];

/// Every release has stored all of these sections.
const STORED_SECTIONS: &str =
    "run model lora data sampling algorithm learner rollout eval cluster cost";

/// Upgrades a config that a user has named, if a run has stored it. Outside a run's folder that is a copy,
/// which differs from a handwritten config in being complete.
pub(crate) fn file(path: &Path, text: &str) -> Option<String> {
    let config: Table = text.parse().ok()?;
    let folder = path.with_file_name(".");
    let is_complete = value_at(&config, RANK_TRANSPORT).is_some()
        && STORED_SECTIONS
            .split(' ')
            .all(|name| config.contains_key(name));
    if !is_complete && owning_run(path).is_none() {
        // That script would run the model's code without a sandbox, whoever has written the config.
        let mut safe = config.clone();
        test_script::replace_rewards(&mut safe, &folder);
        return (safe != config).then(|| safe.to_string());
    }
    // A context that the user has added to the file gets today's scaling.
    if value_at(&config, CONTEXT_LENGTH).is_some() && had_context(&folder) == Some(false) {
        return self::text(text, &folder);
    }
    whole(text, &folder)
}

/// Returns `None` if the run has no readable journal.
fn had_context(run_dir: &Path) -> Option<bool> {
    let journal = JournalReader::open(&run_dir.join(JOURNAL_FILE)).ok()??;
    let latest = settings::stages(&journal, run_dir).ok()?.pop()?;
    Some(value_at(&latest.config.parse().ok()?, CONTEXT_LENGTH).is_some())
}

/// Upgrades a config in which the run in `run_dir` has filled in all derived keys. Returns `None` if it is
/// up to date.
pub(crate) fn whole(text: &str, run_dir: &Path) -> Option<String> {
    let stored: Table = text.parse().ok()?;
    let mut config = table(stored.clone(), run_dir).unwrap_or_else(|| stored.clone());
    if let Some(Value::Table(model)) = config.get_mut("model")
        && model.contains_key("context_length")
    {
        let former = UNRECORDED_YARN_FROM.as_str();
        model.entry("yarn_from").or_insert(former.into());
    }
    (config != stored).then(|| config.to_string())
}

/// Upgrades the given keys or the fingerprint of the run in `run_dir`. Returns `None` if it is up to date.
pub(crate) fn text(text: &str, run_dir: &Path) -> Option<String> {
    Some(table(text.parse().ok()?, run_dir)?.to_string())
}

fn table(mut config: Table, run_dir: &Path) -> Option<Table> {
    let had_former_names = rename_keys(&mut config);
    if !had_former_names && value_at(&config, RANK_TRANSPORT).is_none() {
        return None;
    }

    remove_retired(&mut config);
    pin_resampling(&mut config);
    // The `config.toml` of 5abd0f2f has today's names and these keys, unless the user has deleted one.
    if had_former_names {
        pin_former_behaviour(&mut config);
    }
    test_script::replace_rewards(&mut config, run_dir);
    update_unset_keys(&mut config);
    Some(config)
}

fn remove_retired(config: &mut Table) {
    for [section, key] in RETIRED_KEYS {
        for table in tables_of(config, section) {
            table.remove(key);
        }
    }
    for reward in tables_of(config, "reward") {
        if let Some(Value::String(verifier)) = reward.get("verifier")
            && RETIRED_VERIFIERS.contains(&verifier.as_str())
        {
            reward.remove("verifier");
        }
    }
}

/// Releases up to 5abd0f2f resampled the groups whose total rewards were equal.
fn pin_resampling(config: &mut Table) {
    if let Some(Value::Table(algorithm)) = config.get_mut("algorithm")
        && algorithm.get("max_resamples").and_then(Value::as_integer) > Some(0)
    {
        let sum = ResampleOn::Reward.as_str();
        algorithm.entry("resample_on").or_insert(sum.into());
    }
}

/// Adds the keys whose defaults differ from what Tina did before it had them. A stored config has
/// every key of its release, so a missing key means that the run is older.
pub(super) fn pin_former_behaviour(config: &mut Table) {
    let base = || Value::from(FrozenPolicy::Base.as_str());
    if let Some(Value::Table(algorithm)) = config.get_mut("algorithm")
        && algorithm.get("kl_beta").and_then(Value::as_float) > Some(0.0)
    {
        algorithm.entry("kl_reference").or_insert_with(base);
    }
    if let Some(Value::Table(data)) = config.get_mut("data")
        && data.contains_key("pass_rate")
    {
        data.entry("pass_rate_policy").or_insert_with(base);
    }
    if let Some(Value::Table(sft)) = config.get_mut("sft") {
        sft.entry("all_turns").or_insert(false.into());
        sft.entry("warmup_steps").or_insert(0.into());
        if sft.get("steps").and_then(Value::as_integer) > Some(0) {
            sft.entry("evaluate").or_insert(false.into());
        }
    }
}

/// A fingerprint lists the keys that have no value.
fn update_unset_keys(fingerprint: &mut Table) {
    let Some(Value::Array(stored)) = fingerprint.get(UNSET) else {
        return;
    };
    let mut keys = Vec::from_iter(stored.iter().filter_map(Value::as_str).map(rename_path));
    keys.retain(|key| value_at(fingerprint, key).is_none());
    fingerprint.insert(UNSET.to_owned(), keys.into());
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tina_config::RunConfig;

    use super::*;
    use crate::open::{config_path, parse_stored_config};

    const STORED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/stored");

    fn parse(keys: &str) -> RunConfig {
        let text = format!("run.name = 'r'\nmodel.source = 'hf:a/b'\n{keys}");
        parse_stored_config(&text, Path::new("/")).unwrap()
    }

    #[test]
    fn every_former_name_keeps_its_value() {
        let stored = parse(
            "cluster.page_port = 9\ndata.form_field = 'f'\neval.problems = 7\n\
             warmup = {ramp_steps = 2, all_turns = true}\n\
             reward = [{kind = 'accuracy', judge = 'boxed', not_judged = 'zero'}]",
        );
        let today = parse(
            "cluster.dashboard_port = 9\ndata.constraint_field = 'f'\neval.examples = 7\n\
             sft = {warmup_steps = 2, all_turns = true}\n\
             reward = [{kind = 'accuracy', verifier = 'boxed', unscored = 'zero'}]",
        );
        assert_eq!(stored, today);
    }

    #[test]
    fn only_a_config_of_an_earlier_release_keeps_the_former_defaults() {
        let keys =
            "algorithm.kl_beta = 0.04\nalgorithm.max_resamples = 2\ndata.pass_rate = [0.1, 0.9]\n";
        let policies =
            |config: &RunConfig| [config.algorithm.kl_reference, config.data.pass_rate_policy];

        let stored = format!("{keys}learner.rank_transport = 'grpc'\ncluster.page_port = 0\n");
        assert_eq!(policies(&parse(&stored)), [FrozenPolicy::Base; 2]);
        assert_eq!(parse(&stored).algorithm.resample_on, ResampleOn::Reward);

        let chosen = "algorithm.kl_reference = 'initial'\ndata.pass_rate_policy = 'initial'";
        assert_eq!(
            policies(&parse(&(stored + chosen))),
            [FrozenPolicy::Initial; 2]
        );

        let edited = parse(&format!(
            "{keys}learner.rank_transport = 'grpc'\nsft.steps = 2"
        ));
        assert_eq!(policies(&edited), [FrozenPolicy::Initial; 2]);
        assert_eq!(edited.sft, parse("sft.steps = 2").sft);
        assert_eq!(edited.algorithm.resample_on, ResampleOn::Reward);

        assert_eq!(policies(&parse(keys)), [FrozenPolicy::Initial; 2]);
        assert_eq!(parse(keys).algorithm.resample_on, ResampleOn::Accuracy);
    }

    #[test]
    fn a_stored_context_keeps_its_scaling() {
        let yarn_from = |keys: &str| parse(keys).model.yarn_from;
        let length = "model.context_length = 65536\n";
        assert_eq!(yarn_from(length), Some(YarnFrom::MaxPositionEmbeddings));
        let stated = format!("{length}model.yarn_from = 'native'");
        assert_eq!(yarn_from(&stated), Some(YarnFrom::Native));
        assert_eq!(yarn_from(""), None);
    }

    #[test]
    fn a_fingerprint_lists_its_unset_keys_under_todays_names() {
        let stored = "unset = ['data.form_field', 'reward.0.judge', 'warmup.lr']\nwarmup.steps = 0";
        let upgraded = table(stored.parse().unwrap(), Path::new("/")).unwrap();
        let expected = vec!["data.constraint_field", "reward.0.verifier", "sft.lr"];
        assert_eq!(upgraded[UNSET], expected.into());
    }

    #[test]
    fn a_stored_config_may_be_copied_or_extended_but_a_handwritten_one_needs_todays_names() {
        let folder = tempfile::tempdir().unwrap();
        let locate = |text: &str| {
            let path = folder.path().join("mine.toml");
            fs::write(&path, text).unwrap();
            let config = RunConfig::locate(config_path(&path), &[]);
            config.map_err(|error| error.to_string())
        };

        let stored = format!("{STORED}/1c886022/runs/ended/config.toml");
        let copy = fs::read_to_string(&stored).unwrap();
        let copy = copy.replace("page_port = 7460", "page_port = 9");
        assert_eq!(locate(&copy).unwrap().cluster.dashboard_port, 9);
        assert_eq!(
            locate(&format!("extends = {stored:?}")).unwrap().run.name,
            "ended"
        );

        let error = locate(&format!("extends = {stored:?}\ncluster.page_port = 9")).unwrap_err();
        assert!(
            error.contains("mine.toml:2:9: cluster.page_port: unknown key"),
            "{error}"
        );

        // The upgraded text has other lines than the file, so the error names none.
        let error = locate(&copy.replace("page_port = 9", "page_port = -1")).unwrap_err();
        assert!(
            error.contains("mine.toml: cluster.dashboard_port: "),
            "{error}"
        );
    }
}
