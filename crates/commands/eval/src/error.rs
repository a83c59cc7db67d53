//! Errors that prevent an evaluation or a trial from starting or finishing.

use std::path::PathBuf;

use tina_coordinator::CoordinatorError;
use tina_data::DataError;
use tina_model::ModelError;
use tina_prepare::{DeviceError, PrepareError};
use tina_run::{folder::FolderError, journal::JournalError, open::RunError};

pub use crate::evaluation::{
    adapters::AdapterError, forecast::ForecastError, options::OptionError,
};

#[derive(Debug, thiserror::Error)]
pub enum EvalError {
    #[error(transparent)]
    Option(#[from] OptionError),
    #[error("adapter {name}: {source}")]
    Adapter {
        name: String,
        source: Box<AdapterError>,
    },
    #[error(
        "{folder} contains another evaluation, with other settings:\n{}\nRestore them to continue it, or use another \
         folder (--out)",
        .differences.join("\n")
    )]
    OtherEvaluation {
        folder: PathBuf,
        differences: Vec<String>,
    },
    #[error("the evaluation would replace {0}; move that file, or use another folder (--out)")]
    FileExists(PathBuf),
    #[error(transparent)]
    Forecast(#[from] ForecastError),
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(transparent)]
    Coordinator(#[from] CoordinatorError),
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Data(#[from] DataError),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Run(#[from] RunError),
}

impl EvalError {
    /// Whether the work ended only because the user stopped it.
    pub fn is_stop(&self) -> bool {
        match self {
            Self::Coordinator(error) => error.is_stop(),
            Self::Prepare(PrepareError::NotStarted) => true,
            _ => false,
        }
    }
}
