//! Decides when a revision in the cache's `refs/` moves to a new commit.
//!
//! Every program that shares the cache follows that reference when it is offline. So it moves last,
//! and only if the new snapshot can replace the old one. Until then the new commit is a pending
//! reference on disk, because one process resolves a run's revision and others download the weights.

use tracing::warn;

use crate::{
    hub::{Repository, Result, cache::PendingRef, is_commit, is_plain},
    request::RequestError,
};

/// Each file that is carried over to a new snapshot costs a request.
const MAX_CARRIED_FILES: usize = 64;
/// A larger file that has changed is only downloaded by a program that needs it.
const MAX_CARRIED_BYTES: u64 = 10 << 20;

/// How much of a commit the caller has downloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Downloaded {
    /// Some files, such as a tokenizer or one file of a dataset.
    Part,
    /// A model with its weights, which replace the old ones whatever their files are called.
    WholeModel,
}

impl Repository {
    /// Moves the revisions that have resolved to this commit, as far as nothing is lost by that. Call
    /// it once the downloaded files have proved usable.
    pub fn update_refs(&self, downloaded: Downloaded) {
        for pending in self.cache.pending_refs() {
            if pending.commit == self.commit
                && let Err(error) = self.update_ref(&pending, downloaded)
            {
                warn!(%error, "can't update the revision in the cache");
            }
        }
    }

    fn update_ref(&self, pending: &PendingRef, downloaded: Downloaded) -> Result<()> {
        let earlier = pending.earlier_commit();
        let mut missing = earlier.map_or_else(Vec::new, |commit| self.cache.file_names(commit));
        missing.retain(|name| !self.is_cached(name));
        if !missing.is_empty() && (self.offline || self.is_hub_unavailable.get()) {
            return Ok(());
        }

        let needs_all = downloaded == Downloaded::Part;
        if needs_all && missing.len() > MAX_CARRIED_FILES {
            return Ok(());
        }
        for name in missing.iter().take(MAX_CARRIED_FILES) {
            if !self.carry_over(name)? && needs_all {
                return Ok(());
            }
        }
        self.cache.apply_pending_ref(pending)
    }

    /// Adds a file of the old snapshot to the new one, if it is unchanged or small. Returns whether
    /// the new snapshot has it now.
    fn carry_over(&self, name: &str) -> Result<bool> {
        let is_safe_in_url = |part: &str| is_plain(part.trim_start_matches(['.', '_']), "-_.=+");
        if !name.split('/').all(is_safe_in_url) || self.cache.is_absent(&self.commit, name) {
            return Ok(false);
        }

        let mut client = self.client.without_retries();
        let mut response = client.find(&self.commit, name);
        if let Some(anonymous) = crate::hub::without_rejected_token(&client, &response) {
            client = anonymous;
            response = client.find(&self.commit, name);
        }
        let found = match response {
            Ok(found) => found,
            Err(RequestError::NoFile { .. }) => return Ok(false),
            Err(error) => return Err(self.explain(&error)),
        };
        let is_small = found.size.is_some_and(|size| size <= MAX_CARRIED_BYTES);
        if !is_small && !self.cache.has_blob(&found.etag) {
            return Ok(false);
        }
        self.download(&client, &found, name)?;
        Ok(true)
    }

    /// Returns the cached commit that this one is about to replace.
    pub(crate) fn replaced_commit(&self) -> Option<String> {
        let pending = self.cache.pending_refs();
        let own = pending
            .iter()
            .find(|pending| pending.commit == self.commit)?;
        own.earlier_commit().map(str::to_owned)
    }

    /// Returns the commit that a revision has without the Hub. A pending commit only counts if the
    /// cached one lacks `file`.
    pub(crate) fn cached_commit(&self, revision: &str, file: &str) -> Option<String> {
        let pending = self.cache.pending_ref(revision);
        let mut commits = Vec::from_iter(self.cache.commit(revision));
        commits.extend(pending.map(|pending| pending.commit));
        commits.retain(|commit| is_commit(commit));

        let has_file = |commit: &&String| self.cache.file(commit, file).exists();
        commits.iter().find(has_file).or(commits.first()).cloned()
    }
}
