//! Identifies the code that computes a run's rewards and advantages, and the data files that it reads. The
//! journal stores one for each start, step and evaluation, and whatever reuses a score compares it with the
//! present one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tina_config::RunConfig;

/// This separates a file's digest from that of its whole program.
const SEPARATOR: char = '/';

/// Maps names such as `grading.py (reward.0.path)` to a SHA-256, so it stays the same when the run moves to
/// another machine. A Python program's own file also has a digest of all code that the program can reach.
/// Only the digests that both of two identities have are compared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramIdentity(BTreeMap<String, String>);

impl ProgramIdentity {
    /// Parses the result of [`Self::to_json`]. An empty text is an empty identity.
    pub fn from_json(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_default()
    }

    pub fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// `key` is the config key that names the file, or its importer.
    pub fn entry_name(file: &str, key: &str) -> String {
        format!("{file} ({key})")
    }

    pub fn insert(&mut self, entry: String, digest: String) {
        self.0.insert(entry, digest);
    }

    pub fn contains(&self, entry: &str) -> bool {
        self.0.contains_key(entry)
    }

    /// Adds the digest of everything that the program in the file `entry` can reach.
    pub fn set_program_digest(&mut self, entry: &str, digest: &str) {
        if let Some(own) = self.0.get_mut(entry) {
            own.push(SEPARATOR);
            own.push_str(digest);
        }
    }

    /// Returns the part of the identity whose config keys `keep` accepts.
    pub fn only(&self, keep: impl Fn(&str) -> bool) -> Self {
        let mut part = self.clone();
        part.0.retain(|entry, _| keep(key_of(entry)));
        part
    }

    /// Returns a text under which results can be cached. An edit to unused code leaves it as it is.
    pub fn cache_key(&self) -> String {
        let entries = self.0.iter().map(|(entry, digests)| {
            let (file, program) = split(digests);
            format!("{entry} {}\n", program.unwrap_or(file))
        });
        entries.collect()
    }

    /// Names the files whose changes since the `earlier` identity can affect a result.
    pub fn changed_since(&self, earlier: &Self) -> Vec<&str> {
        let mut changed = Vec::new();
        let mut importers = Vec::new();
        for (entry, digests) in &self.0 {
            let Some(was) = earlier.0.get(entry) else {
                continue;
            };
            match (split(was), split(digests)) {
                ((_, Some(was)), (_, Some(is))) if was == is => {}
                ((was, _), (is, _)) if was != is => changed.push(entry.as_str()),
                ((_, Some(_)), (_, Some(_))) => importers.push(entry.as_str()),
                _ => {}
            }
        }

        // A module that has appeared or is gone has no two digests to compare, so its importer stands for it.
        importers.retain(|importer| !changed.iter().any(|one| key_of(one) == key_of(importer)));
        changed.extend(importers);
        changed
    }

    /// Whether the `earlier` identity has every file of this one, and none of them has changed. Without
    /// that, a cached result may be outdated.
    pub fn is_confirmed_by(&self, earlier: &Self) -> bool {
        self.0.keys().all(|entry| earlier.contains(entry)) && self.changed_since(earlier).is_empty()
    }

    /// Whether code of the environment or of a reward has changed. The advantage function scores nothing.
    pub fn has_other_scores(&self, earlier: &Self) -> bool {
        let mut changed = self.changed_since(earlier).into_iter();
        changed.any(|entry| !key_of(entry).starts_with("algorithm."))
    }

    /// Whether code of the environment, or of the reward that evaluations use, has changed.
    pub fn has_other_eval_program(&self, earlier: &Self, config: &RunConfig) -> bool {
        let mut changed = self.changed_since(earlier).into_iter();
        changed.any(|entry| config.scores_evaluations(key_of(entry)))
    }

    /// Returns a warning for each file that differs from the `earlier` one.
    pub fn warnings(&self, earlier: &Self) -> Vec<String> {
        let warning = |entry| {
            let is_in_script = key_of(entry).ends_with(".name");
            let what = if is_in_script {
                "reward function"
            } else {
                "program file"
            };
            format!(
                "the {what} {entry} has changed since the run was last started, so rewards \
                 from now on may not be comparable with earlier ones"
            )
        };
        let changed = self.changed_since(earlier).into_iter();
        changed.map(warning).collect()
    }
}

fn key_of(entry: &str) -> &str {
    let (_, key) = entry.rsplit_once(" (").unwrap_or_default();
    key.trim_end_matches(')')
}

/// Returns the digest of the file, and that of its program.
fn split(digests: &str) -> (&str, Option<&str>) {
    match digests.split_once(SEPARATOR) {
        Some((file, program)) => (file, Some(program)),
        None => (digests, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REWARD: &str = "r.py (reward.0.path)";
    const MODULE: &str = "m.py (reward.0.path)";

    fn identity(reward: &str, module: Option<&str>) -> ProgramIdentity {
        let mut identity = ProgramIdentity::default();
        identity.insert(REWARD.to_owned(), reward.to_owned());
        if let Some(digest) = module {
            identity.insert(MODULE.to_owned(), digest.to_owned());
        }
        identity
    }

    #[test]
    fn only_the_file_that_changes_a_program_is_named() {
        let was = identity("a/p", Some("m"));
        for (reward, module, expected) in [
            ("a/p", Some("m"), &[][..]),
            ("b/p", Some("m"), &[]),
            ("b/q", Some("m"), &[REWARD]),
            ("a/q", Some("n"), &[MODULE]),
            ("a/q", None, &[REWARD]),
        ] {
            let is = identity(reward, module);
            assert_eq!(is.changed_since(&was), expected, "{reward} {module:?}");
            assert_eq!(is.cache_key() == was.cache_key(), expected.is_empty());
        }
    }

    #[test]
    fn a_record_without_program_digests_is_compared_by_its_whole_files() {
        let was = ProgramIdentity::from_json(&format!(r#"{{"{REWARD}": "a"}}"#));
        assert!(identity("a/p", None).is_confirmed_by(&was));
        assert_eq!(identity("b/p", None).changed_since(&was), [REWARD]);

        let with_module = identity("a/p", Some("m"));
        assert!(with_module.changed_since(&was).is_empty());
        assert!(!with_module.is_confirmed_by(&was));
    }
}
