//! Derives each worker's [`Outlook`] from what the scheduler has measured: its speed, how long it
//! takes to load an adapter, and whether it still responds.

use std::time::Duration;

use tina_proto::v1::{self, PassCost};

use crate::{
    Scheduler,
    forecast::{Outlook, Workload, earliest_finish},
    round::Round,
    workers::Worker,
};

/// The fixed time of a pass in rows, as it is assumed for a worker that hasn't sampled yet.
const ASSUMED_FIXED_ROWS: f64 = 8.0;
/// The range of times that a worker's report is limited to, so that forecasts stay finite.
const MIN_ROW_SECONDS: f64 = 1e-9;
const MAX_PASS_SECONDS: f64 = 1e4;

/// The fraction by which the times of a very slow worker are overestimated. It covers the usual
/// error of a forecast, most of which comes from lengths that change from step to step.
const MAX_SAFETY_MARGIN: f64 = 0.3;

/// An adapter load is overdue once it has taken half as long again as expected, plus this time.
const LOAD_GRACE: Duration = Duration::from_millis(250);

/// Estimates the cost of a pass from the time that a worker took for the probe.
pub(super) fn cost_from_probe(loaded: &v1::AdapterLoaded) -> PassCost {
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
    pub(super) fn workload(&self, round: &Round) -> Workload {
        Workload::new(
            self.rounds.lengths,
            self.plan.prompt_tokens,
            round.group_size(),
        )
    }

    /// Whether a worker has missed heartbeats, or has stopped making progress on its samples.
    pub(super) fn is_unresponsive(&self, worker: &Worker) -> bool {
        let is_silent = self.now > worker.last_seen + self.plan.silence_timeout;
        let is_stalled = self.now > worker.progress + self.plan.stall_timeout;
        is_silent || (is_stalled && !worker.in_flight.is_empty())
    }

    pub(super) fn pass_cost(&self, worker: &Worker) -> PassCost {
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
    pub(super) fn token_seconds(&self, worker: &Worker) -> f64 {
        let cost = self.pass_cost(worker);
        cost.fixed_seconds + cost.row_seconds
    }

    /// Finds the fastest worker that responds, with which [`Scheduler::outlook`] compares the others.
    pub(super) fn find_fastest(&mut self) {
        let workers = self.workers.usable();
        let responsive = workers.filter(|worker| !self.is_unresponsive(worker));
        let seconds = responsive.map(|worker| self.token_seconds(worker));
        self.workers.fastest_token_seconds = seconds.reduce(f64::min);
    }

    /// Returns the outlook of a worker that can sample at once.
    pub(super) fn outlook(&self, worker: &Worker) -> Outlook {
        let cost = self.pass_cost(worker);
        let seconds = self.token_seconds(worker);
        let fastest = self.workers.fastest_token_seconds.unwrap_or(seconds);
        let margin = safety_margin(fastest / seconds);
        Outlook {
            cost: PassCost {
                fixed_seconds: margin * cost.fixed_seconds,
                row_seconds: margin * cost.row_seconds,
            },
            slots: worker.usable_slots() as usize,
            held: worker.own_samples(),
            delay: 0.0,
        }
    }

    /// Returns a worker's outlook for a round, or `None` if the round can't count on the worker.
    pub(super) fn outlook_for(&self, worker: &Worker, round: &Round) -> Option<Outlook> {
        if !worker.is_usable() || worker.health.in_backoff(self.now) || self.is_unresponsive(worker)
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
        Some(Outlook {
            delay: self.load_delay(worker)?.as_secs_f64(),
            ..self.outlook(worker)
        })
    }

    /// Returns how much longer a worker is expected to need for the current adapter. Returns `None`
    /// if it isn't loading that adapter, or is overdue.
    fn load_delay(&self, worker: &Worker) -> Option<Duration> {
        let policy = self.policy.as_ref()?;
        let since = worker.loading_since?;
        if since < policy.since || worker.load_error.is_some() {
            return None;
        }
        // A load isn't due before any other worker has managed it.
        let due = (since + worker.load_time).max(policy.synced_at.unwrap_or(self.now));
        let is_overdue = self.now > due + (due - since) / 2 + LOAD_GRACE;
        if is_overdue {
            return None;
        }
        Some(due.abs_diff(self.now))
    }

    /// Predicts the time to sample a round with one more worker like the fastest, as a fraction of
    /// the time with the present workers.
    pub(super) fn sampling_with_extra_worker(&self, round: &Round) -> Option<f64> {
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
