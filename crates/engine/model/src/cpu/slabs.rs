//! A bump allocator for floats, whose memory stays mapped from one training step to the next.
//! Faulting in new pages would take several times as long as writing the values.

use std::{mem, ops::Range};

use crate::{kernels::memory::zeros, memory::cpu_available};

/// Returns how much of the `available` memory must stay free while slabs grow to `limit` bytes. Runs
/// that start together all count on the same memory, and have yet to allocate what training needs.
/// A run that is alone reaches its limit first.
fn reserve_bytes(limit: usize, available: usize) -> usize {
    (available.saturating_sub(limit) / 3 * 2)
        .min(limit)
        .max(available / 16)
}

/// The place of one allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Allocation {
    slab: usize,
    range: Range<usize>,
}

impl Allocation {
    pub(super) fn len(&self) -> usize {
        self.range.len()
    }
}

#[derive(Debug, Default)]
pub(super) struct Slabs {
    slabs: Vec<Vec<f32>>,
    slab_floats: usize,
    max_floats: usize,
    reserve_bytes: usize,
    /// The slab and the offset at which the free memory starts.
    free: (usize, usize),
}

impl Slabs {
    /// Frees all allocations, and sets the sizes. If they haven't changed, it keeps up to twice the
    /// memory that was in use, so that one large evaluation doesn't hold memory for the whole run.
    pub(super) fn reset(&mut self, slab_floats: usize, max_floats: usize) {
        let used_slabs = self.free.0 + 1;
        self.slabs.truncate(2 * used_slabs);

        if (slab_floats, max_floats) != (self.slab_floats, self.max_floats) {
            self.slabs.clear();
            self.reserve_bytes =
                reserve_bytes(size_of::<f32>() * max_floats, cpu_available().unwrap_or(0));
        }
        self.slab_floats = slab_floats;
        self.max_floats = max_floats;
        self.free = (0, 0);
    }

    /// Allocates `len` floats with unspecified values, unless that would exceed the limit, or leave
    /// the machine too little memory.
    pub(super) fn allocate(&mut self, len: usize) -> Option<Allocation> {
        let (mut slab, mut start) = self.free;
        if start + len > self.slab_floats {
            (slab, start) = (slab + 1, 0);
        }
        let left = self.max_floats.saturating_sub(slab * self.slab_floats);
        let size = left.min(self.slab_floats);
        if start + len > size {
            return None;
        }

        if slab == self.slabs.len() {
            if cpu_available().is_some_and(|available| available < self.reserve_bytes) {
                return None;
            }
            self.slabs.push(zeros(size));
        }
        self.free = (slab, start + len);
        Some(Allocation {
            slab,
            range: start..start + len,
        })
    }

    pub(super) fn get(&self, allocation: &Allocation) -> &[f32] {
        &self.slabs[allocation.slab][allocation.range.clone()]
    }

    /// Borrows allocations that were made directly after one another.
    pub(super) fn get_consecutive_mut(&mut self, allocations: &[Allocation]) -> Vec<&mut [f32]> {
        let first_slab = allocations.first().map_or(0, |first| first.slab);
        let by_slab = allocations.chunk_by(|a, b| a.slab == b.slab);
        let mut slices = Vec::with_capacity(allocations.len());
        for (slab, allocations) in self.slabs[first_slab..].iter_mut().zip(by_slab) {
            let mut rest = &mut slab[allocations[0].range.start..];
            for allocation in allocations {
                let (slice, after) = mem::take(&mut rest).split_at_mut(allocation.len());
                slices.push(slice);
                rest = after;
            }
        }
        slices
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_are_disjoint_and_stay_within_the_limit() {
        let mut slabs = Slabs::default();
        slabs.reset(10, 25);
        let all = [4, 4, 4, 6, 5].map(|len| slabs.allocate(len).unwrap());
        assert_eq!(slabs.allocate(1), None);
        assert_eq!(slabs.slabs.iter().map(Vec::capacity).sum::<usize>(), 25);

        for (index, slice) in slabs.get_consecutive_mut(&all[1..]).into_iter().enumerate() {
            slice.fill(index as f32 + 1.0);
        }
        for (index, allocation) in all.iter().enumerate() {
            assert_eq!(slabs.get(allocation), vec![index as f32; allocation.len()]);
        }
    }

    #[test]
    fn slabs_stop_growing_at_the_reserve() {
        // The default limit keeps room for other runs, and a larger one can still be reached.
        assert_eq!(reserve_bytes(8_000, 20_000), 8_000);
        assert_eq!(reserve_bytes(17_000, 20_000), 2_000);
        assert_eq!(reserve_bytes(30_000, 20_000), 1_250);

        let mut slabs = Slabs::default();
        slabs.reset(10, 25);
        slabs.allocate(4).unwrap();
        slabs.reserve_bytes = usize::MAX;
        assert!(slabs.allocate(4).is_some());
        assert_eq!(slabs.allocate(4).is_none(), cpu_available().is_some());
    }

    #[test]
    fn memory_that_a_small_step_leaves_unused_is_returned() {
        let mut slabs = Slabs::default();
        slabs.reset(10, 100);
        while slabs.allocate(10).is_some() {}
        slabs.reset(10, 100);
        assert_eq!(slabs.slabs.len(), 10);

        slabs.allocate(10).unwrap();
        slabs.allocate(10).unwrap();
        slabs.reset(10, 100);
        assert_eq!(slabs.slabs.len(), 4);
    }

    #[test]
    fn memory_is_kept_until_the_limit_changes() {
        let mut slabs = Slabs::default();
        slabs.reset(10, 25);
        let first = slabs.allocate(4);
        slabs.reset(10, 25);
        assert_eq!(slabs.slabs.len(), 1);
        assert_eq!(slabs.allocate(4), first);

        slabs.reset(10, 0);
        assert_eq!(slabs.allocate(4), None);
        assert!(slabs.slabs.is_empty());
    }
}
