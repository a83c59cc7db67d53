//! Parses `RUN` and `RUN@ADAPTER`, by which commands and configs name a run and one of its adapters.

use std::{
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
};

use crate::scheme;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdapterName {
    /// The model without an adapter.
    Base,
    Best,
    Latest,
    Step(u64),
    /// An adapter of `tina improve`, counted from 1.
    Improved(u64),
}

#[derive(Debug, thiserror::Error)]
#[error("`{0}` names no adapter; expected best, latest, a step such as 15, improved-N or base")]
pub struct UnknownAdapter(String);

impl FromStr for AdapterName {
    type Err = UnknownAdapter;

    fn from_str(text: &str) -> Result<Self, UnknownAdapter> {
        let name = match text {
            "base" => Ok(Self::Base),
            "best" => Ok(Self::Best),
            "latest" => Ok(Self::Latest),
            _ => match text.split_once('-') {
                Some(("improved", number)) => number.parse().map(Self::Improved),
                Some(("step", number)) => number.parse().map(Self::Step),
                _ => text.parse().map(Self::Step),
            },
        };
        name.map_err(|_| UnknownAdapter(text.to_owned()))
    }
}

impl fmt::Display for AdapterName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Base => out.write_str("base"),
            Self::Best => out.write_str("best"),
            Self::Latest => out.write_str("latest"),
            Self::Step(step) => write!(out, "{step}"),
            Self::Improved(number) => write!(out, "improved-{number}"),
        }
    }
}

impl AdapterName {
    /// What `RUN` without `@` stands for, in every command that uses a run's model.
    pub const DEFAULT: Self = Self::Best;

    /// Returns where the run in `run_dir` keeps this adapter. The base model has no folder.
    pub fn folder_in(self, run_dir: &Path) -> Option<PathBuf> {
        Some(run_dir.join("adapters").join(self.folder_name()?))
    }

    pub fn folder_name(self) -> Option<String> {
        match self {
            Self::Base => None,
            Self::Step(step) => Some(format!("{step:06}")),
            _ => Some(self.to_string()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunReference {
    /// Without an adapter, this may also be a model, a config or any other path.
    pub path: PathBuf,
    pub adapter: Option<AdapterName>,
}

impl RunReference {
    /// Splits `text` at its last `@`, unless that belongs to a folder's name, a URL or a revision on the
    /// Hub. `exists` says whether the caller finds something under a path.
    pub fn parse(text: &Path, exists: impl Fn(&Path) -> bool) -> Result<Self, UnknownAdapter> {
        let whole = Self {
            path: text.to_owned(),
            adapter: None,
        };
        let Some((run, adapter)) = text.to_str().and_then(|text| text.rsplit_once('@')) else {
            return Ok(whole);
        };
        if run.is_empty() || adapter.contains('/') || exists(text) {
            return Ok(whole);
        }

        // A run that doesn't exist here may be in `run.store`, so a valid name is split off even then.
        let adapter = adapter.parse::<AdapterName>();
        if !exists(Path::new(run)) && (adapter.is_err() || scheme(run).is_some()) {
            return Ok(whole);
        }
        Ok(Self {
            path: run.into(),
            adapter: Some(adapter?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<RunReference, UnknownAdapter> {
        let folders = ["a", "a@2", "s1:train:0"].map(Path::new);
        RunReference::parse(Path::new(text), |path| folders.contains(&path))
    }

    #[test]
    fn an_adapter_follows_the_last_at_sign() {
        for (text, path, adapter) in [
            ("a@best", "a", AdapterName::Best),
            ("a/@latest", "a", AdapterName::Latest),
            ("a@base", "a", AdapterName::Base),
            ("a@15", "a", AdapterName::Step(15)),
            ("a@step-15", "a", AdapterName::Step(15)),
            ("a@000015", "a", AdapterName::Step(15)),
            ("a@improved-2", "a", AdapterName::Improved(2)),
            ("a@2@3", "a@2", AdapterName::Step(3)),
            ("s1:train:0@1", "s1:train:0", AdapterName::Step(1)),
            (
                "sweep/a.b=1e-4+c.d=2@best",
                "sweep/a.b=1e-4+c.d=2",
                AdapterName::Best,
            ),
        ] {
            let found = parse(text).unwrap();
            assert_eq!((found.path, found.adapter), (path.into(), Some(adapter)));
            assert_eq!(adapter.to_string().parse::<AdapterName>().unwrap(), adapter);
        }
    }

    #[test]
    fn other_at_signs_stay_in_the_path() {
        for text in [
            "a",
            "a@2",
            "@best",
            "a@host/run",
            "me@host",
            "hf:org/name@1234567",
            "s3://bucket/run@3",
        ] {
            let found = parse(text).unwrap();
            assert_eq!((found.path, found.adapter), (text.into(), None));
        }
    }

    #[test]
    fn a_misspelled_adapter_of_an_existing_run_is_an_error() {
        for text in ["a@", "a@last", "a@-1", "a@step-", "a@1.5"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
