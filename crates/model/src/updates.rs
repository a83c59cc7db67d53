//! Tells a rollout worker when the learner or rank in its process is computing an update.
//!
//! The two share a device, so sampling pauses for that time. Alternating their passes would gain
//! nothing, because each pass occupies the whole device, and it would delay the next policy version.

use tina_kernels::operations::OperationCounter;
use tokio::sync::watch;

/// The updates that one process computes. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Updates {
    /// A rank may still be finishing the job of a lost connection, so several can run at once.
    running: watch::Sender<usize>,
    operations: OperationCounter,
}

impl Updates {
    /// Runs an update, or a rank's share of one, and counts its operations.
    pub fn run<T>(&self, compute: impl FnOnce() -> T) -> T {
        self.running.send_modify(|count| *count += 1);
        let _running = EndOnDrop(&self.running);
        self.operations.count(compute)
    }

    /// Follows the number of updates that are running.
    pub fn running(&self) -> watch::Receiver<usize> {
        self.running.subscribe()
    }

    /// Returns the counter that advances for as long as an update makes progress.
    pub fn operations(&self) -> &OperationCounter {
        &self.operations
    }
}

/// Lets sampling go on even if the update panics.
struct EndOnDrop<'a>(&'a watch::Sender<usize>);

impl Drop for EndOnDrop<'_> {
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
        updates.run(|| {
            updates.run(tina_kernels::operations::record);
            assert_eq!(*running.borrow(), 1);
        });
        assert_eq!(*running.borrow(), 0);
        assert_eq!(updates.operations().total(), 1);
    }
}
