//! Lists the runs in a folder.

use std::{collections::BTreeSet, path::Path};

use tina_dashboard::{RunListEntry, Runs};
use tina_results::{measure::format_rewards, words};
use tina_run::EndReason;

use super::Format;
use crate::{Failure, commands::status::text::shorten};

/// Unrelated runs differ in more settings than fit into a line. `--json` has all of them.
const MAX_LISTED_SETTINGS: usize = 4;
/// A value may be a prompt of many lines.
const MAX_VALUE_CHARACTERS: usize = 30;
const MAX_REASON_CHARACTERS: usize = 70;

/// Prints a line for each run, with the settings in which the runs differ.
pub(super) fn print(runs: &Runs, format: Format) -> Result<(), Failure> {
    let runs = runs.list()?;
    if format == Format::Json {
        for run in &runs {
            println!("{}", serde_json::to_string(run)?);
        }
        return Ok(());
    }
    let result = if runs.iter().any(|run| run.reward.is_some()) {
        "HELD-OUT"
    } else {
        "ACCURACY"
    };
    let titles = ["RUN", "STATE", "STEP", result, "REASON", "SETTINGS"];
    let mut rows = vec![titles.map(str::to_owned)];
    rows.extend(runs.iter().map(|run| row(run, &runs)));
    println!("{}", words::columns(&rows).join("\n"));
    Ok(())
}

/// Points to the runs in `folder`, for a user who has named none while no coordinator answers. That
/// stays an error, because a script may be asking whether a run is active.
pub(super) fn suggest_runs(folder: &Path, no_answer: Failure, format: Format) -> Failure {
    let Ok(runs) = Runs::open(folder) else {
        return no_answer;
    };
    if format == Format::Text
        && let Err(error) = print(&runs, format)
    {
        return error;
    }
    let folder = folder.display();
    format!(
        "{no_answer}. `tina status NAME` shows a run in {folder}/, also one that has ended or has \
         another port"
    )
    .into()
}

fn row(run: &RunListEntry, all: &[RunListEntry]) -> [String; 6] {
    let planned = run.planned.map(|steps| format!("/{steps}"));
    let reason = match &run.end {
        Some(end) if *end != EndReason::Finished.to_wire() => {
            shorten(&end.message, MAX_REASON_CHARACTERS)
        }
        _ => "-".to_owned(),
    };
    [
        run.name.clone(),
        run.state
            .map_or("unreadable", |state| state.name())
            .to_owned(),
        format!("{}{}", run.done, planned.unwrap_or_default()),
        match (run.reward, run.accuracy) {
            (Some(reward), _) => format!("reward {}", format_rewards([reward])[0]),
            (None, Some(share)) => format!("{:.1} %", 100.0 * share),
            (None, None) => "-".to_owned(),
        },
        reason,
        run.error.clone().unwrap_or_else(|| settings(run, all)),
    ]
}

/// Chooses the keys that tell a run from the most similar ones, such as a fork from its parent.
fn distinguishing_keys<'a>(run: &'a RunListEntry, all: &[RunListEntry]) -> BTreeSet<&'a String> {
    let mut differences: Vec<Vec<&String>> = Vec::new();
    for other in all {
        let differs = |key: &&String| other.settings.get(*key) != run.settings.get(*key);
        differences.push(run.settings.keys().filter(differs).collect());
    }
    differences.sort_by_key(Vec::len);

    // One key for each other run comes first, and the remaining room goes to the nearest runs.
    let mut chosen = BTreeSet::new();
    for keys in &differences {
        if chosen.len() < MAX_LISTED_SETTINGS && !keys.iter().any(|key| chosen.contains(key)) {
            chosen.extend(keys.first().copied());
        }
    }
    for key in differences.into_iter().flatten() {
        if chosen.len() < MAX_LISTED_SETTINGS {
            chosen.insert(key);
        }
    }
    chosen
}

fn settings(run: &RunListEntry, all: &[RunListEntry]) -> String {
    let keys = distinguishing_keys(run, all);
    let listed = run.settings.iter().filter(|(key, _)| keys.contains(key));
    let mut parts: Vec<String> = listed
        .map(|(key, value)| format!("{key}={}", shorten(value, MAX_VALUE_CHARACTERS)))
        .collect();
    let hidden = run.settings.len() - parts.len();
    if hidden > 0 {
        parts.push(format!("and {hidden} more"));
    }
    parts.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runs_are_suggested_only_if_there_are_any() {
        let folder = tempfile::tempdir().unwrap();
        let message = || suggest_runs(folder.path(), "refused".into(), Format::Json).to_string();
        assert_eq!(message(), "refused");

        let run = folder.path().join("ended");
        std::fs::create_dir(&run).unwrap();
        std::fs::write(run.join(tina_run::folder::JOURNAL_FILE), "").unwrap();
        assert!(message().starts_with("refused. `tina status NAME`"));
    }
}
