//! What an adapter was trained on: its run, its base model and its prompts. The record is a file in
//! the adapter's folder, so it stays with a copy.
//!
//! `history` collects the prompts' hashes during a run.

mod history;

use std::{collections::BTreeMap, fs, io, path::Path};

use serde::{Deserialize, Serialize};
use tina_base::digest::{Digest, hex, sha256};
use tina_config::RunConfig;
pub use tina_data::{PromptHash, PromptSet};
use tina_model_files::{ADAPTER_WEIGHTS, LongerContext};

pub use self::history::TrainingHistory;
use crate::{journal::JournalError, upgrade};

pub const PROVENANCE_FILE: &str = "tina_provenance.json";

#[derive(Debug, thiserror::Error)]
pub enum ProvenanceError {
    #[error(
        "{path}: can't be read ({reason}); restore it, or delete it to use the adapter without its checks"
    )]
    File { path: String, reason: String },
    #[error(transparent)]
    Journal(#[from] JournalError),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    pub run_id: String,
    pub model_digest: Option<String>,
    pub tokenizer_digest: Option<String>,
    /// The hex SHA-256 of the chat template of training, if there was one and it is known.
    pub chat_template_sha256: Option<String>,
    /// The config keys that put text around each question, with their values. See [`prompt_settings`].
    #[serde(default)]
    pub prompt_settings: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub longer_context: Option<LongerContext>,
    /// The value of `sampling.end_token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_token: Option<String>,
    /// These include the prompts of the adapter that the run started from.
    pub prompts: PromptSet,
}

#[derive(Serialize, Deserialize)]
struct ProvenanceFile {
    /// Another program may replace the weights and leave this file, which then no longer applies.
    adapter_sha256: String,
    #[serde(flatten)]
    provenance: Provenance,
}

impl ProvenanceFile {
    fn parse(json: &[u8]) -> serde_json::Result<Self> {
        let mut file = serde_json::from_slice(json)?;
        upgrade::provenance::complete(&mut file);
        serde_json::from_value(file)
    }
}

/// Returns the keys of `config` that put text around each question, unless they have their defaults.
pub fn prompt_settings(config: &RunConfig) -> BTreeMap<String, String> {
    let data = &config.data;
    let template = Some(&data.prompt_template).filter(|template| *template != "{question}");
    let settings = [
        ("data.prompt_template", template),
        ("data.system_prompt", data.system_prompt.as_ref()),
        ("data.tools", data.tools.as_ref()),
    ];
    let set = settings
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?.clone())));
    set.collect()
}

/// Rewrites the content of [`PROVENANCE_FILE`] for a fork that inherits the adapter.
pub(crate) fn with_run_id(json: &[u8], run_id: &str) -> io::Result<Vec<u8>> {
    let mut file = ProvenanceFile::parse(json)?;
    run_id.clone_into(&mut file.provenance.run_id);
    Ok(serde_json::to_vec_pretty(&file)?)
}

impl Provenance {
    /// Describes the settings of training that `used` lacks or has otherwise, if there are any.
    pub fn missing_prompt_settings(&self, used: &BTreeMap<String, String>) -> Option<String> {
        let missing: Vec<String> = (self.prompt_settings.iter())
            .filter(|(key, value)| used.get(*key) != Some(value))
            .map(|(key, value)| format!("{key} = {value:.200?}"))
            .collect();
        (!missing.is_empty()).then(|| missing.join(" and "))
    }

    /// Describes the context of training, if `config` gives the model another RoPE.
    pub fn other_context(&self, config: &RunConfig) -> Option<String> {
        if LongerContext::have_same_rope(self.longer_context, config.model.longer_context()) {
            return None;
        }
        Some(match self.longer_context {
            Some(context) => context.to_string(),
            None => "no model.context_length".to_owned(),
        })
    }

    /// Returns the context that the adapter in `folder` was trained with, or `unknown` if it doesn't say.
    pub fn context_in(
        folder: &Path,
        unknown: Option<LongerContext>,
    ) -> Result<Option<LongerContext>, ProvenanceError> {
        let provenance = Self::read_folder(folder)?;
        Ok(provenance.map_or(unknown, |provenance| provenance.longer_context))
    }

    /// Returns what is known about the adapter in `folder`, or `None` if Tina didn't train it.
    pub fn find(folder: &Path) -> Result<Option<Self>, ProvenanceError> {
        match Self::read_folder(folder)? {
            Some(recorded) => Ok(Some(recorded)),
            None => upgrade::provenance::reconstruct(folder),
        }
    }

    fn read_folder(folder: &Path) -> Result<Option<Self>, ProvenanceError> {
        // Whoever loads the adapter reports that its weights are missing.
        let weights = fs::read(folder.join(ADAPTER_WEIGHTS)).unwrap_or_default();
        Self::read(folder, &weights)
    }

    /// Reads the record in `folder`, if there is one for these adapter weights.
    pub fn read(folder: &Path, weights: &[u8]) -> Result<Option<Self>, ProvenanceError> {
        let path = folder.join(PROVENANCE_FILE);
        let failed = |reason: String| ProvenanceError::File {
            path: path.display().to_string(),
            reason,
        };
        let json = match fs::read(&path) {
            Ok(json) => json,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed(error.to_string())),
        };
        let file = ProvenanceFile::parse(&json).map_err(|error| failed(error.to_string()))?;
        Ok((file.adapter_sha256 == hex(&sha256(weights))).then_some(file.provenance))
    }

    /// Returns the content of [`PROVENANCE_FILE`] for an adapter with these weights.
    pub fn into_json(self, weights: &[u8]) -> io::Result<Vec<u8>> {
        self.into_json_with_digest(&sha256(weights))
    }

    pub(crate) fn into_json_with_digest(self, digest: &Digest) -> io::Result<Vec<u8>> {
        let file = ProvenanceFile {
            adapter_sha256: hex(digest),
            provenance: self,
        };
        Ok(serde_json::to_vec_pretty(&file)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_applies_only_to_the_weights_that_it_was_written_for() {
        let folder = tempfile::tempdir().unwrap();
        let provenance = Provenance {
            run_id: "r-1".to_owned(),
            model_digest: Some("abc".to_owned()),
            tokenizer_digest: None,
            chat_template_sha256: None,
            prompt_settings: BTreeMap::new(),
            longer_context: None,
            end_token: None,
            prompts: ["1 + 1", "2 + 2"]
                .into_iter()
                .map(PromptHash::new)
                .collect(),
        };
        let file = folder.path().join(PROVENANCE_FILE);
        fs::write(&file, provenance.clone().into_json(b"first").unwrap()).unwrap();
        let read = |weights: &[u8]| Provenance::read(folder.path(), weights);
        assert_eq!(read(b"first").unwrap(), Some(provenance));
        assert_eq!(read(b"other").unwrap(), None);

        fs::write(&file, "{").unwrap();
        let error = read(b"first").unwrap_err().to_string();
        assert!(error.contains(PROVENANCE_FILE), "{error}");
    }

    #[test]
    fn the_stored_form_stays_readable() {
        // The SHA-256 of "abc" starts with ba7816bf8f01cfea.
        let json = r#"{"run_id": "r-1", "model_digest": null, "prompts": "ungWv48Bz+o="}"#;
        let provenance: Provenance = serde_json::from_str(json).unwrap();
        assert!(provenance.prompts.contains(PromptHash::new("abc")));
        assert!(!provenance.prompts.contains(PromptHash::new("abd")));
    }

    #[test]
    fn a_stored_adapter_keeps_its_scaling() {
        let json = br#"{"adapter_sha256": "", "run_id": "r-1", "prompts": "",
            "longer_context": {"tokens": 65536, "scaling": "yarn"}}"#;
        let stored = ProvenanceFile::parse(json).unwrap().provenance;
        let yarn_from = stored.longer_context.unwrap().yarn_from;
        assert_eq!(yarn_from.as_str(), "max_position_embeddings");
    }
}
