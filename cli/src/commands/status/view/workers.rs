//! The live view's table of rollout workers, with their load and memory.

use ratatui_core::{style::Style, text::Line};
use tina_proto::v1::{Phase, RunStatus, WorkerState, WorkerStatus};
use tina_results::{advice::notes::percent, words};

use super::style::{FAINT, PLAIN, STRONG, TROUBLE, bar, span};
use crate::{commands::status::text::urgency, terminal::records};

const COLUMNS: [&str; 8] = [
    "WORKER", "DEVICE", "STATE", "SLOTS", "TOK/S", "BUSY", "KV CACHE", "RAM",
];
/// Names are cut to make room for the figures, but no further than this.
const MIN_NAME_CHARACTERS: usize = 8;

pub(super) fn title(status: &RunStatus) -> Line<'static> {
    let mut counts = format!(" {} connected", connected(status).len());
    for state in [WorkerState::Lost, WorkerState::Left] {
        let workers = status.workers.iter();
        let count = workers
            .filter(|worker| worker.state_code() == state)
            .count();
        if count > 0 {
            counts += &format!(", {count} {}", state.name());
        }
    }
    // Only a coordinator knows its workers, and only it reports a phase.
    if status.phase() == Phase::Unspecified {
        counts = " unknown".to_owned();
    }
    Line::from(vec![span("workers", STRONG), span(&counts, PLAIN)])
}

/// Returns the number of lines of the whole table.
pub(super) fn table_height(status: &RunStatus) -> usize {
    1 + connected(status).len()
}

/// Returns the table of the connected workers. Those in trouble come first.
pub(super) fn table(status: &RunStatus, width: usize) -> Vec<Line<'static>> {
    let workers = connected(status);
    let mut rows = vec![COLUMNS.map(str::to_owned)];
    rows.extend(workers.iter().copied().map(row));

    let widest = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let figures: usize = (1..COLUMNS.len()).filter_map(widest).sum();
    let gaps = records::GAP.len() * (COLUMNS.len() - 1);
    let for_name = width.saturating_sub(figures + gaps);
    for [name, ..] in &mut rows {
        *name = end_of_name(name, for_name.max(MIN_NAME_CHARACTERS));
    }

    let styles = [FAINT].into_iter().chain(workers.into_iter().map(style));
    let lines = words::columns(&rows).into_iter().zip(styles);
    lines
        .map(|(text, style)| span(&text, style).into())
        .collect()
}

/// Returns the table, followed by the reasons for the workers' states, and by the departed workers.
pub(super) fn details(status: &RunStatus, width: usize) -> Vec<Line<'static>> {
    let mut lines = table(status, width);
    lines.push(Line::default());
    for worker in &status.workers {
        if has_departed(worker) || worker.state != worker.state_code().name() {
            let text = format!(
                "{} ({}): {}",
                worker.worker_id, worker.address, worker.state
            );
            lines.push(span(&text, style(worker)).into());
        }
    }
    lines
}

fn has_departed(worker: &WorkerStatus) -> bool {
    matches!(worker.state_code(), WorkerState::Left | WorkerState::Lost)
}

fn connected(status: &RunStatus) -> Vec<&WorkerStatus> {
    let mut workers = Vec::from_iter(status.workers.iter().filter(|one| !has_departed(one)));
    workers.sort_by_key(|worker| urgency(worker));
    workers
}

fn style(worker: &WorkerStatus) -> Style {
    match worker.state_code() {
        WorkerState::Refused | WorkerState::Failing | WorkerState::Unresponsive => TROUBLE,
        WorkerState::Standby | WorkerState::Left | WorkerState::Lost => FAINT,
        _ => PLAIN,
    }
}

/// The cells that change often are padded, so that the columns stay in place.
fn row(worker: &WorkerStatus) -> [String; COLUMNS.len()] {
    let device = worker.device.as_ref().map_or("", |info| &info.device);
    let load = f64::from(worker.slots_used) / f64::from(worker.slots.max(1));
    let digits = worker.slots.to_string().len();
    let seconds = worker.busy_seconds + worker.idle_seconds;
    let busy = if seconds > 0.0 {
        percent(worker.busy_seconds / seconds)
    } else {
        "-".to_owned()
    };
    let kv_cache = match worker.kv_limit_bytes {
        0 => bytes(worker.kv_bytes),
        limit => percent(worker.kv_bytes as f64 / limit as f64),
    };

    [
        worker.worker_id.clone(),
        device.to_owned(),
        format!("{:7}", worker.state_code().name()),
        format!(
            "{} {:>digits$}/{}",
            bar(load, 5),
            worker.slots_used,
            worker.slots
        ),
        format!("{:.0}", worker.tokens_per_busy_second),
        format!("{busy:5}"),
        kv_cache,
        bytes(worker.peak_rss_bytes),
    ]
}

/// The names of a cluster's workers usually differ at their ends.
fn end_of_name(name: &str, max_characters: usize) -> String {
    let length = name.chars().count();
    if length <= max_characters {
        return name.to_owned();
    }
    let end: String = name.chars().skip(length + 1 - max_characters).collect();
    format!("…{end}")
}

fn bytes(bytes: u64) -> String {
    match bytes {
        0 => "-".to_owned(),
        1..0x4000_0000 => format!("{} MiB", bytes.div_ceil(1 << 20)),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    }
}
