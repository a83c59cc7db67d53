//! Measures how a worker spends its time.

use std::time::Duration;

use tina_proto::v1::SpanKind;

use crate::lane::Lane;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    /// The time in which the worker had samples.
    pub(super) busy: Duration,
    /// The time in which it had loaded the model, but had no samples.
    pub(super) idle: Duration,
    pub(super) tokens: u64,
}

/// A worker's lanes and totals. They survive a reconnect.
#[derive(Debug, Default)]
pub(super) struct Activity {
    pub(super) sampling: Lane,
    pub(super) loading: Lane,
    total: Usage,
    /// The time up to which `total` has been accumulated, or `None` while the worker is away.
    counted_until: Option<Duration>,
    at_last_step: Usage,
    /// The totals before the last step in which the worker was busy.
    before_last_work: Usage,
}

impl Activity {
    pub(super) fn arrive(&mut self, now: Duration) {
        self.counted_until.get_or_insert(now);
    }

    pub(super) fn depart(&mut self, now: Duration) {
        self.set_sampling(None, now);
        self.loading.set(None, now);
        self.counted_until = None;
    }

    pub(super) fn set_sampling(&mut self, kind: Option<SpanKind>, now: Duration) {
        self.total = self.usage(now);
        self.counted_until = self.counted_until.map(|_| now);
        self.sampling.set(kind, now);
    }

    pub(super) fn add_tokens(&mut self, tokens: u64) {
        self.total.tokens = self.total.tokens.saturating_add(tokens);
    }

    pub(super) fn usage(&self, now: Duration) -> Usage {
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
    pub(super) fn tokens_per_busy_second(&self, now: Duration) -> f64 {
        let (total, before) = (self.usage(now), self.before_last_work);
        let busy = total.busy - before.busy;
        if busy.is_zero() {
            return 0.0;
        }
        (total.tokens - before.tokens) as f64 / busy.as_secs_f64()
    }

    /// Returns the usage since the previous call.
    pub(super) fn end_step(&mut self, now: Duration) -> Usage {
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
