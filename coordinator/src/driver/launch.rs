//! Describes the local processes that a run starts: the learner, its other data-parallel ranks, and
//! the rollout workers. Each process gets the command-line arguments, TLS certificate and access
//! token for its kind.

use tina_base::{Role, device::DeviceName};
use tina_config::RunConfig;
use tina_net::{auth::role_token, tls::read_pem};
use tina_run::folder::RunFolder;

use super::{CoordinatorError, PreparedRun};
use crate::{services::ServiceError, supervise::ProcessSpec};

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

    let config = &prepared.config_of_processes();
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
