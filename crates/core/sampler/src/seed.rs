//! The random numbers of a completion.
//!
//! The numbers depend only on the run's seed, the key that identifies the prompt, the completion's
//! index and the policy version. Every worker therefore samples the same completion.

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tina_base::digest::{Digest, Sha256};

/// The length in bytes of a prompt key, which identifies a prompt in the seeds of its completions.
pub const PROMPT_KEY_BYTES: usize = 32;

/// The uniform random numbers of one completion, with one for each token.
#[derive(Clone, Debug)]
pub struct Uniforms {
    rng: ChaCha8Rng,
}

impl Uniforms {
    /// Creates a ChaCha8 generator. Its seed is the SHA-256 of run seed, prompt key, sample index
    /// and adapter digest, with integers in little-endian order.
    pub fn new(
        run_seed: u64,
        prompt_key: &[u8; PROMPT_KEY_BYTES],
        sample_index: u32,
        version: &Digest,
    ) -> Self {
        let mut seed = Sha256::default();
        seed.update(run_seed.to_le_bytes());
        seed.update(prompt_key);
        seed.update(sample_index.to_le_bytes());
        seed.update(version);
        Self {
            rng: ChaCha8Rng::from_seed(seed.finish()),
        }
    }

    /// The next number in [0, 1), made of the high 53 bits of a 64-bit word.
    pub fn next_uniform(&mut self) -> f64 {
        (self.rng.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(run_seed: u64, key: u8, index: u32, version: u8) -> [f64; 3] {
        let mut uniforms = Uniforms::new(run_seed, &[key; 32], index, &[version; 32]);
        std::array::from_fn(|_| uniforms.next_uniform())
    }

    /// The expected values come from an independent Python implementation. Changing them would
    /// change every run.
    #[test]
    fn the_numbers_of_a_sample_never_change() {
        assert_eq!(first(42, 1, 3, 2), GOLDEN);
    }

    const GOLDEN: [f64; 3] = [0.8141448704101035, 0.3067683273273343, 0.5054630041666139];

    #[test]
    fn each_part_of_the_name_changes_the_numbers() {
        let base = first(42, 1, 3, 2);
        for other in [
            first(43, 1, 3, 2),
            first(42, 9, 3, 2),
            first(42, 1, 4, 2),
            first(42, 1, 3, 9),
        ] {
            assert_ne!(base, other);
        }
        assert_eq!(base, first(42, 1, 3, 2));
    }

    #[test]
    fn numbers_lie_in_the_half_open_unit_interval_and_spread() {
        let mut uniforms = Uniforms::new(0, &[0; 32], 0, &[0; 32]);
        let draws: Vec<f64> = (0..10_000).map(|_| uniforms.next_uniform()).collect();
        assert!(draws.iter().all(|draw| (0.0..1.0).contains(draw)));
        let mean = draws.iter().sum::<f64>() / draws.len() as f64;
        assert!((mean - 0.5).abs() < 0.015, "{mean}");
    }
}
