//! Explanatory notes that the dashboard shows in addition to those from [`tina_run_state::notes`]:
//! how the run ended, and where its training curves have turning points.

use tina_config::RunConfig;
use tina_proto::v1::StepRecord;
use tina_run_state::notes::reward_mean;

use crate::{
    api::RunLifecycle,
    turning_point::{self, Extremum},
};

/// Describes how an unfinished run ended: after which step, and with which error or last log line.
pub(crate) fn early_end(
    state: RunLifecycle,
    step: u64,
    planned: Option<u64>,
    last_log_line: Option<String>,
) -> Option<String> {
    let how = match state {
        RunLifecycle::Killed => "The run was killed, or its machine went down",
        RunLifecycle::Stopped => "The run ended before its last step",
        RunLifecycle::Failed => {
            return Some(format!(
                "The run failed after step {step}: {}",
                last_log_line?
            ));
        }
        RunLifecycle::Running | RunLifecycle::Finished => return None,
    };
    let of = planned.map_or_else(String::new, |planned| format!(" of {planned}"));
    let words = last_log_line.map_or_else(String::new, |words| format!(" Last log line: {words}"));
    Some(format!(
        "{how}. Step {step}{of} is saved; the same command with --resume continues from there.{words}"
    ))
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
    let length = curve(&|step| step.completion_tokens_mean);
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
