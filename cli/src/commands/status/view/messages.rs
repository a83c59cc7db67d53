//! The live view's notes and events.

use ratatui_core::text::Line;
use tina_proto::v1::{RunStatus, StatusEvent};
use tina_results::words;

use super::style::{FAINT, NOTICE, PLAIN, STRONG, TROUBLE, span};

pub(super) fn title(status: &RunStatus) -> Line<'static> {
    let mut title = Line::from(span("events and notes", STRONG));
    // A warning must not go unnoticed because later events have pushed it out of sight.
    let warnings = status.events.iter().filter(|event| event.is_warning);
    let counts = [
        (
            warnings.count().max(status.warnings.len()),
            "warning",
            TROUBLE,
        ),
        (status.notes.len(), "note", NOTICE),
    ];
    for (count, noun, style) in counts {
        if count > 0 {
            title.push_span(span(
                &format!("  {}", words::count(count as u64, noun)),
                style,
            ));
        }
    }
    title
}

pub(super) fn count(status: &RunStatus) -> usize {
    status.notes.len() + status.events.len() + earlier_warnings(status).len()
}

/// Returns at most `height` lines. Notes leave half of them to the newest events.
pub(super) fn newest(status: &RunStatus, height: usize) -> Vec<Line<'static>> {
    let events = Vec::from_iter(events(status).take(height));
    let for_events = events.len().min(height.div_ceil(2));
    let notes = notes(status).take(height - for_events);
    notes.chain(events).take(height).collect()
}

pub(super) fn details(status: &RunStatus) -> Vec<Line<'static>> {
    let mut lines = Vec::from_iter(notes(status));
    if !status.message.is_empty() {
        lines.push(span(&status.message, NOTICE).into());
    }
    if !status.bottleneck.is_empty() {
        lines.push(span(&format!("bottleneck: {}", status.bottleneck), PLAIN).into());
    }
    lines.extend(events(status));
    lines
}

fn notes(status: &RunStatus) -> impl Iterator<Item = Line<'static>> {
    let notes = status.notes.iter();
    notes.map(|note| Line::from(vec![span("note: ", NOTICE), span(note, PLAIN)]))
}

/// The newest event comes first.
fn events(status: &RunStatus) -> impl Iterator<Item = Line<'static>> {
    let earlier = earlier_warnings(status).iter().rev();
    let earlier =
        earlier.map(|text| Line::from(vec![span("warning ", TROUBLE), span(text, PLAIN)]));
    status.events.iter().rev().map(event).chain(earlier)
}

/// Returns the warnings that have no event, because they precede a resume.
fn earlier_warnings(status: &RunStatus) -> &[String] {
    let with_event = status.events.iter().filter(|event| event.is_warning);
    &status.warnings[..status.warnings.len().saturating_sub(with_event.count())]
}

fn event(event: &StatusEvent) -> Line<'static> {
    let time = words::clock(event.elapsed_seconds);
    let mut line = Line::from(span(&format!("{time} step {}  ", event.step), FAINT));
    if event.is_warning {
        line.push_span(span("warning: ", TROUBLE));
    }
    line.push_span(span(&event.text, PLAIN));
    line
}
