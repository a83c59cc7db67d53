//! Errors of reading problems.

use std::{fmt, path::PathBuf};

use serde::{Deserialize, Serialize};

/// A row that is no problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BadRow {
    /// The file, as the config names it.
    pub file: String,
    /// Its line, or its row in a Parquet file; counted from 1.
    pub line: usize,
    /// What is wrong, and what to do.
    pub message: String,
    /// Rows with the same message, this one included.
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

/// Why there are no problems to work on.
#[derive(Debug, thiserror::Error)]
pub enum DataError {
    #[error(transparent)]
    Hub(#[from] tina_hub::Error),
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
        "data.system_prompt: the chat template takes no system message; put its text into \
         data.prompt_template, before {{question}}, and leave data.system_prompt out"
    )]
    NoSystemRole,
    #[error("problem {id}: the prompt can't be made")]
    Render {
        id: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("{0}")]
    Other(String),
}

impl DataError {
    pub(super) fn source(text: impl Into<String>, message: impl Into<String>) -> Self {
        Self::Other(format!("{}: {}", text.into(), message.into()))
    }

    pub(super) fn unreadable(file: &str, source: std::io::Error) -> Self {
        let file = file.to_owned();
        Self::Unreadable { file, source }
    }
}

/// Lists the first bad row for each reason. There are `count` bad rows in all.
pub(super) fn list_bad_rows(first: &[BadRow], count: usize) -> String {
    let mut text: Vec<String> = first.iter().map(ToString::to_string).collect();
    let shown: usize = first.iter().map(|row| row.rows).sum();
    if count > shown {
        text.push(format!("... and {} bad rows more", count - shown));
    }
    text.push("data.bad_rows = \"skip\" leaves bad rows out".to_owned());
    text.join("\n")
}
