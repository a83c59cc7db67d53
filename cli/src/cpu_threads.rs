//! Sets the number of CPU threads of this process, and tells the user about it.

use std::{io, thread};

use tina_config::RunConfig;
use tina_model::kernels::thread_pool::{
    self, THREADS_VARIABLE, ThreadCount, available_cpus, threads_in_environment,
};
use tracing::{debug, info, warn};

/// Makes this process follow `run.threads`. Logging must have been set up.
pub(crate) fn follow(config: &RunConfig) {
    if let Some(threads) = config.run.threads {
        set(threads as usize);
    }
    info!(
        "this machine computes with {}",
        ThreadCount::new(config.run.threads)
    );
    for warning in warnings(config) {
        warn!("{warning}");
    }
}

pub(crate) fn warnings(config: &RunConfig) -> Vec<String> {
    let mut warnings = Vec::new();
    let Some(threads) = config.run.threads else {
        return warnings;
    };

    let cpus = available_cpus();
    if threads as usize > cpus {
        warnings.push(format!(
            "run.threads is {threads}, but affinity, container limits and hardware allow only {cpus} at a \
             time, so the threads will slow each other down; set run.threads = {cpus}, or remove the key"
        ));
    }
    if let Ok(Some(other)) = threads_in_environment()
        && other != threads as usize
    {
        warnings.push(format!(
            "run.threads = {threads} overrides {THREADS_VARIABLE}={other}; remove one of them"
        ));
    }
    warnings
}

/// Tells the user that `run.threads` doesn't reach the processes that they start.
pub(crate) fn warn_of_manual_processes(config: &RunConfig) {
    if config.run.threads.is_some() {
        warn!(
            "run.threads doesn't apply to the processes that you start by hand; set {THREADS_VARIABLE} for each"
        );
    }
}

fn set(threads: usize) {
    thread_pool::set_max_threads(threads);
    // Rayon's threads read weights and tokenize datasets.
    let rayon_pool = rayon::ThreadPoolBuilder::new().num_threads(threads);
    if let Err(error) = rayon_pool.build_global() {
        warn!("loading and tokenizing don't follow run.threads: {error}");
    }
}

/// How a learner, a rank or a worker gets its threads from the coordinator that has started it.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SharedThreads {
    /// The number of CPU threads of all local processes. Each line of standard input gives this
    /// process's current share
    #[arg(long, value_name = "N", hide = true, value_parser = clap::value_parser!(u32).range(1..))]
    shared_threads: Option<u32>,
}

impl SharedThreads {
    pub(crate) fn follow(&self) -> io::Result<()> {
        let Some(threads) = self.shared_threads else {
            info!("this process computes with {}", ThreadCount::new(None));
            return Ok(());
        };

        set(threads as usize);
        info!(
            threads,
            "this process shares the coordinator's CPU threads with the others that it has started"
        );
        let reader = thread::Builder::new().name("thread shares".to_owned());
        reader.spawn(read_shares).map(drop)
    }
}

fn read_shares() {
    for line in io::stdin().lines().map_while(Result::ok) {
        match line.parse() {
            Ok(threads) => {
                thread_pool::set_threads(threads);
                debug!(
                    threads = thread_pool::threads(),
                    "got a share of the CPU threads"
                );
            }
            Err(error) => warn!(line, %error, "a share of the CPU threads is not a number"),
        }
    }
}
