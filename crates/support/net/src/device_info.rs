//! Describes the compute device, for the Hello message that a worker or learner
//! sends when it connects.

use std::fs;

use tina_base::device::DeviceName;
use tina_proto::v1::DeviceInfo;

/// Describes a device: its product name, the caller's description of its floating-point behaviour
/// (`numerics`, if known), and the number of CPU threads. `gpu_name` is `None` for a CPU.
pub fn device_info(
    device: DeviceName,
    gpu_name: Option<String>,
    numerics: String,
    threads: usize,
) -> DeviceInfo {
    let name = gpu_name.or_else(|| processor(&fs::read_to_string("/proc/cpuinfo").ok()?));
    DeviceInfo {
        device: device.to_string(),
        name: name.unwrap_or_else(|| std::env::consts::ARCH.to_owned()),
        numerics,
        threads: threads as u32,
    }
}

/// Returns the first processor's model name from the contents of /proc/cpuinfo.
fn processor(cpuinfo: &str) -> Option<String> {
    let line = cpuinfo
        .lines()
        .find(|line| line.starts_with("model name"))?;
    let name = line.split_once(':')?.1.trim();
    (!name.is_empty()).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processor_is_named_as_the_system_names_it() {
        let text = "processor\t: 0\nmodel name\t: Example CPU @ 2.5GHz\nmodel name\t: Other\n";
        assert_eq!(processor(text).as_deref(), Some("Example CPU @ 2.5GHz"));
        assert_eq!(processor("processor: 0\n"), None);
    }

    #[test]
    fn device_info_has_a_name_and_the_given_settings() {
        let info = device_info(DeviceName::Cpu, None, "cpu-f32".to_owned(), 3);
        assert!(!info.name.is_empty());
        assert_eq!(
            (info.device.as_str(), info.numerics.as_str(), info.threads),
            ("cpu", "cpu-f32", 3)
        );
        assert!(tina_base::host::address().ends_with(&format!(":{}", std::process::id())));
    }
}
