//! Numbers what a run announces, so that a client of the status can tell what it hasn't seen.

use std::collections::VecDeque;

use tina_proto::v1::StatusEvent;

const MAX_EVENTS: usize = 200;
/// A warning may end with a log, and every status has a copy of every event.
const MAX_CHARACTERS: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct EventLog(VecDeque<StatusEvent>);

impl EventLog {
    /// Gives `event` the next number.
    pub(super) fn add(&mut self, mut event: StatusEvent) {
        event.number = self.0.back().map_or(1, |last| last.number + 1);
        if let Some((end, _)) = event.text.char_indices().nth(MAX_CHARACTERS) {
            event.text.replace_range(end.., "...");
        }

        if self.0.len() == MAX_EVENTS {
            self.0.pop_front();
        }
        self.0.push_back(event);
    }

    pub(super) fn to_vec(&self) -> Vec<StatusEvent> {
        self.0.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_bounded_and_its_numbers_go_on() {
        let mut log = EventLog::default();
        for _ in 0..250 {
            log.add(StatusEvent {
                text: "é".repeat(5000),
                ..StatusEvent::default()
            });
        }
        let events = log.to_vec();
        assert!(events.iter().map(|event| event.number).eq(51..=250));
        assert_eq!(events[0].text, "é".repeat(1000) + "...");
    }
}
