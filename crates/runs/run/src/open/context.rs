//! Gives an adapter the context length and the RoPE that it was trained with. Those of a fork's inherited
//! adapters may differ from the run's own.

use tina_model_files::LongerContext;

use crate::{
    open::{Run, RunAdapter, RunError},
    provenance::Provenance,
    settings_history::SettingsHistory,
};

/// The keys with which a user chooses the context for a command.
pub(super) const CONTEXT_KEYS: [&str; 3] = [
    "model.context_length",
    "model.rope_scaling",
    "model.yarn_from",
];

impl Run {
    /// Returns the context that `adapter` was trained with, unless the user has chosen another one.
    pub fn context_of(&self, adapter: &RunAdapter) -> Result<Option<LongerContext>, RunError> {
        let own = self.config.model.longer_context();
        if self.is_context_named {
            return Ok(own);
        }
        if let (Some(journal), Some(step)) = (&self.journal, adapter.step)
            && let Some(config) = SettingsHistory::read(journal, &self.folder)?.config_of(step)
        {
            return Ok(config.model.longer_context());
        }
        Ok(Provenance::context_in(&adapter.folder, own)?)
    }

    /// Makes [`Run::config`], and the models that are opened from now on, those of `adapter`.
    pub fn use_context_of(&mut self, adapter: &RunAdapter) -> Result<(), RunError> {
        let context = self.context_of(adapter)?;
        if context != self.config.model.longer_context() {
            self.config.model.set_longer_context(context);
        }
        Ok(())
    }

    /// Works like [`Run::select_adapter`], and then like [`Run::use_context_of`].
    pub fn use_adapter(
        &mut self,
        name: &str,
        announce: &dyn Fn(String),
    ) -> Result<Option<RunAdapter>, RunError> {
        let adapter = self.select_adapter(name, announce)?;
        if let Some(adapter) = &adapter {
            self.use_context_of(adapter)?;
        }
        Ok(adapter)
    }
}
