//! Finds the prompts of an evaluation that the evaluated adapter was trained on.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
};

use tina_config::RunConfig;

use crate::{
    RoundId,
    folder::{ADAPTERS, JOURNAL_FILE},
    journal::{JournalError, JournalReader},
};

/// What a caveat calls the prompts of a run's own evaluations.
pub const HELD_OUT: &str = "held-out examples";

/// Removes the prompts that a run trained on in its first `steps` steps.
pub fn remove_trained(
    prompts: &mut HashSet<String>,
    journal: &JournalReader,
    steps: u64,
) -> Result<(), JournalError> {
    for step in 1..=steps.min(journal.steps_done()?) {
        for trained in journal.prompts(RoundId::train(step))? {
            prompts.remove(&trained.text);
        }
    }
    Ok(())
}

/// Returns the prompts of a run's own evaluations.
pub fn held_out_prompts(journal: &JournalReader) -> Result<HashSet<String>, JournalError> {
    let Some(eval) = journal.evals()?.pop() else {
        return Ok(HashSet::new());
    };
    let prompts = journal.prompts(RoundId::eval(eval.step))?;
    Ok(prompts.into_iter().map(|prompt| prompt.text).collect())
}

/// Returns a caveat if the adapter of `lora.init_from` was trained on some of `prompts`, which the
/// sentence calls `name`. Only an adapter that is still in its run's folder has a known history.
pub fn with_initial_adapter(
    config: &RunConfig,
    mut prompts: HashSet<String>,
    name: &str,
) -> Option<String> {
    let adapter = config.lora.init_from.clone()?;
    let total = prompts.len();
    if total == 0 {
        return None;
    }
    if remove_inherited(&mut prompts, adapter).is_err() {
        // The error has a local path, which must not get into a model card.
        return Some(format!(
            "Whether the adapter of lora.init_from was trained on {name} is unknown, because the \
             journal of its run can't be read."
        ));
    }
    let seen = total - prompts.len();
    (seen > 0).then(|| {
        format!(
            "The adapter of lora.init_from was trained on {seen} of the {total} {name}, so the \
             results there are optimistic. Evaluate on examples that no stage trains on."
        )
    })
}

/// Follows `lora.init_from` from run to run, and removes the prompts that each of them trained on.
fn remove_inherited(prompts: &mut HashSet<String>, adapter: String) -> Result<(), JournalError> {
    let mut next = Some(adapter);
    // An overwritten run may have started from one of its own descendants.
    let mut visited = HashSet::new();
    while let Some((run, step)) = next.and_then(|adapter| origin(Path::new(&adapter))) {
        let Some(journal) = JournalReader::open(&run.join(JOURNAL_FILE))? else {
            break;
        };
        if !visited.insert(run) {
            break;
        }
        remove_trained(prompts, &journal, step)?;
        next = initial_adapter(&journal.config()?);
    }
    Ok(())
}

/// Returns the run folder and the step of an adapter. A folder that isn't named after a step, such
/// as a copy in place of the link `latest`, may have been trained on every step.
fn origin(adapter: &Path) -> Option<(PathBuf, u64)> {
    let adapter = adapter.canonicalize().ok()?;
    let adapters = adapter
        .parent()
        .filter(|parent| parent.ends_with(ADAPTERS))?;
    let step = adapter.file_name()?.to_str()?.parse().unwrap_or(u64::MAX);
    Some((adapters.parent()?.to_owned(), step))
}

fn initial_adapter(stored_config: &str) -> Option<String> {
    let config: toml::Table = stored_config.parse().ok()?;
    let adapter = config.get("lora")?.get("init_from")?;
    adapter.as_str().map(str::to_owned)
}
