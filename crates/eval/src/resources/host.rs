//! The host's share of a step. The rates were measured in dry runs on two vCPUs of a 2 GHz
//! Xeon without SHA instructions, so a current processor is faster.

use tina_model::LoraConfig;
use tina_results::forecast::Cluster;

use super::fit::GpuRun;

/// The seconds in which the GPU waits between two decoding passes, and what each sequence adds.
pub(super) const PASS_SECONDS: f64 = 150e-6;
pub(super) const TOKEN_SECONDS: f64 = 5e-6;

/// These are seconds per byte of an adapter or a gradient, which are both in f32.
const SHA256: f64 = 3.7e-9;
const GRPC: f64 = 2.3e-9;
/// This includes the gradient's norm, and serializing the adapter.
const OPTIMIZER: f64 = 3.6e-9;
const CONVERSION_TO_BF16: f64 = 1.2e-9;
/// The seconds for each trained token, to send it to the learner and its ranks, and to compute its loss.
const TRAINED_TOKEN: f64 = 3e-6;
/// The seconds that each of a teacher's top k tokens adds to that. This is the CPU time that a dry run
/// with k = 128 needs more than one with k = 1.
const TEACHER_TOKEN: f64 = 2e-7;

/// The seconds of host work around the micro-batches of a step.
pub(super) struct HostWork {
    /// The learner sums the gradients, steps the optimiser, publishes the adapter and gives it to its ranks.
    pub(super) update: f64,
    /// The workers load the adapter, unless they do so at the same time as the ranks.
    pub(super) adapter_sync: f64,
}

impl HostWork {
    pub(super) fn new(run: &GpuRun, cluster: &Cluster, tokens: f64) -> Self {
        let parameters = LoraConfig::from(&run.config.lora).parameter_count(&run.model);
        let bytes = (size_of::<f32>() * parameters) as f64;
        let [hash, send, optimize, convert] =
            [SHA256, GRPC, OPTIMIZER, CONVERSION_TO_BF16].map(|seconds| seconds * bytes);

        // Rank 0 receives the gradients one after another, and the ranks load an adapter in parallel.
        let load = send + convert;
        let top_k =
            f64::from(run.config.teacher.top_k.unwrap_or(0)).min(run.model.vocab_size as f64);
        let mut iteration = tokens * (TRAINED_TOKEN + top_k * TEACHER_TOKEN) + optimize + convert;
        if cluster.ranks > 1 {
            iteration += f64::from(cluster.ranks - 1) * send + load;
        }
        // The coordinator and the workers that it has started rely on the learner's digest.
        let publish = hash + send;

        // Only a worker in the learner's own process gets an adapter without a transfer.
        let is_colocated = matches!(run.config.colocated_workers().first(), Some(Some(_)));
        let needs_transfer = cluster.workers > 1 || !is_colocated;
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
