//! Notices when the files of a resumed run's reward programs or environment have changed. The run
//! continues, because fixing a program is a common reason to resume.

use std::{collections::BTreeMap, fs, path::Path};

use tina_base::digest::{hex, sha256};
use tina_config::RunConfig;

/// Larger files aren't compared. They are models or databases, and reading them would delay every
/// start.
const MAX_BYTES: u64 = 64 << 20;

/// The SHA-256 of each file that a program's command names. The key is the file's name and the
/// command's config key, so it stays the same when the run moves to another machine.
#[derive(Clone, Debug, Default)]
pub struct ProgramDigests(BTreeMap<String, String>);

impl ProgramDigests {
    pub fn compute(config: &RunConfig) -> Self {
        let files = config.program_files().into_iter();
        let digests =
            files.filter_map(|(key, path)| Some((entry_name(&key, &path), digest(&path)?)));
        Self(digests.collect())
    }

    /// Parses the result of [`Self::to_json`]. Runs of earlier releases have an empty text.
    pub fn from_json(text: &str) -> Self {
        Self(serde_json::from_str(text).unwrap_or_default())
    }

    pub fn to_json(&self) -> String {
        serde_json::json!(self.0).to_string()
    }

    /// Names the files that differ from the `earlier` ones.
    pub fn changed_since(&self, earlier: &Self) -> impl Iterator<Item = &String> {
        let files = self.0.iter();
        files
            .filter(|(file, digest)| earlier.0.get(*file).is_some_and(|was| was != *digest))
            .map(|(file, _)| file)
    }

    /// Whether a file of the environment, or of the reward that evaluations use, has changed.
    pub fn has_other_eval_program(&self, earlier: &Self, config: &RunConfig) -> bool {
        let mut files = config.program_files().into_iter();
        files.any(|(key, path)| {
            config.scores_evaluations(&key)
                && self
                    .changed_since(earlier)
                    .any(|name| *name == entry_name(&key, &path))
        })
    }

    /// Returns a warning for each file that differs from the `earlier` one.
    pub fn warnings(&self, earlier: &Self) -> Vec<String> {
        let warning = |file| {
            format!(
                "the program file {file} has changed since the run was last started, so rewards \
                 from now on may not be comparable with earlier ones"
            )
        };
        self.changed_since(earlier).map(warning).collect()
    }
}

fn entry_name(key: &str, path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    format!("{name} ({key})")
}

pub(super) fn digest(path: &Path) -> Option<String> {
    if fs::metadata(path).ok()?.len() > MAX_BYTES {
        return None;
    }
    Some(hex(&sha256(&fs::read(path).ok()?)))
}
