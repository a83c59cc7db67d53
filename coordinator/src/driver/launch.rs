//! Describes the local processes that a run starts: the learner, its other data-parallel ranks, and
//! the rollout workers. Each process gets the command-line arguments, TLS certificate and access
//! token for its kind.

use tina_base::{Role, device::DeviceName};
use tina_config::RunConfig;
use tina_model::{Device, ModelConfig, ModelError};
use tina_net::{auth::role_token, tls::read_pem};
use tina_run::folder::RunFolder;

use super::{CoordinatorError, PreparedRun};
use crate::{services::ServiceError, supervise::ProcessSpec};

/// A device of the config that can't run a local process.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error("{key}: {device} is not available: {reason}.{}", alternatives(.device, .cpu_options))]
    Unavailable {
        key: String,
        device: DeviceName,
        reason: String,
        /// The command-line options for running without a GPU.
        cpu_options: String,
    },
    #[error("model.source: {0}")]
    UnsupportedModel(#[source] ModelError),
}

/// Suggests what to use instead of an unavailable device, one line for each way.
fn alternatives(device: &DeviceName, cpu_options: &str) -> String {
    let mut lines = String::new();
    if device.native_gpu().is_some() {
        lines += &format!(
            "\nTo try PyTorch instead, use `--device {}`.",
            device.with_torch()
        );
    }
    if device.is_gpu() {
        lines += &format!(
            "\nTo run without a GPU, use `{cpu_options}`, and remove any `--set` that names a GPU."
        );
    }
    lines
}

/// Returns the id of a worker that the run starts locally.
pub(super) fn worker_id(index: usize) -> String {
    format!("worker-{index}")
}

struct Launch<'a> {
    config: &'a RunConfig,
    folder: &'a RunFolder,
    run_id: &'a str,
    secret: Option<&'a str>,
}

/// Lists the processes to start for a coordinator at `url`. The list is empty if the user starts
/// them manually.
pub(super) fn processes(
    prepared: &PreparedRun,
    folder: &RunFolder,
    run_id: &str,
    url: &str,
    secret: Option<&str>,
) -> Result<Vec<ProcessSpec>, CoordinatorError> {
    if !prepared.launches() {
        return Ok(Vec::new());
    }

    let config = &prepared.config;
    let launch = Launch {
        config,
        folder,
        run_id,
        secret,
    };
    let mut processes = Vec::new();
    let mut colocated = Vec::new();
    if prepared.trains() {
        colocated = config.colocated_workers();
        for (rank, device) in config.learner_devices().into_iter().enumerate() {
            let mut process = match rank {
                0 => launch.learner(url)?,
                _ => launch.rank(rank, device, url)?,
            };
            if let Some(worker) = colocated[rank] {
                launch.add_worker(&mut process, worker);
            }
            processes.push(process);
        }
    }

    let workers = config.rollout.workers.iter().enumerate();
    for (index, worker) in workers.filter(|(index, _)| !colocated.contains(&Some(*index))) {
        let id = worker_id(index);
        let args = ["rollout-worker", "--coordinator", url, "--id", &id];
        processes.push(launch.process(Role::Worker, &id, worker.device, &args)?);
    }
    Ok(processes)
}

impl Launch<'_> {
    fn learner(&self, url: &str) -> Result<ProcessSpec, ServiceError> {
        let learner = &self.config.learner;
        let cluster = &self.config.cluster;
        let mut args = vec!["learner", "--coordinator", url];
        if learner.ranks > 1 {
            args.extend(["--ranks-listen", &learner.ranks_listen]);
            if let (Some(cert), Some(key)) = (&cluster.tls_cert, &cluster.tls_key) {
                args.extend(["--ranks-cert", cert, "--ranks-key", key]);
            }
            if let Some(ca) = &cluster.tls_client_ca {
                args.extend(["--ranks-client-ca", ca]);
            }
            if cluster.insecure {
                args.push("--ranks-insecure");
            }
        }
        self.process(Role::Learner, "learner", learner.device, &args)
    }

    fn rank(
        &self,
        rank: usize,
        device: DeviceName,
        url: &str,
    ) -> Result<ProcessSpec, ServiceError> {
        let run = self.folder.path().to_string_lossy();
        let id = format!("learner-rank-{rank}");
        let mut args = vec!["learner-rank", "--run", &run, "--id", &id];
        // Only a colocated worker connects to the coordinator.
        args.extend(["--worker-coordinator", url]);
        self.process(Role::Learner, &id, device, &args)
    }

    /// Colocates the rollout worker with this index in the process of a learner rank.
    fn add_worker(&self, process: &mut ProcessSpec, index: usize) {
        let option = "--rollout-worker".to_owned();
        process.args.extend([option, worker_id(index)]);
        // The process acts as both learner and worker, so it gets the shared secret and derives
        // both access tokens from it.
        process.token = self.secret.map(str::to_owned);
    }

    /// Describes one local process. `args` is its subcommand and options, to which this function
    /// adds the device, the run's id, TLS certificates and access token.
    fn process(
        &self,
        role: Role,
        name: &str,
        device: DeviceName,
        args: &[&str],
    ) -> Result<ProcessSpec, ServiceError> {
        let mut args: Vec<String> = args.iter().map(ToString::to_string).collect();
        args.extend(["--device".to_owned(), device.to_string()]);
        // A process outlives a killed coordinator for a moment, in which another may take the port.
        args.push(format!("--run-id={}", self.run_id));
        if let Some(ca) = self.config.ca_file() {
            args.extend(["--ca".to_owned(), ca.to_owned()]);
        }
        if let Some((cert, key)) = self.config.client_files(role) {
            for (option, path) in [("--cert", cert), ("--key", key)] {
                // Fail early on an unreadable file, instead of starting a process that exits with
                // the same error.
                read_pem(&path)?;
                args.extend([option.to_owned(), path.display().to_string()]);
            }
        }
        Ok(ProcessSpec {
            name: name.to_owned(),
            program: tina_base::executable::own_command,
            args,
            token: self.secret.map(|secret| role_token(secret, role)),
            log: self.folder.log(name),
        })
    }
}

/// Fails if a GPU that a local training process needs is unavailable. Without this check, the
/// process would crash and be restarted repeatedly.
pub(crate) fn check_training_gpus(config: &RunConfig) -> Result<(), DeviceError> {
    if !config.cluster.launch {
        return Ok(());
    }
    let learner = &config.learner;
    let ranks = config.rank_devices();
    let mut cpu_options = "--device cpu".to_owned();
    // `--device` doesn't override `learner.rank_devices`.
    if learner.rank_devices.is_some() && ranks.iter().any(|device| device.is_gpu()) {
        let devices = vec!["cpu"; ranks.len()];
        cpu_options += &format!(" --set 'learner.rank_devices={devices:?}'");
    }
    check_gpu("learner.device", learner.device, &cpu_options)?;
    for (index, device) in ranks.into_iter().enumerate() {
        let key = match learner.rank_devices {
            Some(_) => format!("learner.rank_devices.{index}"),
            None => format!("learner.ranks: rank {}", index + 1),
        };
        check_gpu(&key, device, &cpu_options)?;
    }
    check_workers(config, &cpu_options)
}

/// Fails if a GPU that a local rollout worker needs is unavailable. An evaluation has no learner.
pub fn check_evaluation_gpus(config: &RunConfig) -> Result<(), DeviceError> {
    if !config.cluster.launch {
        return Ok(());
    }
    check_workers(config, "--device cpu")
}

/// Fails if an evaluation's local workers lack their GPUs, or their backends don't support the model.
pub fn check_evaluation_devices(
    config: &RunConfig,
    model: &ModelConfig,
) -> Result<(), DeviceError> {
    check_evaluation_gpus(config)?;
    check_backends(config, model, &[])
}

fn check_workers(config: &RunConfig, cpu_options: &str) -> Result<(), DeviceError> {
    for (index, worker) in config.rollout.workers.iter().enumerate() {
        let key = format!("rollout.workers.{index}.device");
        check_gpu(&key, worker.device, cpu_options)?;
    }
    Ok(())
}

/// Fails if the config starts a process on one of these devices, and its backend doesn't support the
/// model.
pub(crate) fn check_backends(
    config: &RunConfig,
    model: &ModelConfig,
    learner_devices: &[DeviceName],
) -> Result<(), DeviceError> {
    if !config.cluster.launch {
        return Ok(());
    }
    let workers = config.rollout.workers.iter().map(|worker| &worker.device);
    let checked = workers
        .chain(learner_devices)
        .try_for_each(|device| Device::check_model(*device, model));
    checked.map_err(DeviceError::UnsupportedModel)
}

/// Fails if the GPU `device` is unavailable. `cpu_options` are the command-line options that the
/// error suggests for running without a GPU.
fn check_gpu(key: &str, device: DeviceName, cpu_options: &str) -> Result<(), DeviceError> {
    Device::check(device).map_err(|reason| DeviceError::Unavailable {
        key: key.to_owned(),
        device,
        reason,
        cpu_options: cpu_options.to_owned(),
    })
}
