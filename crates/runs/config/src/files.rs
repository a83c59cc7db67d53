//! Reads a config file and the chain of base configs that it inherits from through `extends`.

use std::{
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use tina_config_schema::{
    KeyError, toml,
    tree::{self, Location, Node, Tree},
};

use super::{CONFIG_FILE, ConfigError};

/// The top-level key that names the base config.
pub(super) const EXTENDS: &str = "extends";
/// Errors name this as the place of an inherited value.
pub(super) const INHERITED: &str = "the run's stored config";
/// The built-in `quickstart` config. It is embedded because an installed binary has no `deploy/`
/// folder.
const QUICKSTART: &str = include_str!("../../../../deploy/quickstart.toml");
/// File extensions of datasets, which users sometimes pass in place of a config.
const DATASET_EXTENSIONS: [&str; 6] = ["jsonl", "ndjson", "json", "csv", "tsv", "parquet"];
/// The maximum length of an `extends` chain.
const MAX_FILES: usize = 16;
/// The maximum size of a config file. The largest of the paper's recipes has a few kilobytes.
const MAX_MEGABYTES: u64 = 4;

/// Returns the text to read in place of that of the file at this path, if any.
pub type Rewrite = fn(&Path, &str) -> Option<String>;

/// The path of a config. `rewrite` applies to its file, and to each one that it extends.
#[derive(Clone, Copy, Debug)]
pub struct ConfigPath<'a> {
    pub path: &'a Path,
    pub rewrite: Rewrite,
}

impl<'a, P: AsRef<Path> + ?Sized> From<&'a P> for ConfigPath<'a> {
    fn from(path: &'a P) -> Self {
        Self {
            path: path.as_ref(),
            rewrite: |_, _| None,
        }
    }
}

/// A single TOML file, which is either the main config or a base config that it extends.
#[derive(Clone, Debug)]
pub(super) struct ConfigFile {
    /// The file's name in error messages.
    pub(super) name: String,
    /// The absolute folder that relative paths in this file are resolved against.
    pub(super) folder: PathBuf,
    text: String,
    /// The lines of a rewritten text aren't those that the user sees.
    is_rewritten: bool,
    /// The canonical path, for detecting `extends` cycles. It is `None` if the text isn't from a
    /// file.
    identity: Option<PathBuf>,
}

impl ConfigFile {
    fn from_text(text: &str, name: &str, folder: &Path) -> Self {
        Self {
            name: name.to_owned(),
            folder: folder.to_owned(),
            text: text.to_owned(),
            is_rewritten: false,
            identity: None,
        }
    }

    /// Reads the file at `path`. Error messages call it `name`.
    fn read(path: &Path, name: String, rewrite: Rewrite) -> io::Result<Self> {
        let (mut bytes, limit) = (Vec::new(), MAX_MEGABYTES << 20);
        File::open(path)?.take(limit + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > limit {
            return Err(io::Error::other(format!(
                "a config may have at most {MAX_MEGABYTES} MB; examples belong in the file that data.source names"
            )));
        }
        let text = io::read_to_string(&bytes[..])?;
        let rewritten = rewrite(path, &text);
        let absolute = std::path::absolute(path)?;
        Ok(Self {
            name,
            folder: absolute.parent().unwrap_or(Path::new("/")).to_owned(),
            is_rewritten: rewritten.is_some(),
            text: rewritten.unwrap_or(text),
            identity: Some(std::fs::canonicalize(&absolute).unwrap_or(absolute)),
        })
    }
}

/// All files of a config; a [`Location`]'s index points into them.
#[derive(Clone, Debug)]
pub(super) struct ConfigFiles {
    files: Vec<ConfigFile>,
    /// The values that come from earlier runs. Their indices follow those of the files.
    inherited: Vec<ConfigFile>,
    rewrite: Rewrite,
    /// Whether input files may be missing. A resumed run may no longer need some of them, such as
    /// the initial adapter.
    pub(super) allow_missing_inputs: bool,
}

impl ConfigFiles {
    pub(super) fn open(config: ConfigPath<'_>) -> Result<Self, ConfigError> {
        let ConfigPath { path, rewrite } = config;
        if path == Path::new("quickstart") && !path.exists() {
            return Ok(Self::from_text(QUICKSTART, "quickstart", Path::new("")));
        }
        let extension = path.extension().unwrap_or_default().to_string_lossy();
        if DATASET_EXTENSIONS.contains(&&*extension.to_lowercase()) && path.is_file() {
            let name = path.display();
            return Err(ConfigError::Invalid(vec![format!(
                "{name}: this is a dataset, not a config: `tina init {name}` writes a config for it"
            )]));
        }
        let stored = path.join(CONFIG_FILE);
        if stored.is_file() {
            return Err(ConfigError::Invalid(vec![format!(
                "{}: this is a folder, not a config; give {}",
                path.display(),
                stored.display()
            )]));
        }

        let file = ConfigFile::read(path, path.display().to_string(), rewrite);
        let file = file.map_err(|source| ConfigError::Unreadable {
            path: path.to_owned(),
            source,
        })?;
        Ok(Self {
            files: vec![file],
            rewrite,
            inherited: Vec::new(),
            allow_missing_inputs: false,
        })
    }

    /// Creates a config from text. Relative paths in it are resolved against `folder`.
    pub(super) fn from_text(text: &str, name: &str, folder: &Path) -> Self {
        Self {
            files: vec![ConfigFile::from_text(text, name, folder)],
            rewrite: |_, _| None,
            inherited: Vec::new(),
            allow_missing_inputs: false,
        }
    }

    /// Adds values of an earlier run, after [`Self::merged`] has read all files, and returns their index.
    pub(super) fn add_inherited(&mut self, text: &str, folder: &Path) -> usize {
        self.inherited
            .push(ConfigFile::from_text(text, INHERITED, folder));
        self.files.len() + self.inherited.len() - 1
    }

    /// Returns whether `path` is among the inherited values.
    pub(super) fn was_started_with(&self, path: &Path) -> bool {
        let quoted = toml::Value::String(path.display().to_string()).to_string();
        self.inherited.iter().any(|one| one.text.contains(&quoted))
    }

    pub(super) fn is_inherited(&self, index: usize) -> bool {
        index >= self.files.len()
    }

    /// Returns the text of the main config file.
    pub(super) fn text(&self) -> &str {
        self.files.first().map_or("", |file| &file.text)
    }

    fn file(&self, index: usize) -> Option<&ConfigFile> {
        self.files.iter().chain(&self.inherited).nth(index)
    }

    /// Parses the config and all files that it extends, and merges them so that each file overrides
    /// its base ([`tree::merge`]).
    pub(super) fn merged(&mut self) -> Result<Node, KeyError> {
        let mut layers = Vec::new();
        while layers.len() < self.files.len() {
            let index = layers.len();
            let mut root = self.parse(index)?;
            let below = self.below(index, &mut root)?;
            layers.push(root);
            self.files.extend(below);
        }
        let merged = layers.into_iter().rev().reduce(tree::merge);
        merged.ok_or_else(|| key_error("", None, "no config file was given"))
    }

    /// Parses one file without following its `extends`.
    pub(super) fn parse(&self, index: usize) -> Result<Node, KeyError> {
        let text = self.file(index).map_or("", |file| &file.text);
        tree::parse(text, index).map_err(|(span, message)| {
            let place = span.map(|span| Location::File {
                file: index,
                offset: span.start,
            });
            key_error("", place, &message)
        })
    }

    /// Removes the `extends` key from `root`, and reads the file that it names.
    fn below(&self, index: usize, root: &mut Node) -> Result<Option<ConfigFile>, KeyError> {
        let Tree::Table(entries) = &mut root.tree else {
            return Ok(None);
        };
        let Some(at) = entries.iter().position(|entry| entry.key == EXTENDS) else {
            return Ok(None);
        };
        let entry = entries.swap_remove(at);
        let refuse = |message: &str| key_error(EXTENDS, Some(entry.node.place), message);
        let wanted = match &entry.node.tree {
            Tree::Text(wanted) if !wanted.is_empty() => wanted,
            _ => {
                return Err(refuse(
                    "expected a config file's path, relative to the current config file",
                ));
            }
        };
        let above = &self.files[index];
        let name = Path::new(&above.name).parent().unwrap_or(Path::new(""));
        let name = name.join(wanted).display().to_string();
        let path = above.folder.join(wanted);
        let file = ConfigFile::read(&path, name, self.rewrite)
            .map_err(|error| refuse(&format!("{} can't be read: {error}", path.display())))?;
        let is_same = |above: &ConfigFile| above.identity == file.identity;
        if let Some(first) = self.files.iter().position(is_same) {
            let mut names: Vec<&str> = self.files[first..].iter().map(|f| &*f.name).collect();
            names.push(&file.name);
            let circle = names.join(" -> ");
            return Err(refuse(&format!("the files form a cycle: {circle}")));
        }
        if self.files.len() == MAX_FILES {
            return Err(refuse(&format!(
                "a chain of configs may have at most {MAX_FILES} files"
            )));
        }
        Ok(Some(file))
    }

    /// Returns the base folder for a relative path, which is the folder of the config file that
    /// `place` points into. For `--set` overrides and defaults, it is the main config file's
    /// folder.
    pub(super) fn folder(&self, place: Option<Location>) -> &Path {
        let file = match place {
            Some(Location::File { file, .. }) => file,
            _ => 0,
        };
        self.file(file).map_or(Path::new(""), |file| &file.folder)
    }

    /// Converts a byte offset to the file's name and a 1-based line and column.
    pub(super) fn position(&self, file: usize, offset: usize) -> (&str, Option<(usize, usize)>) {
        let Some(file) = self.file(file) else {
            return ("", None);
        };
        if file.is_rewritten {
            return (&file.name, None);
        }

        let before = file.text.get(..offset).unwrap_or(&file.text);
        let line = before.matches('\n').count() + 1;
        let column = before.rsplit('\n').next().unwrap_or("").chars().count() + 1;
        (&file.name, Some((line, column)))
    }

    /// Returns the name of the main config file, as shown in error messages.
    pub(super) fn name(&self) -> &str {
        self.files.first().map_or("", |file| &file.name)
    }
}

fn key_error(key: &str, place: Option<Location>, message: &str) -> KeyError {
    KeyError {
        place,
        key: key.to_owned(),
        message: message.to_owned(),
    }
}

#[cfg(test)]
mod tests;
