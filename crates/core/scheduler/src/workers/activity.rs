//! Measures how a worker spends its time.

use std::{collections::BTreeSet, time::Duration};

use tina_metrics::{Metric, Metrics};
use tina_proto::v1::{SpanKind, WorkerHeartbeat};

use crate::timeline::lane::Lane;

/// A fuller KV cache may have preempted samples, which are reported as running but take no memory.
const MAX_KV_SHARE: f64 = 0.8;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// The time in which the worker had samples.
    pub(crate) busy: Duration,
    /// The time in which it had loaded the model, but had no samples.
    pub(crate) idle: Duration,
    pub(crate) tokens: u64,
}

/// What a worker's heartbeats since the previous step say about its batches.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Batching {
    pub(crate) passes: u64,
    /// The lowest fixed cost that was reported. A worker's own fit counts reading the KV cache as
    /// fixed, so it is closest to the truth while sequences are short.
    pub(crate) fixed_pass_seconds: Option<f64>,
    pub(crate) kv_limit_tokens: u64,
    /// The size of the KV cache from which `kv_limit_tokens` was extrapolated.
    kv_bytes: u64,
}

impl Batching {
    pub(crate) fn observe(
        &mut self,
        before: &WorkerHeartbeat,
        beat: &WorkerHeartbeat,
        prompt_tokens: f64,
    ) {
        let passes = beat.passes_total.saturating_sub(before.passes_total);
        self.passes = self.passes.saturating_add(passes);
        if let Some(cost) = beat.pass_cost
            && passes > 0
        {
            let lowest = self.fixed_pass_seconds.get_or_insert(cost.fixed_seconds);
            *lowest = lowest.min(cost.fixed_seconds);
        }

        let limit = beat.kv_limit_bytes as f64;
        let bytes = beat.kv_bytes as f64;
        if beat.kv_bytes > self.kv_bytes && bytes < MAX_KV_SHARE * limit && !beat.running.is_empty()
        {
            let groups: BTreeSet<u64> = beat.running.iter().map(|one| one.group_id).collect();
            let sampled: f64 = beat.running.iter().map(|one| f64::from(one.tokens)).sum();
            let tokens = sampled + groups.len() as f64 * prompt_tokens;
            self.kv_limit_tokens = (tokens * limit / bytes) as u64;
            self.kv_bytes = beat.kv_bytes;
        }
    }
}

/// What the heartbeats of one or more workers since the previous step say about their GPUs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GpuUse {
    decoding_nanos: f64,
    decoding_nanos_at_peak: f64,
    peak_bytes: u64,
}

impl GpuUse {
    pub(crate) fn observe(&mut self, before: &WorkerHeartbeat, beat: &WorkerHeartbeat) {
        let nanos = (beat.decoding_nanos_total).saturating_sub(before.decoding_nanos_total);
        let at_peak =
            (beat.decoding_nanos_at_peak_total).saturating_sub(before.decoding_nanos_at_peak_total);
        self.add(Self {
            decoding_nanos: nanos as f64,
            decoding_nanos_at_peak: at_peak as f64,
            peak_bytes: beat.peak_gpu_bytes,
        });
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.decoding_nanos += other.decoding_nanos;
        self.decoding_nanos_at_peak += other.decoding_nanos_at_peak;
        self.peak_bytes = self.peak_bytes.max(other.peak_bytes);
    }

    pub(crate) fn metrics(&self) -> Metrics {
        let mut metrics = Metrics::default();
        if self.decoding_nanos > 0.0 {
            let share = self.decoding_nanos_at_peak / self.decoding_nanos;
            metrics.set(Metric::SamplerMbu, share);
        }
        if self.peak_bytes > 0 {
            metrics.set(Metric::SamplerPeakGpuBytes, self.peak_bytes as f64);
        }
        metrics
    }
}

/// A worker's lanes and totals. They survive a reconnect.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    pub(crate) sampling: Lane,
    pub(crate) loading: Lane,
    pub(crate) batching: Batching,
    pub(crate) gpu: GpuUse,
    total: Usage,
    /// The time up to which `total` has been accumulated, or `None` while the worker is away.
    counted_until: Option<Duration>,
    at_last_step: Usage,
    /// The totals before the last step in which the worker was busy.
    before_last_work: Usage,
}

impl Activity {
    pub(crate) fn arrive(&mut self, now: Duration) {
        self.counted_until.get_or_insert(now);
    }

    pub(crate) fn depart(&mut self, now: Duration) {
        self.set_sampling(None, now);
        self.loading.set(None, now);
        self.counted_until = None;
    }

    pub(crate) fn set_sampling(&mut self, kind: Option<SpanKind>, now: Duration) {
        self.total = self.usage(now);
        self.counted_until = self.counted_until.map(|_| now);
        self.sampling.set(kind, now);
    }

    pub(crate) fn add_tokens(&mut self, tokens: u64) {
        self.total.tokens = self.total.tokens.saturating_add(tokens);
    }

    pub(crate) fn usage(&self, now: Duration) -> Usage {
        let mut usage = self.total;
        let passed = now - self.counted_until.unwrap_or(now);
        if self.sampling.current().is_some() {
            usage.busy += passed;
        } else {
            usage.idle += passed;
        }
        usage
    }

    /// Returns the worker's speed since the start of the last step in which it was busy.
    pub(crate) fn tokens_per_busy_second(&self, now: Duration) -> f64 {
        let (total, before) = (self.usage(now), self.before_last_work);
        let busy = total.busy - before.busy;
        if busy.is_zero() {
            return 0.0;
        }
        (total.tokens - before.tokens) as f64 / busy.as_secs_f64()
    }

    /// Returns the usage since the previous call.
    pub(crate) fn end_step(&mut self, now: Duration) -> Usage {
        let total = self.usage(now);
        let before = std::mem::replace(&mut self.at_last_step, total);
        if total.busy > before.busy {
            self.before_last_work = before;
        }
        Usage {
            busy: total.busy - before.busy,
            idle: total.idle - before.idle,
            tokens: total.tokens - before.tokens,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn beat(nanos: u64, nanos_at_peak: u64, peak_gpu_bytes: u64) -> WorkerHeartbeat {
        WorkerHeartbeat {
            decoding_nanos_total: nanos,
            decoding_nanos_at_peak_total: nanos_at_peak,
            peak_gpu_bytes,
            ..WorkerHeartbeat::default()
        }
    }

    #[test]
    fn workers_count_by_their_decoding_time_since_the_previous_step() {
        let mut gpus = GpuUse::default();
        gpus.observe(&beat(0, 0, 0), &beat(0, 0, 0));
        assert_eq!(gpus.metrics(), Metrics::default());

        gpus.observe(&beat(1000, 900, 99), &beat(1300, 1050, 70));
        gpus.observe(&beat(0, 0, 0), &beat(100, 10, 40));
        let expected = [
            (Metric::SamplerMbu, 160.0 / 400.0),
            (Metric::SamplerPeakGpuBytes, 70.0),
        ];
        assert_eq!(gpus.metrics(), Metrics::from(expected));
    }
}
