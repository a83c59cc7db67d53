//! The name of this machine, the addresses that refer to it, and the memory that this process uses.

use std::{ffi::CStr, mem::MaybeUninit, net::IpAddr};

#[allow(unsafe_code, reason = "the standard library has no host name")]
pub fn name() -> String {
    let mut buffer = [0_u8; 256];
    // SAFETY: the call writes at most `buffer.len()` bytes.
    let status = unsafe { libc::gethostname(buffer.as_mut_ptr().cast(), buffer.len()) };
    match CStr::from_bytes_until_nul(&buffer) {
        Ok(name) if status == 0 && !name.is_empty() => name.to_string_lossy().into_owned(),
        _ => "localhost".to_owned(),
    }
}

/// Returns the peak resident memory of this process. Linux includes what it had before `exec`.
#[allow(unsafe_code, reason = "the standard library has no resource usage")]
pub fn max_rss_bytes() -> u64 {
    let mut usage = MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: the call writes only to `usage`, whose integers are valid even if it fails.
    let usage = unsafe {
        libc::getrusage(libc::RUSAGE_SELF, usage.as_mut_ptr());
        usage.assume_init()
    };
    let unit = if cfg!(target_os = "macos") { 1 } else { 1024 };
    usage.ru_maxrss as u64 * unit
}

/// Returns whether `HOST` or `HOST:PORT` is `localhost` or a loopback address.
pub fn is_loopback(named: &str) -> bool {
    let host = match named.rsplit_once(':') {
        Some((host, _port)) if !named.ends_with(']') => host,
        _ => named,
    };
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(is_loopback_ip)
}

/// Returns whether a URL or `HOST:PORT` refers to a loopback host.
pub fn is_loopback_url(url: &str) -> bool {
    is_loopback(url.split_once("://").map_or(url, |(_, host)| host))
}

/// Identifies this process in a cluster, as `HOST:PID`.
pub fn address() -> String {
    format!("{}:{}", name(), crate::threads::process_id())
}

/// Returns whether the address is loopback, including IPv4-mapped IPv6 addresses.
pub fn is_loopback_ip(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_is_the_one_that_uname_prints() {
        let output = std::process::Command::new("uname").arg("-n").output();
        let printed = String::from_utf8(output.unwrap().stdout).unwrap();
        assert_eq!(name(), printed.trim());
    }

    #[test]
    fn peak_memory_is_in_bytes() {
        let used = std::hint::black_box(vec![1_u8; 32 << 20]).len() as u64;
        assert!((used..1024 * used).contains(&max_rss_bytes()));
    }
}
