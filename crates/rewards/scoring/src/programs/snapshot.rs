//! Reads the code of a config's programs at one moment: the files that it names, and the user's Python
//! modules that those import. A run keeps a copy, and its processes import that. The data files that the code
//! reads are only compared.

use std::{
    fs::{self, DirBuilder},
    hash::{BuildHasher as _, RandomState},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
    time::SystemTime,
};

use tina_base::{
    atomic_file::{ReplaceOptions, replace_file_with},
    digest::{hex, sha256},
};
use tina_config::{RunConfig, is_script};
use tina_run::{
    ProgramIdentity,
    folder::{FolderError, REWARD_CODE},
};

use crate::python::imports::{self, DataFiles, EntryPoint, Imports};

/// Larger files aren't compared. They are models or databases, and reading them would delay every
/// start.
const MAX_BYTES: u64 = 64 << 20;

/// Of the data files with one name, those beyond this total size are compared by their sizes.
const MAX_DATA_BYTES: u64 = 256 << 20;

/// The default has no files, so programs then run whatever is on disk.
#[derive(Clone, Debug, Default)]
pub struct ProgramSnapshot {
    pub identity: ProgramIdentity,
    /// A command may also name a file that the program itself writes, such as its log. This has only
    /// the scripts, executables and modules.
    pub(super) code: Vec<CodeFile>,
    /// The data files that are small enough to be watched.
    pub(super) data: Vec<CodeFile>,
    /// This folder has the scripts and modules under their absolute paths.
    kept_in: Option<PathBuf>,
}

#[derive(Clone, Debug)]
pub(super) struct CodeFile {
    /// The config key that names the file, or its importer.
    pub(super) key: String,
    /// Its name in the identity.
    pub(super) entry: String,
    pub(super) path: PathBuf,
    pub(super) digest: String,
    pub(super) modified: Option<SystemTime>,
    /// An executable isn't kept.
    source: Option<Arc<[u8]>>,
}

impl CodeFile {
    fn read(key: &str, name: &str, path: &Path) -> Option<Self> {
        // The time is read first, so an edit during the hashing makes it outdated.
        let modified = modified(path);
        let content = read(path)?;
        Some(Self {
            key: key.to_owned(),
            entry: ProgramIdentity::entry_name(name, key),
            path: path.to_owned(),
            digest: hex(&sha256(&content)),
            modified,
            source: is_script(path).then(|| content.into()),
        })
    }
}

impl ProgramSnapshot {
    /// This function blocks.
    pub fn take(config: &RunConfig) -> Self {
        let mut snapshot = Self::default();
        for (key, path) in config.program_files() {
            if let Some(file) = CodeFile::read(&key, &file_name(&path), &path) {
                snapshot.add(file);
            }
        }

        let mut entries = EntryPoint::all(config);
        entries.sort_by(|one, other| one.interpreter.cmp(&other.interpreter));
        for entries in entries.chunk_by(|one, other| one.interpreter == other.interpreter) {
            let interpreter = &entries[0].interpreter;
            let found = imports::find(entries, &config.working_folder).unwrap_or_else(|error| {
                // Whoever starts the program reports a missing interpreter.
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(
                        "{interpreter} can't list the modules that the programs import ({error}), so \
                         they count as edited at each start, and no stored score is reused"
                    );
                    snapshot.mark_as_unknown(entries);
                }
                Vec::new()
            });
            for (entry, imports) in entries.iter().zip(found) {
                if let Some(imports) = imports {
                    snapshot.add_imports(entry, imports);
                }
            }
        }
        snapshot
    }

    fn add(&mut self, file: CodeFile) {
        self.identity
            .insert(file.entry.clone(), file.digest.clone());
        if is_code(&file.path) {
            self.code.push(file);
        }
    }

    /// Gives the programs a digest that no other process computes, because any module may have changed.
    fn mark_as_unknown(&mut self, entries: &[EntryPoint]) {
        static OWN: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));
        for entry in entries {
            let name = ProgramIdentity::entry_name(&file_name(Path::new(&entry.path)), &entry.key);
            self.identity
                .set_program_digest(&name, &format!("{:x}", *OWN));
        }
    }

    fn add_imports(&mut self, entry: &EntryPoint, imports: Imports) {
        let mut digests = Vec::new();
        for module in imports.modules {
            let Some(mut file) = CodeFile::read(&entry.key, &module.name, &module.path) else {
                continue;
            };
            // Two folders of the search path may have the same name.
            while self.identity.contains(&file.entry) {
                file.entry.insert_str(0, "./");
            }
            digests.push(file.digest.clone());
            self.add(file);
        }
        digests.sort();
        for files in &imports.data {
            self.add_data(&entry.key, files);
        }

        let name = ProgramIdentity::entry_name(&file_name(Path::new(&entry.path)), &entry.key);
        let mut files = self.code.iter();
        // If the file was edited while it was parsed, all of it counts.
        if files
            .any(|file| file.entry == name && Some(&file.digest) == imports.file_digest.as_ref())
        {
            digests.extend(imports.used_digest);
            let digest = hex(&sha256(digests.concat().as_bytes()));
            self.identity.set_program_digest(&name, &digest);
        }
    }

    fn add_data(&mut self, key: &str, files: &DataFiles) {
        // A command may name the file too.
        let entry = ProgramIdentity::entry_name(&files.name, key);
        if self.identity.contains(&entry) {
            return;
        }

        let mut listing = String::new();
        let mut room = MAX_DATA_BYTES;
        for path in &files.paths {
            let size = fs::metadata(path).map_or(0, |file| file.len());
            let name = file_name(path);
            if size <= room
                && let Some(mut file) = CodeFile::read(key, &name, path)
            {
                room -= size;
                listing += &format!("{name} {}\n", file.digest);
                file.source = None;
                self.data.push(file);
            } else {
                listing += &format!("{name} {size}\n");
            }
        }
        self.identity
            .insert(entry, hex(&sha256(listing.as_bytes())));
    }

    /// Copies the code into the run's folder, where only its owner can read it, since code may contain
    /// keys. Each version has a subfolder. This function blocks.
    pub fn keep_in(&mut self, run_dir: &Path) -> Result<(), FolderError> {
        let mut files = Vec::new();
        for file in &self.code {
            if let (Some(source), Ok(path)) = (&file.source, file.path.canonicalize()) {
                files.push((path, &file.digest, source));
            }
        }
        if files.is_empty() {
            return Ok(());
        }

        let listing = Vec::from_iter(files.iter().map(|(path, digest, _)| (path, digest)));
        let version = hex(&sha256(format!("{listing:?}").as_bytes())[..6]);
        let folder = run_dir.join(REWARD_CODE).join(version);
        for (path, _, source) in files {
            let copy = folder.join(path.strip_prefix("/").unwrap_or(&path));
            write_private(&copy, source).map_err(|error| FolderError::file(&copy, &error))?;
        }
        self.kept_in = Some(folder);
        Ok(())
    }

    pub(crate) fn kept_in(&self) -> Option<&str> {
        self.kept_in.as_deref()?.to_str()
    }

    /// Returns the text of the file that the config names at `key`.
    pub(crate) fn source_of(&self, key: &str) -> Option<&[u8]> {
        let file = self.code.iter().find(|file| file.key == key)?;
        file.source.as_deref()
    }
}

fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    if read(path).is_some_and(|kept| kept == content) {
        return Ok(());
    }
    if let Some(folder) = path.parent() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)?;
    }
    let options = ReplaceOptions {
        private: true,
        ..ReplaceOptions::default()
    };
    replace_file_with(path, options, |file| file.write_all(content))
}

fn file_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

pub(super) fn read(path: &Path) -> Option<Vec<u8>> {
    if fs::metadata(path).ok()?.len() > MAX_BYTES {
        return None;
    }
    fs::read(path).ok()
}

pub(super) fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|file| file.modified()).ok()
}

fn is_code(path: &Path) -> bool {
    let is_executable = |file: fs::Metadata| file.permissions().mode() & 0o111 != 0;
    is_script(path) || fs::metadata(path).is_ok_and(is_executable)
}

#[cfg(test)]
mod tests;
