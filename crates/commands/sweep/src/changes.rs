//! Finds what has changed between the training of one member and that of another. The members of a table
//! must differ in nothing but their varied keys.
//!
//! Changed settings and inputs are refused. A changed reward program only gets a caveat, because fixing
//! one is the usual way to retry a failed member.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs, io,
};

use tina_base::{atomic_file::replace_file, shell};
use tina_config::{FILE_KEYS, RunConfig, SCHEDULE_KEYS, SettingChange, scheme};
use tina_prepare::{Input, Preflight, changed_programs};
use tina_run::{folder::CONFIG_FILE, open::parse_stored_config};

use crate::{SweepError, plan::Member};

/// This file in a member's folder lists what changed between two of its starts. The journal only knows
/// the latest start.
const CHANGES_FILE: &str = "changed-rewards.txt";

/// Reads the config that a member was last started with.
pub(crate) fn stored_config(config: &RunConfig) -> Result<RunConfig, SweepError> {
    let path = config.run_dir().join(CONFIG_FILE);
    let shown = shell::short_path(&path);
    let text = fs::read_to_string(&path).map_err(SweepError::in_file(&shown))?;
    parse_stored_config(&text, &config.run_dir()).map_err(|reason| SweepError::StoredConfig {
        path: shown,
        reason: Box::new(reason),
    })
}

/// Fails if a member has completed steps that the sweep would now train or evaluate differently.
pub(crate) fn check_unchanged(member: &Preflight) -> Result<(), SweepError> {
    if member.steps_done == 0 {
        return Ok(());
    }
    if member.steps_done > member.max_steps && member.changed_inputs.is_empty() {
        return Err(SweepError::TooManySteps {
            done: member.steps_done,
            steps: member.max_steps,
        });
    }

    let stored = stored_config(&member.config)?;
    let mut keys = changed_keys(&stored, &member.config);
    if member.changed_inputs.contains(&Input::Dataset) {
        // With `data.epochs`, another dataset gives another schedule, which the user hasn't changed.
        keys.retain(|change| !SCHEDULE_KEYS.contains(&&*change.key));
    }
    if keys.is_empty() && member.changed_inputs.is_empty() {
        return Ok(());
    }

    let follows_steps = stored.run.steps != member.config.run.steps
        && keys.iter().any(|change| change.key == SCHEDULE_KEYS[0]);
    Err(SweepError::Changed(Changes {
        keys,
        inputs: member.changed_inputs.clone(),
        schedule_steps: if follows_steps {
            stored.learner.schedule_steps
        } else {
            None
        },
    }))
}

/// What has changed since a member was trained.
#[derive(Debug)]
pub struct Changes {
    keys: Vec<SettingChange>,
    inputs: Vec<Input>,
    /// The earlier length of the learning-rate schedule, if it has changed with `run.steps`.
    schedule_steps: Option<u64>,
}

impl fmt::Display for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines: Vec<String> = self.keys.iter().map(ToString::to_string).collect();
        lines.extend(self.inputs.iter().map(Input::to_string));
        write!(
            f,
            "this has changed since the run was trained, so its result can't be compared with new ones:\n  {}\n\
             Restore it to continue the sweep",
            lines.join("\n  ")
        )?;

        if let Some(steps) = self.schedule_steps {
            write!(
                f,
                ". The learning-rate schedule follows the number of steps; --set learner.schedule_steps={steps} \
                 keeps it for runs of another length"
            )?;
        }
        Ok(())
    }
}

/// Lists the keys that were changed, added or removed, and that affect a run's result.
fn changed_keys(stored: &RunConfig, fresh: &RunConfig) -> Vec<SettingChange> {
    let mut changes = SettingChange::between(stored, fresh);
    changes.retain(|change| !is_renamed_file(change) && !may_change(change, stored, fresh));
    changes
}

fn is_renamed_file(change: &SettingChange) -> bool {
    let name = change.key.rsplit('.').next().unwrap_or_default();
    let is_local =
        |value: &str| value != "unset" && scheme(value.trim_matches(['"', '\''])).is_none();
    FILE_KEYS.contains(&name) && is_local(&change.was) && is_local(&change.is)
}

/// A single run may be resumed with other values of more keys, because it isn't compared with anything.
fn may_change(change: &SettingChange, stored: &RunConfig, fresh: &RunConfig) -> bool {
    let patience = stored.eval.patience;
    match change.key.as_str() {
        // With more patience, a run that has ended goes on as if it had always had that much.
        "eval.patience" => fresh.eval.patience == 0 || (1..fresh.eval.patience).contains(&patience),
        // The table has only the last evaluation, but the others decide on early stopping.
        "eval.every" | "eval.before" => patience == 0,
        "sft.all_turns" if stored.sft.steps == 0 => true,
        "algorithm.importance" | "algorithm.max_staleness" => false,
        key if key.starts_with("eval.") || SCHEDULE_KEYS.contains(&key) => false,
        _ => change.rule().is_resumable(),
    }
}

/// Fails if two members get different commits of a source on the Hub. A member that has started keeps
/// its commit, whereas a new one gets the latest.
pub(crate) fn check_same_commits<'a>(
    members: impl Iterator<Item = &'a Member>,
) -> Result<(), SweepError> {
    let mut members: Vec<&Member> = members.collect();
    members.sort_by_key(|member| member.checked.steps_done == 0);
    let mut first_by_source = BTreeMap::new();
    for member in members {
        let (mut given, mut pinned) = (member.given.clone(), member.config().clone());
        for ((key, source), (_, commit)) in
            given.sources_mut().into_iter().zip(pinned.sources_mut())
        {
            let first = (member.name(), commit.clone());
            let (other, other_commit) = first_by_source.entry(source.clone()).or_insert(first);
            if other_commit != commit {
                return Err(SweepError::SourceUpdated {
                    repository: source.clone(),
                    member: (*other).to_owned(),
                    set: format!("{key}={other_commit}"),
                });
            }
        }
    }
    Ok(())
}

/// Returns what scores a member's completions, and isn't what it was for all of its steps.
pub(crate) fn changed_rewards(member: &Member) -> Result<BTreeSet<String>, SweepError> {
    let path = member.config().run_dir().join(CHANGES_FILE);
    let mut changes: BTreeSet<String> = match fs::read_to_string(&path) {
        Ok(text) => text.lines().map(str::to_owned).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        Err(error) => return Err(SweepError::in_file(&path)(error)),
    };
    for file in changed_programs(member.config())? {
        changes.insert(format!("The program file {file}"));
    }
    if member.checked.has_changed_rows {
        changes.insert("A field of the dataset that rewards read".to_owned());
    }
    Ok(changes)
}

/// Stores the result of [`changed_rewards`], before the member is started again.
pub(crate) fn record_changed_rewards(member: &Member) -> Result<(), SweepError> {
    let changes = changed_rewards(member)?;
    if changes.is_empty() {
        return Ok(());
    }
    let path = member.config().run_dir().join(CHANGES_FILE);
    let text: String = changes.into_iter().map(|line| line + "\n").collect();
    replace_file(&path, text).map_err(SweepError::in_file(&path))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tina_run::open::parse_config;

    use super::*;

    fn changed(stored: &str, fresh: &str) -> String {
        let config = |sets: &str| {
            let text = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = '/a/x.jsonl'\n\
                        reward = [{kind = 'external', command = ['python3', '/a/r.py']}]";
            let sets: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
            parse_config(text, "t", Path::new("/"), &sets).unwrap()
        };
        let changes = changed_keys(&config(stored), &config(fresh));
        let keys: Vec<String> = changes.into_iter().map(|change| change.key).collect();
        keys.join(" ")
    }

    #[test]
    fn a_key_that_affects_the_result_is_listed_whether_it_was_added_or_removed() {
        for set in [
            "algorithm.advantage=unscaled",
            "sft.lr=0.1",
            "learner.warmup_steps=3",
            "eval.temperature=0.5",
            "eval.max_tokens=9",
            "model.source=hf:a/c",
            "data.system_prompt=/no_think",
            "reward.0.command=['python3','/a/s.py']",
        ] {
            let (key, _) = set.split_once('=').unwrap();
            assert_eq!(changed("", set), key);
            assert_eq!(changed(set, ""), key);
        }

        // The default of the importance correction follows the staleness.
        let both = "algorithm.importance algorithm.max_staleness";
        assert_eq!(changed("", "algorithm.max_staleness=1"), both);
        assert_eq!(changed("algorithm.max_staleness=1", ""), both);
    }

    #[test]
    fn a_sweep_may_move_and_get_other_limits() {
        let moved = "data.source=/b/y.jsonl reward.0.command=['python3','/b/r.py'] learner.device=cuda:1 \
                     rollout.slots=3 learner.micro_batch_tokens=64 run.max_hours=2 reward.0.timeout_s=9 \
                     run.steps=200 learner.schedule_steps=100";
        assert_eq!(changed("", moved), "");
    }

    #[test]
    fn the_turns_of_sft_matter_only_with_sft() {
        assert_eq!(changed("sft.all_turns=false", ""), "");
        let with_sft = changed("sft.steps=1 sft.all_turns=false", "sft.steps=1");
        assert_eq!(with_sft, "sft.all_turns");
    }

    #[test]
    fn patience_may_only_grow() {
        let patience = |count: u32| format!("eval.every=2 eval.patience={count}");
        assert_eq!(changed(&patience(2), &patience(3)), "");
        assert_eq!(changed(&patience(2), &patience(0)), "");
        assert_eq!(changed(&patience(2), &patience(1)), "eval.patience");
        assert_eq!(changed(&patience(0), &patience(5)), "eval.patience");
        let less_often = "eval.every=4 eval.patience=2";
        assert_eq!(changed(&patience(2), less_often), "eval.every");
    }
}
