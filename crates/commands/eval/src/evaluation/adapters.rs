//! Finds the adapters to evaluate: the base model, those of this run or of others, and folders.

use std::path::Path;

use tina_base::{Version, digest::sha256};
use tina_config::{AdapterName, RunConfig, UnknownAdapter};
use tina_coordinator::evaluation::{FixedPolicy, Weights, WeightsError};
use tina_model::{
    ADAPTER_WEIGHTS, Adapter, AdapterFolder, Device, LongerContext, LoraConfig, ModelConfig,
    ModelError,
};
use tina_prepare::initial_policy::base_adapter;
use tina_run::{
    open::{BASE, Overrides, Run, RunAdapter, RunError, find_adapter, locate_run},
    provenance::Provenance,
};

use crate::EvalError;

/// An adapter with the name that the user gave. The base model has no adapter.
pub(super) type NamedAdapter = (String, Option<RunAdapter>);

/// Why an adapter can't be evaluated.
#[derive(Debug, thiserror::Error)]
pub enum AdapterError {
    #[error(transparent)]
    Lookup(#[from] RunError),
    #[error(transparent)]
    Name(#[from] UnknownAdapter),
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(transparent)]
    Weights(#[from] WeightsError),
    #[error("an evaluation has only one base model; write `base`")]
    OtherBaseModel,
    #[error(
        "it was trained with another model.context_length than the adapter {0}, and an evaluation has only \
         one model; evaluate them separately"
    )]
    OtherContext(String),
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
    announce: &dyn Fn(String),
) -> Result<Vec<NamedAdapter>, EvalError> {
    let mut found = Vec::new();
    for name in wanted {
        let adapter = find_one(name, config, run, announce);
        let adapter = adapter.map_err(|error| adapter_error(name, error))?;
        found.push((name.clone(), adapter));
    }
    Ok(found)
}

fn find_one(
    name: &str,
    config: &RunConfig,
    run: Option<&Run>,
    announce: &dyn Fn(String),
) -> Result<Option<RunAdapter>, AdapterError> {
    if name == BASE {
        return Ok(None);
    }

    let mut name = name.to_owned();
    let reference = locate_run(Path::new(&name))?;
    let is_adapter =
        name.parse::<AdapterName>().is_ok() || Path::new(&name).join(ADAPTER_WEIGHTS).exists();
    if !is_adapter && (reference.adapter.is_some() || Run::exists(&reference.path)) {
        let other = Run::open(&reference.path, Overrides::default())?;
        let wanted = reference.adapter.unwrap_or(AdapterName::DEFAULT);
        let adapter = other.select_adapter(&wanted.to_string(), announce)?;
        name = adapter
            .ok_or(AdapterError::OtherBaseModel)?
            .folder
            .display()
            .to_string();
    }

    Ok(match run {
        Some(run) => run.select_adapter(&name, announce)?,
        None => Some(find_adapter(&name, &config.run_dir())?),
    })
}

/// Gives `config` and `run` the RoPE that the adapters were trained with, unless the user has chosen one.
pub(super) fn use_their_context(
    adapters: &[NamedAdapter],
    config: &mut RunConfig,
    run: Option<&mut Run>,
) -> Result<(), EvalError> {
    let mut first = None;
    for (name, adapter) in adapters {
        let Some(adapter) = adapter else {
            continue;
        };
        let context = context_of(adapter, config, run.as_deref());
        let context = context.map_err(|error| adapter_error(name, error))?;
        let (other, _, others_context) = first.get_or_insert((name, adapter, context));
        if !LongerContext::have_same_rope(context, *others_context) {
            let conflict = AdapterError::OtherContext((*other).clone());
            return Err(adapter_error(name, conflict));
        }
    }

    if let Some((_, adapter, context)) = first
        && !LongerContext::have_same_rope(context, config.model.longer_context())
    {
        config.model.set_longer_context(context);
        if let Some(run) = run {
            run.use_context_of(adapter)?;
        }
    }
    Ok(())
}

fn context_of(
    adapter: &RunAdapter,
    config: &RunConfig,
    run: Option<&Run>,
) -> Result<Option<LongerContext>, RunError> {
    match (run, config.model.longer_context()) {
        (Some(run), _) => run.context_of(adapter),
        (None, Some(chosen)) => Ok(Some(chosen)),
        (None, None) => Ok(Provenance::context_in(&adapter.folder, None)?),
    }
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
