//! Uploads an export to the Hugging Face hub.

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
#[derive(Clone, Debug)]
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

        let summary = format!("{} by tina export", export.name);
        let is_private = self.visibility == Visibility::Private;
        Ok(tina_http_client::hub::upload(
            &self.name, &files, is_private, &summary,
        )?)
    }
}
