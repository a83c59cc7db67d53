//! Predicts when a worker will finish a number of samples, and when all workers together can.
//!
//! A forward pass costs a fixed time, mostly for reading the weights, plus a time for each row. A
//! worker pays the fixed time once per token of its longest completion, and the time per row once
//! per token of every completion. The first dominates on a GPU, and the second on a CPU.

use tina_proto::v1::PassCost;
use tina_results::Group;

/// The completion lengths that are assumed until a step or an evaluation has finished.
const ASSUMED_MEAN_TOKENS: f64 = 32.0;
const ASSUMED_LONGEST_TOKENS: f64 = 64.0;

/// A piece of a group has at least this many completion tokens for each prompt token, because
/// every worker that gets a piece prefills the prompt.
const PIECE_TOKENS_PER_PROMPT_TOKEN: f64 = 8.0;
/// A piece also has at least this many tokens. The completions of a prompt tend to start alike, and
/// a CPU computes what they have in common only once.
const MIN_PIECE_TOKENS: f64 = 256.0;

/// The number of halvings in the search for a deadline, which is enough to tell single samples
/// apart.
const BISECTIONS: u32 = 32;

/// The lengths of the completions of one step or evaluation, in tokens.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lengths {
    count: u64,
    total: u64,
    longest: u64,
    /// How many of a completion's first tokens are also those of another completion of its prompt.
    /// They are computed only once, like the prompt.
    common_tokens: f64,
}

impl Lengths {
    /// Describes completions whose lengths are evenly spread up to a limit.
    pub(crate) fn up_to(max_tokens: u32) -> Self {
        let mut lengths = Self::default();
        lengths.add(1);
        lengths.add(max_tokens as usize);
        lengths
    }

    /// Measures the shared prefixes of the completions in each group.
    pub(crate) fn with_shared_prefixes(self, groups: &[Group]) -> Self {
        let mut shared = 0;
        let mut pairs = 0;
        for group in groups {
            let mut texts: Vec<&[u32]> = group.iter().map(|one| one.tokens()).collect();
            // In this order, no earlier completion shares more with one than its predecessor does.
            texts.sort_unstable();
            for &[text, next] in texts.array_windows() {
                let tokens = text.iter().zip(next);
                shared += tokens.take_while(|(one, other)| one == other).count();
                pairs += 1;
            }
        }
        Self {
            common_tokens: shared as f64 / f64::from(pairs.max(1)),
            ..self
        }
    }

    pub(crate) fn add(&mut self, tokens: usize) {
        self.count += 1;
        self.total += tokens as u64;
        self.longest = self.longest.max(tokens as u64);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// The work that a sample is expected to take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    mean_tokens: f64,
    longest_tokens: f64,
    /// The rows of a sample: its own tokens, and its part of those that its piece shares.
    rows: f64,
    /// How many samples of a group go to the same worker. Long completions of one prompt tend to be
    /// long together, so spreading them over the workers evens out the load.
    pub(crate) piece: usize,
}

impl Workload {
    pub(crate) fn new(lengths: Lengths, prompt_tokens: f64, group_size: u32) -> Self {
        let (mean_tokens, longest_tokens) = if lengths.is_empty() {
            (ASSUMED_MEAN_TOKENS, ASSUMED_LONGEST_TOKENS)
        } else {
            let mean = lengths.total as f64 / lengths.count as f64;
            (mean.max(1.0), lengths.longest as f64)
        };
        let piece_tokens = MIN_PIECE_TOKENS.max(PIECE_TOKENS_PER_PROMPT_TOKEN * prompt_tokens);
        let piece = (piece_tokens / mean_tokens).ceil();
        let piece = piece.min(f64::from(group_size.max(1)));
        let common_tokens = lengths.common_tokens.min(mean_tokens);
        Self {
            mean_tokens,
            longest_tokens,
            rows: mean_tokens - common_tokens + (prompt_tokens + common_tokens) / piece,
            piece: piece as usize,
        }
    }
}

/// What the forecast knows about one worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outlook {
    pub(crate) cost: PassCost,
    pub(crate) slots: usize,
    /// The number of samples that the worker already has.
    pub(crate) held: usize,
    /// The seconds that the worker loses, because it is still loading the adapter or tends to stall.
    pub(crate) delay: f64,
}

impl Outlook {
    /// Returns the seconds in which the worker is expected to finish its samples and `extra` more.
    pub(crate) fn finish(&self, extra: usize, workload: &Workload) -> f64 {
        let samples = self.held + extra;
        let queued = samples.saturating_sub(self.slots);
        self.latency(workload)
            + samples as f64 * self.sample_seconds(workload)
            + queued as f64 * self.queue_seconds(workload)
    }

    /// Returns how many more samples the worker is expected to finish within `seconds`. This is the
    /// inverse of [`Outlook::finish`].
    pub(crate) fn share(&self, seconds: f64, workload: &Workload) -> usize {
        let budget = seconds - self.latency(workload);
        let per_sample = self.sample_seconds(workload);
        let slots = self.slots as f64;
        let samples = if budget <= slots * per_sample {
            budget / per_sample
        } else {
            slots + (budget - slots * per_sample) / (per_sample + self.queue_seconds(workload))
        };
        // The margin keeps rounding from losing a sample that finishes exactly in time.
        ((samples + 1e-6) as usize).saturating_sub(self.held)
    }

    /// The time that the worker needs regardless of its load. Any sample may turn out to be the
    /// longest, so a worker that would be too slow for that one gets none.
    fn latency(&self, workload: &Workload) -> f64 {
        self.delay + self.cost.fixed_seconds * workload.longest_tokens
    }

    fn sample_seconds(&self, workload: &Workload) -> f64 {
        self.cost.row_seconds * workload.rows
    }

    /// The fixed time of the additional passes for a sample that has to wait for a slot.
    fn queue_seconds(&self, workload: &Workload) -> f64 {
        self.cost.fixed_seconds * workload.mean_tokens / self.slots.max(1) as f64
    }
}

/// Returns the shortest time in which the workers are expected to finish `samples` more samples,
/// or `None` if there are no workers. Giving each worker its [share](Outlook::share) of that time
/// is the same as giving each sample in turn to the worker that would finish it first.
pub(crate) fn earliest_finish(
    workers: &[Outlook],
    samples: usize,
    workload: &Workload,
) -> Option<f64> {
    let alone = workers.iter().map(|one| one.finish(samples, workload));
    let mut enough = alone.reduce(f64::min)?;
    let mut too_short = 0.0;
    for _ in 0..BISECTIONS {
        let middle = f64::midpoint(too_short, enough);
        let shares = workers.iter().map(|one| one.share(middle, workload));
        if shares.fold(0, usize::saturating_add) >= samples {
            enough = middle;
        } else {
            too_short = middle;
        }
    }
    Some(enough)
}

#[cfg(test)]
mod tests {
    use tina_proto::v1::Completion;

    use super::*;
    use crate::tests::{completion, scored, version};

    /// Completions have 10 tokens on average and 19 at most, and prompts are free.
    fn workload() -> Workload {
        let mut lengths = Lengths::default();
        lengths.add(1);
        lengths.add(19);
        Workload::new(lengths, 0.0, 8)
    }

    fn worker(fixed_seconds: f64, row_seconds: f64) -> Outlook {
        Outlook {
            cost: PassCost {
                fixed_seconds,
                row_seconds,
            },
            slots: 64,
            held: 0,
            delay: 0.0,
        }
    }

    fn shares(workers: &[Outlook], samples: usize) -> Vec<usize> {
        let seconds = earliest_finish(workers, samples, &workload()).unwrap();
        let share = |one: &Outlook| one.share(seconds, &workload());
        workers.iter().map(share).collect()
    }

    #[test]
    fn the_finish_time_counts_passes_and_rows() {
        let one = Outlook {
            slots: 4,
            held: 1,
            delay: 3.0,
            ..worker(2.0, 0.5)
        };
        // Six samples have 60 rows. The two that wait for a slot add 2 * 10 / 4 passes to the 19.
        assert_eq!(one.finish(5, &workload()), 3.0 + 2.0 * 24.0 + 0.5 * 60.0);
        for extra in 0..20 {
            let seconds = one.finish(extra, &workload());
            assert_eq!(one.share(seconds, &workload()), extra);
            assert_eq!(one.share(seconds + 1.0, &workload()), extra);
        }
    }

    #[test]
    fn shares_are_proportional_to_speed_if_rows_dominate() {
        assert_eq!(shares(&[worker(0.0, 1.0), worker(0.0, 2.0)], 60), [40, 20]);
    }

    #[test]
    fn a_slower_gpu_gets_samples_only_if_the_faster_one_runs_out_of_slots() {
        let gpus = [worker(1.0, 0.01), worker(2.0, 0.02)];
        assert_eq!(shares(&gpus, 64), [64, 0]);
        assert!(shares(&gpus, 640)[1] > 150);
    }

    #[test]
    fn tokens_that_completions_share_count_once() {
        let group: Group = [[1, 2, 3, 4], [5, 6, 7, 8], [1, 2, 3, 9], [1, 2, 3, 4]]
            .into_iter()
            .map(|tokens| {
                scored(Completion {
                    tokens: tokens.to_vec(),
                    logprobs: vec![0.0; 4],
                    ..completion(0, 0, version(0))
                })
            })
            .collect();
        let mut lengths = Lengths::default();
        lengths.add(4);
        let workload = Workload::new(lengths.with_shared_prefixes(&[group]), 10.0, 4);
        // The prompt has 10 rows, and the completions 4 + 4 + 1 + 0.
        assert!((4.0 * workload.rows - 19.0).abs() < 1e-9);
    }

    #[test]
    fn only_long_completions_of_short_prompts_are_spread_over_workers() {
        let piece = |prompt, completion| {
            let mut lengths = Lengths::default();
            lengths.add(completion);
            Workload::new(lengths, prompt, 8).piece
        };
        assert_eq!(piece(100.0, 1000), 1);
        assert_eq!(piece(100.0, 200), 4);
        assert_eq!(piece(1000.0, 200), 8);
        assert_eq!(piece(5.0, 10), 8);
    }
}
