//! The destination of an export. Files are written to a temporary sibling folder, and renamed when
//! all are complete.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use tempfile::TempDir;
use tina_model::CHAT_TEMPLATE;
use tina_run::provenance::PROVENANCE_FILE;

use crate::Failure;

/// The files that only some exports have, and that programs read whenever they exist.
const OPTIONAL_FILES: [&str; 6] = [
    "generation_config.json",
    "tokenizer_config.json",
    CHAT_TEMPLATE,
    "model.safetensors",
    "model.safetensors.index.json",
    PROVENANCE_FILE,
];

/// The destination of an export: either a folder, or a GGUF file such as `model.gguf` with
/// `model.README.md` and `model.Modelfile` next to it.
pub(super) struct ExportTarget {
    to: PathBuf,
    /// The staging folder is on the same file system as `to`, so that renaming works.
    work: TempDir,
}

impl ExportTarget {
    /// Prepares an export to the path `to`. Fails if the destination exists, unless `force` is set.
    pub(super) fn new(to: &Path, force: bool) -> Result<Self, Failure> {
        let to = std::path::absolute(to)?;
        let parent = to.parent().ok_or("--to must name a file or folder")?;
        fs::create_dir_all(parent).map_err(|error| format!("{}: {error}", parent.display()))?;
        let work = tempfile::Builder::new()
            .prefix(".exporting-")
            .permissions(fs::Permissions::from_mode(0o777))
            .tempdir_in(parent)
            .map_err(|error| format!("{}: {error}", parent.display()))?;
        let target = Self { to, work };
        let there = if target.is_gguf() {
            let modelfile = target.companion_name("Modelfile");
            let names = [modelfile, target.companion_name("README.md"), target.name()];
            let mut paths = names.map(|name| target.to.with_file_name(name)).into_iter();
            paths.find(|path| path.exists())
        } else {
            (!target.is_free()).then(|| target.to.clone())
        };
        match there {
            Some(path) if !force => {
                Err(format!("{} already exists; --force overwrites it", path.display()).into())
            }
            _ => Ok(target),
        }
    }

    /// Whether the destination is missing or an empty folder.
    fn is_free(&self) -> bool {
        fs::read_dir(&self.to).map_or(!self.to.exists(), |mut all| all.next().is_none())
    }

    pub(super) fn is_gguf(&self) -> bool {
        let extension = self.to.extension();
        extension.is_some_and(|extension| extension.eq_ignore_ascii_case("gguf"))
    }

    /// Returns the destination's file name.
    pub(super) fn name(&self) -> String {
        let name = self.to.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    /// Returns the temporary path to which a file is written before [`Self::publish`].
    pub(super) fn staging_path(&self, name: &str) -> PathBuf {
        self.work.path().join(name)
    }

    /// Returns the name of a file that is written next to the GGUF file, such as `model.Modelfile`
    /// for `model.gguf`.
    pub(super) fn companion_name(&self, name: &str) -> String {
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
    fn check_no_leftovers(&self) -> Result<(), Failure> {
        let would_stay =
            |name: &&str| self.to.join(name).exists() && !self.staging_path(name).exists();
        let leftovers: Vec<&str> = OPTIONAL_FILES.into_iter().filter(would_stay).collect();
        if leftovers.is_empty() {
            return Ok(());
        }
        let (to, names) = (self.to.display(), leftovers.join(", "));
        Err(format!(
            "--to {to}: {names} would stay from an earlier export and be read with this one; \
             delete that first, or export to another folder"
        )
        .into())
    }

    /// Moves all files to their final paths, and returns their names and paths.
    pub(super) fn publish(self) -> Result<Vec<(String, PathBuf)>, Failure> {
        self.check_no_leftovers()?;
        let mut files = Vec::new();
        for entry in fs::read_dir(self.work.path())? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let to = self.final_path(&name);
            files.push((name, to));
        }
        files.sort();
        if !self.is_gguf() && self.is_free() {
            fs::rename(self.work.path(), &self.to)?;
            return Ok(files);
        }
        for (name, to) in &files {
            fs::rename(self.staging_path(name), to)
                .map_err(|error| format!("{}: {error}", to.display()))?;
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
        let target = ExportTarget::new(&to, false).unwrap();
        fs::write(target.staging_path("a"), "1").unwrap();
        assert!(!to.exists());
        // Dropping the target simulates a failed export.
        drop(target);
        assert_eq!(names(place.path()), [""; 0]);

        for text in ["1", "2"] {
            let target = ExportTarget::new(&to, text == "2").unwrap();
            fs::write(target.staging_path("a"), text).unwrap();
            assert_eq!(target.publish().unwrap(), [("a".to_owned(), to.join("a"))]);
            fs::write(to.join("own"), "stays").unwrap();
        }
        assert_eq!(fs::read_to_string(to.join("a")).unwrap(), "2");
        assert_eq!(names(&to), ["a", "own"]);
        assert_eq!(names(place.path()), ["out"]);
        let error = ExportTarget::new(&to, false).err().unwrap().to_string();
        assert!(error.contains("--force"), "{error}");
        let mode = fs::metadata(&to).unwrap().permissions().mode();
        assert_eq!(mode & 0o500, 0o500, "{mode:o}");
    }

    #[test]
    fn a_folder_is_not_replaced_if_the_earlier_stop_tokens_would_stay() {
        let place = tempfile::tempdir().unwrap();
        for name in ["config.json", "generation_config.json"] {
            fs::write(place.path().join(name), "earlier").unwrap();
        }
        let target = ExportTarget::new(place.path(), true).unwrap();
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
        let target = ExportTarget::new(&to, false).unwrap();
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
        assert!(ExportTarget::new(&to, false).is_err());
    }
}
