//! Computes the time of a step on simulated cores from a trace of its parallel loops.
//!
//! A loop takes as long as its busiest core, and then a barrier. The time between loops is serial.
//! Caches, SMT, lower clocks under load and the cost of waking threads are left out.

use std::collections::BTreeMap;

use serde::Serialize;
use tina_model::kernels::loop_trace::TracedLoop;

/// The cost of starting a loop on all cores, and of waiting for them at its end.
const BARRIER_SECONDS: f64 = 2e-6;
const MAX_LIMITS: usize = 10;

/// The mean step on some number of cores.
#[derive(Debug, Serialize)]
pub(super) struct Model {
    pub(super) cores: usize,
    pub(super) loops: f64,
    /// The time that one core takes for the same tasks and the code between them.
    pub(super) work_seconds: f64,
    pub(super) serial_seconds: f64,
    pub(super) seconds: f64,
    /// The time if no loop can read its weights or its KV cache faster than the memory allows.
    pub(super) seconds_with_bandwidth: f64,
    /// The places that lose the most time against a perfect speedup, in that order.
    pub(super) limits: Vec<Limit>,
}

#[derive(Debug, Serialize)]
pub(super) struct Limit {
    /// A loop, or the serial code between two loops.
    pub(super) place: String,
    pub(super) calls: f64,
    pub(super) mean_tasks: f64,
    pub(super) work_seconds: f64,
    /// The modelled time beyond the work's equal share for each core.
    pub(super) lost_seconds: f64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Place<'a> {
    Loop(&'a str),
    Between(&'a str, &'a str),
}

#[derive(Default)]
struct Totals {
    calls: f64,
    tasks: f64,
    work_seconds: f64,
    seconds: f64,
}

impl Totals {
    fn add(&mut self, tasks: u64, work_seconds: f64, seconds: f64) {
        self.calls += 1.0;
        self.tasks += tasks as f64;
        self.work_seconds += work_seconds;
        self.seconds += seconds;
    }
}

fn loop_seconds(traced: &TracedLoop, cores: usize) -> f64 {
    let is_parallel = traced.tasks > 1 && cores > 1;
    let barrier = if is_parallel { BARRIER_SECONDS } else { 0.0 };
    traced.makespan.as_secs_f64() + barrier
}

impl Model {
    /// Averages `loops`, which were traced for this number of `cores`, over their `steps`.
    pub(super) fn new(
        loops: &[TracedLoop],
        cores: usize,
        steps: u64,
        bytes_per_second: f64,
    ) -> Self {
        let mut places: BTreeMap<Place<'_>, Totals> = BTreeMap::new();
        let (mut serial_seconds, mut memory_wait) = (0.0, 0.0);
        // Steps repeat, so the last loop is also the one that precedes the first.
        let mut previous = loops.last().map_or("", |last| last.site.as_str());
        for traced in loops {
            let serial = traced.serial_before.as_secs_f64();
            let between = places.entry(Place::Between(previous, &traced.site));
            between.or_default().add(1, serial, serial);
            serial_seconds += serial;
            previous = &traced.site;

            let seconds = loop_seconds(traced, cores);
            let totals = places.entry(Place::Loop(&traced.site)).or_default();
            totals.add(traced.tasks, traced.work.as_secs_f64(), seconds);
            memory_wait += (traced.streamed_bytes as f64 / bytes_per_second - seconds).max(0.0);
        }

        let steps = steps as f64;
        let work_seconds: f64 = places.values().map(|totals| totals.work_seconds).sum();
        let seconds: f64 = places.values().map(|totals| totals.seconds).sum();
        Self {
            cores,
            loops: loops.len() as f64 / steps,
            work_seconds: work_seconds / steps,
            serial_seconds: serial_seconds / steps,
            seconds: seconds / steps,
            seconds_with_bandwidth: (seconds + memory_wait) / steps,
            limits: limits(&places, cores, steps),
        }
    }
}

fn limits(places: &BTreeMap<Place<'_>, Totals>, cores: usize, steps: f64) -> Vec<Limit> {
    let mut limits = Vec::new();
    for (place, totals) in places {
        limits.push(Limit {
            place: match place {
                Place::Loop(site) => (*site).to_owned(),
                Place::Between(first, second) => format!("between {first} and {second}"),
            },
            calls: totals.calls / steps,
            mean_tasks: totals.tasks / totals.calls,
            work_seconds: totals.work_seconds / steps,
            lost_seconds: (totals.seconds - totals.work_seconds / cores as f64) / steps,
        });
    }
    limits.sort_by(|a, b| b.lost_seconds.total_cmp(&a.lost_seconds));
    limits.truncate(MAX_LIMITS);
    limits
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_step_takes_its_serial_time_and_each_loop_s_slower_bound() {
        let matmul = TracedLoop {
            site: "matmul".to_owned(),
            tasks: 8,
            work: Duration::from_secs(8),
            makespan: Duration::from_secs(2),
            streamed_bytes: 500,
            ..TracedLoop::default()
        };
        let norm = TracedLoop {
            site: "norm".to_owned(),
            serial_before: Duration::from_secs(4),
            tasks: 1,
            work: Duration::from_secs(2),
            makespan: Duration::from_secs(2),
            streamed_bytes: 100,
            ..TracedLoop::default()
        };
        let two_steps = [matmul.clone(), norm.clone(), matmul, norm];
        let model = Model::new(&two_steps, 4, 2, 100.0);

        assert_eq!(model.loops, 2.0);
        assert_eq!((model.work_seconds, model.serial_seconds), (14.0, 4.0));
        assert!((model.seconds - (8.0 + BARRIER_SECONDS)).abs() < 1e-9);
        assert!((model.seconds_with_bandwidth - 11.0).abs() < 1e-9);
        let largest: Vec<_> = model.limits[..2]
            .iter()
            .map(|limit| (limit.place.as_str(), limit.lost_seconds))
            .collect();
        assert_eq!(largest, [("between matmul and norm", 3.0), ("norm", 1.5)]);
    }
}
