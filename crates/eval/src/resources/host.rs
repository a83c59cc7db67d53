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
const CONVERSION_TO_BF16: f64 = 0.7e-9;

/// The seconds of host work that follow the last micro-batch of a step.
pub(super) struct HostWork {
    /// The learner sums the ranks' gradients, steps the optimiser and publishes the adapter.
    pub(super) update: f64,
    /// The other processes fetch and load the adapter.
    pub(super) adapter_sync: f64,
}

impl HostWork {
    pub(super) fn new(run: &GpuRun, cluster: &Cluster) -> Self {
        let parameters = LoraConfig::from(&run.config.lora).parameter_count(&run.model);
        let bytes = (size_of::<f32>() * parameters) as f64;
        let [hash, send, optimize, convert] =
            [SHA256, GRPC, OPTIMIZER, CONVERSION_TO_BF16].map(|seconds| seconds * bytes);

        let other_ranks = f64::from(cluster.ranks.saturating_sub(1));
        let iterations = f64::from(run.config.algorithm.iterations);
        // Between iterations, the other ranks need an adapter that isn't published.
        let exchanges = other_ranks * (2.0 * iterations - 1.0);
        // The coordinator verifies the digest, and the workers that it has started rely on that.
        let publish = hash + send + hash;

        // Only a worker in the learner's own process gets an adapter without a transfer.
        let is_colocated = matches!(run.config.colocated_workers().first(), Some(Some(_)));
        let needs_transfer = cluster.workers > 1 || !is_colocated;
        Self {
            update: exchanges * send + iterations * (optimize + convert) + publish,
            adapter_sync: f64::from(needs_transfer) * (send + convert),
        }
    }
}
