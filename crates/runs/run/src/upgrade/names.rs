//! The config keys that have been renamed. Journals up to 5abd0f2f have the former names, and so has a
//! run's `config.toml` up to 0.3.0.

use toml::{Table, Value};

const FORMER_SFT: &str = "warmup";
const SFT: &str = "sft";

/// Each row has a section, the former name of a key in it, and today's name.
const RENAMED_KEYS: [[&str; 3]; 6] = [
    ["cluster", "page_port", "dashboard_port"],
    ["data", "form_field", "constraint_field"],
    ["eval", "problems", "examples"],
    ["reward", "judge", "verifier"],
    ["reward", "not_judged", "unscored"],
    [SFT, "ramp_steps", "warmup_steps"],
];

/// Returns today's spelling of a dotted path: `warmup.ramp_steps` becomes `sft.warmup_steps`. Names below
/// a key, such as those in a reward's `kwargs`, are the user's own.
pub(super) fn rename_path(path: &str) -> String {
    let mut names: Vec<&str> = path.split('.').collect();
    if names[0] == FORMER_SFT {
        names[0] = SFT;
    }

    let own_section = names[0];
    let is_name = |name: &&mut &str| name.parse::<usize>().is_err();
    if let Some(key) = names[1..].iter_mut().find(is_name) {
        for [section, former, name] in RENAMED_KEYS {
            if section == own_section && former == *key {
                *key = name;
            }
        }
    }
    names.join(".")
}

/// Gives a config or a fingerprint today's names, and returns whether it had others.
pub(super) fn rename_keys(config: &mut Table) -> bool {
    let mut has_changed = rename(config, FORMER_SFT, SFT);
    for [section, former, name] in RENAMED_KEYS {
        for table in tables_of(config, section) {
            has_changed |= rename(table, former, name);
        }
    }
    has_changed
}

/// Returns the text whose hash names the folder of the results with this fingerprint. It stays the same when
/// a key is renamed, so that stored evaluations and pass rates are still found.
pub fn cache_key(fingerprint: &str) -> String {
    let Ok(mut config) = fingerprint.parse::<Table>() else {
        return fingerprint.to_owned();
    };
    for [section, former, name] in RENAMED_KEYS {
        for table in tables_of(&mut config, section) {
            rename(table, name, former);
        }
    }
    config.to_string()
}

/// Returns a section's table, or that of each reward. An evaluation's fingerprint calls those `rewards`.
pub(super) fn tables_of<'a>(config: &'a mut Table, section: &str) -> Vec<&'a mut Table> {
    let is_of_evaluation = section == "reward" && config.contains_key("rewards");
    match config.get_mut(if is_of_evaluation { "rewards" } else { section }) {
        Some(Value::Table(table)) => vec![table],
        Some(Value::Array(items)) => items.iter_mut().filter_map(Value::as_table_mut).collect(),
        _ => Vec::new(),
    }
}

/// If the user has added the new name, the former one stays, and is reported as unknown.
fn rename(table: &mut Table, from: &str, to: &str) -> bool {
    if table.contains_key(to) {
        return false;
    }
    let Some(value) = table.remove(from) else {
        return false;
    };
    table.insert(to.to_owned(), value);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_sections_and_keys_change() {
        for (stored, expected) in [
            ("warmup", "sft"),
            ("warmup.ramp_steps", "sft.warmup_steps"),
            ("sft.ramp_steps", "sft.warmup_steps"),
            ("reward.1.judge", "reward.1.verifier"),
            ("reward.0.kwargs.judge", "reward.0.kwargs.judge"),
            ("data.problems", "data.problems"),
            ("", ""),
        ] {
            assert_eq!(rename_path(stored), expected);
        }
    }

    #[test]
    fn results_keep_the_key_that_they_were_cached_under() {
        for section in ["reward", "rewards"] {
            let stored = format!(
                "eval.problems = 4\n{section} = [{{judge = 'boxed', not_judged = 'zero', kwargs = {{verifier = 1}}}}]"
            );
            let stored: Table = stored.parse().unwrap();
            let mut renamed = stored.clone();
            assert!(rename_keys(&mut renamed));
            assert_eq!(renamed[section][0]["unscored"].as_str(), Some("zero"));
            assert_eq!(cache_key(&renamed.to_string()), stored.to_string());
        }
    }
}
