//! The memory limits of this process's control groups, which containers, Slurm jobs and systemd
//! units set.
//!
//! A process is limited by its own group and by all groups above it. Version 2 names groups in
//! lines `0::PATH` of `/proc/self/cgroup`, and version 1 in lines `N:memory:PATH`. Both are read.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The names of a cgroup's memory files, which differ between cgroup v1 and v2.
struct MemoryFiles {
    limit: &'static str,
    used: &'static str,
    /// The key in `memory.stat` for the page cache that the kernel reclaims first.
    cache: &'static str,
    /// The name of the file that counts out-of-memory kills, in a line `oom_kill COUNT`.
    kills: &'static str,
}

impl MemoryFiles {
    fn read_limit(&self, group: &Path) -> Option<usize> {
        // If the cgroup has no memory limit, its limit file contains `max` (cgroup v2) or a
        // number near 2^63 (cgroup v1).
        number(&group.join(self.limit)).filter(|limit| *limit < 1 << 60)
    }
}

const VERSION_1: MemoryFiles = MemoryFiles {
    limit: "memory.limit_in_bytes",
    used: "memory.usage_in_bytes",
    cache: "total_inactive_file",
    kills: "memory.oom_control",
};

const VERSION_2: MemoryFiles = MemoryFiles {
    limit: "memory.max",
    used: "memory.current",
    cache: "inactive_file",
    kills: "memory.events",
};

/// The cgroup directories that limit a process.
struct ControlGroups(Vec<(PathBuf, &'static MemoryFiles)>);

impl ControlGroups {
    fn current() -> Self {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Self::parse(&own, Path::new("/sys/fs/cgroup"))
    }

    /// Parses the text of `/proc/PID/cgroup` into directories under `root`, including all
    /// ancestors.
    fn parse(own: &str, root: &Path) -> Self {
        let mut groups = Vec::new();
        for line in own.lines() {
            let mut parts = line.splitn(3, ':').skip(1);
            let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else {
                continue;
            };
            let (mount, files) = match controllers {
                "" => (root.to_owned(), &VERSION_2),
                names if names.split(',').any(|name| name == "memory") => {
                    (root.join("memory"), &VERSION_1)
                }
                _ => continue,
            };
            // Inside a container, the cgroup path may refer to the host's hierarchy and not exist.
            // The cgroup mount point itself is then the process's group.
            let path = mount.join(path.trim_start_matches('/'));
            let above = path.ancestors().take_while(|path| path.starts_with(&mount));
            groups.extend(above.map(|path| (path.to_owned(), files)));
        }
        Self(groups)
    }

    /// The free bytes in the most constrained cgroup, or `None` if no cgroup has a limit.
    fn available(&self) -> Option<usize> {
        let room = |(group, files): &(PathBuf, &MemoryFiles)| {
            let limit = files.read_limit(group)?;
            let used = number(&group.join(files.used))?;
            let cache = counter(&group.join("memory.stat"), files.cache).unwrap_or(0);
            Some(limit.saturating_sub(used.saturating_sub(cache)))
        };
        self.0.iter().filter_map(room).min()
    }

    /// The number of processes that were killed because memory ran out.
    fn kills(&self) -> usize {
        let kills = |(group, files): &(PathBuf, &MemoryFiles)| {
            counter(&group.join(files.kills), "oom_kill")
        };
        self.0.iter().filter_map(kills).max().unwrap_or(0)
    }
}

fn number(file: &Path) -> Option<usize> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

fn counter(file: &Path, name: &str) -> Option<usize> {
    let text = fs::read_to_string(file).ok()?;
    let mut lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.find(|(key, _)| *key == name)?.1.trim().parse().ok()
}

/// The number of bytes that this process can still allocate within its cgroup limits, or `None` if
/// there is no limit.
pub(crate) fn available() -> Option<usize> {
    ControlGroups::current().available()
}

/// The lowest of this process's cgroup limits, in bytes.
pub(crate) fn limit() -> Option<usize> {
    let groups = ControlGroups::current().0.into_iter();
    groups
        .filter_map(|(group, files)| files.read_limit(&group))
        .min()
}

/// How many processes the kernel has killed because memory ran out, in this process's control
/// groups or on the whole machine.
pub fn memory_kills() -> usize {
    let machine = counter(Path::new("/proc/vmstat"), "oom_kill");
    ControlGroups::current().kills() + machine.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups(own: &str, files: &[(&str, &str)]) -> (tempfile::TempDir, ControlGroups) {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in files {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        let groups = ControlGroups::parse(own, root.path());
        (root, groups)
    }

    #[test]
    fn the_tightest_limit_in_the_cgroup_hierarchy_applies() {
        let own = "0::/job/step\n";
        let files = [
            ("job/memory.max", "1000\n"),
            ("job/memory.current", "900\n"),
            ("job/memory.stat", "anon 1\ninactive_file 300\n"),
            ("job/memory.events", "low 0\noom 3\noom_kill 2\n"),
            ("job/step/memory.max", "max\n"),
            ("job/step/memory.current", "900\n"),
        ];
        let (_root, groups) = groups(own, &files);
        assert_eq!((groups.available(), groups.kills()), (Some(400), 2));
    }

    #[test]
    fn cgroup_v1_is_read_and_unlimited_groups_are_ignored() {
        let own = "5:devices:/\n4:cpu,memory:/docker/abc\n0::/\n";
        let files = [
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/memory.usage_in_bytes", "5\n"),
            ("memory/docker/memory.limit_in_bytes", "70\n"),
            ("memory/docker/memory.usage_in_bytes", "20\n"),
            (
                "memory/docker/abc/memory.oom_control",
                "under_oom 0\noom_kill 1\n",
            ),
        ];
        let (_root, groups) = groups(own, &files);
        assert_eq!((groups.available(), groups.kills()), (Some(50), 1));
    }

    #[test]
    fn without_groups_there_is_no_limit() {
        let (_root, groups) = groups("0::/\n", &[]);
        assert_eq!((groups.available(), groups.kills()), (None, 0));
    }
}
