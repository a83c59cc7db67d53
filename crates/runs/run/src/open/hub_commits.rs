//! Pins a run's models and datasets on the Hub to commits, so that a publisher's update can't change
//! them under the run.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tina_config::RunConfig;
use tina_data::Source;
use tina_http_client::hub::{Repository, RepositoryKind, is_commit_gone};
use tina_model_files::ModelSource;

use crate::{journal::is_same_on_hub, open::RunError};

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
            let commit = current_commit(&key, source)?;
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

    /// Moves a resumed run to another commit if its own is gone, or if `config` names another revision
    /// than `latest`, the config of its last start. The caller must compare the digests of the files.
    pub fn follow(&mut self, config: &RunConfig, latest: &RunConfig) -> Result<(), RunError> {
        let mut latest = latest.clone();
        let latest: BTreeMap<_, _> = latest.sources_mut().into_iter().collect();

        for (key, source) in config.clone().sources_mut() {
            let Some(was) = latest.get(&key).filter(|was| is_same_on_hub(was, source)) else {
                continue;
            };
            let is_unchanged = match self.0.get(source) {
                Some(commit) => {
                    with_revision(source, commit) == **was && !is_gone(&key, source, commit)
                }
                None => source == *was,
            };
            if is_unchanged {
                continue;
            }
            let Some(current) = current_commit(&key, source)? else {
                continue;
            };

            // The user's config file may still have the name that the run began with.
            for (name, commit) in &mut self.0 {
                if name != *was && with_revision(name, commit) == **was {
                    commit.clone_from(&current);
                }
            }
            self.0.insert(source.clone(), current);
        }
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

fn repository_kind(key: &str) -> RepositoryKind {
    match key {
        "model.source" | "teacher.source" => RepositoryKind::Model,
        _ => RepositoryKind::Dataset,
    }
}

fn current_commit(key: &str, source: &str) -> Result<Option<String>, RunError> {
    match repository_kind(key) {
        RepositoryKind::Model => model_commit(source),
        RepositoryKind::Dataset => Ok(source.parse::<Source>()?.hub_commit()?),
    }
}

fn is_gone(key: &str, source: &str, commit: &str) -> bool {
    let repo = source.trim_start_matches("hf:").split(['@', ':']).next();
    repo.is_some_and(|repo| is_commit_gone(repository_kind(key), repo, commit))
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
    matches!(source, ModelSource::Hub { revision: Some(revision), .. } if tina_http_client::hub::is_commit(revision))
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
