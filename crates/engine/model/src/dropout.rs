//! LoRA dropout with a deterministic mask that is independent of batching.
//!
//! The mask is a hash of the seed, the row's token prefix, the layer, the module and the column.
//! Micro-batches of any size therefore drop the same values, and so does a layer that is recomputed
//! for activation checkpointing. `cuda/ops/dropout.cuh` computes the same mask.

use crate::kernels::{scatter::mix, thread_pool};

/// The number of adjacent values that share one 64-bit random number. Each value uses 16 of its
/// bits.
const TOGETHER: usize = 4;
const ROWS: usize = 16;

/// The LoRA dropout settings of a training pass.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Dropout {
    /// The probability that a value is dropped, in [0, 1).
    pub p: f32,
    /// The seed of the training step.
    pub seed: u64,
}

/// The dropout mask on the input of one LoRA pair.
#[derive(Clone, Debug)]
pub(crate) struct DropMask<'a> {
    /// For each row in the pass, the hash of the token prefix that ends at that row.
    keys: &'a [u64],
    /// A seed made of the step's seed, the layer and the module.
    pub(crate) seed: u64,
    /// The dropout probability times 2^16. A value is dropped if its 16-bit random number is below
    /// the threshold.
    pub(crate) threshold: u32,
    pub(crate) keep_scale: f32,
}

impl<'a> DropMask<'a> {
    pub(crate) fn new(dropout: Dropout, keys: &'a [u64], layer: usize, module: usize) -> Self {
        let place = mix(dropout.seed ^ mix((layer as u64) << 8 | module as u64));
        Self {
            keys,
            seed: place,
            threshold: (dropout.p * 65536.0) as u32,
            keep_scale: 1.0 / (1.0 - dropout.p),
        }
    }

    /// Returns x `[rows, width]` with dropped values set to 0, and the others scaled by 1 / (1 −
    /// p).
    pub(crate) fn apply(&self, x: &[f32], width: usize) -> Vec<f32> {
        let mut out = vec![0f32; x.len()];
        thread_pool::for_each_chunk(&mut out, ROWS * width, |chunk, out| {
            let rows = out.chunks_exact_mut(width).zip(&self.keys[chunk * ROWS..]);
            for ((out, key), x) in rows.zip(x[chunk * ROWS * width..].chunks_exact(width)) {
                let row = mix(self.seed ^ key);
                let fours = out.chunks_mut(TOGETHER).zip(x.chunks(TOGETHER));
                for (i, (out, x)) in fours.enumerate() {
                    let mut random = mix(row.wrapping_add(i as u64));
                    for (o, x) in out.iter_mut().zip(x) {
                        let kept = (random & 0xffff) as u32 >= self.threshold;
                        *o = if kept { x * self.keep_scale } else { 0.0 };
                        random >>= 16;
                    }
                }
            }
        });
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_the_share_it_says_and_keeps_the_mean() {
        let keys: Vec<u64> = (0..200).map(mix).collect();
        let mask = DropMask::new(Dropout { p: 0.25, seed: 7 }, &keys, 3, 1);
        let out = mask.apply(&vec![1.0; 200 * 100], 100);
        let zeros = out.iter().filter(|x| **x == 0.0).count() as f64 / 20_000.0;
        assert!((zeros - 0.25).abs() < 0.02, "{zeros}");
        assert!((out.iter().sum::<f32>() / 20_000.0 - 1.0).abs() < 0.03);
    }

    #[test]
    fn a_dropout_mask_depends_on_row_key_and_layer_but_not_on_the_batch() {
        let row = |keys: Vec<u64>, at: usize, layer: usize| {
            let rows = keys.len();
            let mask = DropMask::new(Dropout { p: 0.5, seed: 1 }, &keys, layer, 0);
            mask.apply(&vec![1.0; rows * 64], 64)[at * 64..(at + 1) * 64].to_vec()
        };
        assert_eq!(row(vec![5, 6, 7], 1, 0), row(vec![6], 0, 0));
        assert_ne!(row(vec![6], 0, 0), row(vec![6], 0, 1));
        assert_ne!(row(vec![6], 0, 0), row(vec![7], 0, 0));
    }
}
