//! Errors that occur while loading a dataset.

use std::{fmt, path::PathBuf};

use serde::{Deserialize, Serialize};

/// A row that can't be converted to an example.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BadRow {
    /// The path of the dataset file, as it is written in the config.
    pub file: String,
    /// The line number, or the row number in a Parquet file, counted from 1.
    pub line: usize,
    /// What is wrong, and what to do.
    pub message: String,
    /// The total number of bad rows that have the same error message.
    pub rows: usize,
}

impl fmt::Display for BadRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.file, self.line, self.message)?;
        match self.rows {
            0 | 1 => Ok(()),
            rows => write!(f, " ({rows} rows)"),
        }
    }
}

/// An error that prevents a dataset from loading.
#[derive(Debug, thiserror::Error)]
pub enum DataError {
    #[error(transparent)]
    Hub(#[from] tina_http_client::hub::Error),
    #[error("{file}: can't be read")]
    Unreadable {
        file: String,
        source: std::io::Error,
    },
    #[error("{path}: the chat template can't be used (data.chat_template)")]
    ChatTemplate {
        path: PathBuf,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error(
        "data.system_prompt: the chat template doesn't support system messages; move the text to \
         data.prompt_template, before {{question}}, and remove data.system_prompt"
    )]
    NoSystemRole,
    #[error("example {id}: the prompt can't be rendered")]
    Render {
        id: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("suite {name}: {source}")]
    Suite {
        name: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("{explanation}")]
    ModelMismatch {
        explanation: String,
        source: Box<DataError>,
    },
    /// `place` is a file, a source or a config key.
    #[error("{place}: {source}")]
    Invalid {
        place: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("{0}")]
    Other(String),
}

impl DataError {
    pub fn source(text: impl Into<String>, message: impl Into<String>) -> Self {
        Self::Other(format!("{}: {}", text.into(), message.into()))
    }

    pub(super) fn invalid(
        place: &str,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self::Invalid {
            place: place.to_owned(),
            source: Box::new(source),
        }
    }

    pub(super) fn unreadable(file: &str, source: std::io::Error) -> Self {
        let file = file.to_owned();
        Self::Unreadable { file, source }
    }
}

/// Formats the first bad row for each distinct error. `count` is the total number of bad rows.
pub(super) fn list_bad_rows(first: &[BadRow], count: usize) -> String {
    let mut text: Vec<String> = first.iter().map(ToString::to_string).collect();
    let shown: usize = first.iter().map(|row| row.rows).sum();
    if count > shown {
        text.push(format!("... and {} more bad rows", count - shown));
    }
    text.push("set data.bad_rows = \"skip\" to skip bad rows".to_owned());
    text.join("\n")
}
