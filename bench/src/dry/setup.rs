//! Turns a config into the `tina up` command of its dry run.

use std::{
    env,
    os::unix::fs::symlink,
    path::{self, PathBuf},
    process::Command,
};

use tempfile::TempDir;
use tina_config::{AdapterTransport, RunConfig, overrides_with_devices};
use tina_forecast::{PCIE_BANDWIDTH, assumed_distribution, gpus};
use tina_gpu_emulator::dry::{self, Settings};
use tina_model::{DeviceName, GpuSpeed, gpu_plan::CONTEXT};
use tina_prepare::load_config;
use tina_results::forecast::{DECODING_BANDWIDTH_SHARE, DECODING_OVERHEAD_SECONDS, EFFICIENCY};

use super::{
    Args,
    model::{EmptyModel, teacher_architecture},
};
use crate::{Result, built_file, gpu, up::set_path};

/// These keys keep a dry run on this machine, and keep evaluations out of its steps.
const OVERRIDES: [&str; 10] = [
    "run.name=dry-run",
    "run.trackers=[]",
    "cluster.listen=127.0.0.1:0",
    "cluster.dashboard_port=0",
    "eval.examples=0",
    "eval.suites=[]",
    // Invented tokens neither reason, nor avoid stop strings, nor follow a grammar.
    "data.require_reasoning=false",
    "sampling.stop=[]",
    "sampling.choices=[]",
    "sampling.tool_schemas=false",
];

pub(super) struct Setup<'a> {
    pub(super) args: &'a Args,
    /// The config with the dry run's overrides.
    pub(super) config: RunConfig,
    pub(super) peak_speed: GpuSpeed,
    pub(super) steps: u64,
    /// The number of last steps that the report averages.
    pub(super) measured_steps: u64,
    /// The emulator's files are in memory, so that they don't count as bytes that the run has written.
    pub(super) trace_folder: TempDir,
    sets: Vec<String>,
    eos_token: u32,
    _temporary_runs: TempDir,
}

impl<'a> Setup<'a> {
    pub(super) fn new(args: &'a Args) -> Result<Self> {
        let peak_speed = args
            .gpu
            .speed
            .ok_or("--gpu needs the GPU's speed: give its name instead of its size")?;
        let mut sets = args.sets.clone();
        let mut given = load_config(&args.config, &sets)?;
        if gpus(&given).is_empty() {
            sets = overrides_with_devices(&[DeviceName::Cuda(0)], &sets);
            given = load_config(&args.config, &sets)?;
        }
        check_supported(&given, args)?;
        let steps = args.steps.unwrap_or(2 * given.algorithm.max_staleness + 3);
        let measured_steps = measured_steps(steps, &given)?;

        let model = match &args.model {
            Some(name) => EmptyModel::from_architecture(&gpu::shape(name)?)?,
            None => EmptyModel::from_source(&given.model.source)?,
        };
        sets.push(set_path("model.source", &model.folder));
        if let Some(source) = given.teacher_on(given.learner.device) {
            let architecture = match &args.teacher {
                Some(name) => gpu::shape(name)?,
                None => teacher_architecture(source)?,
            };
            sets.push(set_path(
                "teacher.source",
                &model.teacher(&architecture)?.folder,
            ));
        }

        // The system's temporary folder may be in memory, where writes are free and aren't counted.
        let temporary_runs = tempfile::tempdir_in(tina_base::cache_folder()?)?;
        let runs = path::absolute(args.out.as_deref().unwrap_or(temporary_runs.path()))?;
        sets.push(set_path("run.dir", &runs));
        if given.run.store.is_some() {
            sets.push(set_path("run.store", &runs.join("store")));
        }

        sets.extend(overrides_for_invented_text(&given));

        let config = load_config(&args.config, &sets)?;
        if config.run_dir().exists() {
            return Err(format!(
                "{} exists: delete it, or choose another --out",
                config.run_dir().display()
            )
            .into());
        }
        Ok(Self {
            args,
            config,
            peak_speed,
            steps,
            measured_steps,
            trace_folder: tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?,
            sets,
            eos_token: model.eos_token,
            _temporary_runs: temporary_runs,
        })
    }

    pub(super) fn median_length(&self) -> Option<usize> {
        self.args.completion_tokens.map(|tokens| tokens as usize)
    }

    pub(super) fn command(&self) -> Result<Command> {
        let default = env::current_exe()?.with_file_name("tina");
        let mut command = Command::new(built_file(self.args.tina.as_ref().unwrap_or(&default))?);
        command.arg("up").arg(&self.args.config).arg("--json");
        command.arg(format!("--exit-with-parent={}", std::process::id()));
        for set in &self.sets {
            command.args(["--set", set]);
        }

        let folder = self.trace_folder.path();
        let lengths = assumed_distribution(&self.config, self.median_length());
        let settings = Settings {
            folder: folder.to_owned(),
            bandwidth: EFFICIENCY * self.peak_speed.bandwidth,
            flops: EFFICIENCY * self.peak_speed.flops,
            decoding_bandwidth: DECODING_BANDWIDTH_SHARE * self.peak_speed.bandwidth,
            decoding_overhead_seconds: DECODING_OVERHEAD_SECONDS,
            pcie_bandwidth: PCIE_BANDWIDTH,
            eos_token: self.eos_token,
            median_length: lengths.median,
            length_sigma: lengths.sigma,
            check_bounds: self.args.check_bounds,
        };
        let last_gpu = gpus(&self.config)
            .last()
            .and_then(|device| device.native_gpu());
        // A restarted rank would repeat the check, which a real GPU has passed by then.
        let real_size_check = if self.args.kill_rank.is_some() {
            "off"
        } else {
            "time"
        };
        command
            .env(dry::VARIABLE, serde_json::to_string(&settings)?)
            .env(
                "TINA_GPU_EMULATOR_GPUS",
                (last_gpu.unwrap_or(0) + 1).to_string(),
            )
            .env(
                "TINA_GPU_EMULATOR_MB",
                ((self.args.gpu.memory as usize) >> 20).to_string(),
            )
            .env("TINA_GPU_EMULATOR_CONTEXT_MB", (CONTEXT >> 20).to_string())
            .env("TINA_GPU_EMULATOR_CARD", folder.join("memory"))
            .env("TINA_GPU", "no-self-test,ptx")
            .env("TINA_REAL_SIZE_CHECK", real_size_check)
            .env("LD_LIBRARY_PATH", self.library_path()?);
        Ok(command)
    }

    fn library_path(&self) -> Result<PathBuf> {
        let Some(emulator) = &self.args.emulator else {
            return Ok(tina_gpu_emulator::library_path()?);
        };
        let folder = self.trace_folder.path();
        for name in ["libcuda.so", "libcublasLt.so"] {
            symlink(built_file(emulator)?, folder.join(name))?;
        }
        Ok(folder.to_owned())
    }
}

fn overrides_for_invented_text(given: &RunConfig) -> Vec<String> {
    // Invented text is never correct. A penalty on length gives the groups an advantage to train
    // on, and calls neither a program nor an LLM judge.
    let limit = given.max_tokens();
    let weight = if given.is_pure_distillation() {
        0.0
    } else {
        1.0
    };
    let mut sets = vec![
        format!("sampling.max_tokens={limit}"),
        format!("reward=[{{kind='soft_overlong',cache={limit},weight={weight}}}]"),
    ];
    sets.extend(OVERRIDES.map(String::from));
    for (key, is_set) in [
        ("sampling.regex", given.sampling.regex.is_some()),
        ("sampling.schema", given.sampling.schema.is_some()),
        ("data.pass_rate", given.data.pass_rate.is_some()),
    ] {
        if is_set {
            sets.push(format!("{key}={{unset=true}}"));
        }
    }
    sets
}

fn check_supported(config: &RunConfig, args: &Args) -> Result<()> {
    let mut devices = config.learner_devices();
    let ranks = devices.len();
    if args.kill_rank.is_some_and(|rank| rank as usize >= ranks) {
        return Err(format!(
            "--kill-rank must be below {ranks}, the number of this config's ranks"
        )
        .into());
    }
    if args.teacher.is_some() && config.teacher.source.is_none() {
        return Err(
            "--teacher replaces teacher.source, which this config doesn't set: remove the flag"
                .into(),
        );
    }
    if !config.cluster.launch
        || config.rollout.workers.is_empty()
        || ranks < config.learner.ranks as usize
    {
        return Err("a dry run starts every process itself: set cluster.launch, and give all workers and ranks a \
                    GPU in rollout.workers and learner.rank_devices".into());
    }
    devices.extend(config.rollout.workers.iter().map(|worker| worker.device));
    if let Some(device) = devices.iter().find(|device| device.native_gpu().is_none()) {
        return Err(format!(
            "a dry run emulates only Tina's CUDA kernels: replace {device} with cuda:N"
        )
        .into());
    }
    if config.cluster.adapter_transport != AdapterTransport::Grpc {
        return Err("a dry GPU stores no adapter for NCCL to send: add --set cluster.adapter_transport=grpc".into());
    }
    if config.has_environment() || config.teacher.url.is_some() {
        return Err(
            "a dry run invents its text, which an environment or a teacher's server can't use: \
                    remove environment.command and teacher.url"
                .into(),
        );
    }
    Ok(())
}

/// Returns the number of steps before the steady state. A pipeline starts with a burst of steps that
/// were sampled together, and is full again only when the step after them ends.
fn startup_steps(config: &RunConfig) -> u64 {
    match config.algorithm.max_staleness {
        0 => 1,
        staleness => staleness + 2,
    }
}

/// The steps in flight end in bursts, so only whole rounds of them give the mean of a long run.
fn measured_steps(steps: u64, config: &RunConfig) -> Result<u64> {
    let in_flight = config.algorithm.max_staleness + 1;
    let startup = startup_steps(config);
    let fewest = startup + in_flight;
    if steps < fewest {
        return Err(format!("--steps must be at least {fewest}, because the steady state begins after step {startup}").into());
    }
    // Towards its end a run has nothing left to sample, which would flatter the measured steps.
    let needed = steps + in_flight;
    if (1..needed).contains(&config.run.steps) {
        return Err(format!(
            "the run is too short to measure {steps} steps: add --set run.steps={needed}"
        )
        .into());
    }
    Ok((steps - startup) / in_flight * in_flight)
}
