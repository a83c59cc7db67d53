//! What the live view knows about a run, and what the user has chosen to see.

use std::time::{Duration, Instant};

use tina_metrics::wire;
use tina_proto::v1::{CurvePoint, RunStatus, StatusEvent};
use tina_results::curve::Curve;

use crate::commands::status::events::EventLines;

const MAX_EVENTS: usize = 200;
/// Without a report for this long, the view says so. Reports are due twice a second.
const MAX_SILENCE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Panel {
    Curves,
    Workers,
    Messages,
    Completions,
}

impl Panel {
    /// The panels from top to bottom, which is also the order of their keys.
    pub(super) const ALL: [Self; 4] = [
        Self::Curves,
        Self::Workers,
        Self::Messages,
        Self::Completions,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Navigation {
    /// Gives a panel the whole screen, or takes that back.
    Enlarge(Panel),
    Back,
    /// Holds the screen still, or lets it go on.
    Freeze,
    /// Moves an enlarged panel down by this many lines.
    Scroll(i16),
}

/// Continues the curve where a status has only the recent steps, as one from a run's folder does.
#[derive(Default)]
struct CurveHistory {
    /// The last curve that a coordinator has sent.
    received: Vec<CurvePoint>,
    later_steps: Curve,
    last_step: u64,
}

impl CurveHistory {
    fn update(&mut self, status: &RunStatus) -> Vec<CurvePoint> {
        if let Some(last) = status.curve.last() {
            *self = Self {
                received: status.curve.clone(),
                later_steps: Curve::default(),
                last_step: last.step,
            };
        }
        if status.step < self.last_step {
            self.received.retain(|point| point.step <= status.step);
            self.later_steps.roll_back(status.step);
            self.last_step = status.step;
        }

        for record in wire::recent_steps(status) {
            if record.step > self.last_step {
                self.later_steps.add(&record);
                self.last_step = record.step;
            }
        }
        [self.received.clone(), self.later_steps.points_with(&[])].concat()
    }
}

pub(super) struct ViewState {
    /// The newest status, with all events so far.
    newest: Option<RunStatus>,
    frozen: Option<RunStatus>,
    /// When the newest status arrived, or the view began to wait for the first.
    received: Instant,
    seen: EventLines,
    history: CurveHistory,
    pub(super) enlarged: Option<Panel>,
    /// The number of lines above the top of the enlarged panel.
    pub(super) scroll: u16,
}

impl ViewState {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            newest: None,
            frozen: None,
            received: now,
            seen: EventLines::default(),
            history: CurveHistory::default(),
            enlarged: None,
            scroll: 0,
        }
    }

    pub(super) fn update(&mut self, mut status: RunStatus, now: Instant) {
        let previous = self.newest.take().unwrap_or_default();
        status.events = self.merge_events(previous.events, status.events);

        status.curve = self.history.update(&status);
        if status.completions.is_empty() {
            status.completions = previous.completions;
        }

        self.newest = Some(status);
        self.received = now;
    }

    fn merge_events(
        &mut self,
        mut all: Vec<StatusEvent>,
        mut arrived: Vec<StatusEvent>,
    ) -> Vec<StatusEvent> {
        self.seen.remove_seen(&mut arrived);
        all.extend(self.seen.with_gaps(&arrived));
        all.drain(..all.len().saturating_sub(MAX_EVENTS));
        all
    }

    pub(super) fn navigate(&mut self, navigation: Navigation) {
        match navigation {
            Navigation::Enlarge(panel) if self.enlarged != Some(panel) => {
                self.enlarged = Some(panel);
                self.scroll = 0;
            }
            Navigation::Enlarge(_) | Navigation::Back => self.enlarged = None,
            Navigation::Freeze if self.is_frozen() => self.frozen = None,
            Navigation::Freeze => self.frozen.clone_from(&self.newest),
            Navigation::Scroll(lines) => self.scroll = self.scroll.saturating_add_signed(lines),
        }
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    pub(super) fn shown_status(&self) -> Option<&RunStatus> {
        self.frozen.as_ref().or(self.newest.as_ref())
    }

    pub(super) fn into_newest_status(self) -> Option<RunStatus> {
        self.newest
    }

    /// Returns the time since the last report, if the next one is overdue.
    pub(super) fn silence(&self, now: Instant) -> Option<Duration> {
        // A run that has ended sends nothing while it is saved, which may include a long upload.
        if self
            .newest
            .as_ref()
            .is_some_and(|status| status.end.is_some())
        {
            return None;
        }
        let silence = now.saturating_duration_since(self.received);
        (silence >= MAX_SILENCE).then_some(silence)
    }

    /// A run that has already ended, or a wrong address, shouldn't make the screen flash.
    pub(super) fn has_something_to_show(&self, now: Instant) -> bool {
        self.newest.is_some() || self.silence(now).is_some()
    }
}
