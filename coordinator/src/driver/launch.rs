//! Describes the local processes that a run starts: the learner, its other data-parallel ranks, and
//! the rollout workers. Each process gets the command-line arguments, TLS certificate and access
//! token for its kind.

use std::path::PathBuf;

use tina_base::{Role, device::DeviceName};
use tina_config::{Backend, RunConfig};
use tina_model::kernels::thread_pool::ThreadCount;
use tina_net::{auth::role_token, tls::read_pem};
use tina_prepare::Fallbacks;
use tina_run::folder::RunFolder;
use tina_scheduler::{LocalWorker, WorkerOrigin};

use super::{
    CoordinatorError, PreparedRun,
    thread_shares::{Duties, ThreadShares},
};
use crate::{
    services::{ServiceError, Services},
    supervise::ProcessSpec,
};

/// Returns, for each local learner rank, the index of the worker that shares its process.
fn colocated_workers(prepared: &PreparedRun, config: &RunConfig) -> Vec<Option<usize>> {
    if prepared.trains() {
        config.colocated_workers()
    } else {
        Vec::new()
    }
}

/// Lists the workers that start with the run. Returns `None` if the user starts all processes.
pub(super) fn local_workers(prepared: &PreparedRun) -> Option<Vec<LocalWorker>> {
    if !prepared.launches() {
        return None;
    }

    let config = prepared.config_of_processes();
    let colocated = colocated_workers(prepared, &config);
    let mut workers = Vec::new();
    for (index, worker) in config.rollout.workers.iter().enumerate() {
        let origin = if colocated.contains(&Some(index)) {
            WorkerOrigin::Colocated
        } else {
            WorkerOrigin::Config
        };
        workers.push(LocalWorker::new(index, worker.device, origin));
    }
    Some(workers)
}

/// The type doesn't implement `Debug`, because it has the cluster's secret.
pub(super) struct Launcher {
    config: RunConfig,
    fallbacks: Fallbacks,
    run_dir: PathBuf,
    run_id: String,
    url: String,
    secret: Option<String>,
    pub(super) thread_shares: ThreadShares,
}

impl Launcher {
    pub(super) fn new(
        prepared: &PreparedRun,
        folder: &RunFolder,
        run_id: &str,
        services: &Services,
    ) -> Self {
        Self {
            config: prepared.config_of_processes(),
            fallbacks: prepared.fallbacks.clone(),
            run_dir: folder.path().to_owned(),
            run_id: run_id.to_owned(),
            url: services.listener.local_url(),
            secret: services.secret.clone(),
            thread_shares: ThreadShares::new(ThreadCount::new(prepared.config.run.threads)),
        }
    }

    /// Lists the processes that start with the run. The list is empty if the user starts them manually.
    pub(super) fn processes(
        &mut self,
        prepared: &PreparedRun,
    ) -> Result<Vec<ProcessSpec>, CoordinatorError> {
        let mut processes = Vec::new();
        if !prepared.launches() {
            return Ok(processes);
        }

        let colocated = colocated_workers(prepared, &self.config);
        let ranks = self.config.learner_devices().into_iter().zip(&colocated);
        for (rank, (device, worker)) in ranks.enumerate() {
            let mut process = match rank {
                0 => self.learner()?,
                _ => self.rank(rank, device)?,
            };
            if let Some(worker) = *worker {
                self.add_worker(&mut process, worker);
            }
            let duties = Duties {
                device,
                trains: true,
                worker: worker.map(LocalWorker::id_of),
            };
            self.thread_shares.add(&mut process, duties);
            processes.push(process);
        }

        let workers = self.config.rollout.workers.clone().into_iter().enumerate();
        for (index, worker) in workers.filter(|(index, _)| !colocated.contains(&Some(*index))) {
            processes.push(self.worker(&LocalWorker::id_of(index), worker.device)?);
        }
        Ok(processes)
    }

    /// Renames a device as those of the config were, so that an operator can use the same names.
    pub(super) fn with_backend(&self, device: DeviceName) -> DeviceName {
        if self.config.model.backend == Backend::Torch || self.fallbacks.contains(device) {
            return device.with_torch();
        }
        device
    }

    pub(super) fn worker(
        &mut self,
        id: &str,
        device: DeviceName,
    ) -> Result<ProcessSpec, ServiceError> {
        let args = ["rollout-worker", "--coordinator", &self.url, "--id", id];
        let mut process = self.process(Role::Worker, id, device, &args)?;
        let duties = Duties {
            device,
            trains: false,
            worker: Some(id.to_owned()),
        };
        self.thread_shares.add(&mut process, duties);
        Ok(process)
    }

    fn learner(&self) -> Result<ProcessSpec, ServiceError> {
        let learner = &self.config.learner;
        let cluster = &self.config.cluster;
        let mut args = vec!["learner", "--coordinator", &self.url];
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

    fn rank(&self, rank: usize, device: DeviceName) -> Result<ProcessSpec, ServiceError> {
        let run = self.run_dir.to_string_lossy();
        let id = format!("learner-rank-{rank}");
        let mut args = vec!["learner-rank", "--run", &run, "--id", &id];
        // Only a colocated worker connects to the coordinator.
        args.extend(["--worker-coordinator", &self.url]);
        self.process(Role::Learner, &id, device, &args)
    }

    /// Colocates the rollout worker with this index in the process of a learner rank.
    fn add_worker(&self, process: &mut ProcessSpec, index: usize) {
        let option = "--rollout-worker".to_owned();
        process.args.extend([option, LocalWorker::id_of(index)]);
        // The process acts as both learner and worker, so it gets the shared secret and derives
        // both access tokens from it.
        process.token.clone_from(&self.secret);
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
            token: self
                .secret
                .as_deref()
                .map(|secret| role_token(secret, role)),
            log: RunFolder::log_in(&self.run_dir, name),
            thread_share: None,
        })
    }
}
