//! One lane of the timeline: the spans in which a worker or a part of the run was active.

use std::time::Duration;

use tina_proto::v1::SpanKind;

/// The maximum number of spans in a lane. Beyond it the shortest gaps are closed, which bounds the
/// journal's size if an environment makes thousands of short calls.
const MAX_SPANS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) kind: SpanKind,
    pub(crate) start: Duration,
    pub(crate) end: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Lane {
    /// The current activity, and when it began.
    open: Option<(SpanKind, Duration)>,
    spans: Vec<Span>,
}

impl Lane {
    pub(crate) fn current(&self) -> Option<SpanKind> {
        self.open.map(|(kind, _)| kind)
    }

    /// Records the activity from `now` on. `None` means that the lane is idle.
    pub(crate) fn set(&mut self, kind: Option<SpanKind>, now: Duration) {
        if kind == self.current() {
            return;
        }
        if let Some((kind, start)) = self.open.take()
            && start < now
        {
            self.push(Span {
                kind,
                start,
                end: now,
            });
        }
        self.open = kind.map(|kind| (kind, now));
    }

    fn push(&mut self, span: Span) {
        self.spans.push(span);
        if self.spans.len() <= MAX_SPANS {
            return;
        }
        let gap = |at: &usize| self.spans[*at].start.saturating_sub(self.spans[at - 1].end);
        if let Some(at) = (1..self.spans.len()).min_by_key(gap) {
            self.spans[at - 1].end = self.spans.remove(at).end;
        }
    }

    /// Removes and returns the spans so far. The current activity is cut at `now`, and continues.
    pub(crate) fn take(&mut self, now: Duration) -> Vec<Span> {
        let current = self.current();
        self.set(None, now);
        self.set(current, now);
        std::mem::take(&mut self.spans)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bounds(spans: &[Span]) -> Vec<[u64; 2]> {
        let bounds = |span: &Span| [span.start.as_secs(), span.end.as_secs()];
        spans.iter().map(bounds).collect()
    }

    #[test]
    fn an_activity_that_spans_two_steps_is_cut_between_them() {
        let mut lane = Lane::default();
        lane.set(Some(SpanKind::Sample), Duration::from_secs(1));
        assert_eq!(bounds(&lane.take(Duration::from_secs(3))), [[1, 3]]);
        lane.set(None, Duration::from_secs(4));
        assert_eq!(bounds(&lane.take(Duration::from_secs(9))), [[3, 4]]);
    }

    #[test]
    fn a_full_lane_closes_its_short_gaps_and_keeps_the_long_one() {
        let mut lane = Lane::default();
        for start in (0..200).chain(1000..1200).map(|at| 2 * at) {
            lane.set(Some(SpanKind::Score), Duration::from_secs(start));
            lane.set(None, Duration::from_secs(start + 1));
        }
        let spans = bounds(&lane.take(Duration::from_secs(3000)));
        assert_eq!(spans.len(), MAX_SPANS);
        assert_eq!(spans[0], [0, 399]);
        assert_eq!(spans[MAX_SPANS - 1][1], 2399);
    }
}
