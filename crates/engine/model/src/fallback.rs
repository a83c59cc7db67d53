//! Decides when `cuda:N` uses PyTorch: if Tina's own kernels don't support the card or the model.
//!
//! Every command and role asks [`TorchFallback::choose`] before it opens a GPU. Wrong results are no
//! reason for a fallback, because the card itself may be at fault.

use std::{collections::BTreeSet, fmt, sync::Mutex};

use tina_base::device::{DeviceName, Hardware};
use tina_model_files::{Dtype, ModelConfig, ModelError, OpenedModel, Result};

use crate::{Device, Gpu, GpuUnavailable, cuda::CudaModel, lock, torch};

/// The devices of [`Device::keep_open`]. They belong to the process, as a CUDA context does.
static KEPT_OPEN: Mutex<Vec<Device>> = Mutex::new(Vec::new());

/// What a device has to compute. The default asks only about the card and its libraries.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackendNeeds<'a> {
    pub model: Option<&'a ModelConfig>,
    /// A teacher that is loaded on the same device.
    pub teacher: Option<&'a ModelConfig>,
    pub dtype: Dtype,
    /// Whether the model or the teacher is a GGUF file.
    pub reads_gguf: bool,
    pub uses_nccl: bool,
}

impl<'a> BackendNeeds<'a> {
    pub fn new(model: &'a OpenedModel, dtype: Dtype) -> Self {
        Self {
            model: Some(&model.text.config),
            dtype,
            reads_gguf: model.weights.folder().is_none(),
            ..Self::default()
        }
    }

    fn check_torch_settings(&self) -> Result<(), TorchObstacle> {
        if self.reads_gguf {
            return Err(TorchObstacle::Gguf);
        }
        if !torch::supports(self.dtype) {
            return Err(TorchObstacle::Dtype(self.dtype));
        }
        if self.uses_nccl {
            return Err(TorchObstacle::Nccl);
        }
        Ok(())
    }
}

/// Why Tina's own kernels can't compute on a GPU.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FallbackReason {
    /// The card, its driver or cuBLASLt is unsuitable.
    #[error(transparent)]
    Card(GpuUnavailable),
    #[error("{0}")]
    Model(String),
    #[error("teacher.source: {0}")]
    Teacher(String),
    #[error("another rank of the learner needs PyTorch, and all ranks must use the same backend")]
    OtherRank,
}

impl FallbackReason {
    /// Returns why this model needs PyTorch on any GPU.
    pub fn for_model(model: &ModelConfig) -> Option<Self> {
        unsupported_feature(model).map(Self::Model)
    }

    fn find(index: u16, needs: &BackendNeeds<'_>) -> Option<Self> {
        // A GPU that isn't there is reported when it is opened.
        if Gpu::is_present(index.into())
            && let Err(reason) = Gpu::check(index.into())
        {
            return Some(Self::Card(reason));
        }
        if let Some(reason) = needs.model.and_then(Self::for_model) {
            return Some(reason);
        }
        needs
            .teacher
            .and_then(unsupported_feature)
            .map(Self::Teacher)
    }
}

fn unsupported_feature(model: &ModelConfig) -> Option<String> {
    if let Some(missing) = model.missing_feature() {
        return Some(format!(
            "Tina's own kernels don't support this model ({missing})"
        ));
    }
    match CudaModel::check(model) {
        Err(ModelError::Unsupported(reason)) => Some(reason),
        _ => None,
    }
}

/// Why PyTorch can't take the place of Tina's own kernels.
#[derive(Debug, thiserror::Error)]
pub enum TorchObstacle {
    #[error("{0}")]
    Unavailable(#[source] tina_torch::Error),
    #[error("it doesn't read GGUF files. Use the model's original repository (hf:ORG/NAME)")]
    Gguf,
    #[error(
        "it doesn't support {} weights. Set model.dtype (or --dtype) to \"auto\". A run that began \
         with quantized weights keeps them, so start a new one with its adapter as lora.init_from",
        .0.as_str()
    )]
    Dtype(Dtype),
    #[error("it doesn't receive adapters over NCCL. Set cluster.adapter_transport to \"grpc\"")]
    Nccl,
}

/// Neither backend can do the work on a GPU.
#[derive(Debug, thiserror::Error)]
#[error("{reason}. PyTorch can't be used instead: {obstacle}")]
pub struct FallbackError {
    pub device: DeviceName,
    pub reason: FallbackReason,
    pub obstacle: TorchObstacle,
}

impl From<FallbackError> for ModelError {
    fn from(error: FallbackError) -> Self {
        Self::Unsupported(format!(
            "device `{}`: {error}. To run without a GPU, use `--device cpu`",
            error.device
        ))
    }
}

/// A GPU that the user has named `cuda:N`, and on which PyTorch computes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TorchFallback {
    pub device: DeviceName,
    pub reason: FallbackReason,
}

impl TorchFallback {
    /// Returns `None` if `device` is used as it is named. This creates no CUDA context in this process.
    ///
    /// # Errors
    /// Fails if the device needs PyTorch, and that is missing or would have to ignore one of `needs`.
    pub fn choose(
        device: DeviceName,
        needs: &BackendNeeds<'_>,
    ) -> Result<Option<Self>, FallbackError> {
        let Some(index) = device.native_gpu() else {
            return Ok(None);
        };
        match FallbackReason::find(index, needs) {
            Some(reason) => Self::new(device, reason, needs).map(Some),
            None => Ok(None),
        }
    }

    /// # Errors
    /// See [`TorchFallback::choose`].
    pub fn new(
        device: DeviceName,
        reason: FallbackReason,
        needs: &BackendNeeds<'_>,
    ) -> Result<Self, FallbackError> {
        let checked = needs.check_torch_settings();
        match checked.and_then(|()| check_torch(device.hardware())) {
            Ok(()) => Ok(Self { device, reason }),
            Err(obstacle) => Err(FallbackError {
                device,
                reason,
                obstacle,
            }),
        }
    }
}

impl fmt::Display for TorchFallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PyTorch computes on {}: {}", self.device, self.reason)
    }
}

/// Importing PyTorch takes seconds, and a start asks about each GPU several times. So a success is
/// remembered.
fn check_torch(hardware: Hardware) -> Result<(), TorchObstacle> {
    static FOUND: Mutex<BTreeSet<Hardware>> = Mutex::new(BTreeSet::new());
    let mut found = lock(&FOUND);
    if !found.contains(&hardware) {
        torch::check(hardware).map_err(TorchObstacle::Unavailable)?;
        found.insert(hardware);
    }
    Ok(())
}

impl Device {
    /// Returns the name under which this process opens a device for `needs`, and warns of a fallback.
    ///
    /// # Errors
    /// See [`TorchFallback::choose`].
    pub fn resolve(name: DeviceName, needs: &BackendNeeds<'_>) -> Result<DeviceName> {
        let index = name.native_gpu();
        let Some(reason) = index.and_then(|index| FallbackReason::find(index, needs)) else {
            return Ok(name);
        };

        // An exclusive GPU refuses PyTorch's process while this one has a context on it.
        lock(&KEPT_OPEN).retain(|device| device.name() != name);
        let fallback = TorchFallback::new(name, reason, needs)?;
        tracing::warn!("{fallback}");
        Ok(name.with_torch())
    }

    /// Opens a device before its model is known, so that a missing one is reported at once.
    /// [`Device::resolve`] makes the final choice, and reports it.
    ///
    /// # Errors
    /// See [`TorchFallback::choose`] and [`Device::open`].
    pub fn open_early(name: DeviceName) -> Result<Self> {
        match TorchFallback::choose(name, &BackendNeeds::default())? {
            Some(_) => Ok(Self::Torch(name.hardware())),
            None => Self::open(name),
        }
    }

    /// Opens a device early, and keeps it open until [`Device::resolve`] chooses PyTorch for it. The
    /// driver may have to compile all kernels each time that a GPU is opened.
    ///
    /// # Errors
    /// See [`Device::open_early`].
    pub fn keep_open(name: DeviceName) -> Result<()> {
        if let gpu @ Self::Cuda(_) = Self::open_early(name)? {
            lock(&KEPT_OPEN).push(gpu);
        }
        Ok(())
    }

    pub fn name(&self) -> DeviceName {
        match self {
            Self::Cpu => DeviceName::Cpu,
            Self::Cuda(gpu) => DeviceName::Cuda(gpu.ordinal() as u16),
            Self::Torch(hardware) => DeviceName::Torch(*hardware),
        }
    }
}
