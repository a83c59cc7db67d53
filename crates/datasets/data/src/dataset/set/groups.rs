//! Keeps the examples that share a value of `data.held_out_by` on one side of the split.

use std::collections::{HashMap, HashSet};

use crate::dataset::epochs::order_by;

/// The group of every prompt.
#[derive(Clone, Copy)]
pub(super) struct Groups<'a> {
    keys: &'a [u64],
}

impl<'a> Groups<'a> {
    /// Returns `None` if the run has no groups.
    pub(super) fn new(keys: &'a [u64]) -> Option<Self> {
        (!keys.is_empty()).then_some(Self { keys })
    }

    fn key(self, prompt: u32) -> u64 {
        self.keys[prompt as usize]
    }

    pub(super) fn of_prompts(self, prompts: impl IntoIterator<Item = u32>) -> HashSet<u64> {
        prompts.into_iter().map(|prompt| self.key(prompt)).collect()
    }

    /// Returns the groups that have a prompt, in any source, for which `holds` is true.
    pub(super) fn with_any(self, holds: impl Fn(u32) -> bool) -> HashSet<u64> {
        self.of_prompts((0..self.keys.len() as u32).filter(|prompt| holds(*prompt)))
    }

    /// Keeps `count` of the `candidates`, in their order. Groups are taken whole and in a random order,
    /// so only the last one may be incomplete. That order depends on `all` prompts, and not on which of
    /// them are candidates.
    pub(super) fn keep_whole(
        self,
        candidates: &mut Vec<u32>,
        count: usize,
        all: &[u32],
        seed: u64,
    ) {
        // A hash may differ between builds, so the groups are numbered as they first appear.
        let mut numbers = HashMap::new();
        for prompt in all {
            let next = numbers.len();
            numbers.entry(self.key(*prompt)).or_insert(next);
        }
        let ranks = order_by("held-out groups", seed, 0, numbers.len());

        let mut by_group = candidates.clone();
        by_group.sort_by_key(|prompt| ranks[numbers[&self.key(*prompt)]]);
        let kept: HashSet<u32> = by_group.into_iter().take(count).collect();
        candidates.retain(|prompt| kept.contains(prompt));
    }

    /// Removes the prompts of `groups`, and returns their number.
    pub(super) fn remove(self, groups: &HashSet<u64>, prompts: &mut Vec<u32>) -> usize {
        let before = prompts.len();
        prompts.retain(|prompt| !groups.contains(&self.key(*prompt)));
        before - prompts.len()
    }
}
