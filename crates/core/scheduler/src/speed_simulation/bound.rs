//! Lower bounds on the time to sample the completions of one step.

use super::{Device, GROUP_SIZE, PROMPT_TOKENS};

/// Returns the time of an ideal cluster that, like a real one, can't tell which completions will be
/// long. It advances all unfinished completions at the same pace, and before every token moves them
/// between the workers at no cost, to wherever the total throughput is highest.
pub(super) fn with_unknown_lengths(workers: &[Device], lengths: &[usize]) -> f64 {
    // Each entry is the throughput that one more sequence adds to one worker.
    let mut gains = Vec::new();
    for worker in workers {
        let throughput = |batch: usize| batch as f64 / worker.pass_seconds(batch);
        gains.extend((1..=worker.slots).map(|batch| throughput(batch) - throughput(batch - 1)));
    }
    gains.sort_by(|a, b| b.total_cmp(a));
    let mut longest_first = lengths.to_vec();
    longest_first.sort_by(|a, b| b.cmp(a));
    let mut seconds = prefill_seconds(workers, lengths);
    let mut throughput = 0.0;
    for (at, length) in longest_first.iter().enumerate() {
        throughput += gains.get(at).unwrap_or(&0.0);
        // For this many tokens, exactly `at + 1` completions are unfinished.
        let tokens = length - longest_first.get(at + 1).unwrap_or(&0);
        seconds += (tokens * (at + 1)) as f64 / throughput;
    }
    seconds
}

/// Returns the time to prefill each prompt once, with the rows spread over all workers.
fn prefill_seconds(workers: &[Device], lengths: &[usize]) -> f64 {
    // The prompt's last row is counted with the first token.
    let rows = lengths.len().div_ceil(GROUP_SIZE) * (PROMPT_TOKENS - 1);
    let rows_per_second: f64 = workers.iter().map(|one| 1.0 / one.cost.row_seconds).sum();
    rows as f64 / rows_per_second
}

/// Returns a time that no assignment of completions to workers can beat, even with all lengths
/// known in advance. For every length, the workers that can finish a completion of that length in
/// time must have room for all completions that are at least as long.
pub(super) fn with_known_lengths(workers: &[Device], lengths: &[usize]) -> f64 {
    let mut longest_first = lengths.to_vec();
    longest_first.sort_by(|a, b| b.cmp(a));
    let is_enough = |seconds: f64| {
        let mut tokens = 0;
        longest_first.iter().all(|&length| {
            tokens += length;
            let room = workers.iter().map(|one| room(one, seconds, length));
            tokens as f64 <= room.sum()
        })
    };
    let (mut too_short, mut enough) = (0.0, 1e6);
    for _ in 0..40 {
        let middle = f64::midpoint(too_short, enough);
        if is_enough(middle) {
            enough = middle;
        } else {
            too_short = middle;
        }
    }
    too_short
}

/// Returns how many tokens a worker can sample in `seconds`, if one completion has `length` tokens.
fn room(worker: &Device, seconds: f64, length: usize) -> f64 {
    if length as f64 * worker.pass_seconds(1) > seconds {
        return 0.0;
    }
    let cost = worker.cost;
    let with_fewest_passes = (seconds - cost.fixed_seconds * length as f64) / cost.row_seconds;
    let with_full_batches = worker.slots as f64 * seconds / worker.pass_seconds(worker.slots);
    with_fewest_passes.min(with_full_batches)
}

#[test]
fn the_bounds_match_closed_forms_for_one_worker() {
    let cpu = super::CPU;
    // Thirty passes compute 60 rows of completions and 49 of the prompt.
    let seconds = with_unknown_lengths(&[cpu], &[30, 20, 10]);
    assert!((seconds - (30.0 * 0.02 + 109.0 * 0.004)).abs() < 1e-9);
    let seconds = with_known_lengths(&[cpu], &[30, 30]);
    assert!((seconds - (30.0 * 0.02 + 60.0 * 0.004)).abs() < 1e-5);
}
