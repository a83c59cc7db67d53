//! Measures the memory that a worker or learner reports to the coordinator.

use std::fs;

/// Returns the peak resident memory of this process in bytes, if the system reports it.
pub fn peak_rss_bytes() -> Option<u64> {
    // Unlike `getrusage`, this file doesn't count the memory of the process that started this one.
    let bytes = match fs::read_to_string("/proc/self/status") {
        Ok(status) => high_water_mark(&status),
        Err(_) => tina_base::host::max_rss_bytes(),
    };
    (bytes > 0).then_some(bytes)
}

fn high_water_mark(status: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    kib.map_or(0, |kib| kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_high_water_mark_is_read_in_bytes() {
        let status = "Name:\ttina\nVmHWM:\t   20480 kB\nVmRSS:\t   10240 kB\n";
        assert_eq!(high_water_mark(status), 20_480 * 1024);
        assert_eq!(high_water_mark("Name:\ttina\n"), 0);
    }
}
