//! Files of dataset repositories.

use std::{fmt, path::PathBuf, str::FromStr};

use crate::hub::{
    Downloaded, Error, Repository, Result, environment::Environment, is_plain, repository_name,
};

/// One file of a dataset: `hf:ORG/NAME[@REVISION]:PATH`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DatasetFile {
    /// The dataset's repository id, in the form `ORG/NAME`.
    pub repo: String,
    /// A branch, a tag or a commit. `None` is the main branch.
    pub revision: Option<String>,
    pub path: String,
}

impl DatasetFile {
    /// Returns the file's local path, and downloads it first if it isn't cached.
    pub fn fetch(&self) -> Result<PathBuf> {
        let repository = self.repository()?;
        let path = repository.require(&self.path)?;
        repository.update_refs(Downloaded::Part);
        Ok(path)
    }

    /// Returns the commit that the file's revision points to.
    pub fn commit(&self) -> Result<String> {
        Ok(self.repository()?.commit)
    }

    /// Counts how many of `paths` exist in this file's commit, up to the first that doesn't.
    pub fn count_existing(&self, paths: impl Iterator<Item = String>) -> Result<usize> {
        let repository = self.repository()?;
        let mut count = 0;
        for path in paths {
            if !repository.has_file(&repository.client, &path)? {
                break;
            }
            count += 1;
        }
        Ok(count)
    }

    /// Whether this file's commit is known to have `path` too. A failed request isn't retried.
    pub fn has_sibling(&self, path: &str) -> bool {
        self.repository().is_ok_and(|repository| {
            let client = repository.client.without_retries();
            !repository.is_hub_unavailable.get()
                && repository.has_file(&client, path).unwrap_or(false)
        })
    }

    fn repository(&self) -> Result<Repository> {
        let environment = Environment::from_process();
        let (revision, path) = (self.revision.as_deref(), Some(&*self.path));
        Repository::open(&environment, "datasets", &self.repo, revision, path)
    }
}

impl FromStr for DatasetFile {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let bad = |message: &str| Error {
            place: format!("`{text}`"),
            message: format!(
                "not a valid dataset file ({message}); write hf:ORG/NAME[@REVISION]:PATH with the \
                 file's path in the repository, e.g. \
                 hf:openai/gsm8k:main/train-00000-of-00001.parquet"
            ),
        };
        let rest = text
            .strip_prefix("hf:")
            .ok_or_else(|| bad("it does not begin with hf:"))?;
        let (name, path) = rest
            .split_once(':')
            .ok_or_else(|| bad("the file path after the repository is missing"))?;
        let (repo, revision) = repository_name(name).map_err(bad)?;
        // The path becomes part of a URL and of a cache path, so it must be safe in both.
        if !path.split('/').all(|part| is_plain(part, "-_.=+")) {
            return Err(bad(
                "a path may contain only letters, digits, `-`, `_`, `.`, `=`, `+` and `/`",
            ));
        }
        Ok(Self {
            repo,
            revision,
            path: path.to_owned(),
        })
    }
}

impl fmt::Display for DatasetFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "hf:{}", self.repo)?;
        if let Some(revision) = &self.revision {
            write!(f, "@{revision}")?;
        }
        write!(f, ":{}", self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_and_written_alike() {
        for (text, repo, revision, path) in [
            ("hf:a/b:train.jsonl", "a/b", None, "train.jsonl"),
            (
                "hf:openai/gsm8k@refs/convert/parquet:main/train/0000.parquet",
                "openai/gsm8k",
                Some("refs/convert/parquet"),
                "main/train/0000.parquet",
            ),
        ] {
            let file: DatasetFile = text.parse().unwrap();
            assert_eq!((&*file.repo, &*file.path), (repo, path));
            assert_eq!(file.revision.as_deref(), revision);
            assert_eq!(file.to_string(), text);
        }
    }

    #[test]
    fn what_could_reach_another_path_is_refused() {
        for text in [
            "a/b:x.jsonl",
            "hf:a/b",
            "hf:a:x.jsonl",
            "hf:a/b:",
            "hf:a/b:../x.jsonl",
            "hf:a/b:/x.jsonl",
            "hf:a/b:x//y.jsonl",
            "hf:a/b:x?y=1",
            "hf:a/b@:x.jsonl",
            "hf:../b:x.jsonl",
        ] {
            let error = text.parse::<DatasetFile>().unwrap_err().to_string();
            assert!(
                error.contains("write hf:ORG/NAME[@REVISION]:PATH"),
                "{error}"
            );
        }
    }
}
