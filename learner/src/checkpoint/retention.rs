//! Decides which checkpoints a run keeps. A fork replays the steps since the nearest one, so they are
//! spread evenly over the whole run.

/// The second newest checkpoint is the fallback if the newest one is damaged.
const NEWEST: usize = 2;

#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The number of checkpoints to keep, besides those of step 0 and of `end_of_sft`.
    pub count: usize,
    /// This step's adapter is the reference model if a fork adds a KL penalty.
    pub end_of_sft: u64,
}

impl Retention {
    /// Returns those of the sorted `steps` whose checkpoints are to be deleted.
    pub(super) fn stale(self, mut steps: Vec<u64>) -> Vec<u64> {
        let mut stale = Vec::new();
        while steps.iter().filter(|step| !self.is_pinned(**step)).count() > self.count
            && let Some(index) = self.least_useful(&steps)
        {
            stale.push(steps.remove(index));
        }
        stale
    }

    /// Step 0 only has a checkpoint if it came from `lora.init_from`, whose folder may be gone.
    fn is_pinned(self, step: u64) -> bool {
        step == 0 || step == self.end_of_sft
    }

    /// Finds the checkpoint whose deletion leaves the smallest gap.
    fn least_useful(self, steps: &[u64]) -> Option<usize> {
        let previous = |index: usize| index.checked_sub(1).map_or(0, |before| steps[before]);
        let older = 0..steps.len().saturating_sub(NEWEST);
        older
            .filter(|index| !self.is_pinned(steps[*index]))
            .min_by_key(|index| steps[index + 1] - previous(*index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls `inspect` with the checkpoints that exist after each step of a run.
    fn simulate(retention: Retention, steps: u64, mut inspect: impl FnMut(&[u64])) {
        let mut kept = vec![0];
        for step in 1..=steps {
            kept.push(step);
            let stale = retention.stale(kept.clone());
            kept.retain(|step| !stale.contains(step));
            inspect(&kept);
        }
    }

    #[test]
    fn the_newest_two_and_the_pinned_ones_are_always_kept() {
        let retention = Retention {
            count: 2,
            end_of_sft: 5,
        };
        let mut last = Vec::new();
        simulate(retention, 20, |kept| last = kept.to_vec());
        assert_eq!(last, [0, 5, 19, 20]);
    }

    #[test]
    fn ten_checkpoints_leave_no_gap_of_more_than_a_fifth_of_a_run() {
        let retention = Retention {
            count: 10,
            end_of_sft: 0,
        };
        simulate(retention, 5000, |kept| {
            let newest = kept[kept.len() - 1];
            assert_eq!(kept.len() as u64, newest.min(10) + 1);
            assert_eq!(kept[kept.len() - 2], newest - 1);
            let replayed = kept
                .array_windows()
                .map(|[before, after]| after - before - 1)
                .max();
            assert!(replayed.unwrap() * 5 <= newest, "{kept:?}");
        });
    }
}
