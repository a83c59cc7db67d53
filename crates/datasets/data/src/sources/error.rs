//! Why the name of a source or of one of its files can't be used.

use super::shards::MAX_FILES;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SourceNameError {
    #[error("must not be empty")]
    Empty,
    #[error(
        "the part before the colon is neither arithmetic nor hf; write arithmetic:TASK, \
         hf:ORG/NAME[@REV]:PATH, or a file's path"
    )]
    UnknownScheme,
    #[error("the range {{{first}..{last}}} is empty")]
    EmptyRange { first: String, last: String },
    #[error("the range {{{first}..{last}}} has more than {MAX_FILES} files")]
    LongRange { first: String, last: String },
    #[error(".{extension} files are not supported: save the table as .xlsx or as CSV (UTF-8)")]
    UnsupportedWorkbook { extension: String },
    #[error(
        ".{extension} files are not supported: use JSON lines (.jsonl), .json, .csv, .tsv or .parquet"
    )]
    UnsupportedFormat { extension: String },
}
