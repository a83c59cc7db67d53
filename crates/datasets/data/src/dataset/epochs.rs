//! The order in which training visits a list of prompts.

use rand::{SeedableRng as _, seq::SliceRandom as _};
use rand_chacha::ChaCha8Rng;
use tina_base::digest::Sha256;

/// An endless sequence of epochs over `prompts`, each of which visits every prompt once.
pub(crate) struct Epochs<'a> {
    prompts: &'a [u32],
    purpose: String,
    shuffle_seed: Option<u64>,
    /// The epoch that `order` belongs to. Shuffling is slow for a large dataset, so it is kept.
    epoch: Option<u64>,
    order: Vec<usize>,
}

impl<'a> Epochs<'a> {
    /// Without `shuffle_seed`, every epoch has the order of `prompts`. Stored runs resume in the
    /// order that `purpose` gave them, so a caller must never change its text.
    pub(crate) fn new(prompts: &'a [u32], purpose: &str, shuffle_seed: Option<u64>) -> Self {
        Self {
            prompts,
            purpose: purpose.to_owned(),
            shuffle_seed,
            epoch: None,
            order: Vec::new(),
        }
    }

    /// Returns the prompt at `position`, which counts from 0 across all epochs.
    pub(crate) fn prompt_at(&mut self, position: u64) -> u32 {
        let size = self.prompts.len();
        let epoch = position / size as u64;
        let index = (position % size as u64) as usize;
        let Some(seed) = self.shuffle_seed else {
            return self.prompts[index];
        };
        if self.epoch != Some(epoch) {
            self.order = order_by(&self.purpose, seed, epoch, size);
            self.epoch = Some(epoch);
        }
        self.prompts[self.order[index]]
    }
}

/// Returns a seeded permutation of `0..size`. Each `purpose` gets an independent random stream.
pub(crate) fn order_by(purpose: &str, seed: u64, number: u64, size: usize) -> Vec<usize> {
    let mut hash = Sha256::default();
    hash.update(b"tina data ");
    hash.update(purpose.as_bytes());
    hash.update(seed.to_le_bytes());
    hash.update(number.to_le_bytes());
    let mut order: Vec<usize> = (0..size).collect();
    order.shuffle(&mut ChaCha8Rng::from_seed(hash.finish()));
    order
}
