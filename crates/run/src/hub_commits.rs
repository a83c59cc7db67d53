//! Pins a run's models and datasets on the Hub to commits, so that a publisher's update can't change
//! them under the run.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tina_config::RunConfig;
use tina_data::Source;
use tina_hub::Repository;
use tina_model_files::ModelSource;

use crate::RunError;

/// Maps each source on the Hub, as the config has it, to the commit that it pointed to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubCommits(BTreeMap<String, String>);

impl HubCommits {
    /// Asks the Hub for the current commits. If it is unreachable, they come from its cache.
    pub fn resolve(config: &RunConfig) -> Result<Self, RunError> {
        let mut commits = BTreeMap::new();
        for (key, source) in config.clone().sources_mut() {
            if !source.starts_with("hf:") {
                continue;
            }
            let commit = match &*key {
                "model.source" | "teacher.source" => model_commit(source)?,
                _ => source.parse::<Source>()?.hub_commit()?,
            };
            commits.extend(commit.map(|commit| (source.clone(), commit)));
        }
        Ok(Self(commits))
    }

    /// Adds the current commits of the sources that `config` has and that aren't known yet.
    pub fn add_new_sources(&mut self, config: &RunConfig) -> Result<(), RunError> {
        let mut unknown = config.clone();
        for (_, source) in unknown.sources_mut() {
            let is_known = |(name, commit): (&String, &String)| {
                name == source || with_revision(name, commit) == *source
            };
            if self.0.iter().any(is_known) {
                source.clear();
            }
        }
        self.0.extend(Self::resolve(&unknown)?.0);
        Ok(())
    }

    /// Replaces the revision of each known source by its commit.
    pub fn apply(&self, config: &mut RunConfig) {
        for (_, source) in config.sources_mut() {
            if let Some(commit) = self.0.get(source) {
                *source = with_revision(source, commit);
            }
        }
    }
}

fn model_commit(source: &str) -> Result<Option<String>, RunError> {
    let ModelSource::Hub { repo, revision } = source.parse()? else {
        return Ok(None);
    };
    let repository = Repository::model(&repo, revision.as_deref())?;
    Ok(Some(repository.commit().to_owned()))
}

/// Sets the revision in `hf:ORG/NAME[@REVISION][:PATH]`.
fn with_revision(source: &str, revision: &str) -> String {
    let rest = source.trim_start_matches("hf:");
    let (name, path) = rest.split_at(rest.find(':').unwrap_or(rest.len()));
    let repo = name.split_once('@').map_or(name, |(repo, _)| repo);
    format!("hf:{repo}@{revision}{path}")
}

/// Whether the source names a commit on the Hub, whose files can't change.
pub(crate) fn is_pinned(source: &ModelSource) -> bool {
    matches!(source, ModelSource::Hub { revision: Some(revision), .. } if tina_hub::is_commit(revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_revision_is_replaced() {
        for (source, pinned) in [
            ("hf:a/b", "hf:a/b@c0"),
            ("hf:a/b@refs/pr/3", "hf:a/b@c0"),
            ("hf:a/b:x/{0..1}.jsonl", "hf:a/b@c0:x/{0..1}.jsonl"),
            ("hf:a/b@v1:x.jsonl", "hf:a/b@c0:x.jsonl"),
        ] {
            assert_eq!(with_revision(source, "c0"), pinned);
        }
    }
}
