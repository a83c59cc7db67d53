//! Finds the files of suites, and gives them distinct names.

use std::path::{Path, PathBuf};

use tina_config::{PromptStyle, RunConfig};

use super::{HELD_OUT, Suite, SuiteError, suite::SUITES};
use crate::{DataError, Source};

/// Returns the source of the Parquet file that the Hub generates for a dataset split.
pub(super) fn on_hub(dataset: &str, split: &str) -> String {
    format!("hf:{dataset}@refs/convert/parquet:{split}/0000.parquet")
}

/// Whether `wanted` is a built-in benchmark, or a file that is named after one.
pub fn names_benchmark(wanted: &str) -> bool {
    builtin(wanted).is_some()
}

fn builtin(wanted: &str) -> Option<&'static str> {
    let stem = stem(wanted);
    SUITES
        .iter()
        .map(|(name, ..)| *name)
        .find(|name| name.eq_ignore_ascii_case(&stem))
}

fn stem(wanted: &str) -> String {
    match wanted.parse::<Source>() {
        Ok(source) => source.name().to_owned(),
        Err(_) => wanted.to_owned(),
    }
}

#[derive(Clone, Copy, Debug)]
pub struct SuiteFinder<'a> {
    /// A folder with suites as `NAME.jsonl` or `NAME.parquet`.
    pub folder: Option<&'a Path>,
    /// Whether a built-in benchmark may come from the Hub.
    pub download: bool,
    pub benchmark_style: PromptStyle,
    pub file_style: PromptStyle,
}

impl<'a> SuiteFinder<'a> {
    pub fn for_training(config: &'a RunConfig) -> Self {
        let eval = &config.eval;
        Self {
            folder: eval.suite_dir.as_deref().map(Path::new),
            download: true,
            benchmark_style: eval.suite_prompt.unwrap_or(PromptStyle::Paper),
            file_style: eval.suite_prompt.unwrap_or(PromptStyle::Config),
        }
    }

    /// This reads and downloads nothing.
    pub fn find_all(&self, wanted: &[String]) -> Result<Vec<Suite>, DataError> {
        let mut suites: Vec<Suite> = Vec::new();
        for name in wanted {
            let suite = self.find(name).map_err(|error| error.in_suite(name))?;
            if suites
                .iter()
                .any(|other| location(other) == location(&suite))
            {
                return Err(SuiteError::ListedTwice.in_suite(&suite.name));
            }
            suites.push(suite);
        }

        lengthen_repeated_names(&mut suites, |suite| {
            let path = location(suite)?;
            let folder = path.parent()?.file_name()?;
            Some(format!("{}/{}", folder.display(), suite.name))
        });
        lengthen_repeated_names(&mut suites, |suite| suite.source.clone());
        Ok(suites)
    }

    fn find(&self, wanted: &str) -> Result<Suite, SuiteError> {
        let builtin = builtin(wanted);
        let source = self.source(wanted)?;
        let name = match wanted.strip_prefix("hf:") {
            // Files on the Hub have names such as `0000.parquet`, so the repository says more.
            Some(rest) => rest.split(['@', ':']).next().unwrap_or(rest).to_owned(),
            None if source.as_deref() == Some(wanted) => stem(wanted),
            None => wanted.to_owned(),
        };
        Ok(Suite {
            accepts_doubts: false,
            whole_rows: true,
            name,
            source,
            style: builtin.map_or(self.file_style, |_| self.benchmark_style),
            builtin,
        })
    }

    /// Looks in the folder, then among [`SUITES`], and finally takes the name for a path.
    fn source(&self, wanted: &str) -> Result<Option<String>, SuiteError> {
        if wanted == HELD_OUT {
            return Ok(None);
        }

        if let Some(folder) = self.folder {
            let paths =
                ["jsonl", "parquet"].map(|ending| folder.join(format!("{wanted}.{ending}")));
            if let Some(path) = paths.iter().find(|path| path.is_file()) {
                return Ok(Some(path.display().to_string()));
            }
        }

        if let Some((name, dataset, split)) = SUITES.iter().find(|(name, ..)| *name == wanted) {
            if let Some(folder) = self.folder.filter(|folder| !folder.is_dir()) {
                return Err(SuiteError::NoFolder(folder.to_owned()));
            }
            let dataset = on_hub(dataset, split);
            if self.download {
                return Ok(Some(dataset));
            }
            let name = (*name).to_owned();
            return Err(SuiteError::NotDownloaded { name, dataset });
        }

        if wanted.starts_with("hf:") || Path::new(wanted).is_file() {
            return Ok(Some(wanted.to_owned()));
        }
        Err(SuiteError::Unknown)
    }
}

fn location(suite: &Suite) -> Option<PathBuf> {
    std::path::absolute(suite.source.as_ref()?).ok()
}

fn lengthen_repeated_names(suites: &mut [Suite], longer: impl Fn(&Suite) -> Option<String>) {
    let names: Vec<String> = suites.iter().map(|suite| suite.name.clone()).collect();
    for suite in suites {
        let count = names.iter().filter(|name| **name == suite.name).count();
        if count > 1
            && let Some(name) = longer(suite)
        {
            suite.name = name;
        }
    }
}
