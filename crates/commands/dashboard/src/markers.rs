//! The steps that the charts mark with a line.

use serde::Serialize;
use tina_proto::v1::RunChange;
use tina_run::fork::ForkPoint;

use crate::{
    stages::StageSpan,
    workers::{Movement, WorkerChange},
};

/// Something that has happened after a step.
#[derive(Debug, Serialize)]
pub(crate) struct Marker {
    step: u64,
    label: String,
    /// Whether later steps were trained differently, so that no mean may reach across the marker.
    splits_curves: bool,
}

/// The most important kinds come first, because a label is left out where it would cover an earlier one.
pub(crate) fn markers(
    stages: &[StageSpan],
    forks: &[ForkPoint],
    changes: &[RunChange],
    workers: &[WorkerChange],
) -> Vec<Marker> {
    let split = |step, label: &str| Marker {
        step,
        label: label.to_owned(),
        splits_curves: true,
    };
    let mut markers = Vec::new();
    for [before, after] in stages.array_windows() {
        let label = format!("{} → {}", before.name, after.name);
        markers.push(split(before.last_step, &label));
    }
    markers.extend(forks.iter().map(|fork| split(fork.step, "fork")));
    markers.extend(changes.iter().map(|change| split(change.step, "change")));

    for change in workers {
        let sign = if change.verb == Movement::Joined {
            '+'
        } else {
            '−'
        };
        markers.push(Marker {
            step: change.step,
            label: format!("{sign}worker"),
            splits_curves: false,
        });
    }
    markers
}
