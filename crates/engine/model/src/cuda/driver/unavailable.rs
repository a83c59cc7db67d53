//! Why Tina's own kernels can't use a GPU. Each message says what to install or to change.

use cudarc::driver::DriverError;
use tina_base::device::SEARCHED_PLACES;
use tina_model_files::ModelError;

use super::{
    gpu::CAPABILITY,
    libraries::{IS_WSL, driver_version, version},
};

/// Versions are numbers as the driver and cuBLASLt report them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GpuUnavailable {
    #[error(
        "there is no NVIDIA driver (libcuda.so.1) here: {}, or start the container with `docker run \
         --gpus all`",
        driver_remedy()
    )]
    NoDriver,
    #[error(
        "the CUDA toolkit's stub of libcuda.so hides the driver (CUDA_ERROR_STUB_LIBRARY): remove \
         the folder `stubs` from LD_LIBRARY_PATH and from /etc/ld.so.conf.d"
    )]
    StubDriver,
    #[error(
        "the NVIDIA driver is made for CUDA {}, but Tina needs 12.0 or newer: {}",
        driver_version(*.driver),
        driver_remedy()
    )]
    OldDriver { driver: i32 },
    /// [`ModelError`] knows the remedies for the driver's errors.
    #[error("{}", ModelError::Gpu(*.0))]
    Driver(#[from] DriverError),

    #[error("{}{}", list_gpus(.present), mention_selection(.selection.as_deref()))]
    NoSuchGpu {
        /// The names of the GPUs that the driver shows.
        present: Vec<String>,
        /// The value of `CUDA_VISIBLE_DEVICES`.
        selection: Option<String>,
    },
    #[error(
        "{name} has compute capability {major}.{minor}, but Tina's own kernels need {CAPABILITY}.0 \
         or higher (Ampere or newer)"
    )]
    OldGpu {
        name: String,
        major: i32,
        minor: i32,
    },

    #[error(
        "there is no cuBLASLt (libcublasLt.so.12 or newer) here: run `pip install \
         nvidia-cublas-cu12`. Tina has looked in {SEARCHED_PLACES}"
    )]
    NoCublaslt,
    #[error(
        "cuBLASLt {} is too old: install version 12 or newer with `pip install nvidia-cublas-cu12`",
        version(*.library)
    )]
    OldCublaslt { library: usize },
    #[error(
        "cuBLASLt {} needs a newer driver than the one here, which is made for CUDA {}: {}, or \
         install an older cuBLASLt with `pip install nvidia-cublas-cu12`",
        version(*.library),
        driver_version(*.driver),
        driver_remedy()
    )]
    CublasltNewerThanDriver { library: usize, driver: i32 },
    #[error(
        "cuBLASLt {} is older than this GPU, which needs 12.{needed_minor} or newer: upgrade it with \
         `pip install 'nvidia-cublas-cu12>=12.{needed_minor}'`",
        version(*.library)
    )]
    CublasltOlderThanGpu { library: usize, needed_minor: usize },
}

impl GpuUnavailable {
    /// Adds the alternatives to `cuda:{ordinal}`. They only use `--device`, because a command such as
    /// `tina control scale` has no `--set`. A config's devices are checked earlier, with their own advice.
    pub(crate) fn into_model_error(self, ordinal: usize) -> ModelError {
        ModelError::Unsupported(format!(
            "device `cuda:{ordinal}`: {self}. To try PyTorch instead, use `--device torch:cuda:{ordinal}`. \
             To run without a GPU, use `--device cpu`"
        ))
    }
}

/// Says how to get a current driver. On WSL2, a Linux driver would break the one of Windows.
fn driver_remedy() -> &'static str {
    if *IS_WSL {
        return "install NVIDIA's current driver in Windows, and none in WSL";
    }
    "install a current one with `sudo apt install nvidia-driver-580`"
}

fn list_gpus(names: &[String]) -> String {
    let mut gpus = Vec::new();
    for (ordinal, name) in names.iter().enumerate() {
        gpus.push(format!("cuda:{ordinal} ({name})"));
    }

    match gpus.len() {
        0 => "the NVIDIA driver finds no GPU here".to_owned(),
        1 => format!("there is only 1 GPU here: {}", gpus[0]),
        count => format!(
            "there are only {count} GPUs here: {}; `nvidia-smi -L` lists them in the same order if \
             CUDA_DEVICE_ORDER=PCI_BUS_ID is set",
            gpus.join(", ")
        ),
    }
}

fn mention_selection(selection: Option<&str>) -> String {
    match selection {
        Some(visible) => format!("; CUDA_VISIBLE_DEVICES is \"{visible}\""),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alternatives_to_a_gpu_need_no_config() {
        let message = GpuUnavailable::NoDriver.into_model_error(7).to_string();
        assert!(message.contains("`--device torch:cuda:7`"), "{message}");
        assert!(message.contains("`--device cpu`"), "{message}");
        assert!(!message.contains("--set"), "{message}");
    }
}
