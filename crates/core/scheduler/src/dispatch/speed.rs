//! Derives each worker's [`Outlook`] from what the scheduler has measured: its speed, how long it
//! takes to load an adapter, and whether it still responds.

use std::time::Duration;

use tina_proto::v1::{self, PassCost};

use crate::{
    Scheduler,
    dispatch::forecast::{Lengths, Outlook, Workload, earliest_finish},
    rounds::round::Round,
    workers::Worker,
};

/// The fixed time of a pass in rows, as it is assumed for a worker that hasn't sampled yet. Devices
/// range from 5 to 100. A guess that is too low gives a slow worker samples that delay the step,
/// whereas one that is too high only leaves that worker unused for a step.
const ASSUMED_FIXED_ROWS: f64 = 24.0;
/// A worker's own measurement is checked against its probe until it has run this many passes. A slow
/// worker may have run nothing but a few prefills, which don't reveal the fixed time of a pass.
const TRUSTED_PASSES: u64 = 64;
/// The probe is a single pass, so its time differs by up to this factor between equal workers.
const PROBE_NOISE: f64 = 1.5;
/// The range of times that a worker's report is limited to, so that forecasts stay finite.
const MIN_ROW_SECONDS: f64 = 1e-9;
const MAX_PASS_SECONDS: f64 = 1e4;

/// The fraction by which the times of a very slow worker are overestimated. It covers the usual
/// error of a forecast, most of which comes from lengths that change from step to step.
const MAX_SAFETY_MARGIN: f64 = 0.3;

/// An adapter load may take this many times as long as expected, plus a grace period.
const LOAD_TOLERANCE: f64 = 1.5;
/// The grace period is this fraction of the time that the fastest worker would need for the round.
/// The samples that were kept for a late worker start late on another one, and delay the step by
/// nearly as much.
const LOAD_GRACE_FRACTION: f64 = 0.05;
const MAX_LOAD_GRACE_SECONDS: f64 = 0.25;

/// The measurements of one worker, with which those of the others are compared.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Speed {
    cost: PassCost,
    probe_cost: Option<PassCost>,
    slots: usize,
}

fn token_seconds(cost: PassCost) -> f64 {
    cost.fixed_seconds + cost.row_seconds
}

/// Returns how many times as long a worker took for the probe as the fastest one did, or `None` if
/// it wasn't clearly slower.
fn probe_slowdown(worker: &Worker, fastest: &Speed) -> Option<f64> {
    let slowdown = token_seconds(worker.probe_cost?) / token_seconds(fastest.probe_cost?);
    (slowdown.is_finite() && slowdown > PROBE_NOISE).then_some(slowdown)
}

/// Estimates the cost of a pass from the time that a worker took for the probe.
pub(crate) fn cost_from_probe(loaded: &v1::AdapterLoaded) -> PassCost {
    let row_seconds = loaded.seconds / (ASSUMED_FIXED_ROWS + loaded.probe_logprobs.len() as f64);
    PassCost {
        fixed_seconds: ASSUMED_FIXED_ROWS * row_seconds,
        row_seconds,
    }
}

/// Returns the factor by which a worker's times are overestimated, given its speed as a fraction of
/// the fastest worker's. If a slow worker finishes early, little of the cluster is idle, but if it
/// finishes late, all of it waits. So the slower it is, the earlier it is planned to finish.
fn safety_margin(relative_speed: f64) -> f64 {
    let shortfall = (1.0 - relative_speed).max(0.0);
    1.0 + MAX_SAFETY_MARGIN * shortfall * shortfall
}

impl Scheduler {
    /// Describes the samples of a round, assuming that they are like those of the last round.
    pub(crate) fn workload(&self, round: &Round) -> Workload {
        Workload::new(
            self.rounds.lengths,
            self.plan.prompt_tokens,
            round.group_size(),
        )
    }

    /// Returns the lengths of a finished round, from which the next ones are forecast.
    pub(crate) fn measure_lengths(&self, round: &Round) -> Lengths {
        // Only CPUs share rows between completions. A batch of episodes has whole conversations,
        // whereas the lengths are those of single model calls.
        let is_cpu = |worker: &Worker| worker.numerics().is_cpu();
        if self.plan.episodes || !self.workers.usable().all(is_cpu) {
            return round.lengths;
        }
        round.lengths.with_shared_prefixes(&round.batch())
    }

    /// Whether a worker has missed heartbeats, or has stopped making progress on its samples.
    pub(crate) fn is_unresponsive(&self, worker: &Worker) -> bool {
        let is_silent = self.now > worker.last_seen + self.plan.silence_timeout;
        let is_stalled = self.now > worker.progress + self.plan.stall_timeout;
        is_silent || (is_stalled && !worker.in_flight.is_empty())
    }

    pub(crate) fn pass_cost(&self, worker: &Worker) -> PassCost {
        // A worker that hasn't been measured is assumed to be like the others.
        let measured = worker.heartbeat.pass_cost.or(worker.probe_cost);
        let cost = measured
            .or(self.workers.last_probe_cost)
            .unwrap_or_default();
        PassCost {
            fixed_seconds: cost.fixed_seconds.min(MAX_PASS_SECONDS),
            row_seconds: cost.row_seconds.clamp(MIN_ROW_SECONDS, MAX_PASS_SECONDS),
        }
    }

    /// Returns the seconds in which a worker decodes one token of a single sequence.
    pub(crate) fn token_seconds(&self, worker: &Worker) -> f64 {
        token_seconds(self.pass_cost(worker))
    }

    /// Finds the fastest worker that responds, with which [`Scheduler::outlook`] compares the others.
    pub(crate) fn find_fastest(&mut self) {
        let workers = self.workers.usable();
        let responsive = workers.filter(|worker| !self.is_unresponsive(worker));
        let speeds = responsive.map(|worker| Speed {
            cost: self.pass_cost(worker),
            probe_cost: worker.probe_cost,
            slots: worker.usable_slots() as usize,
        });
        self.workers.fastest =
            speeds.min_by(|a, b| token_seconds(a.cost).total_cmp(&token_seconds(b.cost)));
    }

    /// Returns the cost of a worker's passes. One that has sampled little is taken to be at least as
    /// much slower than the fastest worker as it was at the probe, which is the same work for all.
    fn expected_cost(&self, worker: &Worker) -> PassCost {
        let cost = self.pass_cost(worker);
        if worker.heartbeat.passes_total < TRUSTED_PASSES
            && let Some(fastest) = &self.workers.fastest
            && let Some(slowdown) = probe_slowdown(worker, fastest)
        {
            let scaled = |seconds: f64| (slowdown * seconds).min(MAX_PASS_SECONDS);
            return PassCost {
                fixed_seconds: cost.fixed_seconds.max(scaled(fastest.cost.fixed_seconds)),
                row_seconds: cost.row_seconds.max(scaled(fastest.cost.row_seconds)),
            };
        }
        cost
    }

    /// Returns the outlook of a worker that can sample at once.
    pub(crate) fn outlook(&self, worker: &Worker) -> Outlook {
        let cost = self.expected_cost(worker);
        let fastest = self.workers.fastest.map_or(cost, |speed| speed.cost);
        let margin = safety_margin(token_seconds(fastest) / token_seconds(cost));
        Outlook {
            cost: PassCost {
                fixed_seconds: margin * cost.fixed_seconds,
                row_seconds: margin * cost.row_seconds,
            },
            slots: worker.usable_slots() as usize,
            held: worker.own_samples(),
            delay: self.stall_seconds(worker),
        }
    }

    /// Returns how long a worker may stand still while it samples, which its mean speed doesn't
    /// show. A worker that is suspended now and then takes that much longer for some adapter loads.
    fn stall_seconds(&self, worker: &Worker) -> f64 {
        // In asynchronous training, a load also waits for the worker's own sampling.
        if self.plan.max_staleness > 0 {
            return 0.0;
        }
        let longest = worker.earlier_load_times.into_iter().max();
        let stall = longest.unwrap_or_default().saturating_sub(worker.load_time);
        stall.as_secs_f64()
    }

    /// Returns a worker's outlook for a round, or `None` if the round can't count on the worker.
    pub(crate) fn outlook_for(&self, worker: &Worker, round: &Round) -> Option<Outlook> {
        if !worker.takes_work()
            || worker.health.in_backoff(self.now)
            || self.is_unresponsive(worker)
        {
            return None;
        }
        if self.eligible_version(worker, round).is_some() {
            return Some(self.outlook(worker));
        }
        let policy = self.policy()?;
        if !round.allowed_versions.allows(policy, &self.done.versions) {
            return None;
        }
        let mut outlook = self.outlook(worker);
        outlook.delay += LOAD_TOLERANCE * self.load_delay(worker, round)?.as_secs_f64();
        Some(outlook)
    }

    /// Returns how much longer a worker is expected to need for the current adapter. Returns `None`
    /// if it isn't loading that adapter, or is overdue.
    fn load_delay(&self, worker: &Worker, round: &Round) -> Option<Duration> {
        let policy = self.policy.as_ref()?;
        let since = worker.loading_since?;
        if since < policy.since || worker.load_error.is_some() {
            return None;
        }
        // A load isn't due before any other worker has managed it.
        let due = (since + worker.load_time).max(policy.synced_at.unwrap_or(self.now));
        let allowed = LOAD_TOLERANCE * (due - since).as_secs_f64() + self.load_grace_seconds(round);
        if (self.now - since).as_secs_f64() > allowed {
            return None;
        }
        Some(due.abs_diff(self.now))
    }

    fn load_grace_seconds(&self, round: &Round) -> f64 {
        let Some(fastest) = self.workers.fastest else {
            return MAX_LOAD_GRACE_SECONDS;
        };
        // Before any round has finished, only the token limit tells short steps from long ones.
        let mut lengths = self.rounds.lengths;
        if lengths.is_empty() {
            lengths = Lengths::up_to(self.plan.max_tokens_of(round.id.purpose()));
        }
        let workload = Workload::new(lengths, self.plan.prompt_tokens, round.group_size());

        let alone = Outlook {
            cost: fastest.cost,
            slots: fastest.slots,
            held: 0,
            delay: 0.0,
        };
        let seconds = alone.finish(round.total(), &workload);
        MAX_LOAD_GRACE_SECONDS.min(LOAD_GRACE_FRACTION * seconds)
    }

    /// Predicts the time to sample a round with one more worker like the fastest, as a fraction of
    /// the time with the present workers.
    pub(crate) fn sampling_with_extra_worker(&self, round: &Round) -> Option<f64> {
        let workload = self.workload(round);
        let samples = round.total();
        if samples == 0 {
            return None;
        }
        let empty = |worker| Outlook {
            held: 0,
            ..self.outlook(worker)
        };
        let mut workers: Vec<Outlook> = self.workers.usable().map(empty).collect();
        let present = earliest_finish(&workers, samples, &workload)?;
        let alone = |one: &Outlook| one.finish(samples, &workload);
        let fastest = workers
            .iter()
            .min_by(|a, b| alone(a).total_cmp(&alone(b)))?;
        workers.push(*fastest);
        Some(earliest_finish(&workers, samples, &workload)? / present)
    }
}
