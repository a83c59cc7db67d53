//! The trace of a dry run: a file of JSON lines for each process and GPU.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::ops::AddAssign;
use std::path::{Path, PathBuf};
use std::thread::{self, ThreadId};

use serde::{Deserialize, Serialize};

use super::clock;
use super::costs::Cost;

pub(super) const MATMUL: &str = "matmul";
pub(super) const THIN_MATMUL: &str = "thin matmul";
pub(super) const OVERHEAD: &str = "overhead of a pass";

/// Work with a shorter gap than this is recorded as one active interval.
pub const MIN_PAUSE_SECONDS: f64 = 0.01;
/// Sampling passes are summed for this long, because a record for each would slow the run down.
const RECORD_SECONDS: f64 = 0.05;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Passes that end by sampling tokens.
    Sampling,
    /// All other kernels.
    Training,
    /// Copies between the host and the GPU.
    Transfer,
}

/// A span of [`monotonic_seconds`](super::monotonic_seconds).
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
pub struct Interval {
    pub start: f64,
    pub end: f64,
}

impl Interval {
    pub fn seconds(self) -> f64 {
        self.end - self.start
    }
}

/// A sum over launches.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub struct Total {
    pub launches: f64,
    pub bytes: f64,
    pub flops: f64,
    pub seconds: f64,
}

impl Total {
    fn from_launch(cost: Cost, interval: Interval) -> Self {
        Self {
            launches: 1.0,
            bytes: cost.bytes,
            flops: cost.flops,
            seconds: interval.seconds(),
        }
    }

    pub fn scaled(self, factor: f64) -> Self {
        Self {
            launches: factor * self.launches,
            bytes: factor * self.bytes,
            flops: factor * self.flops,
            seconds: factor * self.seconds,
        }
    }
}

impl AddAssign for Total {
    fn add_assign(&mut self, other: Self) {
        self.launches += other.launches;
        self.bytes += other.bytes;
        self.flops += other.flops;
        self.seconds += other.seconds;
    }
}

pub type KernelTotals = BTreeMap<String, Total>;

/// Allocates a key only for a kernel's first launch.
fn add(totals: &mut KernelTotals, name: &str, more: Total) {
    if let Some(total) = totals.get_mut(name) {
        *total += more;
    } else {
        totals.insert(name.to_owned(), more);
    }
}

/// What one process has done on one GPU since its previous record.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Record {
    pub pid: u32,
    pub gpu: i32,
    /// The intervals in which the GPU worked, including short gaps between launches.
    pub active: Vec<Interval>,
    pub kernels: BTreeMap<Phase, KernelTotals>,
    /// The CPU time that the sampling thread has taken for its passes.
    pub sampling_cpu_seconds: f64,
    pub emulator_cpu_seconds: f64,
    /// The most memory that all processes together have used on the GPU.
    pub peak_bytes: usize,
}

/// Follows the records of all processes while they are written.
pub struct TraceReader {
    folder: PathBuf,
    /// The bytes of each file that have been read.
    offsets: BTreeMap<PathBuf, u64>,
}

impl TraceReader {
    pub fn new(folder: &Path) -> Self {
        Self {
            folder: folder.to_owned(),
            offsets: BTreeMap::new(),
        }
    }

    /// Returns the records that were completed since the last call.
    pub fn read_new(&mut self) -> io::Result<Vec<Record>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            if path
                .extension()
                .is_none_or(|extension| extension != "jsonl")
            {
                continue;
            }
            let mut file = File::open(&path)?;
            let offset = self.offsets.entry(path).or_default();
            file.seek(SeekFrom::Start(*offset))?;

            let text = io::read_to_string(file)?;
            for line in text
                .split_inclusive('\n')
                .filter(|line| line.ends_with('\n'))
            {
                records.push(serde_json::from_str(line)?);
                *offset += line.len() as u64;
            }
        }
        Ok(records)
    }
}

pub(super) struct Recorder {
    file: File,
    gpu: i32,
    record: Record,
    /// The kernels of each thread's current pass. Only its end shows whether it samples or trains.
    passes: HashMap<ThreadId, KernelTotals>,
}

impl Recorder {
    pub(super) fn create(folder: &Path, gpu: i32) -> io::Result<Self> {
        let name = format!("gpu-{gpu}-process-{}.jsonl", std::process::id());
        Ok(Self {
            file: File::create(folder.join(name))?,
            gpu,
            record: Record::default(),
            passes: HashMap::new(),
        })
    }

    pub(super) fn record_memory(&mut self, bytes: usize) {
        self.record.peak_bytes = self.record.peak_bytes.max(bytes);
    }

    pub(super) fn record_kernel(&mut self, name: &str, cost: Cost, interval: Interval) {
        add(self.pass(), name, Total::from_launch(cost, interval));
        self.record_activity(interval);
    }

    pub(super) fn record_transfer(&mut self, name: &str, cost: Cost, interval: Interval) {
        let transfers = self.record.kernels.entry(Phase::Transfer).or_default();
        add(transfers, name, Total::from_launch(cost, interval));
        self.record_activity(interval);
    }

    fn record_activity(&mut self, interval: Interval) {
        match self.record.active.last_mut() {
            Some(last) if interval.start - last.end < MIN_PAUSE_SECONDS => last.end = interval.end,
            _ => self.record.active.push(interval),
        }
    }

    pub(super) fn end_sampling_pass(&mut self) {
        // A small batch makes every matmul thin, so the distinction says nothing about sampling.
        if let Some(thin) = self.pass().remove(THIN_MATMUL) {
            add(self.pass(), MATMUL, thin);
        }
        self.end_pass(Phase::Sampling);
        self.record.sampling_cpu_seconds += clock::take_sampling_cpu();
    }

    fn pass(&mut self) -> &mut KernelTotals {
        self.passes.entry(thread::current().id()).or_default()
    }

    fn end_pass(&mut self, phase: Phase) {
        let pass = std::mem::take(self.pass());
        let totals = self.record.kernels.entry(phase).or_default();
        for (name, total) in pass {
            *totals.entry(name).or_default() += total;
        }
    }

    pub(super) fn synchronize(&mut self) -> io::Result<()> {
        if !self.pass().is_empty() {
            self.end_pass(Phase::Training);
            clock::interrupt_sampling();
            return self.write();
        }
        let oldest = self.record.active.first();
        if oldest.is_some_and(|oldest| clock::host_time() - oldest.start > RECORD_SECONDS) {
            return self.write();
        }
        Ok(())
    }

    fn write(&mut self) -> io::Result<()> {
        let record = Record {
            pid: std::process::id(),
            gpu: self.gpu,
            emulator_cpu_seconds: clock::take_emulator_cpu(),
            ..std::mem::take(&mut self.record)
        };
        let mut line = serde_json::to_vec(&record)?;
        line.push(b'\n');
        self.file.write_all(&line)
    }
}
