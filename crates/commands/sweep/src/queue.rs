//! Runs members as `tina up` processes, one at a time on each device.

use std::{
    collections::VecDeque,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use rustix::process::{Pid, Signal, kill_process};
use tina_base::{atomic_file::replace_file, device::DeviceName, shell, threads};
use tina_config::{RunConfig, overrides_with_devices};
use tina_prepare::InputDigests;
use tina_run::{
    StopRequests,
    folder::{self, JOURNAL_FILE, LockHolder, SWEEP_CONFIGS, end_of_log},
    journal::JournalReader,
};
use tokio::{process::Command, sync::watch, time::Instant};

use crate::{
    Report, SweepError, changes,
    halving::Job,
    plan::{Member, Plan},
    results::Results,
};

/// How long a member of a killed sweep may take to notice that, and to release its folder.
const LOCK_PATIENCE: Duration = Duration::from_secs(30);
const LOCK_INTERVAL: Duration = Duration::from_millis(100);
/// An error's message is within this many bytes of the end of a member's output.
const ERROR_BYTES: u64 = 8192;

pub(crate) struct Queue<'a> {
    plan: &'a Plan,
    /// The number of times that the user has asked to stop.
    stops: watch::Receiver<StopRequests>,
}

impl<'a> Queue<'a> {
    pub(crate) fn new(plan: &'a Plan, stops: watch::Receiver<StopRequests>) -> Self {
        Self { plan, stops }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stops.borrow().any()
    }

    /// Runs the jobs until all have ended, or the user stops the sweep.
    pub(crate) async fn run(
        &self,
        jobs: Vec<Job>,
        results: &mut Results<'_>,
        note: &dyn Fn(String),
    ) -> Result<(), SweepError> {
        let mut waiting = VecDeque::from(jobs);
        let mut free: VecDeque<_> = self.plan.devices.iter().copied().collect();
        let mut running = FuturesUnordered::new();

        loop {
            while !self.is_stopping()
                && !waiting.is_empty()
                && let Some(device) = free.pop_front()
                && let Some(job) = waiting.pop_front()
            {
                let on_device = device.map_or_else(String::new, |device| format!(" on {device}"));
                note(results.describe_start(job) + &on_device);
                running.push(async move { (job, device, self.train(job, device).await) });
            }
            let Some((job, device, outcome)) = running.next().await else {
                return Ok(());
            };
            free.push_back(device);
            match outcome {
                Ok(()) => results.record_success(job)?,
                Err(_) if self.is_stopping() => results.refresh(job)?,
                Err(error) => results.record_failure(job, error),
            }
            note(results.describe(job));
            Report::save_interim(self.plan, results, note);
        }
    }

    async fn train(&self, job: Job, device: Option<DeviceName>) -> Result<(), SweepError> {
        let member = &self.plan.settings[job.setting].members[job.member];
        wait_until_unlocked(&member.config().run_dir()).await;
        check_same_inputs(member).await?;
        changes::record_changed_rewards(member)?;

        let config_file = self
            .subfolder(SWEEP_CONFIGS)?
            .join(format!("{}.toml", member.name()));
        replace_file(&config_file, &member.config_text)
            .map_err(SweepError::in_file(&config_file))?;
        let log = self
            .subfolder("logs")?
            .join(format!("{}.log", member.name()));
        let mut child = command(member, &config_file, job.step, device, &log)?.spawn()?;

        let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        // This copy hasn't seen any stop, so one from before the start is passed on too.
        let mut stops = self.stops.clone();
        let status = loop {
            tokio::select! {
                status = child.wait() => break status?,
                Ok(()) = stops.changed() => {
                    if let Some(pid) = pid {
                        // The process may just have exited.
                        let _ = kill_process(pid, Signal::TERM);
                    }
                }
            }
        };
        if status.success() {
            return Ok(());
        }
        Err(failure(status, &log))
    }

    fn subfolder(&self, name: &str) -> Result<PathBuf, SweepError> {
        let path = self.plan.folder.join(name);
        fs::create_dir_all(&path).map_err(SweepError::in_file(&path))?;
        Ok(path)
    }
}

/// Fails if the member would get other inputs than those that were validated, possibly days ago.
async fn check_same_inputs(member: &Member) -> Result<(), SweepError> {
    let config = member.given.clone();
    let inputs = threads::run_blocking(move || InputDigests::read(config)).await??;
    match inputs.changed_since(&member.checked.inputs) {
        Some(input) => Err(SweepError::InputChanged(input)),
        None => Ok(()),
    }
}

/// A run that failed before its first step starts again, because its config may have been corrected.
pub(crate) fn starts_anew(config: &RunConfig) -> Result<bool, SweepError> {
    let journal = JournalReader::open(&config.run_dir().join(JOURNAL_FILE))?;
    Ok(journal.map(|journal| journal.steps_done()).transpose()? == Some(0))
}

fn command(
    member: &Member,
    config_file: &Path,
    step: u64,
    device: Option<DeviceName>,
    log: &Path,
) -> Result<Command, SweepError> {
    let mut command = Command::from(tina_base::executable::own_command()?);
    command.arg("up").arg(config_file);
    command.arg(format!("--stop-after={step}"));
    command.arg(format!("--exit-with-parent={}", std::process::id()));
    if !starts_anew(&member.given)? {
        command.arg("--resume-or-start");
    }
    for set in overrides_with_devices(device.as_slice(), &[]) {
        command.arg("--set").arg(set);
    }
    let output = File::options().create(true).append(true).open(log);
    let output = output.map_err(SweepError::in_file(log))?;
    command
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output);
    Ok(command)
}

/// If the folder stays locked, the member's own start reports who holds it.
pub(crate) async fn wait_until_unlocked(run_dir: &Path) {
    let deadline = Instant::now() + LOCK_PATIENCE;
    while run_dir.is_dir()
        && folder::lock(run_dir, LockHolder::Coordinator).is_err()
        && Instant::now() < deadline
    {
        tokio::time::sleep(LOCK_INTERVAL).await;
    }
}

/// Finds in a member's output why its process has failed.
fn failure(status: ExitStatus, log: &Path) -> SweepError {
    let output = format!("\n{}", end_of_log(log, ERROR_BYTES).unwrap_or_default());
    let log = shell::short_path(log);
    match (status.code(), output.rsplit_once("\nerror: ")) {
        (Some(1), Some((_, message))) => SweepError::Reported {
            message: message.lines().next().unwrap_or_default().to_owned(),
            log,
        },
        _ => SweepError::Exited { status, log },
    }
}
