//! The PyTorch backend, which forwards each pass to a child process (`crates/engine/torch`).
//!
//! - `sampling`: prefill and decoding; `training`: the forward and backward pass
//! - `backend`: the implementation of the trait
//! - `self_test`: compares a device with the CPU backend, for `tina doctor`

mod backend;
mod sampling;
mod self_test;
mod training;

use std::sync::{Arc, Mutex};

use serde::Deserialize;
use serde_json::{Value, json};
use tina_base::{device::Hardware, late_warnings};
use tina_model_files::{
    Dtype, ModelConfig, ModelError, Result, tensors::with_slices, weights::Weights,
};
use tina_torch::{Handle, Process, Reply};

pub use self::self_test::torch_self_test;
use crate::{
    Adapter, AllowedTokens, LoadOptions,
    backend::Backend,
    kernels::{operations, thread_pool},
    lock,
};

/// A model in a child process.
#[derive(Debug)]
struct TorchModel {
    process: Arc<Process>,
    hardware: Hardware,
    vocab_size: usize,
    /// The number of CPU threads that PyTorch was last told to use.
    threads: Mutex<usize>,
    /// This changes if the model overflows in f16, and is loaded again in f32.
    loaded: Arc<Mutex<Loaded>>,
    /// There is one for each shortcut that the model doesn't allow, and for an overflow at load.
    warnings: Vec<String>,
}

/// What the call `load` returns.
#[derive(Debug, Deserialize)]
struct LoadReply {
    #[serde(flatten)]
    loaded: Loaded,
    warnings: Vec<String>,
}

#[derive(Clone, Debug, Deserialize)]
struct Loaded {
    dtype: String,
    /// A value of `Batching` in `sampling.py`.
    batching: String,
    can_pack: bool,
    /// The saved activations of one token in all layers, without those of LoRA.
    activation_bytes: usize,
    weight_bytes: usize,
    memory: Option<Memory>,
}

impl Loaded {
    /// The size of an activation.
    fn value_bytes(&self) -> usize {
        if self.dtype == Dtype::F32.as_str() {
            4
        } else {
            2
        }
    }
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
    matches!(dtype, Dtype::Auto | Dtype::F32 | Dtype::Bf16 | Dtype::F16)
}

pub(crate) fn check_dtype(dtype: Dtype) -> Result<()> {
    if supports(dtype) {
        return Ok(());
    }
    Err(ModelError::Unsupported(format!(
        "the PyTorch backend computes in f32, bf16 or f16, not in {}: set `model.dtype` to \"auto\"",
        dtype.as_str()
    )))
}

pub(crate) fn load(
    hardware: Hardware,
    config: &ModelConfig,
    weights: &dyn Weights,
    options: &LoadOptions,
) -> Result<Box<dyn Backend>> {
    check_dtype(options.dtype)?;
    let Some(folder) = weights.folder() else {
        return Err(ModelError::Unsupported(
            "the PyTorch backend doesn't read GGUF files: use the model's original repository (hf:ORG/NAME)".to_owned(),
        ));
    };
    let process = Process::start_with_progress(operations::record)?;
    let threads = thread_pool::threads();
    let arguments = json!({
        "folder": folder.to_string_lossy(),
        "device": hardware.to_string(),
        "dtype": options.dtype.as_str(),
        "threads": threads,
        "config": tina_model_files::hf_folder::extended_config(folder, config)?,
    });
    let LoadReply { loaded, warnings } = process.call("load", &arguments, &[])?.parse()?;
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
        threads: Mutex::new(threads),
        loaded: Arc::new(Mutex::new(loaded)),
        warnings,
    }))
}

impl TorchModel {
    fn loaded(&self) -> Loaded {
        lock(&self.loaded).clone()
    }

    /// Makes a call that runs the model. Any such call may fall back to something slower, also if it
    /// fails afterwards: to f32 after an overflow, or to a decoding step that isn't compiled.
    fn compute(&self, name: &str, arguments: &Value, payload: &[u8]) -> Result<Reply> {
        self.follow_thread_pool()?;
        let reply = self.process.call(name, arguments, payload);

        let warnings: Vec<String> = self
            .process
            .call("take_warnings", &json!({}), &[])?
            .parse()?;
        if !warnings.is_empty() {
            let loaded = self
                .process
                .call("loaded_model", &json!({}), &[])?
                .parse()?;
            *lock(&self.loaded) = loaded;
        }
        for warning in warnings {
            tracing::warn!("{warning}");
            late_warnings::add(warning);
        }
        Ok(reply?)
    }

    /// Gives PyTorch as many threads as this process may use now.
    fn follow_thread_pool(&self) -> Result<()> {
        let mut told = lock(&self.threads);
        let threads = thread_pool::threads();
        if *told != threads {
            let arguments = json!({"threads": threads});
            self.process.call("set_threads", &arguments, &[])?;
            *told = threads;
        }
        Ok(())
    }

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
}

/// Returns unused memory to the system, and queries what is free. A CPU has no memory of its own.
fn memory(process: &Process) -> Option<Memory> {
    process.call("memory", &json!({}), &[]).ok()?.parse().ok()?
}
