//! Resolves a request's `model` field to the base model or to a LoRA adapter in the run's folder.
//! New adapters can appear in the folder while the run is training.

use std::{
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use tina_config::AdapterName;
use tina_model::ADAPTER_WEIGHTS;
use tina_run::open::named_folder;

use crate::{ApiError, ServedModel};

/// The name of the model without an adapter.
const BASE: &str = "base";

/// Returns the name under which the API lists an adapter.
pub(crate) fn model_name(adapter: AdapterName) -> String {
    match adapter {
        AdapterName::Step(step) => format!("step-{step}"),
        _ => adapter.to_string(),
    }
}

/// Returns the folder that `name` stands for, if it has weights.
fn folder_of(name: AdapterName, adapters: &Path) -> Option<PathBuf> {
    // Finding the original of a copied `latest` would read whole adapters for each request.
    let own = adapters.join(name.folder_name()?);
    if !own.is_symlink() && own.join(ADAPTER_WEIGHTS).is_file() {
        return Some(own);
    }
    named_folder(adapters, name)
}

/// Lists the available model names with their adapter folders. The base model has no folder. The
/// first entry is the default for requests without a `model`.
pub(crate) fn list(adapters: Option<&Path>) -> Vec<(String, Option<PathBuf>)> {
    let entries = adapters.into_iter().flat_map(fs::read_dir).flatten();
    let mut found: Vec<(AdapterName, PathBuf)> = entries
        .flatten()
        .filter_map(|entry| {
            let name = entry.file_name().to_str()?.parse().ok()?;
            Some((name, folder_of(name, adapters?)?))
        })
        .collect();
    found.sort_unstable_by_key(|(name, _)| match name {
        AdapterName::Best => (0, 0),
        AdapterName::Latest => (1, 0),
        AdapterName::Step(step) => (2, *step),
        AdapterName::Improved(number) => (3, *number),
        AdapterName::Base => (4, 0),
    });

    // If a copy of the run has lost both links, the newest step is the default.
    let has_link = matches!(
        found.first(),
        Some((AdapterName::Best | AdapterName::Latest, _))
    );
    let mut names = found.iter().map(|(name, _)| name);
    if !has_link && let Some(newest) = names.rposition(|name| matches!(name, AdapterName::Step(_)))
    {
        found[..=newest].rotate_right(1);
    }

    let named = found
        .into_iter()
        .map(|(name, folder)| (model_name(name), Some(folder)));
    named.chain([(BASE.to_owned(), None)]).collect()
}

impl ServedModel {
    /// Returns the name of the model that answers a request without a `model` at the moment.
    pub fn default_model(&self) -> String {
        match self.default_adapter {
            Some(adapter) => model_name(adapter),
            None => list(self.adapters.as_deref()).swap_remove(0).0,
        }
    }
}

/// Resolves a requested model name, or the default, to its name and adapter folder.
pub(crate) fn find(
    name: Option<&str>,
    adapters: Option<&Path>,
) -> Result<(String, Option<PathBuf>), ApiError> {
    let all = list(adapters);
    let unknown = || {
        let names: Vec<&str> = all.iter().map(|(name, _)| &**name).collect();
        let name = name.unwrap_or(BASE);
        let message = format!(
            "{name:?} does not exist; available models: {}",
            names.join(", ")
        );
        ApiError {
            code: Some("model_not_found"),
            status: 404,
            ..ApiError::field("model", message)
        }
    };
    let wanted = name.map(str::parse).transpose().map_err(|_| unknown())?;
    let wanted = wanted.map(model_name);
    let is_meant = |known: &str| wanted.as_ref().is_none_or(|wanted| wanted == known);
    let found = all.iter().find(|(known, _)| is_meant(known));
    let (name, folder) = found.ok_or_else(unknown)?;
    // Resolve symbolic links such as `latest` now, so that the request keeps the same adapter even
    // if the link changes.
    let folder = folder.as_ref().map(|folder| folder.canonicalize());
    Ok((name.clone(), folder.transpose().map_err(|_| unknown())?))
}

/// Identifies an adapter by its folder and by the time at which its weights were written. The time
/// is needed because a run that is overwritten or rolled back reuses its folder names.
pub(crate) struct AdapterKey {
    folder: PathBuf,
    written: Option<SystemTime>,
}

impl AdapterKey {
    pub(crate) fn new(folder: &Path) -> Self {
        let weights = folder.join(ADAPTER_WEIGHTS).metadata();
        Self {
            folder: folder.to_owned(),
            written: weights.and_then(|about| about.modified()).ok(),
        }
    }

    /// Whether an engine that was loaded under this key can serve a request for `wanted`. An
    /// adapter whose files have been deleted since is still served from memory.
    pub(crate) fn serves(&self, wanted: &Self) -> bool {
        self.folder == wanted.folder && (wanted.written.is_none() || self.written == wanted.written)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn write_adapters(run: &Path, names: &[&str]) {
        for name in names {
            fs::create_dir(run.join(name)).unwrap();
            fs::write(run.join(name).join(ADAPTER_WEIGHTS), name).unwrap();
        }
    }

    #[test]
    fn a_run_that_has_lost_its_links_defaults_to_its_newest_step() {
        let run = tempfile::tempdir().unwrap();
        let latest = run.path().join("latest");
        let assert_default = |name: &str, folder: &str| {
            let folder = run.path().join(folder).canonicalize().ok();
            assert_eq!(
                find(None, Some(run.path())).unwrap(),
                (name.to_owned(), folder)
            );
        };
        write_adapters(run.path(), &["000005", "000120", "improved-1"]);
        assert_default("step-120", "000120");

        fs::create_dir(&latest).unwrap();
        assert_default("step-120", "000120");
        assert_eq!(
            find(Some("latest"), Some(run.path())).unwrap_err().status,
            404
        );

        // Git without symbolic links leaves a file with the target's name.
        fs::remove_dir(&latest).unwrap();
        fs::write(&latest, "improved-1").unwrap();
        assert_default("latest", "improved-1");

        symlink("000005", run.path().join("best")).unwrap();
        assert_default("best", "000005");
    }

    #[test]
    fn names_follow_the_run_s_folder() {
        let run = tempfile::tempdir().unwrap();
        let folder = Some(run.path());
        let names =
            |folder| -> Vec<String> { list(folder).into_iter().unzip::<_, _, _, Vec<_>>().0 };
        assert_eq!(names(None), ["base"]);
        assert_eq!(find(None, folder).unwrap(), ("base".to_owned(), None));
        write_adapters(run.path(), &["000005", "000120", ".000130.new"]);
        symlink("000120", run.path().join("latest")).unwrap();
        symlink("000005", run.path().join("best")).unwrap();
        assert_eq!(
            names(folder),
            ["best", "latest", "step-5", "step-120", "base"]
        );
        let at = |name| {
            find(name, folder)
                .unwrap()
                .1
                .map(|place| place.file_name().unwrap().to_owned())
        };
        assert_eq!(at(None).unwrap(), "000005");
        assert_eq!(at(Some("latest")).unwrap(), "000120");
        assert_eq!(at(Some("step-5")).unwrap(), "000005");
        assert_eq!(at(Some("5")).unwrap(), "000005");
        assert_eq!(at(Some("base")), None);
        let error = find(Some("../best"), folder).unwrap_err();
        assert_eq!((error.status, error.code), (404, Some("model_not_found")));
        assert!(error.message.contains("best, latest, step-5"), "{error}");
    }
}
