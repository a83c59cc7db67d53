//! Runs `tina up` on the emulator, and watches it until it has trained enough steps.

use std::{
    fs,
    process::{Child, Stdio},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tina_gpu_emulator::{
    FAULT_MARK,
    dry::{Phase, Record, TraceReader, monotonic_seconds},
};
use tina_run::{folder::JOURNAL_FILE, journal::steps_done};

use super::{
    processes::{self, Processes},
    setup::Setup,
};
use crate::Result;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Looking for new processes and for faults takes longer, so it is done only once in this many polls.
const POLLS_PER_INSPECTION: u64 = 10;
const POLLS_FOR_TRACE: u64 = 3;
/// A run is stuck if no GPU has worked for this long, and a killed rank must be back within it.
const TIMEOUT_SECONDS: f64 = 1800.0;

#[derive(Clone, Copy, Serialize)]
pub(super) struct Recovery {
    pub(super) rank: u32,
    pub(super) killed_in_step: usize,
    /// The first step that ended after the restarted rank had computed a micro-batch.
    pub(super) back_in_step: usize,
    pub(super) seconds: f64,
}

#[derive(Default)]
pub(super) struct Measurements {
    /// The time at which each step appeared in the journal.
    pub(super) step_ends: Vec<f64>,
    pub(super) processes: Processes,
    pub(super) trace: Vec<Record>,
    pub(super) recovery: Option<Recovery>,
    /// The duration of the slowest check at real size, unless it was off.
    pub(super) check_seconds: Option<f64>,
}

pub(super) struct Session<'a> {
    setup: &'a Setup<'a>,
    coordinator: Child,
    trace: TraceReader,
    polls: u64,
    last_activity: f64,
    measured: Measurements,
}

fn kill(pid: u32) -> Result<()> {
    let pid = Pid::from_raw(pid as i32).ok_or("invalid process id")?;
    Ok(kill_process(pid, Signal::KILL)?)
}

fn training_flops(record: &Record) -> f64 {
    let kernels = record.kernels.get(&Phase::Training);
    kernels.map_or(0.0, |kernels| {
        kernels.values().map(|total| total.flops).sum()
    })
}

impl<'a> Session<'a> {
    pub(super) fn start(setup: &'a Setup<'a>) -> Result<Self> {
        Ok(Self {
            setup,
            coordinator: setup.command()?.stdout(Stdio::null()).spawn()?,
            trace: TraceReader::new(setup.trace_folder.path()),
            polls: 0,
            last_activity: monotonic_seconds(),
            measured: Measurements::default(),
        })
    }

    pub(super) fn measure(mut self, kill_rank: Option<u32>) -> Result<Measurements> {
        self.wait_for_step(self.setup.steps as usize)?;
        self.measured.processes.discover(self.coordinator.id());
        if let Some(rank) = kill_rank {
            self.measured.recovery = Some(self.kill_and_recover(rank)?);
        }

        // The trace lags a little behind the journal.
        for _ in 0..POLLS_FOR_TRACE {
            self.poll()?;
        }
        self.check_for_faults()?;
        self.measured.check_seconds = self.check_seconds();
        Ok(std::mem::take(&mut self.measured))
    }

    fn wait_for_step(&mut self, step: usize) -> Result<()> {
        while self.measured.step_ends.len() < step {
            self.poll()?;
        }
        Ok(())
    }

    fn kill_and_recover(&mut self, rank: u32) -> Result<Recovery> {
        let name = match rank {
            0 => "learner".to_owned(),
            _ => format!("learner-rank-{rank}"),
        };
        let pid = self.wait_for_training(&name, None)?;
        kill(pid)?;
        let killed_at = monotonic_seconds();
        let killed_in_step = self.measured.step_ends.len() + 1;
        eprintln!("killed {name} in step {killed_in_step}");

        self.wait_for_training(&name, Some(pid))?;
        let back_in_step = self.measured.step_ends.len() + 1;
        self.wait_for_step(back_in_step)?;
        Ok(Recovery {
            rank,
            killed_in_step,
            back_in_step,
            seconds: monotonic_seconds() - killed_at,
        })
    }

    /// Waits until the process with this name computes a micro-batch, and returns its id.
    fn wait_for_training(&mut self, name: &str, killed: Option<u32>) -> Result<u32> {
        // A process that starts runs a tiny pass to load its kernels, which mustn't count.
        let flops = self.measured.trace.iter().map(training_flops);
        let min_flops = flops.fold(0.0, f64::max) / 4.0;

        let deadline = monotonic_seconds() + TIMEOUT_SECONDS;
        while monotonic_seconds() < deadline {
            let seen = self.measured.trace.len();
            self.poll()?;
            let pid = self.measured.processes.find(name);
            for record in &self.measured.trace[seen..] {
                let has_trained = training_flops(record) > min_flops;
                if has_trained && pid == Some(record.pid) && pid != killed {
                    return Ok(record.pid);
                }
            }
        }
        Err(format!("{name} hasn't trained for {TIMEOUT_SECONDS} s; --out keeps its log").into())
    }

    fn poll(&mut self) -> Result<()> {
        if let Some(status) = self.coordinator.try_wait()? {
            self.check_for_faults()?;
            let steps = self.measured.step_ends.len();
            return Err(format!(
                "`tina up` ended after only {steps} steps ({status}); --out keeps its logs"
            )
            .into());
        }
        thread::sleep(POLL_INTERVAL);
        self.polls += 1;
        if self.measured.step_ends.is_empty() || self.polls.is_multiple_of(POLLS_PER_INSPECTION) {
            self.measured.processes.discover(self.coordinator.id());
        }
        if self.polls.is_multiple_of(POLLS_PER_INSPECTION) {
            self.check_for_faults()?;
        }
        self.measured.processes.sample();

        let now = monotonic_seconds();
        let done = steps_done(&self.setup.config.run_dir().join(JOURNAL_FILE))?;
        for step in self.measured.step_ends.len() as u64..done {
            self.measured.step_ends.push(now);
            eprintln!("step {} is done", step + 1);
        }

        for record in self.trace.read_new()? {
            self.last_activity = now;
            self.measured.trace.push(record);
        }
        if now - self.last_activity > TIMEOUT_SECONDS {
            return Err(
                format!("no GPU has worked for {TIMEOUT_SECONDS} s; --out keeps the logs").into(),
            );
        }
        Ok(())
    }

    /// The check precedes the first step, so only the logs of the processes have its duration.
    fn check_seconds(&self) -> Option<f64> {
        let logs = fs::read_dir(self.setup.config.run_dir().join("logs")).ok()?;
        let durations = logs.flatten().filter_map(|log| {
            let text = fs::read_to_string(log.path()).ok()?;
            let (_, rest) = text.split_once("the check at real size has finished seconds=")?;
            rest.split_whitespace().next()?.parse().ok()
        });
        durations.max_by(f64::total_cmp)
    }

    /// Fails if the emulator has refused anything, even if the run has recovered from that.
    fn check_for_faults(&self) -> Result<()> {
        let logs = fs::read_dir(self.setup.config.run_dir().join("logs"));
        for log in logs.into_iter().flatten().flatten() {
            let text = fs::read_to_string(log.path()).unwrap_or_default();
            if let Some(start) = text.find(FAULT_MARK) {
                let lines: Vec<&str> = text[start..].lines().take(2).collect();
                return Err(format!("{}: {}", log.file_name().display(), lines.join("\n")).into());
            }
        }
        Ok(())
    }
}

impl Drop for Session<'_> {
    /// Kills the run, because stopping it in order would take another step.
    fn drop(&mut self) {
        if !matches!(self.coordinator.try_wait(), Ok(None)) {
            return;
        }
        let children = processes::children(self.coordinator.id());
        // These calls fail only if the process has just exited.
        let _ = self.coordinator.kill();
        for child in children {
            let _ = kill(child);
        }
        let _ = self.coordinator.wait();
    }
}
