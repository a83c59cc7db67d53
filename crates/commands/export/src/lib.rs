//! Exports a trained model for transformers, vLLM, llama.cpp, Ollama and the Hugging Face hub. This
//! is `tina export`, and [`export()`] has its steps.
//!
//! - `source` opens the run or the adapter, and writes the weights with [`tina_model::Export`].
//! - `target` stages the files in a temporary folder, so that a failed export leaves no partial output.
//! - `prompt` puts the run's prompt into the chat template, and checks it against `examples`.
//! - `card` writes the model card, and `modelfile` writes Ollama's Modelfile.
//! - `report` says which step was exported, and what rounding has kept of its update.
//! - `upload` sends the files to the Hub, and `error` has the reasons for failing.

mod card;
mod error;
mod examples;
mod modelfile;
mod prompt;
mod report;
mod source;
mod target;
mod upload;

use std::{
    fs,
    path::{Path, PathBuf},
};

use tina_data::ProgressCallback;
use tina_model::{ADAPTER_CONFIG, ExportDtype};
use tina_run::{journal::JournalReader, open::Run};

use self::{
    card::{AdapterStage, ExportKind, ModelCard},
    source::{ExportSource, Written, evaluation_sampling},
    target::ExportTarget,
};
pub use self::{
    error::{ExportError, PromptDifference},
    report::{ExportReport, MergedWeights},
    upload::{HubRepository, Visibility},
};

/// Where the exported adapter comes from.
#[derive(Clone, Debug)]
pub enum ExportInput {
    /// A run, and the name of one of its adapters: `best`, `latest`, `base` or a step.
    Run { folder: PathBuf, adapter: String },
    /// A folder in PEFT's format.
    Adapter(PathBuf),
}

impl ExportInput {
    fn folder(&self) -> &Path {
        match self {
            Self::Run { folder, .. } | Self::Adapter(folder) => folder,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportFormat {
    /// The whole model, with the adapter merged into its weights.
    Merged,
    /// Only the adapter, in PEFT's format.
    Peft,
}

#[derive(Clone, Debug)]
pub struct ExportOptions {
    pub input: ExportInput,
    /// The folder to write, or a file that ends in `.gguf`.
    pub to: PathBuf,
    /// The new location of the base model, if it was moved after training.
    pub model: Option<String>,
    pub format: ExportFormat,
    /// The data type of the weight matrices. The default follows the base model, and must keep the update.
    pub dtype: Option<ExportDtype>,
    /// Whether a model that was trained on single questions gets a chat's earlier turns.
    pub keep_history: bool,
    /// Whether the exported chat template must reproduce the prompts of training.
    pub check_prompts: bool,
    /// Whether the model card quotes a held-out example.
    pub quote_example: bool,
    pub overwrite: bool,
}

/// Writes the model and the files that accompany it. `note` receives lines of progress and warnings.
/// This function blocks.
pub fn export(
    options: &ExportOptions,
    note: &ProgressCallback<'_>,
) -> Result<ExportReport, ExportError> {
    let source = ExportSource::open(options, note)?;
    source.check_destination()?;
    check_same_format(options)?;
    let target = ExportTarget::new(&options.to)?;
    if !options.overwrite {
        target.check_is_new()?;
    }

    let written = match (options.format, &source.adapter) {
        (ExportFormat::Merged, _) => source.write_merged(&target)?,
        (ExportFormat::Peft, Some(folder)) if !target.is_gguf() => {
            source.write_adapter(folder, &target)?
        }
        (ExportFormat::Peft, _) => return Err(ExportError::NotAnAdapterFolder),
    };
    if let Some(merged) = written.merged
        && merged.is_lossy()
        && options.dtype.is_none()
    {
        return Err(ExportError::LostUpdate(merged));
    }
    if options.check_prompts
        && let Some(model) = &written.model
    {
        written.prompt.check(model)?;
    }
    write_card(options, &source, &written, &target)?;

    let journal = source.run.as_ref().and_then(Run::journal);
    let steps_done = journal.map(JournalReader::steps_done).transpose()?;
    Ok(ExportReport {
        name: source.config.run.name.clone(),
        step: source.step,
        steps_done,
        merged: written.merged,
        files: target.publish()?,
    })
}

/// Fails if the folder would end up with both a model and an adapter, which programs would combine.
fn check_same_format(options: &ExportOptions) -> Result<(), ExportError> {
    let to = &options.to;
    match options.format {
        ExportFormat::Merged if to.join(ADAPTER_CONFIG).exists() => {
            Err(ExportError::FolderHasAdapter(to.clone()))
        }
        ExportFormat::Peft if to.join("config.json").exists() => {
            Err(ExportError::FolderHasModel(to.clone()))
        }
        _ => Ok(()),
    }
}

fn write_card(
    options: &ExportOptions,
    source: &ExportSource<'_>,
    written: &Written,
    target: &ExportTarget,
) -> Result<(), ExportError> {
    let form = match options.format {
        ExportFormat::Peft => ExportKind::Adapter,
        ExportFormat::Merged if target.is_gguf() => ExportKind::Gguf,
        ExportFormat::Merged => ExportKind::Folder,
    };
    let stop_ids = written
        .model
        .as_ref()
        .map(|model| &model.stop_token_ids[..]);

    let config = source.described_config();
    let journal = source.evaluated_run(written).and_then(Run::journal);
    let card = ModelCard {
        config: &config,
        trained: AdapterStage::new(&config, journal, source.step)?,
        journal,
        step: source.step,
        is_on_other_model: written.is_on_other_model,
        overlap: written.overlap.clone(),
        form,
        auto_class: &written.auto_class,
        merged: written.merged,
        needs_new_ollama: written.needs_new_ollama,
        name: target.name(),
        prompt: &written.prompt,
        quotes_example: options.quote_example,
        has_tokenizer: written.model.is_some(),
        has_template: source.config.data.chat && written.model.is_some(),
        sampling: evaluation_sampling(&source.config, stop_ids.unwrap_or_default()),
        has_sampling_defaults: source.has_evaluations(),
    };
    Ok(fs::write(target.staging_path("README.md"), card.text()?)?)
}
