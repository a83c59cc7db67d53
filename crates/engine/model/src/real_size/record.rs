//! Remembers that a device has passed the check, so that a restart or the next run needn't repeat it.

use std::{fs, io, path::PathBuf};

use tina_base::{
    build::build_id,
    device::Hardware,
    digest::{hex, sha256},
    host,
};
use tina_model_files::{BatchSizes, Result};

use crate::{Decoder, Device, Gpu, gpu_name};

/// A file in the cache folder, which exists if exactly this setup has passed.
pub(super) struct PassRecord {
    /// `None` if there is no cache folder.
    path: Option<PathBuf>,
    setup: String,
}

impl PassRecord {
    pub(super) fn new(decoder: &Decoder, model_digest: &str, sizes: &BatchSizes) -> Result<Self> {
        let setup = [
            format!("device: {}", describe_device(decoder.device())?),
            format!("build: {}", build_id()),
            format!("model: {model_digest} in {}", decoder.numerics()),
            format!("sizes: {sizes:?}\n"),
        ];
        let setup = setup.join("\n");
        let name = hex(&sha256(setup.as_bytes()));
        let cache = tina_base::cache_folder().ok();
        Ok(Self {
            path: cache.map(|cache| cache.join("checked-devices").join(name)),
            setup,
        })
    }

    pub(super) fn exists(&self) -> bool {
        self.path.as_ref().is_some_and(|path| path.is_file())
    }

    /// The file's text is only for a reader who wonders what has passed.
    pub(super) fn write(&self) -> io::Result<()> {
        let Some(path) = &self.path else {
            return Ok(());
        };
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder)?;
        }
        fs::write(path, &self.setup)
    }
}

/// Describes the individual card, its driver, and the libraries that compute on it.
fn describe_device(device: &Device) -> Result<String> {
    let name = device.name();
    let software = match device {
        Device::Cpu => String::new(),
        Device::Cuda(gpu) => format!(
            "{}; precompiled kernels: {}; CUDA graphs: {}; optional kernels: {:?}",
            gpu.describe()?,
            gpu.uses_machine_code(),
            gpu.uses_graphs(),
            gpu.optional_kernels()
        ),
        Device::Torch(_) => tina_torch::installed()?,
    };

    // Machines can share a cache folder, and only NVIDIA's cards have an identifier.
    let uuid = match name.hardware() {
        Hardware::Cuda(index) => Gpu::uuid_of(index.into()),
        Hardware::Cpu | Hardware::Mps => None,
    };
    let card = uuid.unwrap_or_else(host::name);
    // The driver's API only reports its CUDA version, which many of its releases share.
    let driver = fs::read_to_string("/sys/module/nvidia/version").unwrap_or_default();
    Ok(format!(
        "{name}, {}, {card}; driver {}; {software}",
        gpu_name(name).unwrap_or_default(),
        driver.trim()
    ))
}
