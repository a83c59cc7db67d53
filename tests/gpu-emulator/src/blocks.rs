//! Tracks the happens-before order between the thread blocks of one launch. Blocks are unordered
//! unless they synchronize: one block writes, fences and updates a word atomically. Another block,
//! whose atomic on that word comes later, may read those writes after its own fence (PTX manual,
//! "Memory Consistency Model").

use std::collections::{HashMap, HashSet};

/// The synchronization state of a launch. Blocks are identified by their timestamps.
#[derive(Default)]
pub(crate) struct Blocks {
    /// For each address that was updated atomically, the thread blocks that fenced before their
    /// atomic on it. A block that later updates the same address can synchronize with those blocks.
    words: HashMap<u64, HashSet<u32>>,
    /// The blocks that the running block has observed through atomics. A fence moves them to
    /// `before`, after which their writes may be read.
    seen: HashSet<u32>,
    before: HashSet<u32>,
    /// Whether the running thread block has executed a memory fence since its last non-atomic
    /// write.
    fenced: bool,
}

impl Blocks {
    pub(crate) fn begin_block(&mut self) {
        self.seen.clear();
        self.before.clear();
        self.fenced = false;
    }

    pub(crate) fn fence(&mut self) {
        self.fenced = true;
        self.before.extend(self.seen.drain());
    }

    /// Records a non-atomic write. Other thread blocks can't synchronize with the write until the
    /// next fence. If it overwrites an atomically updated word, that word no longer synchronizes
    /// blocks.
    pub(crate) fn wrote(&mut self, address: u64, len: usize) {
        self.fenced = false;
        if !self.words.is_empty() {
            self.words
                .retain(|word, _| !(address..address + len as u64).contains(word));
        }
    }

    pub(crate) fn is_atomic(&self, address: u64) -> bool {
        self.words.contains_key(&address)
    }

    /// Records an atomic operation. Returns true if a fence preceded it, in which case the atomic
    /// releases the thread block's earlier writes to other blocks.
    pub(crate) fn atomic(&mut self, address: u64, me: u32) -> bool {
        let done = self.words.entry(address).or_default();
        self.seen.extend(done.iter());
        if self.fenced {
            done.insert(me);
            done.extend(&self.before);
        }
        self.fenced
    }

    pub(crate) fn came_before(&self, other: u32) -> bool {
        self.before.contains(&other)
    }
}
