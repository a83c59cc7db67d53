//! Collects what a run's steps train on, for the provenance of its adapters.

use std::collections::BTreeMap;

use super::{PromptHash, PromptSet, Provenance};
use crate::settings_history::SettingsHistory;

#[derive(Debug, Default)]
pub struct TrainingHistory {
    pub run_id: String,
    pub model_digest: Option<String>,
    pub tokenizer_digest: Option<String>,
    pub chat_template_sha256: Option<String>,
    pub prompt_settings: BTreeMap<String, String>,
    /// A fork may have another context than the steps that it has inherited.
    pub settings: SettingsHistory,
    pub end_token: Option<String>,
    /// The prompts that the adapter of `lora.init_from` was trained on.
    pub inherited: PromptSet,
    /// A step that is repeated after a rollback replaces its entry.
    pub prompts_by_step: BTreeMap<u64, Vec<PromptHash>>,
}

impl TrainingHistory {
    pub fn provenance_after(&self, step: u64) -> Provenance {
        let steps = self.prompts_by_step.range(..=step);
        let own = steps.flat_map(|(_, prompts)| prompts).copied();
        let config = self.settings.config_of(step);
        Provenance {
            run_id: self.run_id.clone(),
            model_digest: self.model_digest.clone(),
            tokenizer_digest: self.tokenizer_digest.clone(),
            chat_template_sha256: self.chat_template_sha256.clone(),
            prompt_settings: self.prompt_settings.clone(),
            longer_context: config.and_then(|config| config.model.longer_context()),
            end_token: self.end_token.clone(),
            prompts: self.inherited.iter().chain(own).collect(),
        }
    }
}
