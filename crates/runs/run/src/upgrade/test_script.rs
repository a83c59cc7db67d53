//! `tina init` used to copy a reward program, `unit_tests.py`. Later releases up to 5abd0f2f ran the reward
//! `code` in place of an unchanged copy, so that is what their runs were trained with.

use std::{fs, path::Path};

use tina_base::digest::{hex, sha256};
use tina_reward::{Reward, RewardKind, code::Code};
use toml::{Table, Value};

use super::names::tables_of;

/// The SHA-256 of each released version.
const DIGESTS: [&str; 3] = [
    "813508bb6d931d80a892f98ec3f94408ca2bf4fcd0f0371a608322f2d16b89b4",
    "dc7881d82ba605bf3b3b53ddc8d3bf757d4f1835a18b1ee3e6a1d8b1a4f53e83",
    "b083a5b3cace3e61d64720016f1bff231470483e848d6b4a55ec1b6806e8ab27",
];

/// A run may name the file in a checkout of Tina, which no longer has it.
const IN_CHECKOUT: &str = "examples/rewards/unit_tests.py";

/// The keys of the reward `code` that stand for the program's command.
pub(super) const DECIDING_KEYS: [&str; 2] = ["partial", "interpreter"];

/// Turns each reward that runs an unchanged copy into the reward `code`.
pub(super) fn replace_rewards(config: &mut Table, run_dir: &Path) {
    for reward in tables_of(config, "reward") {
        let Some(interpreter) = interpreter_of_script(reward, run_dir) else {
            continue;
        };
        let code = RewardKind::Code(Code {
            partial: true,
            interpreter,
            ..Code::default()
        });

        let common = Reward::section_info().keys;
        reward.retain(|name, _| name != "kind" && common.iter().any(|key| key.name == name));
        for (name, value) in Reward::from(code).entries() {
            reward.entry(name).or_insert(value);
        }
    }
}

fn interpreter_of_script(reward: &Table, run_dir: &Path) -> Option<String> {
    let [Value::String(interpreter), .., Value::String(script)] =
        &reward.get("command")?.as_array()?[..]
    else {
        return None;
    };
    is_unchanged(Path::new(script), run_dir).then(|| interpreter.clone())
}

/// A relative path starts from the run's working folder, which is usually above `run_dir`.
fn is_unchanged(script: &Path, run_dir: &Path) -> bool {
    if !script.ends_with("unit_tests.py") {
        return false;
    }
    let run_dir = run_dir.canonicalize().unwrap_or_default();
    let mut folders = run_dir.ancestors().chain([Path::new("")]);
    match folders.find_map(|folder| fs::read(folder.join(script)).ok()) {
        Some(text) => DIGESTS.contains(&hex(&sha256(&text)).as_str()),
        None => script.ends_with(IN_CHECKOUT),
    }
}
