//! The one way to open a stored run. A [`Run`] gives the run's identity, its base model, its prompt
//! format, its adapters and its held-out examples. Each is checked against what the run recorded, so
//! that a command never mixes a run with files that have changed since. All functions block.
//!
//! - `reference` finds the run and the adapter that `RUN@ADAPTER` names.
//! - `config` loads a run's config, wherever its folder is now.
//! - `origin` is what a run records when it starts, with the commits of `hub_commits`.
//! - `base_model` verifies the weights and the tokenizer, `adapters` finds and verifies adapters,
//!   and `held_out` returns the held-out examples.
//! - `context` gives the base model the context that an adapter was trained with.
//! - `adapter_template` finds the chat template of an adapter from elsewhere.
//! - [`overlap`] finds evaluated prompts that an adapter was trained on.

mod adapter_template;
mod adapters;
mod base_model;
mod config;
mod context;
mod held_out;
mod hub_commits;
pub(crate) mod origin;
pub mod overlap;
mod reference;

use std::path::{Path, PathBuf};

use tina_config::{ConfigError, RunConfig};
use tina_data::DataError;
use tina_model_files::ModelError;

pub use self::{
    adapter_template::template_warning,
    adapters::{BASE, MissingAdapter, RunAdapter, find_adapter, named_folder},
    base_model::{BaseModel, ModelChoice},
    config::{
        check_config, config_path, follow_moved_run, load_stored_config, owning_run, parse_config,
        parse_stored_config,
    },
    hub_commits::HubCommits,
    origin::{
        ChangedInput, Origin, RunRecord, chat_template, local_model_config, local_model_digest,
    },
    reference::{announce_adapter_path, describe_step, find_step, locate_run, run_folder},
};
use crate::{
    RunIdentity,
    folder::{CHAT_TEMPLATE_FILE, CONFIG_FILE, JOURNAL_FILE},
    journal::{JournalError, JournalReader},
    provenance::ProvenanceError,
};

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(transparent)]
    Data(#[from] DataError),
    #[error(transparent)]
    Hub(#[from] tina_http_client::hub::Error),
    #[error(transparent)]
    Provenance(#[from] ProvenanceError),
    #[error(transparent)]
    Adapter(#[from] MissingAdapter),
    /// The message includes the remedy.
    #[error("{0}")]
    Other(String),
}

/// What a user gave in place of the run's own settings.
#[derive(Clone, Copy, Debug, Default)]
pub struct Overrides<'a> {
    /// The value of `--model`.
    pub model: Option<&'a str>,
    /// The values of `--set`.
    pub sets: &'a [String],
}

/// A run as it was at the moment of opening. It keeps a snapshot of the journal open, so a
/// long-lived process should drop it after loading.
pub struct Run {
    folder: PathBuf,
    stored_config: RunConfig,
    config: RunConfig,
    /// Whether the user named the base model. It may then differ from the run's, with a warning.
    is_model_named: bool,
    /// Whether the user chose the context. It then applies to every adapter.
    is_context_named: bool,
    /// Whether the user's settings select the same held-out examples as the run's did.
    has_own_split: bool,
    /// Whether the user has left the chat template to the run.
    has_own_template: bool,
    journal: Option<JournalReader>,
    identity: RunIdentity,
    origin: Option<Origin>,
}

impl Run {
    /// Whether the folder looks like that of a run, rather than that of a model or an adapter.
    pub fn exists(folder: &Path) -> bool {
        folder.join(CONFIG_FILE).is_file()
    }

    pub fn open(folder: &Path, overrides: Overrides<'_>) -> Result<Self, RunError> {
        if !Self::exists(folder) {
            return Err(RunError::Other(format!(
                "{}: not the folder of a run (it has no {CONFIG_FILE}); give a folder like runs/NAME",
                folder.display()
            )));
        }
        let mut sets = overrides.sets.to_vec();
        sets.extend(overrides.model.map(config::model_override));
        let config = load_stored_config(folder, &sets)?;
        let mut run = Self::with_config(folder, config)?;
        run.is_model_named = config::is_set(&sets, "model.source");
        let mut context_keys = context::CONTEXT_KEYS.iter();
        run.is_context_named = context_keys.any(|key| config::is_set(&sets, key));
        run.has_own_template = run.config.data.chat && !config::is_set(&sets, "data.chat_template");

        let template = std::path::absolute(folder.join(CHAT_TEMPLATE_FILE));
        if let Some(template) = template.ok().filter(|template| template.is_file())
            && run.has_own_template
        {
            run.config.data.chat_template = Some(template.display().to_string());
        }
        Ok(run)
    }

    /// Opens the run that a config file names, if it exists, with that file's settings as overrides.
    pub fn of_config(config: &RunConfig) -> Result<Option<Self>, RunError> {
        let folder = config.run_dir();
        if !Self::exists(&folder) {
            return Ok(None);
        }
        Self::with_config(&folder, config.clone()).map(Some)
    }

    fn with_config(folder: &Path, mut config: RunConfig) -> Result<Self, RunError> {
        let journal = JournalReader::open(&folder.join(JOURNAL_FILE))?;
        let stored_config = load_stored_config(folder, &[])?;
        let origin = journal.as_ref().map(Origin::read).transpose()?.flatten();
        if let Some(origin) = &origin {
            origin.hub_commits.apply(&mut config);
        }
        Ok(Self {
            folder: folder.to_owned(),
            is_model_named: config.model.source != stored_config.model.source,
            is_context_named: config.model.context_length.is_some()
                && config.model.context_length != stored_config.model.context_length,
            has_own_split: config.data == stored_config.data
                && config.held_out_seed() == stored_config.held_out_seed(),
            has_own_template: false,
            identity: RunIdentity::from_journal(journal.as_ref())?,
            stored_config,
            config,
            journal,
            origin,
        })
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the config with the user's overrides. It names the run's own copy of the chat
    /// template, so it gives the prompts of training.
    pub fn config(&self) -> &RunConfig {
        &self.config
    }

    /// Returns the config that the run last started with.
    pub fn stored_config(&self) -> &RunConfig {
        &self.stored_config
    }

    pub fn identity(&self) -> &RunIdentity {
        &self.identity
    }

    /// Returns `None` if the folder has no journal, such as a copy of only the config and adapters.
    pub fn journal(&self) -> Option<&JournalReader> {
        self.journal.as_ref()
    }

    fn error(&self, message: &str) -> RunError {
        RunError::Other(format!("{}: {message}", self.folder.display()))
    }
}
