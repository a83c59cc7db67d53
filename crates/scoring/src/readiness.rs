//! Checks that a config's rewards can be computed on this machine, before a model is loaded.

use std::path::Path;

use tina_config::{MissingProgramOrKey, RunConfig};
use tina_reply::turn::mentions_reply;
use tina_reward::RewardKind;

use crate::{
    SandboxCheckError,
    advantage::{AdvantageError, AdvantageFunction},
    code::check_sandboxes,
};

/// What the rewards lack. Each message names the config key and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum NotReady {
    #[error(transparent)]
    ProgramOrKey(#[from] MissingProgramOrKey),
    #[error(transparent)]
    Sandbox(#[from] SandboxCheckError),
    #[error(transparent)]
    Advantage(#[from] AdvantageError),
}

/// Checks the programs, API keys and sandboxes of the config in `file`, and returns notes for the user.
pub async fn check_rewards(config: &RunConfig, file: &Path) -> Result<Vec<String>, NotReady> {
    config.check_programs_and_keys(file)?;
    AdvantageFunction::load(config, None).await?;

    let mut notes = check_sandboxes(config).await?;
    notes.extend(python_reward_notes(config));
    Ok(notes)
}

/// Warns of files from early versions of verl. Without the prompt, they give every completion their
/// lowest score, and raise nothing.
fn python_reward_notes(config: &RunConfig) -> Vec<String> {
    let mut notes = Vec::new();
    for (at, reward) in config.reward.iter().enumerate() {
        let RewardKind::Python(python) = &reward.kind else {
            continue;
        };
        let code = std::fs::read_to_string(&python.path).unwrap_or_default();
        if !python.with_prompt && code.contains("solution_str") && mentions_reply(&code) {
            notes.push(format!(
                "reward.{at}: {} looks for the start of the model's turn, but solution_str is only the \
                 completion. If the file expects the prompt before it, set with_prompt = true",
                python.path
            ));
        }
    }
    notes
}
