//! Profiles the steps of a real `tina up` by kernel, with the GPU's idle time.
//!
//! - `bench/profiler` is the library that records the kernels in the run's processes
//! - `paper_step` writes the default run
//! - `summary` adds up the records

mod paper_step;
mod summary;
#[path = "../../profiler/trace_format.rs"]
mod trace_format;

use std::{
    env, fs, io,
    ops::Range,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::json;
use tina_base::device::nvidia_libraries;
use tina_prepare::load_config;

use self::trace_format::{COMPLETE, CUPTI_VARIABLE, FOLDER_VARIABLE};
use super::{Bench, GpuReport};
use crate::{
    Result, built_file,
    up::{self, Run},
};

const CUPTI_NAMES: [&str; 3] = ["libcupti.so.13", "libcupti.so.12", "libcupti.so"];
const NO_CUPTI: &str = "CUPTI is missing. It comes with PyTorch, or with `pip install nvidia-cuda-cupti` \
                        (`nvidia-cuda-cupti-cu12` for CUDA 12)";

#[derive(Clone, Debug, clap::Args)]
pub(super) struct ProfileArgs {
    /// Leave out the test `profile`
    #[arg(long)]
    pub(super) no_profile: bool,
    /// Profile all steps of this run but the first [default: the paper's step, with the shape of --model]
    #[arg(long)]
    config: Option<PathBuf>,
    /// Override a key of the profiled run: section.key=value
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
}

/// The steps that a profile covers.
struct Steps {
    count: u64,
    /// Their time, on the monotonic clock.
    window: Range<Duration>,
}

pub(super) fn run(bench: &Bench<'_>, report: &mut GpuReport) -> Result<()> {
    if tina_model::gpu_name(bench.args.device).as_deref() == Some("GPU emulator") {
        return skip(report, "the emulator has no profiler");
    }
    let Some(cupti) = nvidia_libraries(&CUPTI_NAMES).find(|path| can_load(path)) else {
        return skip(report, NO_CUPTI);
    };

    // The system's temporary folder may be in memory, and the model and the traces are large.
    let cache = tina_base::cache_folder()?;
    fs::create_dir_all(&cache)?;
    let folder = tempfile::tempdir_in(cache)?;
    let traces = folder.path().join("traces");
    fs::create_dir(&traces)?;
    let steps = train(bench, &cupti, folder.path(), &traces);
    // The logs say which kernels have run, or why the run has failed.
    for log in fs::read_dir(folder.path().join("profile/logs"))
        .into_iter()
        .flatten()
    {
        io::copy(&mut fs::File::open(log?.path())?, &mut io::stderr())?;
    }
    let steps = steps?;

    for (table, row) in summary::summarize(&read_traces(&traces)?, &steps)? {
        report.add(table, row)?;
    }
    Ok(())
}

fn skip(report: &mut GpuReport, reason: &str) -> Result<()> {
    report.add("Skipped", json!({ "part": "profile", "reason": reason }))
}

#[allow(
    unsafe_code,
    reason = "only the loader knows whether it finds a library"
)]
fn can_load(library: &Path) -> bool {
    // SAFETY: CUPTI's initializers have no preconditions.
    let loaded = unsafe { libloading::Library::new(library) };
    // CUPTI isn't made to be unloaded.
    loaded.map(std::mem::forget).is_ok()
}

/// Trains to the end, because a process writes the rest of its trace when it exits.
fn train(bench: &Bench<'_>, cupti: &Path, folder: &Path, traces: &Path) -> Result<Steps> {
    let program = env::current_exe()?;
    let tina = built_file(&program.with_file_name("tina"))?;
    let profiler = built_file(&program.with_file_name("libtina_profiler.so"))?;

    let args = &bench.args.profile;
    let (config, mut sets) = match &args.config {
        Some(config) => (config.clone(), Vec::new()),
        None => paper_step::write(bench, folder)?,
    };
    sets.extend(args.sets.iter().cloned());
    sets.extend(up::OVERRIDES.map(String::from));
    sets.push(up::set_path("run.dir", folder));
    sets.push("run.name=profile".to_owned());
    let last_step = load_config(&config, &sets)?.run.steps;
    if last_step < 2 {
        return Err("the first step isn't profiled: add --set run.steps=2".into());
    }

    let mut command = up::command(&tina, &config, &sets);
    command
        .arg(format!("--device={}", bench.args.device))
        .env("CUDA_INJECTION64_PATH", profiler)
        .env(CUPTI_VARIABLE, cupti)
        .env(FOLDER_VARIABLE, traces);
    let mut run = Run(command.spawn()?);
    let window = run.wait_for_steps(1..last_step)?;
    if let Some(output) = &mut run.0.stdout {
        io::copy(output, &mut io::sink())?;
    }
    run.0.wait()?;
    Ok(Steps {
        count: last_step - 1,
        window,
    })
}

/// Returns the records of all processes.
fn read_traces(folder: &Path) -> Result<String> {
    let mut records = String::new();
    for file in fs::read_dir(folder)? {
        let trace = fs::read_to_string(file?.path())?;
        let Some(complete) = trace.trim_end().strip_suffix(COMPLETE) else {
            let last = trace.lines().last().unwrap_or_default();
            return Err(format!(
                "the trace of a process is incomplete, and ends with {last:?}; check that CUPTI is no \
                 newer than the driver, and that no other profiler is running"
            )
            .into());
        };
        records += complete;
    }
    Ok(records)
}
