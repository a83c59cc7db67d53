//! Reports this process's device.

use tina_base::device::DeviceName;
use tina_proto::v1::DeviceInfo;

/// Describes the device for the coordinator. `numerics` identifies the
/// arithmetic that the model uses on it, and may be incomplete.
pub(crate) fn device_info(device: DeviceName, numerics: String) -> DeviceInfo {
    tina_net::device_info(
        device,
        tina_model::gpu_name(device),
        numerics,
        tina_model::kernels::thread_pool::max_threads(),
    )
}
