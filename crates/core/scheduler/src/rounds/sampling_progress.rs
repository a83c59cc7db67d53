//! Reports how far the sampling of a round is, from the lengths of unfinished completions in the
//! workers' heartbeats. No scheduling decision depends on this.

use std::collections::BTreeMap;

use tina_base::{GroupId, SampleId};

use crate::{
    Scheduler, StreamId,
    rounds::{length_distribution::LengthDistribution, round::Round},
};

/// A sample that a worker has been given and hasn't finished.
#[derive(Clone, Copy)]
struct Unfinished {
    worker: StreamId,
    tokens: u32,
}

/// The fields are those of `RunStatus`.
#[derive(Default)]
pub(crate) struct SamplingProgress {
    pub(crate) phase_tokens: u64,
    pub(crate) phase_remaining_seconds: f64,
    pub(crate) tokens_in_flight: u64,
}

impl Scheduler {
    /// `current` is the round that the status shows as its phase.
    pub(crate) fn sampling_progress(&self, current: Option<&Round>) -> SamplingProgress {
        let mut progress = SamplingProgress::default();
        if self.end.is_some() {
            return progress;
        }

        for round in self.rounds.open.values() {
            let unfinished = self.unfinished(round);
            let running: u64 = unfinished
                .iter()
                .map(|sample| u64::from(sample.tokens))
                .sum();
            let tokens = round.histogram.total_tokens() + running;
            progress.tokens_in_flight += tokens.saturating_sub(round.tokens);

            if current.is_some_and(|current| current.id == round.id) {
                progress.phase_tokens = tokens;
                progress.phase_remaining_seconds = self
                    .decoding_seconds(round, &unfinished)
                    .max(self.episode_seconds(round));
            }
        }
        progress
    }

    /// A duplicated sample counts once, for the worker that is furthest with it.
    fn unfinished(&self, round: &Round) -> Vec<Unfinished> {
        let mut samples = BTreeMap::new();
        for (&stream, worker) in &self.workers.open {
            for &id in &worker.in_flight {
                if id.group.round() == round.id {
                    samples.entry(id).or_insert(Unfinished {
                        worker: stream,
                        tokens: 0,
                    });
                }
            }
            for running in &worker.heartbeat.running {
                let id = SampleId {
                    group: GroupId::from_wire(running.group_id),
                    index: running.sample_index,
                };
                // The sample may have ended or been cancelled since the heartbeat.
                if worker.in_flight.contains(&id)
                    && let Some(sample) = samples.get_mut(&id)
                    && running.tokens > sample.tokens
                {
                    sample.worker = stream;
                    sample.tokens = running.tokens;
                }
            }
        }
        samples.into_values().collect()
    }

    /// Estimates the time for the workers' present samples, plus the time for the unassigned ones in
    /// full batches. Returns 0 if no worker has measured its speed yet.
    fn decoding_seconds(&self, round: &Round, unfinished: &[Unfinished]) -> f64 {
        let lengths = self.length_distribution(round, unfinished);
        let mut by_worker = BTreeMap::<StreamId, Vec<u32>>::new();
        for sample in unfinished {
            by_worker
                .entry(sample.worker)
                .or_default()
                .push(sample.tokens);
        }

        let mut slowest_seconds = 0.0_f64;
        let mut tokens_per_second = 0.0;
        for worker in self.workers.usable() {
            if worker.heartbeat.pass_cost.is_none() || self.is_unresponsive(worker) {
                continue;
            }
            let cost = self.pass_cost(worker);
            let slots = f64::from(worker.usable_slots().max(1));
            tokens_per_second += slots / (cost.fixed_seconds + slots * cost.row_seconds);

            let own = by_worker.remove(&worker.stream).unwrap_or_default();
            let Some(&shortest) = own.iter().min() else {
                continue;
            };
            let passes = lengths.longest_remaining(shortest, own.len());
            let rows: f64 = own
                .iter()
                .map(|&tokens| lengths.mean_remaining(tokens))
                .sum();
            slowest_seconds =
                slowest_seconds.max(passes * cost.fixed_seconds + rows * cost.row_seconds);
        }
        if tokens_per_second == 0.0 {
            return 0.0;
        }

        let prefill = self.plan.prompt_tokens / f64::from(round.group_size().max(1));
        let unassigned_tokens = round.unassigned() as f64 * (prefill + lengths.mean_remaining(0));
        slowest_seconds + unassigned_tokens / tokens_per_second
    }

    fn length_distribution(&self, round: &Round, unfinished: &[Unfinished]) -> LengthDistribution {
        let max_tokens = self.plan.max_tokens_of(round.id.purpose());
        let mut finished = round.histogram.clone();
        if let Some(previous) = self.rounds.histograms.get(&max_tokens) {
            finished.merge(previous);
        }
        let unfinished = unfinished.iter().map(|sample| sample.tokens).collect();
        LengthDistribution::new(&finished, unfinished, max_tokens)
    }

    /// Extrapolates from the finished episodes, because the further turns of the others are unknown.
    fn episode_seconds(&self, round: &Round) -> f64 {
        if !self.plan.episodes || round.done == 0 {
            return 0.0;
        }
        let per_episode = (self.now - round.opened).as_secs_f64() / round.done as f64;
        per_episode * (round.total() - round.done) as f64
    }
}
