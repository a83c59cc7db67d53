//! Finds the adapters to evaluate: the base model, a step of the run, `best`, `latest`, or a folder.

use std::path::Path;

use tina_base::{Version, digest::sha256};
use tina_config::RunConfig;
use tina_coordinator::evaluation::{FixedPolicy, Weights, WeightsError, base_adapter};
use tina_model::{
    ADAPTER_WEIGHTS, Adapter, AdapterFolder, Device, LoraConfig, ModelConfig, ModelError,
};
use tina_run::open::{BASE, Run, RunAdapter, RunError, find_adapter};

use crate::EvalError;

/// An adapter with the name that the user gave. The base model has no adapter.
pub(super) type NamedAdapter = (String, Option<RunAdapter>);

/// Why an adapter can't be evaluated.
#[derive(Debug, thiserror::Error)]
pub enum AdapterError {
    #[error(transparent)]
    Lookup(#[from] RunError),
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(transparent)]
    Weights(#[from] WeightsError),
}

fn adapter_error(name: &str, source: impl Into<AdapterError>) -> EvalError {
    EvalError::Adapter {
        name: name.to_owned(),
        source: Box::new(source.into()),
    }
}

/// Finds the folders of the requested adapters. Those of the run can be named by step, `best` or
/// `latest`.
pub(super) fn find(
    wanted: &[String],
    config: &RunConfig,
    run: Option<&Run>,
) -> Result<Vec<NamedAdapter>, EvalError> {
    let mut found = Vec::new();
    for name in wanted {
        let adapter = (name != BASE).then(|| match run {
            Some(run) => run.adapter(name),
            None => find_adapter(name, &config.run_dir()),
        });
        let adapter = adapter.transpose();
        let adapter = adapter.map_err(|error| adapter_error(name, error))?;
        found.push((name.clone(), adapter));
    }
    Ok(found)
}

/// Returns the adapters in order, each with its display name. An adapter requested under two names
/// is evaluated once and listed under both.
pub(super) fn load(
    adapters: &[NamedAdapter],
    lora: &LoraConfig,
    model: &ModelConfig,
) -> Result<Vec<(String, FixedPolicy)>, EvalError> {
    let mut found: Vec<(String, FixedPolicy)> = Vec::new();
    for (name, adapter) in adapters {
        let weights = match adapter {
            None => base_adapter(lora, model).map(Weights::Bytes),
            Some(adapter) => open(&adapter.folder, lora, model),
        };
        let weights = weights.map_err(|error| adapter_error(name, error))?;
        let bytes = weights.read().map_err(|error| adapter_error(name, error))?;
        let digest = sha256(&bytes);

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

/// Opens and validates an adapter directory. The adapter must match `lora`, because workers can only
/// load that shape.
fn open(folder: &Path, lora: &LoraConfig, model: &ModelConfig) -> Result<Weights, ModelError> {
    let own = AdapterFolder::open(folder)?;
    own.config.check_is_for(lora, model)?;
    // Workers get the file itself only if they can read it. Any other is converted, or fails here.
    if own.is_plain() && Adapter::from_safetensors(&own.weights, lora, model, &Device::Cpu).is_ok()
    {
        return Ok(Weights::File(folder.join(ADAPTER_WEIGHTS)));
    }
    let adapter = own.load(model, &Device::Cpu)?;
    Ok(Weights::Bytes(adapter.to_safetensors()?.into()))
}
