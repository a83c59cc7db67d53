//! Finds the input files that a config names.
//!
//! A relative path is resolved against the folder of the config file that contains it. If a path
//! from a `--set` override doesn't exist in that folder, the current folder is tried, because shell
//! tab completion produces paths relative to the current folder.

use std::path::{Path, PathBuf};

use tina_config_schema::{ConfigReader, tree::Location};

use super::{RunReference, expand_home, files::ConfigFiles};

/// Resolves `path`, the value of the config key `key`, against the config's folder. A path from
/// `--set` may also be in the current folder; if it is in neither folder, an error is reported to
/// `reader`.
pub(super) fn locate(
    key: &str,
    path: &str,
    files: &ConfigFiles,
    reader: &mut ConfigReader,
) -> PathBuf {
    let path = expand_home(path);
    let place = reader.place_of(key);
    let config_folder = files.folder(place);
    let in_config_folder = config_folder.join(&path);
    let is_override = matches!(place, Some(Location::Set(_)));
    if !is_override || Path::new(&path).is_absolute() || !config_folder.is_dir() {
        return in_config_folder;
    }
    let Ok(current_folder) = std::env::current_dir() else {
        return in_config_folder;
    };
    if current_folder == config_folder {
        return in_config_folder;
    }
    let in_current_folder = current_folder.join(&path);
    // A resumed run keeps using its original file in the current folder, even if a file of the same
    // name has since been created next to the config.
    if files.was_started_with(&in_current_folder) {
        return in_current_folder;
    }
    if exists(config_folder, &path) {
        return in_config_folder;
    }
    if exists(&current_folder, &path) {
        return in_current_folder;
    }
    if !files.allow_missing_inputs {
        let message = format!(
            "there is no {path} in {}, where the config is, nor in {}, the current folder",
            config_folder.display(),
            current_folder.display()
        );
        reader.error_at(key, message);
    }
    in_config_folder
}

/// Works like [`locate`], and also accepts `RUN@ADAPTER`.
pub(super) fn locate_adapter(
    key: &str,
    path: &str,
    files: &ConfigFiles,
    reader: &mut ConfigReader,
) -> PathBuf {
    let mut folder = PathBuf::from(expand_home(path));
    let config_folder = files.folder(reader.place_of(key));
    match RunReference::parse(&folder, |path| {
        config_folder.join(path).exists() || path.exists()
    }) {
        Ok(RunReference { adapter: None, .. }) => {}
        Ok(RunReference {
            path,
            adapter: Some(adapter),
        }) => match adapter.folder_in(&path) {
            Some(own) => folder = own,
            None => reader.error_at(key, "the base model has no adapter; remove this key"),
        },
        Err(error) => reader.error_at(key, error.to_string()),
    }
    locate(key, &folder.to_string_lossy(), files, reader)
}

/// Whether `folder` has the file of a suite with this name, which may contain dots.
pub(super) fn has_suite(folder: &str, name: &str) -> bool {
    let files = ["jsonl", "parquet"].map(|ending| format!("{name}.{ending}"));
    files
        .iter()
        .any(|file| Path::new(folder).join(file).is_file())
}

/// Whether `folder` contains `path`, which may be a glob pattern or have a range such as `{00..09}`.
fn exists(folder: &Path, path: &str) -> bool {
    let path = first_of_range(path).unwrap_or_else(|| path.to_owned());
    if folder.join(&path).exists() {
        return true;
    }
    let folder = glob::Pattern::escape(&folder.to_string_lossy());
    let Ok(mut matches) = glob::glob(&format!("{folder}/{path}")) else {
        return false;
    };
    matches.any(|found| found.is_ok())
}

/// Turns `part-{00..09}.jsonl` into `part-00.jsonl`.
fn first_of_range(path: &str) -> Option<String> {
    let (before, rest) = path.split_once('{')?;
    let (range, after) = rest.split_once('}')?;
    let (first, _) = range.split_once("..")?;
    first.parse::<u32>().ok()?;
    Some(format!("{before}{first}{after}"))
}
