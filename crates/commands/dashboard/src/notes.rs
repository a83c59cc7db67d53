//! Explanatory notes that the dashboard shows in addition to those from [`tina_results::advice::notes`]:
//! how the run ended, its warnings, and where its training curves have turning points.

use std::{fs, path::Path};

use tina_config::RunConfig;
use tina_metrics::{Metric, StepRecord};
use tina_results::advice::notes::reward_mean;
use tina_run::{
    EndReason, RunLifecycle, StopCause,
    messages::{WARNINGS_FILE, warnings_within},
};

use crate::turning_point::{self, Extremum};

/// Every poll has the warnings, and a failing worker can cause thousands.
const MAX_WARNING_BYTES: u64 = 256 << 10;

/// Returns a note for each warning, oldest first.
pub(crate) fn warnings(run_dir: &Path) -> Vec<String> {
    let mut notes = Vec::new();
    let file = fs::metadata(run_dir.join(WARNINGS_FILE));
    if file.is_ok_and(|file| file.len() > MAX_WARNING_BYTES) {
        notes.push(format!(
            "There are too many warnings to show. The earlier ones are in the run's {WARNINGS_FILE}."
        ));
    }
    let warnings = warnings_within(run_dir, MAX_WARNING_BYTES);
    notes.extend(warnings.iter().map(|warning| format!("Warning {warning}")));
    notes
}

/// Describes why and after which step a run ended, unless it has done all its steps.
pub(crate) fn early_end(
    reason: &EndReason,
    step: u64,
    planned: Option<u64>,
    last_log_line: Option<String>,
) -> Option<String> {
    if *reason == EndReason::Finished {
        return None;
    }
    match reason.state() {
        RunLifecycle::Failed => return Some(format!("The run failed after step {step}: {reason}")),
        RunLifecycle::Running | RunLifecycle::Finished => return Some(reason.sentence()),
        RunLifecycle::Stopped | RunLifecycle::Killed => {}
    }

    let of = planned.map_or_else(String::new, |planned| format!(" of {planned}"));
    let mut note = format!(
        "{} Step {step}{of} is saved; --resume continues from there{}.",
        reason.sentence(),
        reason.resume_condition()
    );
    // Without a recorded reason, the log may have a hint.
    if let (EndReason::Killed | EndReason::Stopped(StopCause::Unknown), Some(line)) =
        (reason, last_log_line)
    {
        note += &format!(" Last log line: {line}");
    }
    Some(note)
}

/// Describes the Tina paper's phase transition, if [`turning_point`] finds a peak in the format
/// reward or a trough in the completion length.
pub(crate) fn transition(steps: &[StepRecord], config: Option<&RunConfig>) -> Option<String> {
    let curve = |of: &dyn Fn(&StepRecord) -> f64| -> Vec<(u64, f64)> {
        steps.iter().map(|step| (step.step, of(step))).collect()
    };
    let format = config.and_then(|config| {
        let kinds = ["format", "tag_count"];
        let mut rewards = config.reward.iter();
        rewards.find(|reward| kinds.contains(&reward.kind.as_str()))
    });
    let peak = format.and_then(|format| {
        let of_step = |step: &StepRecord| reward_mean(step, &format.name).unwrap_or(f64::NAN);
        turning_point::find(&curve(&of_step), Extremum::Peak)
    });
    let length = curve(&|step| step.get(Metric::CompletionTokensMean).unwrap_or(f64::NAN));
    let trough = turning_point::find(&length, Extremum::Trough);
    Some(match (peak, trough) {
        (Some(peak), Some(trough)) => format!(
            "The phase transition that the Tina paper describes: the format reward peaked at step {peak}, \
             completions were shortest at step {trough}."
        ),
        (Some(peak), None) => format!("The format reward peaked at step {peak}."),
        (None, Some(trough)) => format!("Completions were shortest at step {trough}."),
        (None, None) => return None,
    })
}
