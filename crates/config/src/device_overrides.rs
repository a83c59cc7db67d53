//! Expands the `--device` flag, which several commands have, into config overrides.

use tina_base::device::DeviceName;

/// Expands `--device` into config overrides, and appends those of `--set`.
pub fn overrides_with_device(device: Option<DeviceName>, sets: &[String]) -> Vec<String> {
    let mut overrides = Vec::new();
    if let Some(device) = device {
        overrides.push(format!("learner.device={device}"));
        overrides.push(format!("rollout.workers=[{{device='{device}'}}]"));
    }
    overrides.extend_from_slice(sets);
    overrides
}
