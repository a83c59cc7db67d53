//! The name of this machine, and the addresses that refer to it.

use std::{fs, net::IpAddr};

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
