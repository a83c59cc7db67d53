//! Validates the adapters that a config names, before anything is sampled or overwritten. The learner
//! would refuse them too, but only after `data.pass_rate` has been measured and the model loaded.

use std::path::{Path, PathBuf};

use tina_config::RunConfig;
use tina_model::{AdapterFolder, Device, LoraConfig, ModelConfig, ModelError};
use tina_run::open::announce_adapter_path;

use crate::EarlierStart;

/// An adapter that a config key names, and that can't be loaded for the model.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {path}: {source}")]
pub struct UnusableAdapter {
    key: &'static str,
    path: PathBuf,
    source: Box<ModelError>,
}

impl UnusableAdapter {
    pub(crate) fn new(key: &'static str, path: impl Into<PathBuf>, source: ModelError) -> Self {
        Self {
            key,
            path: path.into(),
            source: Box::new(source),
        }
    }

    pub(crate) fn is_missing(&self) -> bool {
        !self.path.exists()
    }
}

/// The learner must be on this machine, because the paths are those of its machine.
pub(crate) fn check(
    config: &RunConfig,
    model: &ModelConfig,
    earlier: &EarlierStart,
) -> Result<(), UnusableAdapter> {
    // A run that has started has its initial adapter in a checkpoint, and the folder may be gone.
    if let Some(path) = &config.lora.init_from
        && earlier.initial_adapter.is_none()
    {
        let lora = LoraConfig::from(&config.lora);
        AdapterFolder::open(Path::new(path))
            .and_then(|folder| folder.load_for(&lora, model, &Device::Cpu))
            .map_err(|error| UnusableAdapter::new("lora.init_from", path, error))?;
    }

    if let Some(path) = earlier.teacher_adapter(config) {
        check_teacher(&path, config, model)
            .map_err(|error| UnusableAdapter::new("teacher.adapter", path, error))?;
    }
    Ok(())
}

/// Says which step each adapter is from, because `best` and `latest` move while their run trains.
pub(crate) fn announce(config: &RunConfig, earlier: &EarlierStart, note: impl Fn(String)) {
    let mut adapters = Vec::new();
    if earlier.kept_teacher_adapter(config).is_some() {
        note("teacher.adapter: using the run's copy of the adapter that it began with".to_owned());
    } else {
        adapters.push(("teacher.adapter", &config.teacher.adapter));
    }
    if earlier.initial_adapter.is_none() {
        adapters.push(("lora.init_from", &config.lora.init_from));
    }

    for (key, path) in adapters {
        let say = |line| note(format!("{key}: {line}"));
        // The adapter has been loaded, so a run doesn't depend on the state of another one's journal.
        if let Some(path) = path
            && let Err(error) = announce_adapter_path(Path::new(path), &say)
        {
            tracing::warn!("{key} is used, although its own run doesn't confirm it: {error}");
        }
    }
}

fn check_teacher(path: &Path, config: &RunConfig, policy: &ModelConfig) -> Result<(), ModelError> {
    let model = match &config.teacher.source {
        Some(source) => &tina_model::open_text(&source.parse()?)?.config,
        None => policy,
    };
    AdapterFolder::open(path)?.load(model, &Device::Cpu)?;
    Ok(())
}
