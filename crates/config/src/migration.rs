//! Updates the stored configs of older releases, so that their runs resume as they began.

mod choices;

use tina_config_schema::toml::{Table, Value};

pub(crate) use self::choices::former_defaults;
use crate::{FrozenPolicy, ResampleOn, Spelling};

/// The section and name of each config key that has been removed from Tina. These keys configured
/// the relaying of adapters between workers.
const RETIRED_KEYS: [(&str, &str); 2] =
    [("cluster", "adapter_relay"), ("cluster", "adapter_fan_out")];

/// Values of a reward's `judge` key that are no longer supported. Saved configs that contain one
/// get the default verifier instead.
const RETIRED_JUDGES: [&str; 3] = ["tina", "default", "evaluation"];

/// Makes a stored config readable by this release, and keeps its meaning.
pub fn migrate_stored(text: &str) -> String {
    let Ok(stored) = text.parse::<Table>() else {
        return text.to_owned();
    };
    let mut config = stored.clone();
    remove_retired(&mut config);
    pin_former_behaviour(&mut config);
    if config == stored {
        text.to_owned()
    } else {
        config.to_string()
    }
}

fn remove_retired(config: &mut Table) {
    for (section, key) in RETIRED_KEYS {
        if let Some(Value::Table(section)) = config.get_mut(section) {
            section.remove(key);
        }
    }
    let rewards = config.get_mut("reward").and_then(Value::as_array_mut);
    for reward in rewards.into_iter().flatten() {
        if let Value::Table(reward) = reward
            && let Some(Value::String(judge)) = reward.get("judge")
            && RETIRED_JUDGES.contains(&judge.as_str())
        {
            reward.remove("judge");
        }
    }
}

/// Adds the keys whose defaults differ from what Tina did before it had them. A stored config has
/// every key of its release, so a missing key means that the run is older.
fn pin_former_behaviour(config: &mut Table) {
    let base = || Value::from(FrozenPolicy::Base.as_str());
    if let Some(Value::Table(algorithm)) = config.get_mut("algorithm")
        && algorithm.get("kl_beta").and_then(Value::as_float) > Some(0.0)
    {
        algorithm.entry("kl_reference").or_insert_with(base);
    }
    if let Some(Value::Table(algorithm)) = config.get_mut("algorithm")
        && algorithm.get("max_resamples").and_then(Value::as_integer) > Some(0)
    {
        let sum = ResampleOn::Reward.as_str();
        algorithm.entry("resample_on").or_insert(sum.into());
    }
    if let Some(Value::Table(data)) = config.get_mut("data")
        && data.contains_key("pass_rate")
    {
        data.entry("pass_rate_policy").or_insert_with(base);
    }
    if let Some(Value::Table(sft)) = config.get_mut(Spelling::Stored.section("sft")) {
        sft.entry("all_turns").or_insert(false.into());
        sft.entry("ramp_steps").or_insert(0.into());
        if sft.get("steps").and_then(Value::as_integer) > Some(0) {
            sft.entry("evaluate").or_insert(false.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{FrozenPolicy, RunConfig};

    #[test]
    fn runs_of_older_releases_keep_the_base_model_as_their_reference() {
        let policies = |algorithm: &str, data: &str| {
            let text = format!(
                "[run]\nname = 'r'\n[model]\nsource = 'hf:a/b'\n[algorithm]\nkl_beta = 0.04\n{algorithm}\n\
                 [data]\npass_rate = [0.1, 0.9]\n{data}\n"
            );
            let config = RunConfig::from_toml(&text).unwrap();
            [config.algorithm.kl_reference, config.data.pass_rate_policy]
        };
        assert_eq!(policies("", ""), [FrozenPolicy::Base; 2]);
        assert_eq!(
            policies("kl_reference = 'initial'", "pass_rate_policy = 'initial'"),
            [FrozenPolicy::Initial; 2]
        );
    }
}
