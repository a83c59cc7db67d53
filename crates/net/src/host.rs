//! Describes this machine and its compute device, for the Hello message that a worker or learner
//! sends when it connects.

use std::fs;

use tina_device::DeviceName;
use tina_proto::v1::DeviceInfo;

pub fn name() -> String {
    fs::read_to_string("/proc/sys/kernel/hostname")
        .ok()
        .or_else(|| std::env::var("HOSTNAME").ok())
        .map(|name| name.trim().to_owned())
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| "localhost".to_owned())
}

/// Returns whether `HOST` or `HOST:PORT` is `localhost` or a loopback address.
pub fn is_loopback(named: &str) -> bool {
    let host = match named.rsplit_once(':') {
        Some((host, _port)) if !named.ends_with(']') => host,
        _ => named,
    };
    let ip = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    host == "localhost" || ip.is_ok_and(crate::listener::is_loopback)
}

/// Returns whether a URL or `HOST:PORT` refers to a loopback host.
pub fn is_loopback_url(url: &str) -> bool {
    is_loopback(url.split_once("://").map_or(url, |(_, host)| host))
}

pub fn address() -> String {
    format!("{}:{}", name(), crate::platform::process_id())
}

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
        assert!(address().ends_with(&format!(":{}", std::process::id())));
    }
}
