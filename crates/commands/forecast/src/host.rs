//! The host's share of a step. The rates were measured in dry runs on two vCPUs of a 2 GHz
//! Xeon without SHA instructions, so a current processor is faster.

use tina_config::OptimizerName;
use tina_model::{LoraConfig, gpu_plan::has_room_for_optimizer};
use tina_results::forecast::Cluster;

use super::fit::GpuRun;

/// The seconds in which the GPU waits between two decoding passes, and what each sequence adds.
pub(crate) const PASS_SECONDS: f64 = 150e-6;
pub(crate) const TOKEN_SECONDS: f64 = 5e-6;

/// These are seconds per byte of an adapter or a gradient, which are both in f32.
const SHA256: f64 = 3.7e-9;
const GRPC: f64 = 2.3e-9;
/// A copy into new memory, as for downloading the weights from a GPU, or for serializing them.
const COPY: f64 = 1.0e-9;
/// This includes downloading the gradient.
const HOST_OPTIMIZER: f64 = 2.6e-9;
const CONVERSION_TO_BF16: f64 = 1.2e-9;
/// The seconds for each trained token, to send it to the learner and its ranks, and to compute its loss.
const TRAINED_TOKEN: f64 = 3e-6;
/// The seconds that each of a teacher's top k tokens adds to that. This is the CPU time that a dry run
/// with k = 128 needs more than one with k = 1.
const TEACHER_TOKEN: f64 = 2e-7;

/// The seconds of host work around the micro-batches of a step.
pub(crate) struct HostWork {
    /// The learner sums the gradients, hashes the new adapter, and sends it to those who wait for it.
    pub(crate) update: f64,
    /// The workers load the adapter, unless they do so at the same time as the ranks.
    pub(crate) adapter_sync: f64,
}

impl HostWork {
    /// `total` is the memory of the learner's GPU.
    pub(crate) fn new(run: &GpuRun, cluster: &Cluster, total: usize, tokens: f64) -> Self {
        let parameters = LoraConfig::from(&run.config.lora).parameter_count(&run.model);
        let bytes = (size_of::<f32>() * parameters) as f64;
        let [hash, send, copy, convert] =
            [SHA256, GRPC, COPY, CONVERSION_TO_BF16].map(|seconds| seconds * bytes);

        // After a step on the GPU, the host only downloads the new weights.
        let is_adamw = run.config.learner.optimizer == OptimizerName::AdamW;
        let optimize = if is_adamw && has_room_for_optimizer(parameters, total) {
            copy
        } else {
            HOST_OPTIMIZER * bytes + convert
        };

        // Rank 0 receives the gradients one after another, and the ranks load an adapter in parallel.
        let load = send + convert;
        let top_k =
            f64::from(run.config.teacher.top_k.unwrap_or(0)).min(run.model.vocab_size as f64);
        let mut iteration = tokens * (TRAINED_TOKEN + top_k * TEACHER_TOKEN) + optimize;
        if cluster.ranks > 1 {
            iteration += f64::from(cluster.ranks - 1) * send + load;
        }

        // Only a worker in the learner's own process gets an adapter without a transfer.
        let is_colocated = matches!(run.config.colocated_workers().first(), Some(Some(_)));
        let needs_transfer = cluster.workers > 1 || !is_colocated;
        // The digest seeds the next completions. A synchronous run samples them during the upload, unless
        // a worker needs it. The coordinator and the workers that it has started don't hash again.
        let publish = if needs_transfer || cluster.staleness > 0 {
            hash + copy + send
        } else {
            hash
        };
        Self {
            update: f64::from(run.config.algorithm.iterations) * iteration + publish,
            adapter_sync: if needs_transfer && cluster.ranks <= 1 {
                load
            } else {
                0.0
            },
        }
    }
}
