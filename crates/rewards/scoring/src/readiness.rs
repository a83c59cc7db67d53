//! Checks that a config's rewards can be computed on this machine, before a model is loaded.

use std::path::Path;

use tina_config::{MissingProgramOrKey, RunConfig};

use crate::{
    ProgramSnapshot, SandboxCheckError,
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

/// Checks the programs, API keys and sandboxes of the config in `file`.
pub async fn check_rewards(config: &RunConfig, file: &Path) -> Result<(), NotReady> {
    config.check_programs_and_keys(file)?;
    AdvantageFunction::load(config, &ProgramSnapshot::default(), None).await?;

    Ok(check_sandboxes(config).await?)
}
