//! Finds the pauses of a GPU, and estimates what it waited for.

use serde::Serialize;
use tina_gpu_emulator::dry::{Interval, MIN_PAUSE_SECONDS};

/// Returns the part of `interval` that is within `window`, which may be empty.
pub(super) fn clip(interval: Interval, window: Interval) -> Interval {
    Interval {
        start: interval.start.clamp(window.start, window.end),
        end: interval.end.clamp(window.start, window.end),
    }
}

/// Returns the parts of `window` that no interval covers, except for short gaps between launches.
pub(super) fn gaps(mut intervals: Vec<Interval>, window: Interval) -> Vec<Interval> {
    intervals.sort_by(|a, b| a.start.total_cmp(&b.start));
    let mut gaps = Vec::new();
    let mut start = window.start;
    for interval in intervals {
        let interval = clip(interval, window);
        gaps.push(Interval {
            start,
            end: interval.start,
        });
        start = start.max(interval.end);
    }
    gaps.push(Interval {
        start,
        end: window.end,
    });
    gaps.retain(|gap| gap.seconds() >= MIN_PAUSE_SECONDS);
    gaps
}

/// The seconds in which a GPU is idle, by cause.
#[derive(Debug, Default, Serialize)]
pub(super) struct Waits {
    /// The host prepares the next pass or launch.
    pub(super) between_passes: f64,
    /// No GPU works.
    pub(super) all_gpus_idle: f64,
    /// Another GPU works, and this GPU's process computes. That needn't be what the GPU waits for, so
    /// this is an upper bound.
    pub(super) own_process_busy: f64,
    /// Another GPU works, and this GPU's process sleeps.
    pub(super) other_gpu: f64,
}

impl Waits {
    /// Adds `weight` times a pause. `all_idle` has the pauses that all GPUs share, and `cpu_seconds`
    /// measures this GPU's processes.
    pub(super) fn add_pause(
        &mut self,
        pause: Interval,
        weight: f64,
        all_idle: &[Interval],
        cpu_seconds: impl Fn(Interval) -> f64,
    ) {
        self.all_gpus_idle += weight * pause.seconds();
        for part in gaps(all_idle.to_vec(), pause) {
            let computing = cpu_seconds(part).min(part.seconds());
            self.all_gpus_idle -= weight * part.seconds();
            self.own_process_busy += weight * computing;
            self.other_gpu += weight * (part.seconds() - computing);
        }
    }

    pub(super) fn for_host(&self) -> f64 {
        self.between_passes + self.all_gpus_idle + self.own_process_busy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: f64, end: f64) -> Interval {
        Interval { start, end }
    }

    #[test]
    fn a_pause_is_divided_between_the_host_and_the_other_gpu() {
        let window = span(1.0, 20.0);
        let own = vec![span(14.0, 25.0), span(0.0, 2.0), span(2.001, 4.0)];
        let other = vec![span(0.0, 12.0)];
        let all_idle = gaps([own.clone(), other].concat(), window);
        let pauses = gaps(own, window);
        assert_eq!(pauses, [span(4.0, 14.0)]);

        let mut waits = Waits::default();
        let cpu_seconds = |part| clip(span(9.0, 13.0), part).seconds();
        waits.add_pause(pauses[0], 1.0, &all_idle, cpu_seconds);
        assert_eq!(
            [waits.all_gpus_idle, waits.own_process_busy, waits.other_gpu],
            [2.0, 3.0, 5.0]
        );
    }
}
