//! Turns the events of a watched run into lines, each once, also across lost connections.

use tina_proto::v1::StatusEvent;
use tina_results::words;

use super::text::shorten;

const MAX_CHARACTERS: usize = 400;

#[derive(Default)]
pub(super) struct EventLines {
    last: Option<StatusEvent>,
}

impl EventLines {
    /// A new stream repeats the events that its coordinator still has, and a resumed run counts from 1
    /// again. So the last event is recognised as a whole, and not by its number.
    pub(super) fn remove_seen(&self, events: &mut Vec<StatusEvent>) {
        let is_last = |event: &StatusEvent| Some(event) == self.last.as_ref();
        if let Some(at) = events.iter().position(is_last) {
            events.drain(..=at);
        }
    }

    /// Returns the events, with one more for each gap in their numbers. They count as seen from now on.
    pub(super) fn with_gaps(&mut self, events: &[StatusEvent]) -> Vec<StatusEvent> {
        let mut all = Vec::new();
        for event in events {
            let previous = self.last.as_ref().map_or(0, |last| last.number);
            let missed = event.number.saturating_sub(previous + 1);
            if missed > 0 {
                let missed = words::count(missed, "event");
                all.push(StatusEvent {
                    text: format!("missed {missed}; the run's log has all"),
                    is_warning: false,
                    ..*event
                });
            }

            all.push(event.clone());
            self.last = Some(event.clone());
        }
        all
    }

    /// The events count as seen from now on.
    pub(super) fn lines(&mut self, events: &[StatusEvent]) -> Vec<String> {
        self.with_gaps(events).iter().map(line).collect()
    }
}

fn line(event: &StatusEvent) -> String {
    let label = if event.is_warning { "warning: " } else { "" };
    format!("{label}{}", shorten(&event.text, MAX_CHARACTERS))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(shown: &mut EventLines, events: &[(u64, &str)]) -> Vec<String> {
        let events = events.iter().map(|&(number, text)| StatusEvent {
            number,
            text: text.to_owned(),
            ..StatusEvent::default()
        });
        let mut events = Vec::from_iter(events);
        shown.remove_seen(&mut events);
        shown.lines(&events)
    }

    #[test]
    fn each_event_is_shown_once_across_reconnects_and_resumes() {
        let shown = &mut EventLines::default();
        assert_eq!(lines(shown, &[(1, "a"), (2, "b")]), ["a", "b"]);
        assert_eq!(lines(shown, &[]), [""; 0]);
        assert_eq!(lines(shown, &[(1, "a"), (2, "b"), (3, "c")]), ["c"]);
        assert_eq!(lines(shown, &[(1, "resumed")]), ["resumed"]);
    }

    #[test]
    fn a_gap_is_reported_and_escape_sequences_are_disarmed() {
        let shown = &mut EventLines::default();
        lines(shown, &[(1, "a")]);
        assert_eq!(
            lines(shown, &[(4, "\x1b[2Jd")]),
            ["missed 2 events; the run's log has all", " [2Jd"]
        );
    }
}
