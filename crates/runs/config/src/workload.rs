//! Describes what a run places on one GPU, for the plan of its memory.

use tina_base::device::DeviceName;
use tina_model_files::{BatchSizes, GpuWorkload, LoraConfig, TrainingSizes};

use crate::RunConfig;

impl RunConfig {
    /// Returns the largest batches of a process that samples and trains, if a prompt and its completion
    /// have up to `sequence_tokens` tokens.
    pub fn batch_sizes(&self, mut sequence_tokens: usize) -> BatchSizes {
        let workers = self.rollout.workers.iter();
        let slots = workers.map(|worker| self.worker_slots(worker)).max();
        let slots = u64::from(slots.unwrap_or_else(|| self.slots()));

        let algorithm = &self.algorithm;
        let training = TrainingSizes {
            micro_batch_tokens: self
                .learner
                .micro_batch_tokens
                .map(|tokens| tokens as usize),
            sequences: algorithm.prompts_per_step as usize
                * algorithm.completions_per_prompt as usize,
            top_k: self.teacher.top_k.map(|k| k as usize),
        };
        // Evaluations may be far longer than training, and would make a check of the device very slow.
        if self.eval_max_tokens() > self.max_tokens() && !self.has_environment() {
            let surplus = (self.eval_max_tokens() - self.max_tokens()) as usize;
            sequence_tokens = sequence_tokens.saturating_sub(surplus);
        }
        BatchSizes {
            lora: LoraConfig::from(&self.lora),
            sequence_tokens,
            decoding_rows: slots.min(self.completions_in_flight()) as usize,
            training: Some(training),
        }
    }

    /// Describes the learner, ranks and workers that this config places on `device`.
    pub fn gpu_workload(&self, device: DeviceName) -> GpuWorkload {
        let all_workers = self.rollout.workers.iter();
        let workers: Vec<_> = all_workers
            .filter(|worker| worker.device == device)
            .collect();
        let trains = self.trains_on(device);
        let mut colocated = self.colocated_workers().into_iter().flatten();
        let shares_process = colocated.any(|index| self.rollout.workers[index].device == device);

        let worker_slots = workers.iter().map(|worker| self.worker_slots(worker));
        let slots = u64::from(worker_slots.max().unwrap_or(0));

        let algorithm = &self.algorithm;
        GpuWorkload {
            dtype: self.model.dtype,
            lora: LoraConfig::from(&self.lora),
            processes: workers.len() + usize::from(trains) - usize::from(shares_process),
            workers: workers.len(),
            slots: slots.min(self.completions_in_flight()) as usize,
            trains,
            micro_batch_tokens: self.micro_batch_tokens() as usize,
            completions_per_step: algorithm.prompts_per_step as usize
                * algorithm.completions_per_prompt as usize,
            frozen_adapters: usize::from(self.has_reference_adapter())
                + usize::from(self.teacher.adapter.is_some()),
            runs_reference: algorithm.kl_beta > 0.0,
            is_synchronous: algorithm.max_staleness == 0,
        }
    }
}
