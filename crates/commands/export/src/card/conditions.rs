//! The sections of the model card that say under which conditions its figures came about.
//!
//! No rule can know which setting or warning qualifies a figure, so the card has them all.

use tina_config::{RunConfig, SettingChange};
use tina_results::advice::notes::{Audience, LOOK_BACK, notes_for};
use tina_run::{journal::JournalReader, settings_history::SettingsHistory};

use super::AdapterStage;
use crate::ExportError;

/// The table describes the rewards and the teacher, and the other sections say where the run computed.
const SECTIONS: [&str; 8] = [
    "model",
    "lora",
    "data",
    "sampling",
    "sft",
    "algorithm",
    "learner",
    "eval",
];
/// The card's table names the model and the datasets, and readers have no use for an address.
const OMITTED_KEYS: [&str; 4] = ["source", "sources", "held_out_source", "ranks_listen"];
/// Lists of tools and JSON schemas can be pages long.
const MAX_VALUE_CHARACTERS: usize = 200;

/// Lists the settings of training and evaluation that differ from their defaults.
pub(super) fn settings(trained: &AdapterStage) -> String {
    let mut lines = Vec::new();
    for set in trained.config.public_keys() {
        if set.changed && is_of_interest(&set.key) && trained.uses(&set.key) {
            lines.push(format!("{} = {}", set.key, shortened(&set.value)));
        }
    }
    let intro = "These settings differ from Tina's defaults, or were derived from the model:";
    section("Settings", intro, &lines)
}

fn is_of_interest(key: &str) -> bool {
    let (section, name) = key.split_once('.').unwrap_or_default();
    key == "run.seed" || SECTIONS.contains(&section) && !OMITTED_KEYS.contains(&name)
}

/// Lists the settings that the steps before a fork had otherwise. Forks after the adapter's `step` don't
/// concern it.
pub(super) fn earlier_settings(
    trained: &AdapterStage,
    journal: &JournalReader,
    step: Option<u64>,
) -> Result<String, ExportError> {
    let history = SettingsHistory::read(journal, &trained.config.run_dir())?;
    let mut lines = Vec::new();
    let mut forks = journal.forks()?;
    forks.retain(|fork| (1..step.unwrap_or(u64::MAX)).contains(&fork.step));
    for fork in forks {
        let configs = [fork.step, fork.step + 1].map(|step| history.config_of(step));
        let [Some(before), Some(after)] = configs else {
            continue;
        };
        let earlier = AdapterStage::new(before, None, Some(fork.step))?;
        for change in SettingChange::between(before, after) {
            // The card's table names the datasets and rewards of the last steps, with their weights.
            let is_in_table = ["data.source", "sft.source"].contains(&&*change.key)
                || change.key.starts_with("reward.")
                    && [".name", ".weight"]
                        .iter()
                        .any(|end| change.key.ends_with(end));
            if (is_of_interest(&change.key) || is_in_table) && earlier.uses(&change.key) {
                let value = shortened(&change.public().was);
                lines.push(format!(
                    "up to step {}: {} = {value}",
                    fork.step, change.key
                ));
            }
        }
    }

    let intro = "The steps before a fork were trained with other settings:";
    Ok(section("Earlier settings", intro, &lines))
}

/// Lists the notes that the run showed after `step`, except those that the table has as `caveats`.
pub(super) fn warnings(
    config: &RunConfig,
    journal: &JournalReader,
    step: u64,
    caveats: &[String],
) -> Result<String, ExportError> {
    let mut steps = journal.steps(step.saturating_sub(LOOK_BACK as u64))?;
    steps.retain(|record| record.step <= step);
    let mut evals = journal.evals()?;
    evals.retain(|record| record.step <= step);
    let mut lines = notes_for(Audience::Public, &steps, &evals, Some(config));
    lines.retain(|note| !caveats.contains(note));
    let intro = format!("The run showed these warnings after step {step}:");
    Ok(section("Warnings", &intro, &lines))
}

fn shortened(value: &str) -> String {
    match value.char_indices().nth(MAX_VALUE_CHARACTERS) {
        Some((end, _)) => format!("{} ...", &value[..end]),
        None => value.to_owned(),
    }
}

/// The lines quote the user and the model, so they form an indented code block, which no text can end.
fn section(title: &str, intro: &str, lines: &[String]) -> String {
    if lines.is_empty() {
        return String::new();
    }
    let block = lines.join("\n").replace('\r', " ").replace('\n', "\n    ");
    format!("\n## {title}\n\n{intro}\n\n    {block}\n")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn changed_settings_are_listed_without_paths_addresses_or_markup() {
        let config = format!(
            "[run]\nname = \"t\"\n[model]\nsource = \"/home/me/model\"\ndtype = \"q4_0\"\n\
             [lora]\ninit_from = \"/home/me/start\"\n[sft]\nsteps = 3\n\
             [data]\nsource = \"/home/me/rows.jsonl\"\nfilter = [\"level <= 1\"]\n\
             system_prompt = \"one\\n# two {}\"\n\
             [teacher]\nurl = \"http://127.0.0.1:1/v1\"\n[[reward]]\nkind = \"numeric\"\n",
            "é".repeat(300)
        );
        let config = RunConfig::parse(&config, "test", Path::new("/"), &[], |_, _| ()).unwrap();
        let text = settings(&AdapterStage::new(&config, None, None).unwrap());
        for line in [
            "    model.dtype = \"q4_0\"\n",
            "    lora.init_from = \"start\"\n",
            "    sft.steps = 3\n",
            "level <= 1",
            "é ...\n",
        ] {
            assert!(text.contains(line), "{line}: {text}");
        }
        for absent in ["/home/me", "127.0.0.1", "lora.rank", "\n# two"] {
            assert!(!text.contains(absent), "{absent}: {text}");
        }
    }
}
