//! Derives the random seeds for training. Each seed depends on the run's seed and on what it is
//! used for.

use tina_base::digest::sha256;

pub(crate) fn adapter(run_seed: u64) -> u64 {
    derive(b"tina learner: initial adapter", &[run_seed])
}

/// The seed of LoRA dropout in one optimiser update of one step.
pub(crate) fn dropout(run_seed: u64, step: u64, iteration: u32) -> u64 {
    derive(
        b"tina learner: dropout",
        &[run_seed, step, iteration.into()],
    )
}

/// The random number by which `algorithm.kl_subsample` ranks a step's group.
pub(crate) fn kl_subsample(run_seed: u64, step: u64, group: usize) -> u64 {
    derive(
        b"tina learner: KL subsample",
        &[run_seed, step, group as u64],
    )
}

fn derive(purpose: &[u8], numbers: &[u64]) -> u64 {
    let numbers = numbers.iter().flat_map(|number| number.to_le_bytes());
    let name: Vec<u8> = purpose.iter().copied().chain(numbers).collect();
    let [a, b, c, d, e, f, g, h, ..] = sha256(&name);
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purpose_run_step_and_iteration_all_change_the_seed() {
        let seeds = [
            adapter(1),
            adapter(2),
            dropout(1, 0, 0),
            dropout(2, 0, 0),
            dropout(1, 1, 0),
            dropout(1, 0, 1),
        ];
        let distinct: std::collections::BTreeSet<u64> = seeds.into_iter().collect();
        assert_eq!(distinct.len(), seeds.len());
        assert_eq!(dropout(1, 2, 3), dropout(1, 2, 3));
    }
}
