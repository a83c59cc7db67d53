//! Opens a device by its name, and chooses its backend.

use std::sync::Arc;

use tina_base::device::{DeviceName, Hardware};
use tina_model_files::{Dtype, ModelConfig, ModelError, OpenedModel, Result, weights::Weights};

use crate::{
    Adapter, Decoder, Gpu, GpuMemory, GpuUnavailable, LoadOptions, backend::Backend, cpu, cuda,
    real_model, torch,
};

/// The device that computes a model.
#[derive(Clone, Debug)]
pub enum Device {
    Cpu,
    Cuda(Arc<Gpu>),
    /// Each model that is loaded starts a process of its own.
    Torch(Hardware),
}

/// Why a device can't be used on this machine.
#[derive(Debug, thiserror::Error)]
pub enum DeviceUnavailable {
    #[error(transparent)]
    Gpu(#[from] GpuUnavailable),
    #[error(transparent)]
    Torch(#[from] tina_torch::Error),
}

impl Device {
    /// # Errors
    /// Fails if the device is unavailable. The error says what is missing, and how to install it.
    pub fn open(name: DeviceName) -> Result<Self> {
        match name {
            DeviceName::Cpu => Ok(Self::Cpu),
            DeviceName::Cuda(index) => Gpu::open(index.into()).map(Self::Cuda),
            DeviceName::Torch(hardware) => {
                tina_torch::installed()?;
                Ok(Self::Torch(hardware))
            }
        }
    }

    /// Checks that a device and its libraries are there, without keeping any of its memory.
    ///
    /// # Errors
    /// The error says what is missing, and how to get it.
    pub fn check(name: DeviceName) -> Result<(), DeviceUnavailable> {
        match name {
            DeviceName::Cpu => Ok(()),
            DeviceName::Cuda(index) => Ok(Gpu::check(index.into())?),
            DeviceName::Torch(hardware) => Ok(torch::check(hardware)?),
        }
    }

    /// Checks what can be known about a model's support on a device without opening the device.
    ///
    /// # Errors
    /// The error names a device that supports the model.
    pub fn check_model(name: DeviceName, config: &ModelConfig) -> Result<()> {
        match name {
            DeviceName::Cpu => config.check_native(),
            DeviceName::Cuda(_) => cuda::CudaModel::check(config),
            DeviceName::Torch(_) => Ok(()),
        }
    }

    /// Checks that a device's backend computes in `dtype`, without opening the device.
    ///
    /// # Errors
    /// The error says which dtype to use.
    pub fn check_dtype(name: DeviceName, dtype: Dtype) -> Result<()> {
        match name {
            DeviceName::Cpu => dtype.check_native(),
            DeviceName::Cuda(_) => dtype.for_gpu().map(drop),
            DeviceName::Torch(_) => torch::check_dtype(dtype),
        }
    }

    pub(crate) fn load(
        config: &ModelConfig,
        weights: &dyn Weights,
        options: &LoadOptions,
    ) -> Result<Box<dyn Backend>> {
        match &options.device {
            Self::Cpu => cpu::load(config, weights, options),
            Self::Cuda(gpu) => cuda::load(gpu, config, weights, options),
            Self::Torch(hardware) => torch::load(*hardware, config, weights, options),
        }
    }

    /// Returns the error for a failed check of this device, with the remedies that it has.
    pub(crate) fn wrong_results(&self, finding: String) -> ModelError {
        let remedy = match self {
            Self::Cuda(_) => return ModelError::WrongResults(finding),
            Self::Torch(_) => {
                "Upgrade PyTorch, use `--device cpu`, or start a new run with model.dtype = \"f32\""
            }
            Self::Cpu => {
                "Set TINA_CPU=portable, and please report this bug with the output of `tina doctor`"
            }
        };
        ModelError::FailedCheck(format!("{finding}. {remedy}"))
    }

    /// Converts an adapter for sampling, so that its first pass doesn't have to.
    pub fn prepare_adapter(&self, adapter: &Adapter, config: &ModelConfig) -> Result<()> {
        match self {
            Self::Cpu => cpu::prepare_adapter(adapter),
            Self::Cuda(gpu) => cuda::prepare_adapter(gpu, adapter, config).map(drop),
            Self::Torch(_) => Ok(()),
        }
    }
}

impl Decoder {
    /// Loads a model, and checks that a GPU computes what the CPU computes. Tina's own kernels must
    /// first pass [`self_test`](crate::self_test()).
    ///
    /// # Errors
    /// Fails like [`Decoder::load`], or if the GPU computes wrong results.
    pub fn load_verified(model: &OpenedModel, options: &LoadOptions) -> Result<Self> {
        Self::load_with_self_test(model, options, cuda::Coverage::Common)
    }

    pub(crate) fn load_with_self_test(
        model: &OpenedModel,
        options: &LoadOptions,
        coverage: cuda::Coverage,
    ) -> Result<Self> {
        let config = &model.text.config;
        let is_compared = match &options.device {
            Device::Cpu => false,
            Device::Cuda(gpu) => {
                let is_tested = cuda::pass_self_test(gpu, config, options, coverage)?;
                gpu.log_kernels()?;
                is_tested
            }
            Device::Torch(hardware) => {
                let can_compare = *hardware != Hardware::Cpu && config.transformers.is_none();
                can_compare && cuda::GpuSwitches::from_environment()?.self_test
            }
        };
        let decoder = Self::load(config, &*model.weights, options)?;
        if is_compared {
            real_model::compare_with_cpu(model, &decoder, options.dtype)?;
            crate::memory::release_free_heap();
        }
        Ok(decoder)
    }
}

/// The memory of a GPU in this machine, or `None` if Tina's own kernels can't use this device.
pub fn gpu_memory(name: DeviceName) -> Option<GpuMemory> {
    Gpu::memory_of(name.native_gpu()?.into())
}

/// The product name of a GPU, or `None` for a CPU.
pub fn gpu_name(name: DeviceName) -> Option<String> {
    match name.hardware() {
        Hardware::Cpu => None,
        Hardware::Cuda(index) => {
            Some(Gpu::name_of(index.into()).unwrap_or_else(|| "GPU".to_owned()))
        }
        Hardware::Mps => Some("Apple GPU".to_owned()),
    }
}
