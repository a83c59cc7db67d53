//! Reconstructs the provenance of an adapter of an earlier release, which is possible while it is in
//! its run's folder. The hashes are those of whole prompts, because the journal has nothing else.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};
use tina_base::RoundId;

use super::config::UNRECORDED_YARN_FROM;
use crate::{
    folder::{ADAPTERS, JOURNAL_FILE},
    journal::JournalReader,
    provenance::{PromptHash, Provenance, ProvenanceError},
};

/// Adds what the provenance file of an earlier release lacks.
pub(crate) fn complete(file: &mut Value) {
    if let Some(Value::Object(context)) = file.get_mut("longer_context") {
        context
            .entry("yarn_from")
            .or_insert(json!(UNRECORDED_YARN_FROM));
    }
}

/// Follows `lora.init_from` from run to run, and collects the prompts that each of them trained on.
pub(crate) fn reconstruct(adapter: &Path) -> Result<Option<Provenance>, ProvenanceError> {
    let mut found: Option<Provenance> = None;
    let mut next = Some(adapter.to_owned());
    // An overwritten run may have started from one of its own descendants.
    let mut visited = HashSet::new();
    while let Some((run, last_step)) = next.as_deref().and_then(run_and_step) {
        let Some(journal) = JournalReader::open(&run.join(JOURNAL_FILE))? else {
            break;
        };
        if !visited.insert(run) {
            break;
        }
        let provenance = found.get_or_insert(Provenance {
            run_id: journal.run_id()?,
            model_digest: journal.model_digest()?,
            ..Provenance::default()
        });
        for step in 1..=last_step.min(journal.steps_done()?) {
            let rows = journal.prompts(RoundId::train(step))?;
            let hashes = rows.iter().map(|row| PromptHash::new(&row.text));
            provenance.prompts.extend(hashes);
        }
        next = initial_adapter(&journal.config()?);
    }
    Ok(found)
}

/// A folder that isn't named after a step, such as a copy in place of the link `latest`, may have
/// been trained on every step.
fn run_and_step(adapter: &Path) -> Option<(PathBuf, u64)> {
    let adapter = adapter.canonicalize().ok()?;
    let adapters = adapter
        .parent()
        .filter(|parent| parent.ends_with(ADAPTERS))?;
    let step = adapter.file_name()?.to_str()?.parse().unwrap_or(u64::MAX);
    Some((adapters.parent()?.to_owned(), step))
}

fn initial_adapter(stored_config: &str) -> Option<PathBuf> {
    let config: toml::Table = stored_config.parse().ok()?;
    let adapter = config.get("lora")?.get("init_from")?;
    adapter.as_str().map(PathBuf::from)
}
