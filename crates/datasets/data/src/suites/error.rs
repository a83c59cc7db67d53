//! Why a suite can't be found or read.

use super::{HELD_OUT, suite::SUITES};
use crate::{DataError, ExampleError, TemplateError};

#[derive(Debug, thiserror::Error)]
pub enum SuiteError {
    #[error(
        "the suite was not found locally. Use --download to fetch {dataset}, or --suite-dir DIR for a \
         directory with {name}.jsonl or {name}.parquet"
    )]
    NotDownloaded { name: String, dataset: String },
    #[error(
        "there is no such file; suites are {}, {HELD_OUT} (the run's own), or a .jsonl or .parquet file",
        SUITES.map(|(name, ..)| name).join(", ")
    )]
    Unknown,
    #[error("the suite is listed twice; remove the duplicate")]
    ListedTwice,
    #[error("it is always evaluated during training; remove it from eval.suites")]
    HeldOutInTraining,
    #[error("the folder of suites, {0}, doesn't exist; correct eval.suite_dir or --suite-dir")]
    NoFolder(std::path::PathBuf),
    #[error(
        "a benchmark can't be sampled along with the episodes of an [environment]; evaluate it on its own, \
         with `tina eval RUN --suite NAME`"
    )]
    WithEnvironment,
    #[error("the suite has no examples; for the held-out suite, check data.held_out")]
    NoExamples,
    #[error("the dataset {dataset} has no examples")]
    EmptyDataset { dataset: String },
    /// A template of `[data]` can't be parsed.
    #[error(transparent)]
    Template(TemplateError),
    #[error("{file}:{line}: {source}")]
    Row {
        file: String,
        line: usize,
        source: RowError,
    },
}

impl SuiteError {
    pub fn in_suite(self, name: &str) -> DataError {
        DataError::Suite {
            name: name.to_owned(),
            source: Box::new(self),
        }
    }
}

/// Why a row of a suite isn't an example.
#[derive(Debug, thiserror::Error)]
pub enum RowError {
    #[error(
        "no field for the {what}: the row has {}; expected the field named by data.{what}_field, or one of {}",
        .present.join(", "),
        .usual.join(", ")
    )]
    MissingField {
        what: &'static str,
        present: Vec<String>,
        usual: &'static [&'static str],
    },
    /// The dataset reader has rejected the row.
    #[error(transparent)]
    Invalid(#[from] ExampleError),
}
