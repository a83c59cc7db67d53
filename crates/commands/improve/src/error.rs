//! The reasons for which an improvement fails. A rejected adapter is a result, and not an error.

use std::{io, path::PathBuf};

use tina_run::{
    folder::CORRECTIONS_FILE, journal::JournalError, open::RunError, provenance::ProvenanceError,
};

#[derive(Debug, thiserror::Error)]
pub enum ImproveError {
    #[error(
        "a run with an [environment] can't be improved: it has no held-out reference answers to validate the result"
    )]
    WithEnvironment,
    #[error(
        "{} has no corrections; run `tina serve {run}` and submit some in the dashboard or to /v1/feedback",
        .run.join(CORRECTIONS_FILE).display()
    )]
    NoCorrections { run: PathBuf },
    #[error(
        "the run has no held-out examples (data.held_out, eval.examples) to validate an improvement on"
    )]
    NoHeldOut,
    #[error("the run's config.toml has no learner.lr")]
    NoLearningRate,
    #[error(transparent)]
    CorrectionsFile(#[from] tina_serve::CorrectionsFileError),
    #[error(transparent)]
    Correction(#[from] tina_serve::CorrectionError),

    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Run(#[from] RunError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Provenance(#[from] ProvenanceError),
    #[error(transparent)]
    Data(#[from] tina_data::DataError),
    #[error(transparent)]
    Model(#[from] tina_model::ModelError),
    #[error(transparent)]
    Sample(#[from] tina_sampler::SampleError),
    #[error(transparent)]
    Scoring(#[from] tina_scoring::ScoringError),
    #[error(transparent)]
    Train(#[from] tina_trainer::TrainError),
}
