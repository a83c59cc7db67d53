//! Finds an adapter by its name. [`Run::adapter`] returns it with its step, verifies that it still has
//! that step's weights, and says if it is behind the journal.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tina_base::digest::sha256;
use tina_config::AdapterName;
use tina_model_files::{ADAPTER_CONFIG, ADAPTER_WEIGHTS, LoraConfig};

use crate::{
    folder::{ADAPTERS, is_locked_by_coordinator},
    links,
    open::{Run, RunError},
    provenance::Provenance,
};

/// The adapter name that selects the unmodified base model.
pub const BASE: &str = "base";

#[derive(Clone, Debug)]
pub struct RunAdapter {
    /// The folder without symbolic links, so that it stays the same if the run trains on.
    pub folder: PathBuf,
    /// Whether the folder is one of the run's own.
    pub is_own: bool,
    /// The run's step that produced it. An improved adapter or one from elsewhere has none.
    pub step: Option<u64>,
    /// The journal's last step, if that is what the name stands for and only an older adapter is on disk.
    pub missing_step: Option<u64>,
}

impl Run {
    /// Finds an adapter by its [`AdapterName`] or its path.
    pub fn adapter(&self, name: &str) -> Result<RunAdapter, RunError> {
        let mut adapter = find_adapter(name, &self.folder)?;
        let (Some(journal), true) = (&self.journal, adapter.is_own) else {
            return Ok(adapter);
        };
        let file = adapter.folder.join(ADAPTER_WEIGHTS);
        let failed = |reason: String| RunError::Other(format!("{}: {reason}", file.display()));
        let weights = fs::read(&file).map_err(|error| failed(error.to_string()))?;
        if let Some(provenance) = Provenance::read(&adapter.folder, &weights)?
            && provenance.run_id != journal.run_id()?
        {
            return Err(failed(format!(
                "this adapter is from another run, {}; `tina up --resume` restores the run's own latest one",
                provenance.run_id
            )));
        }
        self.check_lora_config(&adapter.folder)?;
        let Some(step) = adapter.step else {
            return Ok(adapter);
        };
        let recorded = journal.adapter_digest(step)?;
        if recorded.is_some_and(|recorded| recorded != sha256(&weights)) {
            return Err(failed(format!(
                "not a safetensors file with the adapter that step {step} saved; it is truncated or has been \
                 replaced. Restore it, or use another step"
            )));
        }

        if self.is_link_to_latest(name, step) {
            // A live run records each step just before it writes the adapter, so one step is no lag there.
            let allowed_lag = u64::from(is_locked_by_coordinator(&self.folder));
            let steps_done = journal.steps_done()?;
            adapter.missing_step = (steps_done > step + allowed_lag).then_some(steps_done);
        }
        Ok(adapter)
    }

    /// `best` counts too, because it follows `latest` until the first evaluation.
    fn is_link_to_latest(&self, name: &str, step: u64) -> bool {
        let mut links = links::LINKS.iter();
        links.any(|link| Path::new(name).ends_with(link))
            && find_adapter("latest", &self.folder).is_ok_and(|latest| latest.step == Some(step))
    }

    /// The weights' digest doesn't cover `lora_alpha`, which scales what they do.
    fn check_lora_config(&self, folder: &Path) -> Result<(), RunError> {
        let file = folder.join(ADAPTER_CONFIG);
        let failed = |reason: String| RunError::Other(format!("{}: {reason}", file.display()));
        let json = fs::read_to_string(&file).map_err(|error| failed(error.to_string()))?;
        let found = LoraConfig::from_peft_json(&json).map_err(|error| failed(error.to_string()))?;
        let trained = LoraConfig::from(&self.stored_config.lora);
        let scale = |lora: &LoraConfig| (lora.rank, lora.alpha.to_bits(), lora.rslora);
        if scale(&found) == scale(&trained) {
            return Ok(());
        }
        Err(failed(format!(
            "the run's config.toml has r = {}, lora_alpha = {} and use_rslora = {}, and this file doesn't. \
             Restore them, and scale a copy of the adapter outside the run instead",
            trained.rank, trained.alpha, trained.rslora
        )))
    }
}

/// Why a name stands for no adapter. `steps` are those whose adapters the run has kept.
#[derive(Debug, thiserror::Error)]
pub enum MissingAdapter {
    #[error("there is no run {run}; runs are folders such as runs/NAME")]
    NoRun { run: PathBuf },
    #[error("{run} has no adapter yet: the first one is saved after step 1")]
    NoneSaved { run: PathBuf },
    #[error(
        "{run} lacks the symbolic link {ADAPTERS}/{name}, as after `rsync -r`; restore it with \
         `tina up --resume`, or name one of the steps {steps:?} or an improved-N"
    )]
    NoLink {
        run: PathBuf,
        name: String,
        steps: Vec<u64>,
    },
    #[error(
        "{run} has no such adapter; the available ones are steps {steps:?}, best, latest and {BASE}"
    )]
    UnknownName { run: PathBuf, steps: Vec<u64> },
}

/// Works like [`Run::adapter`] without reading the journal, for a run that may not exist.
pub fn find_adapter(name: &str, run_dir: &Path) -> Result<RunAdapter, RunError> {
    let folder = find_folder(name, run_dir)?;
    let folder = folder.canonicalize().unwrap_or(folder);
    let own_adapters = run_dir.join(ADAPTERS).canonicalize();
    let is_own = own_adapters.is_ok_and(|own| folder.parent() == Some(&own));
    let mut step = None;
    if is_own {
        step = folder
            .file_name()
            .and_then(|name| name.to_str()?.parse().ok());
    }
    Ok(RunAdapter {
        folder,
        is_own,
        step,
        missing_step: None,
    })
}

/// Returns the folder in `adapters` that `name` stands for, if there is one with weights. A link is
/// followed also if a copy of the run has flattened it.
pub fn named_folder(adapters: &Path, name: AdapterName) -> Option<PathBuf> {
    let mut folder_name = name.folder_name()?;
    if links::LINKS.contains(&folder_name.as_str())
        && let Ok(target) = links::target(adapters, &folder_name)
    {
        folder_name = target;
    }
    Some(adapters.join(folder_name)).filter(|folder| has_weights(folder))
}

fn has_weights(folder: &Path) -> bool {
    folder.join(ADAPTER_WEIGHTS).is_file()
}

fn find_folder(name: &str, run: &Path) -> Result<PathBuf, MissingAdapter> {
    let adapters = run.join(ADAPTERS);
    let of_run = match name.parse() {
        Ok(name) => named_folder(&adapters, name),
        Err(_) => Some(adapters.join(name)).filter(|folder| has_weights(folder)),
    };
    // Whoever opens a path explains what is missing there, or how to convert what it has.
    let path = Path::new(name);
    let is_path = name.contains('/') || path.join(ADAPTER_CONFIG).is_file() || has_weights(path);

    let found = of_run.or(is_path.then(|| path.to_owned()));
    found.ok_or_else(|| why_missing(name, run))
}

fn why_missing(name: &str, run: &Path) -> MissingAdapter {
    let run = run.to_owned();
    let adapters = run.join(ADAPTERS);
    if !adapters.is_dir() {
        return MissingAdapter::NoRun { run };
    }

    let kept = fs::read_dir(&adapters).into_iter().flatten().flatten();
    let steps = kept.filter_map(|entry| entry.file_name().to_str()?.parse::<u64>().ok());
    let mut steps: Vec<u64> = steps.collect();
    steps.sort_unstable();

    if steps.is_empty() {
        return MissingAdapter::NoneSaved { run };
    }
    if ["best", "latest"].contains(&name) {
        let name = name.to_owned();
        return MissingAdapter::NoLink { run, name, steps };
    }
    MissingAdapter::UnknownName { run, steps }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_adapter_error_lists_the_available_ones() {
        let runs = tempfile::tempdir().unwrap();
        let find = |name: &str, run: &str| find_folder(name, &runs.path().join(run));
        let error = find("latest", "none").unwrap_err().to_string();
        assert!(error.starts_with("there is no run "), "{error}");
        fs::create_dir_all(runs.path().join("fresh/adapters")).unwrap();
        let error = find("latest", "fresh").unwrap_err().to_string();
        assert!(error.contains("has no adapter yet"), "{error}");
        for step in ["000010", "000005"] {
            let adapter = runs.path().join("done/adapters").join(step);
            fs::create_dir_all(&adapter).unwrap();
            fs::write(adapter.join(ADAPTER_WEIGHTS), "").unwrap();
        }
        assert!(find("5", "done").is_ok());
        let error = find("7", "done").unwrap_err().to_string();
        assert!(error.contains("steps [5, 10], best"), "{error}");
        let error = find("best", "done").unwrap_err().to_string();
        assert!(error.contains("lacks the symbolic link"), "{error}");
    }
}
