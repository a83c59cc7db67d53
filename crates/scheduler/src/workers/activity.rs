//! Measures how a worker spends its time.

use std::{collections::BTreeSet, time::Duration};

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

/// A worker's lanes and totals. They survive a reconnect.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    pub(crate) sampling: Lane,
    pub(crate) loading: Lane,
    pub(crate) batching: Batching,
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
