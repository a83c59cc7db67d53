//! Maps steps to positions in a dataset's order. A fork may have another batch size than its parent,
//! and continues at the position that its parent had reached.

use std::ops::Range;

/// How the steps up to and including `last_step` chose their prompts.
#[derive(Clone, Debug)]
pub struct EarlierSteps {
    pub last_step: u64,
    pub prompts_per_step: u64,
    /// The weights of the sources, or one weight if they weren't sampled separately.
    pub weights: Vec<f64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct BatchSizes {
    /// These are ordered by step.
    pub(crate) earlier: Vec<EarlierSteps>,
    pub(crate) current: u64,
}

impl BatchSizes {
    pub(crate) fn constant(current: u64) -> Self {
        Self {
            earlier: Vec::new(),
            current,
        }
    }

    /// Returns the positions of the prompts of `step`, in a dataset that is used from the step after
    /// `start` on. Steps count from 1.
    pub(crate) fn positions(&self, start: u64, step: u64) -> Range<u64> {
        self.position_after(start, step - 1)..self.position_after(start, step)
    }

    /// Returns how many prompts the steps after `start` have used, up to and including `step`.
    pub(crate) fn position_after(&self, start: u64, step: u64) -> u64 {
        self.prompts_until(step.max(start)) - self.prompts_until(start)
    }

    /// Returns how many more prompts the steps after `start` use than they would with the current size.
    pub(crate) fn surplus(&self, start: u64) -> i64 {
        let last = self.earlier.last().map_or(0, |size| size.last_step);
        let last = last.max(start);
        let used = self.position_after(start, last);
        used as i64 - ((last - start) * self.current) as i64
    }

    fn prompts_until(&self, step: u64) -> u64 {
        let mut counted_steps = 0;
        let mut prompts = 0_u64;
        for size in &self.earlier {
            let last = size.last_step.min(step);
            prompts += (last - counted_steps) * size.prompts_per_step;
            counted_steps = last;
        }
        prompts.saturating_add((step - counted_steps).saturating_mul(self.current))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_batch_size_neither_skips_nor_repeats_a_position() {
        let size = |last_step, prompts_per_step| EarlierSteps {
            last_step,
            prompts_per_step,
            weights: Vec::new(),
        };
        let sizes = BatchSizes {
            earlier: vec![size(2, 8), size(3, 2)],
            current: 4,
        };
        let from_start = [1, 2, 3, 4, 5].map(|step| sizes.positions(0, step));
        assert_eq!(from_start, [0..8, 8..16, 16..18, 18..22, 22..26]);
        assert_eq!(sizes.surplus(0), 18 - 3 * 4);

        let after_sft = [2, 3, 4].map(|step| sizes.positions(1, step));
        assert_eq!(after_sft, [0..8, 8..10, 10..14]);
        assert_eq!([sizes.surplus(1), sizes.surplus(7)], [10 - 2 * 4, 0]);
    }
}
