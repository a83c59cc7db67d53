//! Finds the devices and models that would use PyTorch, whose speed and memory are unknown.

use tina_base::device::DeviceName;
use tina_model::FallbackReason;

use crate::GpuRun;

pub const ONLY_OWN_KERNELS: &str = "The forecast is only for Tina's own kernels";

#[derive(Debug, thiserror::Error)]
pub enum UsesTorch {
    #[error("{0} uses PyTorch")]
    Device(DeviceName),
    #[error("{key}: {reason}")]
    Model {
        key: &'static str,
        reason: FallbackReason,
    },
}

pub fn refuse_torch_devices(
    mut devices: impl Iterator<Item = DeviceName>,
) -> Result<(), UsesTorch> {
    match devices.find(|device| matches!(device, DeviceName::Torch(_))) {
        Some(device) => Err(UsesTorch::Device(device)),
        None => Ok(()),
    }
}

pub fn refuse_torch_models(run: &GpuRun) -> Result<(), UsesTorch> {
    for (key, model) in [
        ("model.source", Some(&run.model)),
        ("teacher.source", run.teacher.as_ref()),
    ] {
        if let Some(reason) = model.and_then(FallbackReason::for_model) {
            return Err(UsesTorch::Model { key, reason });
        }
    }
    Ok(())
}
