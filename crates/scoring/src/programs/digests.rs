//! Notices when the files of a resumed run's reward programs or environment have changed. The run
//! continues, because fixing a program is a common reason to resume.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use tina_base::digest::{hex, sha256};
use tina_config::{RunConfig, is_script};

/// Larger files aren't compared. They are models or databases, and reading them would delay every
/// start.
const MAX_BYTES: u64 = 64 << 20;

/// The SHA-256 of each file that a program's command names.
#[derive(Clone, Debug, Default)]
pub struct ProgramDigests {
    /// The key is the file's name and the command's config key, so it stays the same when the run
    /// moves to another machine.
    by_file: BTreeMap<String, String>,
    /// A command may also name a file that the program itself writes, such as its log. This has only
    /// the scripts and executables, and isn't stored.
    pub(super) code: Vec<HashedFile>,
}

#[derive(Clone, Debug)]
pub(super) struct HashedFile {
    /// The config key that names the file.
    pub(super) key: String,
    pub(super) path: PathBuf,
    pub(super) digest: String,
    pub(super) modified: Option<SystemTime>,
}

impl ProgramDigests {
    /// This function blocks.
    pub fn compute(config: &RunConfig) -> Self {
        let mut all = Self::default();
        for (key, path) in config.program_files() {
            // The time is read first, so an edit during the hashing makes it outdated.
            let modified = modified(&path);
            let Some(digest) = digest(&path) else {
                continue;
            };
            all.by_file.insert(entry_name(&key, &path), digest.clone());
            if is_code(&path) {
                all.code.push(HashedFile {
                    key,
                    path,
                    digest,
                    modified,
                });
            }
        }
        all
    }

    /// Parses the result of [`Self::to_json`]. Runs of earlier releases have an empty text.
    pub fn from_json(text: &str) -> Self {
        Self {
            by_file: serde_json::from_str(text).unwrap_or_default(),
            code: Vec::new(),
        }
    }

    pub fn to_json(&self) -> String {
        serde_json::json!(self.by_file).to_string()
    }

    pub fn by_file(&self) -> &BTreeMap<String, String> {
        &self.by_file
    }

    /// Names the files that differ from the `earlier` ones.
    pub fn changed_since(&self, earlier: &Self) -> impl Iterator<Item = &String> {
        let files = self.by_file.iter();
        files
            .filter(|(file, digest)| earlier.by_file.get(*file).is_some_and(|was| was != *digest))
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

pub(super) fn entry_name(key: &str, path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    format!("{name} ({key})")
}

pub(super) fn digest(path: &Path) -> Option<String> {
    if fs::metadata(path).ok()?.len() > MAX_BYTES {
        return None;
    }
    Some(hex(&sha256(&fs::read(path).ok()?)))
}

pub(super) fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|file| file.modified()).ok()
}

fn is_code(path: &Path) -> bool {
    let is_executable = |file: fs::Metadata| file.permissions().mode() & 0o111 != 0;
    is_script(path) || fs::metadata(path).is_ok_and(is_executable)
}
