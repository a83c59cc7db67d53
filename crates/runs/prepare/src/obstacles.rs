//! Separates the mistakes of a config, which stop a run on every machine, from what only this machine
//! lacks: a file, a GPU, a Python package, an API key or a network connection.

use tina_data::{DataError, FolderError, suites::SuiteError};
use tina_model::ModelError;
use tina_run::open::RunError;
use tina_scoring::{TestCheckError, readiness::NotReady};

use crate::{PrepareError, SequenceError, TeacherError};

/// The errors that would stop a run on this machine, but need not on another.
#[derive(Debug, Default)]
pub struct Obstacles(Vec<PrepareError>);

impl Obstacles {
    /// Passes on a value or a mistake. Records any other error, and returns `None` for it.
    pub fn tolerate<T>(
        &mut self,
        result: Result<T, impl Into<PrepareError>>,
    ) -> Result<Option<T>, PrepareError> {
        let error = match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) => error.into(),
        };
        if !is_obstacle(&error) {
            return Err(error);
        }

        // Several checks can need the same input.
        let message = error.to_string();
        if self.0.iter().all(|known| known.to_string() != message) {
            self.0.push(error);
        }
        Ok(None)
    }

    pub fn errors(&self) -> &[PrepareError] {
        &self.0
    }
}

fn is_obstacle(error: &PrepareError) -> bool {
    match error {
        PrepareError::Model { source, .. } => lacks_model(source),
        PrepareError::Run(RunError::Model(error)) => lacks_model(error),
        PrepareError::Data(error) | PrepareError::Run(RunError::Data(error)) => lacks_data(error),
        PrepareError::Teacher(error) | PrepareError::Sequence(SequenceError::Teacher(error)) => {
            lacks_teacher(error)
        }
        PrepareError::Adapter(error) => error.is_missing(),
        PrepareError::Device(error) => error.depends_on_machine(),
        PrepareError::Run(RunError::Hub(_))
        | PrepareError::Rewards(NotReady::ProgramOrKey(_) | NotReady::Sandbox(_))
        | PrepareError::Tests(TestCheckError::Sandbox(_)) => true,
        _ => false,
    }
}

/// Whether a model couldn't be fetched or read. An unsupported architecture counts too, because
/// another version of transformers may have it.
pub(crate) fn lacks_model(error: &ModelError) -> bool {
    !matches!(
        error,
        ModelError::BadSource { .. }
            | ModelError::Config(_)
            | ModelError::Tokenizer(_)
            | ModelError::Template(_)
    )
}

fn lacks_data(error: &DataError) -> bool {
    match error {
        DataError::Hub(_) | DataError::Unreadable { .. } => true,
        DataError::ChatTemplate { path, .. } => !path.exists(),
        DataError::Invalid { source, .. } => matches!(
            source.downcast_ref(),
            Some(FolderError::NoFiles { .. } | FolderError::Unreadable { .. })
        ),
        DataError::Suite { source, .. } => matches!(
            source.downcast_ref(),
            Some(SuiteError::NotDownloaded { .. } | SuiteError::NoFolder(_) | SuiteError::Unknown)
        ),
        _ => false,
    }
}

fn lacks_teacher(error: &TeacherError) -> bool {
    match error {
        TeacherError::Model(error) => lacks_model(error),
        TeacherError::ApiKey(_) | TeacherError::Server(_) => true,
        _ => false,
    }
}
