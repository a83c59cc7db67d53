//! Runs `tina up` with some number of threads, and times or traces its steps.

use std::{
    env, fs,
    ops::Range,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use tina_config::RunConfig;
use tina_model::{
    DeviceName,
    kernels::loop_trace::{self, TracedLoop},
};
use tina_prepare::load_config;

use super::Args;
use crate::{
    Result, built_file,
    up::{self, Run},
};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

const OVERRIDES: [&str; 2] = [
    "run.name=cores",
    // The key would take precedence over the variable that sets each run's threads.
    "run.threads={unset=true}",
];

pub(super) struct Session<'a> {
    args: &'a Args,
    tina: PathBuf,
    sets: Vec<String>,
}

impl<'a> Session<'a> {
    pub(super) fn new(args: &'a Args) -> Result<Self> {
        let mut sets = args.sets.clone();
        sets.extend(OVERRIDES.map(String::from));
        sets.extend(up::OVERRIDES.map(String::from));
        // The last step of a run samples nothing ahead and writes a checkpoint, so it isn't timed.
        sets.push(format!("run.steps={}", args.warmup_steps + args.steps + 1));
        check_supported(&load_config(&args.config, &sets)?)?;

        let default = env::current_exe()?.with_file_name("tina");
        let tina = built_file(args.tina.as_ref().unwrap_or(&default))?;
        Ok(Self { args, tina, sets })
    }

    /// Returns the mean seconds of a step with this number of real threads.
    pub(super) fn measure(&self, threads: usize) -> Result<f64> {
        eprintln!("measuring with threads = {threads}");
        let timed = self.train(threads, None)?;
        Ok((timed.end - timed.start).as_secs_f64() / self.args.steps as f64)
    }

    /// Returns the loops of the timed steps, as they would be divided among this number of cores.
    pub(super) fn trace(&self, cores: usize) -> Result<Vec<TracedLoop>> {
        eprintln!("modelling with cores = {cores}");
        let folder = tempfile::tempdir()?;
        let timed = self.train(cores, Some(folder.path()))?;

        // The coordinator may also have run a few loops, but only one process has the model.
        let mut most = Vec::new();
        for file in fs::read_dir(folder.path())? {
            let loops = read_loops(&file?.path(), &timed)?;
            if loops.len() > most.len() {
                most = loops;
            }
        }
        if most.is_empty() {
            let tina = self.tina.display();
            return Err(format!("{tina} traced no loops; build it from this checkout").into());
        }
        Ok(most)
    }

    /// Trains until the last timed step, and returns when those steps ran, on the clock of the trace.
    fn train(&self, threads: usize, trace_folder: Option<&Path>) -> Result<Range<Duration>> {
        // The system's temporary folder may be in memory, where writes would be free.
        let cache = tina_base::cache_folder()?;
        fs::create_dir_all(&cache)?;
        let runs = tempfile::tempdir_in(cache)?;
        let mut sets = self.sets.clone();
        sets.push(up::set_path("run.dir", runs.path()));
        let mut command = up::command(&self.tina, &self.args.config, &sets);
        command.env("RAYON_NUM_THREADS", threads.to_string());
        match trace_folder {
            Some(folder) => command.env(loop_trace::VARIABLE, folder),
            None => command.env_remove(loop_trace::VARIABLE),
        };

        let mut run = Run(command.spawn()?);
        let first = self.args.warmup_steps;
        let timed = run.wait_for_steps(first..first + self.args.steps)?;
        if let Some(folder) = trace_folder {
            wait_for_flush(&mut run, folder)?;
        }
        Ok(timed)
    }
}

/// Waits until the traces grow, and so contain all loops that have ended so far.
fn wait_for_flush(run: &mut Run, folder: &Path) -> Result<()> {
    let before = total_bytes(folder)?;
    while total_bytes(folder)? == before && run.0.try_wait()?.is_none() {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn total_bytes(folder: &Path) -> Result<u64> {
    let mut bytes = 0;
    for file in fs::read_dir(folder)? {
        bytes += file?.metadata()?.len();
    }
    Ok(bytes)
}

fn read_loops(path: &Path, timed: &Range<Duration>) -> Result<Vec<TracedLoop>> {
    let text = fs::read_to_string(path)?;
    // The process may have been killed in the middle of its last line.
    let complete = text.rfind('\n').map_or("", |end| &text[..end]);
    let mut loops = Vec::new();
    for line in complete.lines() {
        let traced: TracedLoop = line.parse()?;
        if timed.contains(&traced.end) {
            loops.push(traced);
        }
    }
    Ok(loops)
}

/// The model has one set of cores, so a single process must do all the computing.
fn check_supported(config: &RunConfig) -> Result<()> {
    let colocated = config.colocated_workers().into_iter().flatten().count();
    let is_one_process = config.learner.ranks == 1 && config.rollout.workers.len() == colocated;
    if config.learner.device != DeviceName::Cpu || !config.cluster.launch || !is_one_process {
        return Err(
            "the model needs a learner and a worker that share one process on the CPU: remove \
             learner.device, learner.ranks, rollout.workers, rollout.share_model and cluster.launch"
                .into(),
        );
    }
    Ok(())
}
