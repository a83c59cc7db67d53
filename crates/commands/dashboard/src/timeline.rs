//! Arranges the spans of a step's timeline in lanes, for the dashboard and as a trace for Perfetto.

use std::{collections::BTreeMap, path::Path};

use serde::Serialize;
use serde_json::{Value, json};
use tina_proto::v1::{SpanKind, Timeline, TimelineSpan};
use tina_run::{folder::JOURNAL_FILE, journal::JournalReader};

use crate::DashboardError;

/// The variants are in the order in which the lanes are shown.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LaneId {
    Transfer,
    Worker(String),
    Scoring,
    Learner,
    Evaluation,
}

impl LaneId {
    fn from_span(span: &TimelineSpan) -> Self {
        match span.kind() {
            SpanKind::Publish | SpanKind::Sync => Self::Transfer,
            SpanKind::Score => Self::Scoring,
            SpanKind::Train => Self::Learner,
            SpanKind::Evaluate => Self::Evaluation,
            SpanKind::Sample | SpanKind::Duplicate | SpanKind::Load | SpanKind::Unspecified => {
                Self::Worker(span.worker_id.clone())
            }
        }
    }

    fn name(&self) -> String {
        match self {
            Self::Transfer => "adapter transfer".to_owned(),
            Self::Worker(id) if id.starts_with("worker") => id.clone(),
            Self::Worker(id) => format!("worker {id}"),
            Self::Scoring => "scoring".to_owned(),
            Self::Learner => "learner".to_owned(),
            Self::Evaluation => "evaluation".to_owned(),
        }
    }
}

/// Returns a span's kind in lower case, such as `sample`.
fn kind_name(span: &TimelineSpan) -> String {
    let name = span.kind().as_str_name();
    name.trim_start_matches("SPAN_KIND_").to_lowercase()
}

#[derive(Serialize)]
pub(crate) struct StepLanes {
    seconds: f64,
    lanes: Vec<Lane>,
}

#[derive(Serialize)]
struct Lane {
    name: String,
    spans: Vec<Span>,
}

#[derive(Serialize)]
struct Span {
    kind: String,
    start: f64,
    end: f64,
}

/// Returns the lanes of a step, or `None` if the step has no timeline.
pub(crate) fn lanes(
    reader: &JournalReader,
    step: u64,
) -> Result<Option<StepLanes>, DashboardError> {
    let Some((_, timeline)) = reader.timelines(step..=step)?.pop() else {
        return Ok(None);
    };
    let always = [LaneId::Transfer, LaneId::Scoring, LaneId::Learner];
    let mut lanes: BTreeMap<LaneId, Vec<Span>> = always.map(|id| (id, Vec::new())).into();
    for span in &timeline.spans {
        lanes
            .entry(LaneId::from_span(span))
            .or_default()
            .push(Span {
                kind: kind_name(span),
                start: span.start,
                end: span.end,
            });
    }
    let lane = |(id, spans): (LaneId, _)| Lane {
        name: id.name(),
        spans,
    };
    Ok(Some(StepLanes {
        seconds: timeline.duration_seconds,
        lanes: lanes.into_iter().map(lane).collect(),
    }))
}

/// Returns the timelines of the run in `folder` in the Trace Event Format, which Perfetto reads.
pub fn trace(folder: &Path) -> Result<String, DashboardError> {
    let reader = JournalReader::open(&folder.join(JOURNAL_FILE))?;
    let reader = reader.ok_or_else(|| DashboardError::NoRun(folder.to_owned()))?;
    let timelines = reader.timelines(0..=u64::MAX)?;
    if timelines.is_empty() {
        return Err(DashboardError::NoTimeline(folder.to_owned()));
    }
    Ok(json!({ "traceEvents": trace_events(&timelines) }).to_string())
}

fn trace_events(timelines: &[(u64, Timeline)]) -> Vec<Value> {
    let mut tracks = BTreeMap::<String, usize>::new();
    let mut events = Vec::new();
    for (step, timeline) in timelines {
        // Both ends are rounded, so that spans which touch don't overlap.
        let micros = |seconds: f64| ((timeline.start_seconds + seconds) * 1e6).round() as u64;
        let mut add = |track: String, name: String, start: f64, end: f64| {
            let next = tracks.len() + 1;
            let tid = *tracks.entry(track).or_insert(next);
            let duration = micros(end).saturating_sub(micros(start));
            events.push(json!({
                "ph": "X", "pid": 1, "tid": tid, "name": name,
                "ts": micros(start), "dur": duration, "args": { "step": step },
            }));
        };
        let name = format!("step {step}");
        add("steps".to_owned(), name, 0.0, timeline.duration_seconds);
        for span in &timeline.spans {
            let mut track = LaneId::from_span(span).name();
            // Spans of one track must not overlap, but a worker may load while it samples.
            if span.kind() == SpanKind::Load {
                track += ": adapter";
            }
            add(track, kind_name(span), span.start, span.end);
        }
    }
    for (name, tid) in tracks {
        events.push(json!({
            "ph": "M", "pid": 1, "tid": tid, "name": "thread_name", "args": { "name": name },
        }));
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_has_the_runs_times_and_a_track_for_each_lane() {
        let span = |kind: SpanKind, start, end| TimelineSpan {
            kind: kind.into(),
            worker_id: "w".to_owned(),
            start,
            end,
        };
        let timeline = Timeline {
            start_seconds: 10.0,
            duration_seconds: 3.0,
            spans: vec![
                span(SpanKind::Sample, 0.5, 2.0),
                span(SpanKind::Load, 1.0, 2.5),
            ],
        };
        let events = trace_events(&[(7, timeline)]);
        let track_of = |name: &str| {
            let tid = &events.iter().find(|one| one["name"] == name).unwrap()["tid"];
            let is_its_name = |one: &&Value| one["ph"] == "M" && one["tid"] == *tid;
            events.iter().find(is_its_name).unwrap()["args"]["name"].clone()
        };
        assert_eq!(track_of("step 7"), "steps");
        assert_eq!(track_of("sample"), "worker w");
        assert_eq!(track_of("load"), "worker w: adapter");
        assert_eq!(events[1]["ts"], 10_500_000);
        assert_eq!(events[1]["dur"], 1_500_000);
    }
}
