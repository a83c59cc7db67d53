//! Handles config keys that have been removed from Tina, but still occur in the saved configs of
//! older runs.

use tina_config_schema::toml::{Table, Value};

/// The section and name of each config key that has been removed from Tina. These keys configured
/// the relaying of adapters between workers.
const KEYS: [(&str, &str); 2] = [("cluster", "adapter_relay"), ("cluster", "adapter_fan_out")];

/// Values of a reward's `judge` key that are no longer supported. Saved configs that contain one
/// get the default verifier instead.
const JUDGES: [&str; 3] = ["tina", "default", "evaluation"];

/// Removes retired keys and values from a stored config, so that this release can read it.
pub fn without_retired_keys(text: &str) -> String {
    let Ok(mut config) = text.parse::<Table>() else {
        return text.to_owned();
    };
    let mut changed = false;
    for (section, key) in KEYS {
        let section = config.get_mut(section).and_then(Value::as_table_mut);
        changed |= section.is_some_and(|section| section.remove(key).is_some());
    }
    let rewards = config.get_mut("reward").and_then(Value::as_array_mut);
    for reward in rewards.into_iter().flatten() {
        if let Value::Table(reward) = reward
            && let Some(Value::String(judge)) = reward.get("judge")
            && JUDGES.contains(&judge.as_str())
        {
            changed |= reward.remove("judge").is_some();
        }
    }
    if changed {
        config.to_string()
    } else {
        text.to_owned()
    }
}
