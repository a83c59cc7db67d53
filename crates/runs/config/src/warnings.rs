//! Warnings about settings that are valid, but don't do what their names suggest.

use tina_base::device::DeviceName;

use crate::{AdapterTransport, KlEstimator, KlIn, RunConfig};

impl RunConfig {
    /// Returns a warning if the KL penalty can't keep the policy near the reference model, or if
    /// subsampling it saves nothing.
    ///
    /// The gradient of `k1` is that of the sampled token's log-prob, whose expectation under the
    /// policy is zero. It is no error, because verl's `kl_loss_type = kl` means this combination.
    pub fn kl_penalty_warning(&self) -> Option<&'static str> {
        let algorithm = &self.algorithm;
        let is_k1_in_loss =
            algorithm.kl_estimator == KlEstimator::K1 && algorithm.kl_in == KlIn::Loss;
        if algorithm.kl_beta > 0.0 && is_k1_in_loss {
            return Some(
                "algorithm.kl_estimator = \"k1\" has an expected gradient of 0 in the loss, so the KL \
             penalty only adds noise; use \"k2\" or \"k3\", or set algorithm.kl_in = \"reward\"",
            );
        }

        // This is no error, so that a sweep or a fork can turn the penalty off.
        if algorithm.kl_subsample.is_some() && algorithm.kl_beta == 0.0 {
            return Some("algorithm.kl_subsample has no effect, because algorithm.kl_beta is 0");
        }

        let has_token_advantages = algorithm.entropy_bonus > 0.0 || self.has_teacher();
        if algorithm.kl_subsample.is_some() && has_token_advantages {
            return Some(
                "algorithm.kl_subsample saves little with a teacher or algorithm.entropy_bonus, \
                 because they give nearly every group a learning signal",
            );
        }
        None
    }

    /// Returns a warning if a device that would send or receive adapters over NCCL uses PyTorch.
    pub fn nccl_warning(&self) -> Option<String> {
        if self.cluster.adapter_transport != AdapterTransport::Nccl {
            return None;
        }
        let workers = self.rollout.workers.iter().map(|worker| worker.device);
        let mut devices = [self.learner.device].into_iter().chain(workers);
        let device = devices.find(|device| matches!(device, DeviceName::Torch(_)))?;
        Some(format!(
            "cluster.adapter_transport = \"nccl\" has no effect on {device}, because the PyTorch backend \
             transfers adapters only over gRPC; remove the key, or use cuda:N"
        ))
    }
}
