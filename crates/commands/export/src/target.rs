//! The destination of an export. Files are written to a temporary sibling folder, and renamed when
//! all are complete.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use tempfile::TempDir;
use tina_base::atomic_file::{move_into_place, sync};
use tina_model::CHAT_TEMPLATE;
use tina_run::provenance::PROVENANCE_FILE;

use crate::ExportError;

/// The files that only some exports have, and that programs read whenever they exist.
const OPTIONAL_FILES: [&str; 7] = [
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    CHAT_TEMPLATE,
    "model.safetensors",
    "model.safetensors.index.json",
    PROVENANCE_FILE,
];

/// The destination of an export: either a folder, or a GGUF file such as `model.gguf` with
/// `model.README.md` and `model.Modelfile` next to it.
pub(crate) struct ExportTarget {
    to: PathBuf,
    /// The staging folder is on the same file system as `to`, so that renaming works.
    work: TempDir,
}

impl ExportTarget {
    /// Prepares an export to the path `to`.
    pub(crate) fn new(to: &Path) -> Result<Self, ExportError> {
        let to = std::path::absolute(to)?;
        let parent = to.parent().ok_or(ExportError::NoFileName)?;
        fs::create_dir_all(parent).map_err(ExportError::in_file(parent))?;
        let work = tempfile::Builder::new()
            .prefix(".exporting-")
            .permissions(fs::Permissions::from_mode(0o777))
            .tempdir_in(parent)
            .map_err(ExportError::in_file(parent))?;
        Ok(Self { to, work })
    }

    /// Fails if the export would overwrite something.
    pub(crate) fn check_is_new(&self) -> Result<(), ExportError> {
        let existing = if self.is_gguf() {
            let modelfile = self.companion_name("Modelfile");
            let names = [modelfile, self.companion_name("README.md"), self.name()];
            let mut paths = names.map(|name| self.to.with_file_name(name)).into_iter();
            paths.find(|path| path.exists())
        } else {
            (!self.is_free()).then(|| self.to.clone())
        };
        match existing {
            Some(path) => Err(ExportError::Exists(path)),
            None => Ok(()),
        }
    }

    /// Whether the destination is missing or an empty folder.
    fn is_free(&self) -> bool {
        fs::read_dir(&self.to).map_or(!self.to.exists(), |mut all| all.next().is_none())
    }

    pub(crate) fn is_gguf(&self) -> bool {
        let extension = self.to.extension();
        extension.is_some_and(|extension| extension.eq_ignore_ascii_case("gguf"))
    }

    /// Returns the destination's file name.
    pub(crate) fn name(&self) -> String {
        let name = self.to.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    /// Returns the temporary path to which a file is written before [`Self::publish`].
    pub(crate) fn staging_path(&self, name: &str) -> PathBuf {
        self.work.path().join(name)
    }

    /// Returns the name of a file that is written next to the GGUF file, such as `model.Modelfile`
    /// for `model.gguf`.
    pub(crate) fn companion_name(&self, name: &str) -> String {
        let path = self.to.with_extension(name);
        let name = path.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    /// Returns an exported file's final path. For `model.gguf`, the model card is named
    /// `model.README.md`, because the folder may already have a README.md.
    fn final_path(&self, name: &str) -> PathBuf {
        if !self.is_gguf() {
            self.to.join(name)
        } else if name == "README.md" {
            self.to.with_file_name(self.companion_name(name))
        } else {
            self.to.with_file_name(name)
        }
    }

    /// Fails if a file of an earlier export would stay, since it would be read as part of this one.
    fn check_no_leftovers(&self) -> Result<(), ExportError> {
        let would_stay =
            |name: &&str| self.to.join(name).exists() && !self.staging_path(name).exists();
        let leftovers: Vec<&'static str> = OPTIONAL_FILES.into_iter().filter(would_stay).collect();
        if leftovers.is_empty() {
            return Ok(());
        }
        Err(ExportError::Leftovers {
            to: self.to.clone(),
            files: leftovers,
        })
    }

    /// Moves all files to their final paths, and returns their names and paths.
    pub(crate) fn publish(self) -> Result<Vec<(String, PathBuf)>, ExportError> {
        self.check_no_leftovers()?;
        let mut files = Vec::new();
        for entry in fs::read_dir(self.work.path())? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let to = self.final_path(&name);
            files.push((name, to));
        }
        files.sort();
        if !self.is_gguf() && self.is_free() {
            for (name, to) in &files {
                sync(&self.staging_path(name)).map_err(ExportError::in_file(to))?;
            }
            move_into_place(self.work.path(), &self.to)?;
            return Ok(files);
        }
        for (name, to) in &files {
            move_into_place(&self.staging_path(name), to).map_err(ExportError::in_file(to))?;
        }
        Ok(files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<_> = names.collect();
        names.sort();
        names
    }

    #[test]
    fn a_folder_appears_whole_and_is_replaced_only_when_asked() {
        let place = tempfile::tempdir().unwrap();
        let to = place.path().join("out");
        let target = ExportTarget::new(&to).unwrap();
        target.check_is_new().unwrap();
        fs::write(target.staging_path("a"), "1").unwrap();
        assert!(!to.exists());
        // Dropping the target simulates a failed export.
        drop(target);
        assert_eq!(names(place.path()), [""; 0]);

        for text in ["1", "2"] {
            let target = ExportTarget::new(&to).unwrap();
            assert_eq!(target.check_is_new().is_ok(), text == "1");
            fs::write(target.staging_path("a"), text).unwrap();
            assert_eq!(target.publish().unwrap(), [("a".to_owned(), to.join("a"))]);
            fs::write(to.join("own"), "stays").unwrap();
        }
        assert_eq!(fs::read_to_string(to.join("a")).unwrap(), "2");
        assert_eq!(names(&to), ["a", "own"]);
        assert_eq!(names(place.path()), ["out"]);
        let target = ExportTarget::new(&to).unwrap();
        let error = target.check_is_new().unwrap_err().to_string();
        assert!(error.contains("--overwrite"), "{error}");
        let mode = fs::metadata(&to).unwrap().permissions().mode();
        assert_eq!(mode & 0o500, 0o500, "{mode:o}");
    }

    #[test]
    fn a_folder_is_not_replaced_if_the_earlier_stop_tokens_would_stay() {
        let place = tempfile::tempdir().unwrap();
        for name in ["config.json", "generation_config.json"] {
            fs::write(place.path().join(name), "earlier").unwrap();
        }
        let target = ExportTarget::new(place.path()).unwrap();
        fs::write(target.staging_path("config.json"), "new").unwrap();
        let error = target.publish().unwrap_err().to_string();
        assert!(
            error.contains("generation_config.json would stay"),
            "{error}"
        );
        let config = fs::read_to_string(place.path().join("config.json")).unwrap();
        assert_eq!(config, "earlier");
    }

    #[test]
    fn a_gguf_file_leaves_its_neighbours_alone() {
        let place = tempfile::tempdir().unwrap();
        fs::write(place.path().join("README.md"), "own").unwrap();
        let to = place.path().join("m.gguf");
        let target = ExportTarget::new(&to).unwrap();
        target.check_is_new().unwrap();
        for name in ["m.gguf", "README.md", "m.Modelfile"] {
            fs::write(target.staging_path(name), name).unwrap();
        }
        target.publish().unwrap();
        let all = ["README.md", "m.Modelfile", "m.README.md", "m.gguf"];
        assert_eq!(names(place.path()), all);
        assert_eq!(
            fs::read_to_string(place.path().join("README.md")).unwrap(),
            "own"
        );
        fs::remove_file(&to).unwrap();
        assert!(ExportTarget::new(&to).unwrap().check_is_new().is_err());
    }
}
