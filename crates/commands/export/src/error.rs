//! The reasons for which an export fails.

use std::{
    io,
    path::{Path, PathBuf},
};

use tina_config::ConfigError;
use tina_data::DataError;
use tina_model::ModelError;
use tina_run::{journal::JournalError, open::RunError, provenance::ProvenanceError};

use crate::MergedWeights;

#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("--push {0}: the Hugging Face repository must be ORG/NAME")]
    RepositoryName(String),
    #[error("--adapter {0} is not one of this run's; export it with `tina export {0}`")]
    ForeignAdapter(PathBuf),
    #[error(
        "--format peft exports an adapter to a folder: --out must be a folder, and the adapter can't be base. \
         llama.cpp's convert_lora_to_gguf.py converts that folder to GGUF"
    )]
    NotAnAdapterFolder,
    #[error("--out must name a file or folder")]
    NoFileName,
    #[error("{0} already exists; --overwrite overwrites it")]
    Exists(PathBuf),
    #[error("--out {0}: this is the base model, which the adapter needs; export to another place")]
    ReplacesBaseModel(PathBuf),
    #[error("--out {0}: this is a trained adapter's own folder; export to another place")]
    ReplacesAdapter(PathBuf),
    #[error("--out {0}: this folder has an adapter, which would stay; export to another folder")]
    FolderHasAdapter(PathBuf),
    #[error("--out {0}: this folder has a model, which would stay; export to another folder")]
    FolderHasModel(PathBuf),
    #[error(
        "--out {to}: {} would stay from an earlier export and be read with this one; \
         delete that first, or export to another folder",
        files.join(", ")
    )]
    Leftovers {
        to: PathBuf,
        files: Vec<&'static str>,
    },
    #[error(
        "{dtype} is too coarse for this adapter's small update, so nothing was exported: {}. Export with {} \
         to keep the update, or accept the loss with `--dtype {dtype}`",
        .0.measurement().unwrap_or_default(),
        .0.remedy(),
        dtype = .0.dtype
    )]
    LostUpdate(MergedWeights),
    #[error("the model has no chat template")]
    NoChatTemplate,
    #[error(
        "the exported chat template doesn't give the prompt that the model was trained with (example \
         {example}): {difference}. If the template's file or the base model has changed since training, \
         restore it; --no-prompt-check exports the model as it is"
    )]
    PromptMismatch {
        example: String,
        difference: Box<PromptDifference>,
    },
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Data(#[from] DataError),
    #[error(transparent)]
    Hub(#[from] tina_http_client::hub::Error),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(transparent)]
    Provenance(#[from] ProvenanceError),
    #[error(transparent)]
    Run(#[from] RunError),
}

impl ExportError {
    /// Returns a function that adds `path` to an I/O error.
    pub(crate) fn in_file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File {
            path: path.to_owned(),
            source,
        }
    }
}

/// How the exported chat template fails to reproduce a prompt of training.
#[derive(Debug, thiserror::Error)]
pub enum PromptDifference {
    #[error("after {same} tokens, training has {trained:?} and the export has {exported:?}")]
    Tokens {
        same: usize,
        trained: String,
        exported: String,
    },
    #[error("it is missing")]
    NoTemplate,
    #[error(transparent)]
    Rendering(#[from] ModelError),
}
