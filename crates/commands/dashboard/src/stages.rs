//! Divides a run's steps into SFT and RL.

use serde::Serialize;
use tina_config::{RunConfig, TrainingStage};
use tina_run::settings_history::SettingsHistory;

use crate::open_run::OpenRun;

/// Consecutive steps that were trained in the same way.
#[derive(Debug, Serialize)]
pub(crate) struct StageSpan {
    pub(crate) name: &'static str,
    pub(crate) first_step: u64,
    pub(crate) last_step: u64,
    /// Whether the steps trained on existing targets, and sampled nothing.
    is_offline: bool,
}

/// Returns the stages of the steps up to `done`. A fork's inherited steps have those of its parent.
/// There are none if the run doesn't say how it was trained, as one of the Tinker API doesn't.
pub(crate) fn stages(run: &OpenRun, done: u64) -> Vec<StageSpan> {
    // A damaged history mustn't hide the curves, and the present config is right for most runs.
    let history = SettingsHistory::read(&run.reader, &run.folder).unwrap_or_default();
    let mut spans: Vec<StageSpan> = Vec::new();
    for step in 1..=done {
        let config = history.config_of(step).or(run.config.as_ref());
        let Some((config, name)) = config.and_then(|config| Some((config, name(config, step)?)))
        else {
            continue;
        };
        let is_offline = config.stage_schedule().is_offline(step);
        match spans.last_mut() {
            Some(span) if span.name == name && span.is_offline == is_offline => {
                span.last_step = step;
            }
            _ => spans.push(StageSpan {
                name,
                first_step: step,
                last_step: step,
                is_offline,
            }),
        }
    }
    spans
}

fn name(config: &RunConfig, step: u64) -> Option<&'static str> {
    match config.stage(step) {
        TrainingStage::Sft => Some("SFT"),
        TrainingStage::RejectionSampling => Some("rejection sampling"),
        TrainingStage::Rl if config.is_pure_distillation() => Some("distillation"),
        TrainingStage::Rl if config.reward.is_empty() && !config.has_environment() => None,
        TrainingStage::Rl => Some("RL"),
    }
}
