//! Reads the resource usage of a run's processes from `/proc`.

use std::{collections::BTreeMap, fs};

use tina_gpu_emulator::dry::{Interval, monotonic_seconds};

/// The unit of the CPU times in `/proc`, which is `USER_HZ`.
const TICKS_PER_SECOND: f64 = 100.0;

fn read(pid: u32, file: &str) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/{file}")).ok()
}

/// Returns the bytes that a process, and the children that it has waited for, have written to disks.
fn written_bytes(pid: u32) -> Option<f64> {
    let io = read(pid, "io")?;
    io.lines()
        .find_map(|line| line.strip_prefix("write_bytes: "))?
        .parse()
        .ok()
}

pub(super) fn children(pid: u32) -> Vec<u32> {
    let mut children = Vec::new();
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    for thread in threads.into_iter().flatten().flatten() {
        let list = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(
            list.split_whitespace()
                .filter_map(|pid| pid.parse::<u32>().ok()),
        );
    }
    children
}

fn process_name(pid: u32) -> Option<String> {
    let command = read(pid, "cmdline")?;
    let words: Vec<&str> = command.split('\0').collect();
    let name = match words.iter().position(|word| *word == "--id") {
        Some(option) => *words.get(option + 1)?,
        None => *words.get(1)?,
    };
    Some(if name == "up" { "coordinator" } else { name }.to_owned())
}

/// The totals of a process at one time.
#[derive(Clone, Copy, Default)]
struct Sample {
    time: f64,
    cpu_seconds: f64,
    written_bytes: f64,
}

impl Sample {
    fn read(pid: u32) -> Option<Self> {
        let stat = read(pid, "stat")?;
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
        let user: f64 = fields.next()?.parse().ok()?;
        let system: f64 = fields.next()?.parse().ok()?;
        Some(Self {
            time: monotonic_seconds(),
            cpu_seconds: (user + system) / TICKS_PER_SECOND,
            written_bytes: written_bytes(pid).unwrap_or(0.0),
        })
    }
}

#[derive(Default)]
pub(super) struct Process {
    pub(super) name: String,
    pub(super) peak_bytes: f64,
    samples: Vec<Sample>,
}

impl Process {
    pub(super) fn cpu_seconds(&self, interval: Interval) -> f64 {
        self.at(interval.end).cpu_seconds - self.at(interval.start).cpu_seconds
    }

    pub(super) fn written_bytes(&self, interval: Interval) -> f64 {
        self.at(interval.end).written_bytes - self.at(interval.start).written_bytes
    }

    /// Interpolates between the samples.
    fn at(&self, time: f64) -> Sample {
        let (earlier, later) = self
            .samples
            .split_at(self.samples.partition_point(|sample| sample.time <= time));
        let (Some(before), Some(after)) = (earlier.last(), later.first()) else {
            return earlier.last().copied().unwrap_or_default();
        };
        let share = (time - before.time) / (after.time - before.time);
        Sample {
            time,
            cpu_seconds: before.cpu_seconds + share * (after.cpu_seconds - before.cpu_seconds),
            written_bytes: before.written_bytes
                + share * (after.written_bytes - before.written_bytes),
        }
    }
}

/// All processes that a run has had, by their ids.
#[derive(Default)]
pub(super) struct Processes(pub(super) BTreeMap<u32, Process>);

impl Processes {
    /// Adds the coordinator and its present children.
    pub(super) fn discover(&mut self, coordinator: u32) {
        for pid in children(coordinator).into_iter().chain([coordinator]) {
            if let Some(name) = process_name(pid) {
                let process = self.0.entry(pid).or_default();
                let peak_bytes = crate::peak_mib(&pid.to_string()) * f64::from(1 << 20);
                process.name = name;
                process.peak_bytes = process.peak_bytes.max(peak_bytes);
            }
        }
    }

    pub(super) fn sample(&mut self) {
        for (&pid, process) in &mut self.0 {
            process.samples.extend(Sample::read(pid));
        }
    }

    /// Returns the id of the running process with this name.
    pub(super) fn find(&self, name: &str) -> Option<u32> {
        self.0
            .keys()
            .copied()
            .find(|&pid| process_name(pid).is_some_and(|own| own == name))
    }
}
