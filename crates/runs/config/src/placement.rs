//! Places the learner's ranks and the rollout workers on devices and in processes, and sizes the
//! workers' batches.

use tina_base::{Role, device::DeviceName};

use crate::{AdapterTransport, Backend, RunConfig, WorkerSection};

/// The default number of slots in synchronous training on CPUs, and the lowest default otherwise.
pub(crate) const DEFAULT_SLOTS: u64 = 64;
const MAX_DEFAULT_SLOTS: u64 = 256;
/// A decoding pass of this many sequences is compute-bound on any GPU, so a higher default would
/// only take memory for sampling buffers.
const MAX_DEFAULT_GPU_SLOTS: u64 = 512;

impl RunConfig {
    /// The number of slots that a worker which starts with `slots` may grow to, while its KV cache
    /// has room.
    pub fn max_slots(&self, slots: u32) -> u32 {
        self.rollout.max_slots.unwrap_or(4 * slots).max(slots)
    }

    /// Renames the devices as `model.backend` says, so that nothing else needs to know that key.
    pub(crate) fn apply_backend(&mut self) {
        if self.model.backend == Backend::Torch {
            self.use_torch_on(|_| true);
        }
    }

    /// Moves the selected devices to the PyTorch backend. Ranks that aren't listed follow the learner.
    pub fn use_torch_on(&mut self, is_selected: impl Fn(DeviceName) -> bool) {
        let ranks = self.learner.rank_devices.iter_mut().flatten();
        let workers = self.rollout.workers.iter_mut().map(|one| &mut one.device);
        for device in ranks.chain(workers).chain([&mut self.learner.device]) {
            if is_selected(*device) {
                *device = device.with_torch();
            }
        }
    }

    /// Returns the devices of the learner's data-parallel ranks from rank 1 on, as far as they are
    /// on the learner's machine.
    pub fn rank_devices(&self) -> Vec<DeviceName> {
        let learner = &self.learner;
        let others = learner.ranks.saturating_sub(1);
        let following = || (1..=others).map(|rank| learner.device.plus(rank)).collect();
        learner.rank_devices.clone().unwrap_or_else(following)
    }

    /// Returns the devices of the learner and of the ranks on its machine.
    pub fn learner_devices(&self) -> Vec<DeviceName> {
        let mut devices = vec![self.learner.device];
        devices.extend(self.rank_devices());
        devices
    }

    /// Whether the learner or one of its ranks trains on this device's hardware, with any backend.
    pub fn trains_on(&self, device: DeviceName) -> bool {
        self.learner_devices()
            .iter()
            .any(|own| own.hardware() == device.hardware())
    }

    /// Returns, for each of [`RunConfig::learner_devices`], the index of the worker that shares the
    /// process of that rank (`rollout.share_model`).
    pub fn colocated_workers(&self) -> Vec<Option<usize>> {
        // A process has one client certificate, and NCCL can't send from a GPU to itself.
        let is_possible = self.rollout.share_model
            && self.client_files(Role::Worker).is_none()
            && self.cluster.adapter_transport == AdapterTransport::Grpc;
        let devices = self.learner_devices();
        if !is_possible {
            return vec![None; devices.len()];
        }

        let mut colocated = Vec::new();
        for device in devices {
            let mut workers = self.rollout.workers.iter().enumerate();
            let first_free = workers.position(|(index, worker)| {
                worker.device == device && !colocated.contains(&Some(index))
            });
            colocated.push(first_free);
        }
        colocated
    }

    /// Returns the source of the teacher model, if the learner loads one on this device.
    pub fn teacher_on(&self, device: DeviceName) -> Option<&str> {
        if self.teacher.url.is_some() || self.learner.device != device {
            return None;
        }
        self.teacher.source.as_deref()
    }

    /// Returns the most completions that are sampled at a time, by all workers together. In
    /// pipelined training an evaluation is sampled along with the steps that follow it.
    pub fn completions_in_flight(&self) -> u64 {
        let algorithm = &self.algorithm;
        let step =
            u64::from(algorithm.prompts_per_step) * u64::from(algorithm.completions_per_prompt);
        if algorithm.max_staleness == 0 {
            return step;
        }
        let mut evaluation = 0;
        if self.eval.before || self.eval.every > 0 {
            evaluation = (self.eval_examples() as u64).saturating_mul(self.eval.samples.into());
        }
        let steps = step.saturating_mul(algorithm.max_staleness + 1);
        steps.saturating_add(evaluation)
    }

    /// Returns the number of sequences that a worker without a setting of its own decodes
    /// concurrently. A GPU decodes a whole step in little more time than a part of it, and pipelining only
    /// pays if the steps in flight share their decoding passes.
    pub fn slots(&self) -> u32 {
        if let Some(slots) = self.rollout.slots {
            return slots;
        }
        let workers = &self.rollout.workers;
        let share = self
            .completions_in_flight()
            .div_ceil(workers.len().max(1) as u64);
        let on_gpus = !workers.is_empty()
            && workers
                .iter()
                .all(|worker| worker.device.native_gpu().is_some());
        let slots = if on_gpus || self.algorithm.max_staleness > 0 {
            let most = if on_gpus {
                MAX_DEFAULT_GPU_SLOTS
            } else {
                MAX_DEFAULT_SLOTS
            };
            share.clamp(DEFAULT_SLOTS, most)
        } else {
            DEFAULT_SLOTS
        };
        (slots as u32).min(self.rollout.max_slots.unwrap_or(u32::MAX))
    }

    /// Returns the number of sequences that `worker` decodes concurrently.
    pub fn worker_slots(&self, worker: &WorkerSection) -> u32 {
        worker.slots.unwrap_or_else(|| self.slots())
    }

    /// Replaces `learner.ranks = 0` by one rank on each GPU that has a worker.
    pub(crate) fn fill_ranks(&mut self) {
        if self.learner.ranks > 0 {
            return;
        }
        let given = self.learner.rank_devices.take();
        let devices = given.unwrap_or_else(|| self.other_worker_gpus());
        self.learner.ranks = devices.len() as u32 + 1;
        if self.rank_devices() != devices {
            self.learner.rank_devices = Some(devices);
        }
    }

    /// Returns the workers' GPUs other than the learner's. Those of another backend are left out,
    /// because all ranks must use the same arithmetic.
    fn other_worker_gpus(&self) -> Vec<DeviceName> {
        let learner = self.learner.device;
        let mut gpus = Vec::new();
        for worker in &self.rollout.workers {
            let device = worker.device;
            let has_same_backend = device.native_gpu().is_some() == learner.native_gpu().is_some();
            let can_train = learner.is_gpu() && device.is_gpu() && has_same_backend;
            if can_train && device != learner && !gpus.contains(&device) {
                gpus.push(device);
            }
        }
        gpus
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn config(sets: &[&str]) -> RunConfig {
        let text = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                    reward = [{kind = 'numeric'}]\neval.before = false\ndata.held_out = 50\n\
                    algorithm = {prompts_per_step = 8, completions_per_prompt = 4}";
        let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
        RunConfig::parse(text, "t", Path::new("/"), &sets, |_, _| ()).unwrap()
    }

    fn workers(devices: &[&str]) -> String {
        let tables: Vec<String> = devices
            .iter()
            .map(|one| format!("{{device='{one}'}}"))
            .collect();
        format!("rollout.workers=[{}]", tables.join(","))
    }

    #[test]
    fn each_rank_takes_the_first_free_worker_on_its_device() {
        let pairs = |learner: &str, devices: &[&str], more: &str| {
            let learner = format!("learner.device={learner}");
            config(&[&learner, "learner.ranks=2", &workers(devices), more]).colocated_workers()
        };
        let stale = "algorithm.max_staleness=4";
        let gpus = ["cuda:1", "cuda:2", "cuda:0"];
        assert_eq!(pairs("cuda:0", &gpus, stale), [Some(2), Some(0)]);
        assert_eq!(pairs("cuda:2", &gpus, stale), [Some(1), None]);
        assert_eq!(pairs("cpu", &["cpu"; 3], stale), [Some(0), Some(1)]);
        assert_eq!(pairs("cpu", &["cpu"], stale), [Some(0), None]);
        for separate in [
            "rollout.share_model=false",
            "cluster.adapter_transport=nccl",
        ] {
            assert_eq!(pairs("cuda:0", &gpus, separate), [None, None]);
        }
    }

    #[test]
    fn zero_ranks_means_one_on_each_gpu_with_a_worker() {
        let ranks = |learner: &str, devices: &[&str]| {
            let learner = format!("learner.device={learner}");
            let config = config(&[&learner, "learner.ranks=0", &workers(devices)]);
            let devices = config.learner_devices();
            assert_eq!(config.learner.ranks as usize, devices.len());
            Vec::from_iter(devices.iter().map(ToString::to_string)).join(" ")
        };
        assert_eq!(ranks("cuda:0", &["cuda:0", "cuda:1"]), "cuda:0 cuda:1");
        assert_eq!(ranks("cuda:0", &["cuda:0"]), "cuda:0");
        assert_eq!(ranks("cuda:3", &["cuda:1", "cuda:1"]), "cuda:3 cuda:1");
        assert_eq!(ranks("cuda:0", &["cpu", "torch:cuda:1"]), "cuda:0");
        assert_eq!(ranks("cpu", &["cpu", "torch:cuda:1"]), "cpu");
        assert_eq!(ranks("cuda:0", &[]), "cuda:0");
    }

    #[test]
    fn the_default_slots_hold_a_workers_share_of_the_pipeline() {
        let slots = |sets: &[&str]| {
            let config = config(sets);
            config.worker_slots(&config.rollout.workers[0])
        };
        let stale = "algorithm.max_staleness=4";
        assert_eq!(slots(&[]), 64);
        assert_eq!(slots(&["algorithm.prompts_per_step=100"]), 64);
        let gpus = workers(&["cuda:0", "cuda:1"]);
        assert_eq!(slots(&[&gpus]), 64);
        assert_eq!(slots(&[&gpus, "algorithm.prompts_per_step=100"]), 200);
        assert_eq!(slots(&[&gpus, "algorithm.prompts_per_step=1000"]), 512);
        assert_eq!(slots(&[stale]), 5 * 32);
        assert_eq!(slots(&[stale, "eval.every=10"]), 5 * 32 + 50);
        assert_eq!(slots(&[stale, &workers(&["cpu"; 2])]), 80);
        assert_eq!(slots(&[stale, "algorithm.prompts_per_step=100"]), 256);
        assert_eq!(slots(&[stale, "rollout.slots=8"]), 8);
        assert_eq!(slots(&[stale, "rollout.max_slots=20"]), 20);
        assert_eq!(slots(&[stale, "rollout.workers=[{slots=3}]"]), 3);
    }
}
