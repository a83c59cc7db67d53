//! Finds the adapters to evaluate: the base model, a step of the run, `best`, `latest`, or a folder.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use tina_model::{
    ADAPTER_WEIGHTS, Adapter, AdapterFolder, Device, LoraConfig, ModelConfig, ModelError,
};
use tina_proto::version::sha256;
use tina_run_state::{Version, folder::ADAPTERS};

use crate::driver::{CoordinatorError, FixedPolicy, Weights};

/// The adapter name that selects the unmodified base model.
pub const BASE: &str = "base";

/// The seed for the LoRA A matrices of the base model's adapter. B is zero, so A doesn't affect the
/// outputs, but a fixed seed gives the same digest and therefore the same samples in every
/// evaluation.
const BASE_SEED: u64 = 0;

/// Resolves the requested adapters in order and returns each with its display name. An adapter
/// requested under two names is evaluated once and listed under both. Adapters in the run directory
/// `run` can be named by step, `best` or `latest`.
pub(super) fn find(
    wanted: &[String],
    run: &Path,
    lora: &LoraConfig,
    model: &ModelConfig,
) -> Result<Vec<(String, FixedPolicy)>, CoordinatorError> {
    let mut found: Vec<(String, FixedPolicy)> = Vec::new();
    for name in wanted {
        let bad = |message: String| CoordinatorError::Other(format!("adapter {name}: {message}"));
        let weights = if name == BASE {
            base(lora, model).map(Weights::Bytes)
        } else {
            open(&folder(name, run).map_err(bad)?, lora, model)
        };
        let weights = weights.map_err(|error| bad(error.to_string()))?;
        let digest = sha256(&weights.read().map_err(bad)?);
        let mut known = found.iter_mut();
        match known.find(|(_, other)| other.version.digest == digest) {
            Some((other, _)) if other == name => {}
            Some((other, _)) => *other += &format!(" = {name}"),
            None => {
                let step = found.len() as u64;
                let version = Version { step, digest };
                found.push((name.clone(), FixedPolicy { version, weights }));
            }
        }
    }
    Ok(found)
}

/// Opens an adapter directory. The adapter must match `lora`, because workers can only load that
/// shape.
fn open(folder: &Path, lora: &LoraConfig, model: &ModelConfig) -> Result<Weights, ModelError> {
    let own = AdapterFolder::open(folder)?;
    own.config.check_is_for(lora, model)?;
    if own.is_plain() {
        return Ok(Weights::File(folder.join(ADAPTER_WEIGHTS)));
    }
    let adapter = own.load(model, &Device::Cpu)?;
    Ok(Weights::Bytes(adapter.to_safetensors()?.into()))
}

/// Creates a no-op adapter with the run's LoRA shape.
pub(super) fn base(lora: &LoraConfig, model: &ModelConfig) -> Result<Arc<[u8]>, ModelError> {
    let adapter = Adapter::init(lora, model, BASE_SEED)?;
    Ok(adapter.to_safetensors()?.into())
}

/// Resolves an adapter name (a path, a step number, `best` or `latest`) to its directory.
pub fn folder(name: &str, run: &Path) -> Result<PathBuf, String> {
    let has_weights = |folder: &PathBuf| folder.join(ADAPTER_WEIGHTS).is_file();
    let adapters = run.join(ADAPTERS);
    let of_run = adapters.join(match name.parse::<u64>() {
        Ok(step) => format!("{step:06}"),
        Err(_) => name.to_owned(),
    });
    let mut places = [PathBuf::from(name), of_run].into_iter();
    places.find(has_weights).ok_or_else(|| {
        let run = run.display();
        if !adapters.is_dir() {
            return format!("there is no run {run}; runs are folders such as runs/NAME");
        }
        let kept = fs::read_dir(&adapters).into_iter().flatten().flatten();
        let steps = kept.filter_map(|entry| entry.file_name().to_str()?.parse::<u64>().ok());
        let mut steps: Vec<u64> = steps.collect();
        steps.sort_unstable();
        match &steps[..] {
            [] => format!("{run} has no adapter yet: the first one is saved after step 1"),
            steps => format!(
                "{run} has no such adapter; the available ones are steps {steps:?}, \
                best, latest and {BASE}"
            ),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_there_is_named_with_what_is() {
        let runs = tempfile::tempdir().unwrap();
        let find = |name: &str, run: &str| folder(name, &runs.path().join(run));
        let error = find("latest", "none").unwrap_err();
        assert!(error.starts_with("there is no run "), "{error}");
        fs::create_dir_all(runs.path().join("fresh/adapters")).unwrap();
        let error = find("latest", "fresh").unwrap_err();
        assert!(error.contains("has no adapter yet"), "{error}");
        for step in ["000010", "000005"] {
            let adapter = runs.path().join("done/adapters").join(step);
            fs::create_dir_all(&adapter).unwrap();
            fs::write(adapter.join(ADAPTER_WEIGHTS), "").unwrap();
        }
        assert!(find("5", "done").is_ok());
        let error = find("7", "done").unwrap_err();
        assert!(error.contains("steps [5, 10], best"), "{error}");
    }
}
