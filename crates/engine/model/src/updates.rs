//! Tells a rollout worker when the learner or rank in its process needs their device.
//!
//! Sampling pauses for that time. Alternating their passes would gain nothing, because each pass
//! occupies the whole device, and it would delay the next policy version.

use tina_base::device::DeviceName;
use tina_kernels::operations::OperationCounter;
use tokio::sync::watch;

use crate::WorkerAdapter;

/// The updates that one process computes. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Updates {
    /// Pauses nest, and a rank may still be finishing the job of a lost connection.
    pauses: watch::Sender<usize>,
    operations: OperationCounter,
    worker_adapter: WorkerAdapter,
}

impl Updates {
    /// Runs an update, or a rank's share of one, and counts its operations.
    ///
    /// A CPU also does the work between the passes, so sampling pauses throughout. A GPU keeps
    /// sampling, except where `compute` calls [`Updates::pause_sampling`].
    pub fn run<T>(&self, device: DeviceName, compute: impl FnOnce() -> T) -> T {
        if device.is_gpu() {
            return self.operations.count(compute);
        }
        let _pause = self.pause_sampling();
        self.operations.count(compute)
    }

    /// Keeps the worker from beginning a forward pass until the guard is dropped.
    pub fn pause_sampling(&self) -> SamplingPause<'_> {
        self.pauses.send_modify(|count| *count += 1);
        SamplingPause(&self.pauses)
    }

    /// Follows the number of computations that have paused sampling.
    pub fn running(&self) -> watch::Receiver<usize> {
        self.pauses.subscribe()
    }

    /// Returns the counter that advances for as long as an update makes progress.
    pub fn operations(&self) -> &OperationCounter {
        &self.operations
    }

    pub fn worker_adapter(&self) -> &WorkerAdapter {
        &self.worker_adapter
    }
}

/// Lets sampling go on when it is dropped, even if the update panics.
#[must_use]
#[derive(Debug)]
pub struct SamplingPause<'a>(&'a watch::Sender<usize>);

impl Drop for SamplingPause<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampling_stays_paused_until_the_last_update_has_ended() {
        let updates = Updates::default();
        let running = updates.clone().running();
        updates.run(DeviceName::Cpu, || {
            updates.run(DeviceName::Cpu, tina_kernels::operations::record);
            assert_eq!(*running.borrow(), 1);
        });
        assert_eq!(*running.borrow(), 0);
        assert_eq!(updates.operations().total(), 1);
    }

    #[test]
    fn a_gpu_samples_until_an_update_asks_for_it() {
        let updates = Updates::default();
        let running = updates.running();
        updates.run(DeviceName::Cuda(0), || {
            tina_kernels::operations::record();
            assert_eq!(*running.borrow(), 0);
            let _pause = updates.pause_sampling();
            assert_eq!(*running.borrow(), 1);
        });
        assert_eq!(*running.borrow(), 0);
        assert_eq!(updates.operations().total(), 1);
    }
}
