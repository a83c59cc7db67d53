//! Uploads an export to the Hugging Face hub.

use std::{fs, io};

use serde_json::{Map, Value};
use tina_config::public_location;
use tina_model::ADAPTER_CONFIG;
use tina_run::provenance::PROVENANCE_FILE;

use crate::{ExportError, ExportReport};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// A new repository is public, and an existing one may be either.
    Public,
    /// A new repository is private, and an existing one must be.
    Private,
}

/// A model repository, which is created if it doesn't exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HubRepository {
    name: String,
    visibility: Visibility,
}

impl HubRepository {
    /// Fails unless `name` is `ORG/NAME`. This doesn't use the network.
    pub fn new(name: &str, visibility: Visibility) -> Result<Self, ExportError> {
        if !matches!(tina_http_client::hub::repository_name(name), Ok((_, None))) {
            return Err(ExportError::RepositoryName(name.to_owned()));
        }
        Ok(Self {
            name: name.to_owned(),
            visibility,
        })
    }

    /// Uploads the export's files, and returns the repository's URL.
    pub fn upload(&self, export: &ExportReport) -> Result<String, ExportError> {
        let mut files = export.files.clone();
        // The prompts' hashes would let anyone test whether a text was in the training set.
        files.retain(|(name, _)| name != PROVENANCE_FILE);
        let folder = tempfile::tempdir()?;
        if let Some((_, path)) = files.iter_mut().find(|(name, _)| name == ADAPTER_CONFIG) {
            let public = folder.path().join(ADAPTER_CONFIG);
            fs::write(&public, public_adapter_config(&fs::read(&path)?)?)?;
            *path = public;
        }

        let summary = format!("{} by tina export", export.name);
        let is_private = self.visibility == Visibility::Private;
        Ok(tina_http_client::hub::upload(
            &self.name, &files, is_private, &summary,
        )?)
    }
}

/// A local copy needs the path of a local base model, but others may see only its name.
fn public_adapter_config(json: &[u8]) -> io::Result<Vec<u8>> {
    let mut config: Map<String, Value> = serde_json::from_slice(json)?;
    if let Some(Value::String(base)) = config.get_mut("base_model_name_or_path")
        && !matches!(tina_http_client::hub::repository_name(base), Ok((_, None)))
    {
        *base = public_location(base).to_owned();
    }
    Ok(serde_json::to_vec_pretty(&config)?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_uploaded_adapter_names_no_local_folder() {
        for (base, shown) in [
            ("/home/me/model", "model"),
            ("/models", "models"),
            ("org/name", "org/name"),
        ] {
            let config = |base| json!({"base_model_name_or_path": base, "r": 4});
            let public = public_adapter_config(config(base).to_string().as_bytes()).unwrap();
            assert_eq!(
                serde_json::from_slice::<Value>(&public).unwrap(),
                config(shown)
            );
        }
    }
}
