//! Errors of loading and running a model. Each message says what the user can do about it.

use std::path::Path;

use cudarc::{
    cublaslt::{result::CublasError, sys::cublasStatus_t},
    driver::{DriverError, sys::CUresult},
};
use tina_kernels::distribution::OutOfRange;

pub type Result<T, E = ModelError> = std::result::Result<T, E>;

/// `--device` would leave a run only one of its GPUs.
const USE_TORCH: &str = "To use PyTorch's kernels on the same GPUs, add `--set model.backend=torch`; in a \
                         command without a config, put `torch:` before the device's name";

/// An error in fetching, loading or running a model.
#[derive(Debug, thiserror::Error)]
pub enum ModelError {
    /// A model's configuration lacks a value or has an impossible one.
    #[error("model config: {0}")]
    Config(String),
    /// The model is valid, but needs a feature that Tina doesn't have.
    #[error("not supported: {0}")]
    Unsupported(String),
    /// A weight that the architecture needs is not in the model's files.
    #[error("tensor `{name}` is missing: expected shape {expected:?} in {place}")]
    MissingTensor {
        name: String,
        expected: Vec<usize>,
        place: String,
    },
    /// A model can't be fetched. `place` is the model source as the user wrote it, such as
    /// `hf:ORG/NAME`.
    #[error("{place}: {message}")]
    Source { place: String, message: String },
    #[error(transparent)]
    CacheFolder(#[from] tina_base::NoCacheFolder),
    /// A model source string, such as the value of `model.source`, can't be parsed.
    #[error(
        "`{text}` is not a model source ({message}); write hf:ORG/NAME[@REVISION], \
         wheel:PACKAGE==VERSION, a folder in Hugging Face layout, or a .gguf file"
    )]
    BadSource { text: String, message: String },
    /// The tokenizer cannot be built, or cannot handle its input.
    #[error("tokenizer: {0}")]
    Tokenizer(String),
    /// The chat template cannot be compiled or rendered.
    #[error("chat template: {0}")]
    Template(String),
    /// An adapter does not fit the model or its LoRA configuration.
    #[error("adapter: {0}")]
    Adapter(String),
    /// An argument is outside of the range that the model accepts.
    #[error("out of range: {0}")]
    OutOfRange(String),
    /// A decoder was given data that another backend or model has made.
    #[error("out of range: the KV cache, activations or gradients belong to another decoder")]
    AnotherDecoder,
    /// A download from the Hugging Face Hub failed.
    #[error(transparent)]
    Hub(#[from] tina_http_client::hub::Error),
    #[error("GPU: {}{}", .0, self.gpu_remedy())]
    Gpu(#[from] DriverError),
    #[error("GPU: cuBLASLt: {}{}", .0, self.gpu_remedy())]
    Matmul(#[from] CublasError),
    /// A GPU has failed a comparison with the CPU.
    #[error(
        "{0}. Tina doesn't use this GPU, because its results would be wrong. Please report this bug \
         with the output of `tina doctor --full`. {USE_TORCH}"
    )]
    WrongResults(String),
    /// Another device has failed a check. The text includes the remedy.
    #[error("{0}")]
    FailedCheck(String),
    #[error(transparent)]
    Torch(#[from] tina_torch::Error),
    #[error(transparent)]
    Tensor(#[from] candle_core::Error),
    #[error("{0}")]
    Other(String),
}

impl ModelError {
    /// Whether the device has failed a check of its results, so that loading the model again is futile.
    pub fn is_wrong_results(&self) -> bool {
        matches!(self, Self::WrongResults(_) | Self::FailedCheck(_))
    }

    /// Whether the GPU ran out of memory (OOM). A smaller request may succeed.
    ///
    /// On WSL2 the driver reports OOM as "not ready". cuBLASLt reports "execution failed" if there
    /// is no memory for a lazily loaded kernel.
    pub fn is_out_of_memory(&self) -> bool {
        use CUresult::*;
        use cublasStatus_t::*;
        matches!(
            self,
            Self::Gpu(DriverError(CUDA_ERROR_OUT_OF_MEMORY | CUDA_ERROR_NOT_READY))
                | Self::Torch(tina_torch::Error::OutOfMemory(_))
                | Self::Matmul(CublasError(
                    CUBLAS_STATUS_ALLOC_FAILED | CUBLAS_STATUS_EXECUTION_FAILED
                ))
        )
    }

    /// Whether a kernel has crashed, which makes every later call in its CUDA context fail.
    pub fn is_kernel_fault(&self) -> bool {
        use CUresult::*;
        matches!(
            self,
            Self::Gpu(DriverError(
                CUDA_ERROR_ILLEGAL_ADDRESS
                    | CUDA_ERROR_MISALIGNED_ADDRESS
                    | CUDA_ERROR_ILLEGAL_INSTRUCTION
                    | CUDA_ERROR_INVALID_ADDRESS_SPACE
                    | CUDA_ERROR_INVALID_PC
                    | CUDA_ERROR_HARDWARE_STACK_ERROR
                    | CUDA_ERROR_LAUNCH_FAILED
            ))
        )
    }

    fn gpu_remedy(&self) -> String {
        let remedy = match self {
            _ if self.is_kernel_fault() => {
                return format!(
                    ". A kernel has crashed, which is a bug in Tina or a fault of the GPU. Please report \
                     it with the output of `tina doctor --full`. {USE_TORCH}"
                );
            }
            _ if self.is_out_of_memory() => {
                ". The GPU is probably out of memory. Stop other programs that use it, or use a \
                 smaller model, shorter completions (sampling.max_tokens) or a smaller batch \
                 (rollout.slots); `tina check CONFIG --gpu` says what fits"
            }
            Self::Gpu(DriverError(CUresult::CUDA_ERROR_SYSTEM_NOT_READY)) => {
                ". GPUs with NVSwitch need their fabric manager: `systemctl status nvidia-fabricmanager` says whether it runs"
            }
            _ => "",
        };
        remedy.to_owned()
    }

    pub fn bad_file(path: &Path, message: impl Into<String>) -> Self {
        Self::Other(format!("{}: {}", path.display(), message.into()))
    }

    pub fn io(path: &Path) -> impl FnOnce(std::io::Error) -> Self + '_ {
        move |source| Self::Other(format!("{}: {source}", path.display()))
    }
}

impl From<OutOfRange> for ModelError {
    fn from(error: OutOfRange) -> Self {
        Self::OutOfRange(error.0)
    }
}

pub(crate) fn unsupported<T>(what: impl Into<String>) -> Result<T> {
    Err(ModelError::Unsupported(what.into()))
}
