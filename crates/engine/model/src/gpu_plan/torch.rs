//! Sizes the KV cache of a PyTorch worker on a GPU. Its activations are measured when the model is
//! loaded, so unlike [`GpuPlan`](super::GpuPlan) this needs the loaded model.

use tina_model_files::{GpuWorkload, ModelConfig};

use super::CONTEXT;
use crate::{Decoder, PassShape, gpu_gradient_bytes};

/// The learner's adapter, the worker's, and the worker's next one are all in f32.
const ADAPTERS: usize = 3;

/// The memory in bytes that is not available to KV caches.
#[derive(Clone, Copy, Debug)]
pub struct TorchPlan {
    /// What this worker has allocated by loading the model.
    loaded: usize,
    /// The adapters, the teacher, and the models of other processes.
    others: usize,
    /// What the learner needs at least while the KV caches are full.
    training: usize,
    workers: usize,
    processes: usize,
}

impl TorchPlan {
    /// `longest` is the maximum length of a prompt plus its completion, in tokens.
    pub fn new(
        workload: &GpuWorkload,
        decoder: &Decoder,
        teacher: Option<&ModelConfig>,
        longest: usize,
    ) -> Self {
        // A learner that runs out of memory splits its micro-batch, down to a single sequence.
        let shape = PassShape::at_most(longest, longest);
        let pass = decoder.pass_memory(&shape, Some(&workload.lora));
        let parameters = workload.lora.parameter_count(decoder.config());
        let training = if workload.trains && !workload.is_synchronous {
            let gradients = gpu_gradient_bytes(parameters, workload.completions_per_step);
            let own = pass.working + pass.vocabulary + pass.activations(0) + gradients;

            // A teacher's pass comes first, and is never split. Its activations are assumed to grow with
            // the hidden size.
            let rows = longest.max(workload.micro_batch_tokens);
            let whole = decoder.pass_memory(&PassShape::at_most(rows, longest), None);
            let teacher_pass = teacher.map_or(0, |teacher| {
                let hidden_size = decoder.config().hidden_size.max(1);
                whole.vocabulary + whole.working * teacher.hidden_size / hidden_size
            });
            own.max(teacher_pass)
        } else {
            0
        };

        let loaded = CONTEXT + pass.weights;
        let adapters = (ADAPTERS + workload.frozen_adapters) * parameters * size_of::<f32>();
        let teacher = teacher.map_or(0, |teacher| {
            let ratio =
                teacher.parameter_count() as f64 / decoder.config().parameter_count().max(1) as f64;
            CONTEXT + (ratio * pass.weights as f64) as usize
        });
        Self {
            loaded,
            others: adapters + teacher + workload.processes.saturating_sub(1) * loaded,
            training,
            workers: workload.workers,
            processes: workload.processes,
        }
    }

    /// Returns each worker's KV cache budget on a GPU of `total` bytes, of which `free` are free.
    pub fn kv_bytes(&self, free: usize, total: usize) -> usize {
        let mut room = total.saturating_sub(self.loaded);
        // The free memory shows what other programs take, unless the run's own processes are loading.
        if self.processes == 1 {
            room = room.min(free);
        }
        let room = room.saturating_sub(self.others);

        // Prefill, graphs and fragmentation aren't estimated, so they get at least half.
        let caches = room.saturating_sub(self.training).min(room / 2);
        (caches / self.workers.max(1)).min(free / 2).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These are roughly the megabytes of a 1.5B model in f32.
    const PIPELINED: TorchPlan = TorchPlan {
        loaded: 7_500,
        others: 500,
        training: 5_000,
        workers: 1,
        processes: 1,
    };

    #[test]
    fn the_cache_gets_what_the_learner_leaves_and_at_most_half() {
        assert_eq!(PIPELINED.kv_bytes(8_000, 15_500), 2_500);
        assert_eq!(PIPELINED.kv_bytes(40_500, 48_000), 20_000);
        // Another program has taken a part of the GPU.
        assert_eq!(PIPELINED.kv_bytes(8_000, 48_000), 2_500);
    }

    #[test]
    fn the_order_in_which_processes_load_doesnt_matter() {
        let plan = TorchPlan {
            others: 8_000,
            workers: 2,
            processes: 2,
            ..PIPELINED
        };
        assert_eq!(plan.kv_bytes(16_500, 24_000), 1_750);
        assert_eq!(plan.kv_bytes(9_000, 24_000), 1_750);
    }
}
