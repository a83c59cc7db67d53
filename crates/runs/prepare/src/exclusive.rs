//! Refuses a config that would start several processes on a GPU in exclusive-process mode, where all
//! but the first would crash.

use tina_base::device::{DeviceName, Hardware};
use tina_config::RunConfig;
use tina_model::Gpu;

#[derive(Debug, thiserror::Error)]
#[error(
    "cuda:{gpu} is in exclusive-process mode, but this config needs {} processes on it: {}. Give each its own GPU, \
     or allow several with `sudo nvidia-smi -c DEFAULT`. A learner rank and one worker are a single process if they \
     have the same device, rollout.share_model is true, cluster.adapter_transport is \"grpc\", and the worker has no \
     client certificate",
    .names.len(),
    .names.join(", ")
)]
pub struct ExclusiveGpuError {
    gpu: u16,
    names: Vec<String>,
}

/// A local process that creates a CUDA context.
struct Process {
    name: String,
    device: DeviceName,
}

pub(super) fn check_training(config: &RunConfig) -> Result<(), ExclusiveGpuError> {
    let mut processes = Vec::new();
    for (rank, device) in config.learner_devices().into_iter().enumerate() {
        let name = format!("learner rank {rank}");
        processes.push(Process { name, device });
    }
    // PyTorch runs each model in a process of its own.
    let device = config.learner.device;
    if matches!(device, DeviceName::Torch(_)) && config.teacher_on(device).is_some() {
        let name = "teacher.source".to_owned();
        processes.push(Process { name, device });
    }
    processes.extend(workers(config, &config.colocated_workers()));
    check(&processes)
}

pub(super) fn check_evaluation(config: &RunConfig) -> Result<(), ExclusiveGpuError> {
    check(&workers(config, &[]))
}

/// Lists the workers that have a process of their own.
fn workers(config: &RunConfig, colocated: &[Option<usize>]) -> Vec<Process> {
    let mut processes = Vec::new();
    for (index, worker) in config.rollout.workers.iter().enumerate() {
        if !colocated.contains(&Some(index)) {
            processes.push(Process {
                name: format!("rollout.workers.{index}"),
                device: worker.device,
            });
        }
    }
    processes
}

fn check(processes: &[Process]) -> Result<(), ExclusiveGpuError> {
    for process in processes {
        let hardware = process.device.hardware();
        let Hardware::Cuda(gpu) = hardware else {
            continue;
        };
        let sharing = processes
            .iter()
            .filter(|other| other.device.hardware() == hardware);
        let names: Vec<String> = sharing.map(|other| other.name.clone()).collect();
        if names.len() > 1 && Gpu::allows_only_one_process(gpu.into()) {
            return Err(ExclusiveGpuError { gpu, names });
        }
    }
    Ok(())
}
