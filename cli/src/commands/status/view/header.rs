//! The live view's first lines: progress, time, cost, the last step, and what the run waits for.

use std::{path::Path, time::Duration};

use ratatui_core::text::Line;
use tina_metrics::wire;
use tina_proto::v1::RunStatus;
use tina_results::words;

use super::style::{GOOD, NOTICE, PLAIN, STRONG, TROUBLE, bar, cut_end, span};
use crate::{
    commands::status::text,
    terminal::{records, step_line},
};

/// Narrower bars say too little, and are left out.
const MIN_BAR_WIDTH: usize = 8;

pub(super) fn lines(status: &RunStatus, width: usize) -> Vec<Line<'static>> {
    vec![
        progress(status, width),
        activity(status),
        message_or_last_step(status, width),
    ]
}

pub(super) fn silence(duration: Duration) -> Line<'static> {
    let time = words::clock(duration.as_secs_f64());
    span(
        &format!("no report from the coordinator for {time}"),
        TROUBLE,
    )
    .into()
}

fn progress(status: &RunStatus, width: usize) -> Line<'static> {
    let name = Path::new(&status.run_dir).file_name().unwrap_or_default();
    let mut line = cut_end(&span(&name.to_string_lossy(), STRONG).into(), width / 3);
    let step = format!("  step {}/{}  ", status.step, status.steps);
    line.push_span(span(&step, PLAIN));

    let figures = format!(
        "{} elapsed{}{}",
        words::clock(status.elapsed_seconds),
        records::time_left(", ", status.remaining_seconds),
        words::cost(", ", status.cost_usd),
    );
    let room = width.saturating_sub(line.width() + figures.len() + 2);
    if room >= MIN_BAR_WIDTH {
        let done = status.step as f64 / status.steps.max(1) as f64;
        line.push_span(span(&format!("{}  ", bar(done, room)), GOOD));
    }
    line.push_span(span(&figures, PLAIN));
    line
}

fn activity(status: &RunStatus) -> Line<'static> {
    let mut line = Line::from(span(&text::state(status), STRONG));
    let rates = status.workers.iter().map(|worker| worker.tokens_per_second);
    let rate: f64 = rates.sum();
    if rate > 0.0 {
        line.push_span(span(&format!("  {rate:.0} tok/s"), PLAIN));
    }

    if let Some(learner) = &status.learner {
        let device = learner.device.as_ref().map_or("", |info| &info.device);
        let mut text = format!("  learner on {device}: {}", learner.phase);
        if learner.total > 0 {
            text += &format!(" {}/{}", learner.done, learner.total);
        }
        line.push_span(span(&text, PLAIN));
    }
    line
}

/// The two share a line, so that the panels don't move when a message comes and goes.
fn message_or_last_step(status: &RunStatus, width: usize) -> Line<'static> {
    if !status.message.is_empty() {
        return span(&status.message, NOTICE).into();
    }
    match wire::recent_steps(status).next_back() {
        Some(last) => span(&step_line::format_within(&last, status.steps, width), PLAIN).into(),
        None => Line::default(),
    }
}
