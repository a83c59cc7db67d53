//! The PyTorch backend, which forwards each pass to a child process (`crates/torch`).
//!
//! - `sampling`: prefill and decoding; `training`: the forward and backward pass
//! - `backend`: the implementation of the trait
//! - `self_test`: compares a device with the CPU backend, for `tina doctor`

mod backend;
mod sampling;
mod self_test;
mod training;

use std::sync::Arc;

use serde::Deserialize;
use serde_json::json;
use tina_base::device::Hardware;
use tina_model_files::{
    Dtype, ModelConfig, ModelError, Result, tensors::with_slices, weights::Weights,
};
use tina_torch::{Handle, Process};

pub use self::self_test::torch_self_test;
use crate::{
    Adapter, AllowedTokens, LoadOptions,
    backend::Backend,
    kernels::{operations, thread_pool},
};

/// A model in a child process.
#[derive(Debug)]
struct TorchModel {
    process: Arc<Process>,
    hardware: Hardware,
    vocab_size: usize,
    loaded: Loaded,
}

/// What the call `load` returns.
#[derive(Debug, Deserialize)]
struct Loaded {
    dtype: String,
    /// A value of `Batching` in `sampling.py`.
    batching: String,
    can_pack: bool,
    /// There is one for each shortcut that the model doesn't allow, with the reason.
    warnings: Vec<String>,
    /// The saved activations of one token in all layers, without those of LoRA.
    activation_bytes: usize,
    weight_bytes: usize,
    memory: Option<Memory>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
struct Memory {
    free: usize,
    total: usize,
}

/// Checks that PyTorch is installed, and that it finds a GPU.
pub(crate) fn check(hardware: Hardware) -> Result<(), tina_torch::Error> {
    if hardware == Hardware::Cpu {
        return tina_torch::installed().map(drop);
    }
    let arguments = json!({"device": hardware.to_string()});
    Process::start()?
        .call("check_device", &arguments, &[])
        .map(drop)
}

pub(crate) fn supports(dtype: Dtype) -> bool {
    matches!(dtype, Dtype::Auto | Dtype::F32 | Dtype::Bf16)
}

pub(crate) fn load(
    hardware: Hardware,
    config: &ModelConfig,
    weights: &dyn Weights,
    options: &LoadOptions,
) -> Result<Box<dyn Backend>> {
    if !supports(options.dtype) {
        return Err(ModelError::Unsupported(format!(
            "the PyTorch backend computes in f32 or bf16, not in {}: set `model.dtype` to \"auto\"",
            options.dtype.as_str()
        )));
    }
    let Some(folder) = weights.folder() else {
        return Err(ModelError::Unsupported(
            "the PyTorch backend doesn't read GGUF files: use the model's original repository (hf:ORG/NAME)".to_owned(),
        ));
    };
    let process = Process::start_with_progress(operations::record)?;
    let arguments = json!({
        "folder": folder.to_string_lossy(),
        "device": hardware.to_string(),
        "dtype": options.dtype.as_str(),
        "threads": thread_pool::threads(),
    });
    let loaded: Loaded = process.call("load", &arguments, &[])?.parse()?;
    tracing::info!(
        loaded.dtype,
        loaded.batching,
        loaded.can_pack,
        "PyTorch has loaded the model"
    );
    Ok(Box::new(TorchModel {
        process,
        hardware,
        vocab_size: config.vocab_size,
        loaded,
    }))
}

impl TorchModel {
    /// Returns the number of an adapter in the process. It is sent there on first use.
    fn adapter_id(&self, adapter: Option<&Adapter>) -> Result<Option<u64>> {
        let Some(adapter) = adapter else {
            return Ok(None);
        };
        let handle = adapter.on_device(self.process.id(), || self.upload(adapter))?;
        Ok(Some(handle.id))
    }

    fn upload(&self, adapter: &Adapter) -> Result<Handle> {
        let parameters = adapter.parameters();
        let values = with_slices(&Vec::from_iter(&parameters), |matrices| matrices.concat())?;
        let handle = self.process.handle();
        let arguments = json!({
            "id": handle.id,
            "targets": &*adapter.targets,
            "rank": adapter.config().rank,
            "scale": adapter.config().scale(),
        });
        self.process
            .call("add_adapter", &arguments, bytemuck::cast_slice(&values))?;
        Ok(handle)
    }

    /// Returns a bitset for each row, or nothing if no row is constrained.
    fn masks<'a>(&self, rows: impl Iterator<Item = &'a AllowedTokens> + Clone) -> Vec<u32> {
        if rows.clone().all(|allowed| *allowed == AllowedTokens::ALL) {
            return Vec::new();
        }
        rows.flat_map(|allowed| allowed.to_bits(self.vocab_size))
            .collect()
    }

    /// The size of an activation.
    fn value_bytes(&self) -> usize {
        if self.loaded.dtype == Dtype::Bf16.as_str() {
            2
        } else {
            4
        }
    }
}

/// Returns unused memory to the system, and queries what is free. A CPU has no memory of its own.
fn memory(process: &Process) -> Option<Memory> {
    process.call("memory", &json!({}), &[]).ok()?.parse().ok()?
}
