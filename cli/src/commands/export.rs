//! `tina export`: exports a run's model for other inference engines.
//!
//! - `target` writes to a temporary folder, so that a failed export leaves no partial output.
//! - `prompt` puts the run's prompt into the chat template, and checks it against `examples`.
//! - `card` writes the model card, and `modelfile` writes Ollama's Modelfile.
//! - `report` says which step was exported, and what rounding has kept of its update.

mod card;
mod examples;
mod modelfile;
mod prompt;
mod report;
mod target;

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::ValueEnum;
use tina_config::RunConfig;
use tina_data::{PromptFrame, PromptRenderer};
use tina_model::{
    ADAPTER_CONFIG, ADAPTER_WEIGHTS, AdapterFolder, CHAT_TEMPLATE, Export, ExportDtype,
    ModelSource, SamplingDefaults, TextModel,
};
use tina_run::{
    folder::ADAPTERS,
    journal::JournalReader,
    open::{
        BASE, BaseModel, ModelChoice, Run,
        overlap::{EvaluatedPrompts, HELD_OUT},
    },
    provenance::{PROVENANCE_FILE, Provenance},
};

use self::{
    card::ModelCard,
    prompt::ExportPrompt,
    report::{ExportReport, MergedWeights},
    target::ExportTarget,
};
use super::data::print_note;
use crate::{Failure, policy};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ExportFormat {
    /// The whole model, with the adapter merged into its weights
    Merged,
    /// Only the adapter, in PEFT's format
    Peft,
}

/// Export a trained model for transformers, llama.cpp, Ollama or the Hugging Face hub
///
/// Writes the model with the adapter merged into its weights: a folder that transformers loads, or a GGUF file
/// for llama.cpp, with a Modelfile for Ollama. Both come with a model card that has the run's results. Reports how
/// much of the adapter's update survives rounding, and warns if the data type is too coarse for it.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Folder of the run, e.g. runs/quickstart, or its name under runs/; or the folder of an adapter in PEFT's
    /// format, e.g. a checkpoint of `tina tinker`
    run: PathBuf,
    /// Folder to write, or a file that ends in .gguf
    #[arg(long, value_name = "DIR|FILE.gguf")]
    to: PathBuf,
    /// New location of the run's base model, if it was moved after training
    #[arg(long, value_name = "SOURCE")]
    model: Option<String>,
    /// Adapter to export; base: the model without an adapter
    #[arg(long, value_name = "best|latest|base|STEP", default_value = "best")]
    adapter: String,
    /// Export the whole model or only the adapter
    #[arg(long, value_enum, default_value = "merged")]
    format: ExportFormat,
    /// Data type of the weight matrices; q8_0 quantization only for GGUF [default: that of the base
    /// model, or f16 if it is quantized]
    #[arg(long, value_name = "f32|f16|bf16|q8_0")]
    dtype: Option<ExportDtype>,
    /// Pass a chat's earlier turns to a model that was trained on single questions with an instruction
    #[arg(long)]
    keep_history: bool,
    /// Export even if the exported chat template doesn't reproduce the prompts of training
    #[arg(long)]
    no_prompt_check: bool,
    /// Overwrite existing files
    #[arg(long)]
    force: bool,
    /// Also upload to this repository on the Hugging Face hub, which is created if it doesn't exist. Uses the
    /// token of Hugging Face's own tools (HF_TOKEN, or `hf auth login`)
    #[arg(long, value_name = "ORG/NAME")]
    push: Option<String>,
    /// Create the repository as private, and refuse to upload to a public one
    #[arg(long, requires = "push")]
    private: bool,
    /// Print one JSON object instead of the list of files
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    if let Some(repo) = &args.push
        && !matches!(tina_hub::repository_name(repo), Ok((_, None)))
    {
        return Err(format!("--push {repo}: the Hugging Face repository must be ORG/NAME").into());
    }
    let run = ExportSource::open(args)?;
    run.check_destination(&args.to)?;
    check_same_format(args)?;
    let target = ExportTarget::new(&args.to, args.force)?;
    let gguf = target.is_gguf();
    if args.format == ExportFormat::Peft && (gguf || run.adapter.is_none()) {
        return Err("--format peft exports an adapter to a folder: --to must be a folder, and --adapter can't be base. \
                    llama.cpp's convert_lora_to_gguf.py converts that folder to GGUF"
            .into());
    }
    let form = match (args.format, gguf) {
        (ExportFormat::Peft, _) => card::ExportKind::Adapter,
        (_, true) => card::ExportKind::Gguf,
        _ => card::ExportKind::Folder,
    };
    let written = match (args.format, &run.adapter) {
        (ExportFormat::Peft, Some(folder)) => run.write_adapter(args, folder, &target)?,
        _ => run.write_merged(args, &target)?,
    };
    if !args.no_prompt_check
        && let Some(model) = &written.model
    {
        written.prompt.check(model)?;
    }
    let stop_ids = written
        .model
        .as_ref()
        .map(|model| &model.stop_token_ids[..]);
    let card = ModelCard {
        config: &run.described_config(),
        journal: run.evaluated_run(&written).and_then(Run::journal),
        step: run.step,
        is_on_other_model: written.is_on_other_model,
        overlap: written.overlap.clone(),
        form,
        merged: written.merged,
        name: target.name(),
        prompt: &written.prompt,
        has_template: run.config.data.chat && written.model.is_some(),
        sampling: evaluation_sampling(&run.config, stop_ids.unwrap_or_default()),
        has_sampling_defaults: run.has_evaluations(),
    };
    fs::write(target.staging_path("README.md"), card.text()?)?;
    publish(args, &run, target, written.merged)
}

/// Moves the export to its destination, reports it, and uploads it if `--push` asks for that.
fn publish(
    args: &Args,
    run: &ExportSource,
    target: ExportTarget,
    merged: Option<MergedWeights>,
) -> Result<(), Failure> {
    let journal = run.run.as_ref().and_then(Run::journal);
    let steps_done = journal.map(JournalReader::steps_done).transpose()?;
    let mut files = target.publish()?;
    let mut report = ExportReport {
        adapter: match run.run {
            Some(_) => args.adapter.clone(),
            None => args.run.display().to_string(),
        },
        step: run.step,
        steps_done,
        merged,
        files: files
            .iter()
            .map(|(_, path)| crate::run::shortest(path))
            .collect(),
        url: None,
    };
    if !args.json {
        for file in &report.files {
            println!("{}", file.display());
        }
    }
    report.print_summary();

    if let Some(repo) = &args.push {
        let summary = format!("{} by tina export", run.config.run.name);
        // The prompts' hashes would let anyone test whether a text was in the training set.
        files.retain(|(name, _)| name != PROVENANCE_FILE);
        report.url = Some(tina_hub::upload(repo, &files, args.private, &summary)?);
    }

    if args.json {
        println!("{}", report.to_json());
    } else if let Some(url) = &report.url {
        println!("{url}");
    }
    Ok(())
}

/// Fails if the folder would end up with both a model and an adapter, which programs would combine.
fn check_same_format(args: &Args) -> Result<(), Failure> {
    let (file, what) = match args.format {
        ExportFormat::Merged => (ADAPTER_CONFIG, "an adapter"),
        ExportFormat::Peft => ("config.json", "a model"),
    };
    if !args.to.join(file).exists() {
        return Ok(());
    }
    let to = args.to.display();
    Err(
        format!("--to {to}: this folder has {what}, which would stay; export to another folder")
            .into(),
    )
}

/// The run and the adapter to export.
struct ExportSource {
    config: RunConfig,
    run: Option<Run>,
    /// The adapter's folder, or `None` to export the base model.
    adapter: Option<PathBuf>,
    /// The run's step that produced the adapter, or 0 for the base model.
    step: Option<u64>,
}

impl ExportSource {
    fn open(args: &Args) -> Result<Self, Failure> {
        if args.run.join(ADAPTER_CONFIG).is_file() {
            return Self::from_adapter(&args.run, args.model.as_deref());
        }
        let run = policy::open_run(&args.run, args.model.as_deref())?;
        let (mut adapter, mut step) = (None, Some(0));
        if args.adapter != BASE {
            let found = run.adapter(&args.adapter)?;
            if !found.is_own {
                let folder = found.folder.display();
                return Err(format!(
                    "--adapter {folder} is not one of this run's; export it with `tina export {folder}`"
                )
                .into());
            }
            (adapter, step) = (Some(found.folder), found.step);
        }
        Ok(Self {
            config: run.config().clone(),
            run: Some(run),
            adapter,
            step,
        })
    }

    /// Opens an adapter folder that doesn't belong to a run, and so has no training config or run
    /// history.
    fn from_adapter(folder: &Path, model: Option<&str>) -> Result<Self, Failure> {
        let folder = folder.canonicalize()?;
        let adapter = AdapterFolder::open(&folder)?;
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        let model = model.map_or_else(|| adapter.base_model(), |model| Ok(model.to_owned()))?;
        let mut config = RunConfig::for_adapter(&name, &model, &adapter.config)?;
        if let Ok(text) = tina_model::open_text(&model.parse()?) {
            adapter.load(&text.config, &tina_model::Device::Cpu)?;
            let has_foreign_template = Provenance::find(&folder)?.is_none()
                && tina_model::SavedTemplate::find(&folder)?.is_some();
            // Without any chat template, the adapter must have been trained on raw prompts.
            config.data.chat = text.chat.is_some() || has_foreign_template;
        }
        Ok(Self {
            config,
            run: None,
            step: name.parse().ok(),
            adapter: Some(folder.clone()),
        })
    }

    /// Fails if the export would replace something that it is made from, which `--force` doesn't allow.
    fn check_destination(&self, to: &Path) -> Result<(), Failure> {
        let Ok(destination) = to.canonicalize() else {
            return Ok(());
        };
        let is_destination =
            |path: &Path| path.canonicalize().is_ok_and(|path| path == destination);
        let stored = self.run.iter().map(Run::stored_config);
        let mut models = stored
            .chain([&self.config])
            .map(|config| &config.model.source);
        let is_in_a_run = destination
            .ancestors()
            .any(|folder| folder.ends_with(ADAPTERS) && folder.parent().is_some_and(Run::exists));
        let own_adapters = self
            .run
            .as_ref()
            .map(|run| run.folder().join(ADAPTERS).canonicalize());
        let what = if models.any(|source| is_destination(Path::new(source))) {
            "the base model, which the adapter needs"
        } else if self.adapter.as_deref().is_some_and(is_destination)
            || is_in_a_run
            || own_adapters.is_some_and(|own| own.is_ok_and(|own| destination.starts_with(own)))
        {
            "a trained adapter's own folder"
        } else {
            return Ok(());
        };
        Err(format!(
            "--to {}: this is {what}; export to another place",
            to.display()
        )
        .into())
    }

    /// Returns the config for the model card, which names the user's chat template, not the run's copy.
    fn described_config(&self) -> RunConfig {
        let mut config = self.config.clone();
        if let Some(run) = &self.run {
            let template = &run.stored_config().data.chat_template;
            config.data.chat_template.clone_from(template);
        }
        config
    }

    /// Returns the run, unless its results don't apply because the base model is another one.
    fn evaluated_run(&self, written: &Written) -> Option<&Run> {
        if written.is_on_other_model {
            return None;
        }
        self.run.as_ref()
    }

    fn open_model(&self, args: &Args) -> Result<BaseModel, Failure> {
        if let Some(run) = &self.run {
            return Ok(run.open_model(&print_note)?);
        }
        Ok(self.model_choice(args).open_for_adapter(&print_note)?)
    }

    /// Describes the base model of an adapter without a run.
    fn model_choice<'a>(&'a self, args: &'a Args) -> ModelChoice<'a> {
        ModelChoice {
            trained: &args.run,
            source: &self.config.model.source,
            is_named: args.model.is_some(),
        }
    }

    /// Returns the caveat if the adapter of `lora.init_from` was trained on held-out examples.
    fn overlap(&self, model: Option<&TextModel>) -> Result<Option<String>, Failure> {
        let Some(run) = &self.run else {
            return Ok(None);
        };
        let frame = model.map(|model| PromptFrame::new(&self.config, model));
        let rows = run.evaluated_prompts()?;
        let texts = rows.iter().map(|row| &*row.text);
        let prompts = EvaluatedPrompts::new(HELD_OUT, &frame.unwrap_or_default(), texts);
        Ok(run.initial_adapter_caveat(&prompts))
    }

    /// Whether the export's files get the sampling parameters of the run's evaluations. An adapter
    /// without a run has none, and neither has a run that a Python script controlled.
    fn has_evaluations(&self) -> bool {
        self.run.as_ref().and_then(Run::journal).is_some() && !self.config.data.tokenized
    }

    fn prompt(&self, args: &Args, model: Option<&mut TextModel>) -> Result<ExportPrompt, Failure> {
        let mut prompt = ExportPrompt::read(&self.config, self.run.as_ref(), model)?;
        if args.keep_history {
            prompt.carried.drops_history = false;
        }
        Ok(prompt)
    }

    /// Copies the adapter, and writes the chat template beside it if the base model is available.
    fn write_adapter(
        &self,
        args: &Args,
        folder: &Path,
        target: &ExportTarget,
    ) -> Result<Written, Failure> {
        for name in [ADAPTER_CONFIG, ADAPTER_WEIGHTS] {
            fs::copy(folder.join(name), target.staging_path(name))?;
        }
        if let Some(provenance) = Provenance::find(folder)? {
            let json = provenance.into_json(&fs::read(folder.join(ADAPTER_WEIGHTS))?)?;
            fs::write(target.staging_path(PROVENANCE_FILE), json)?;
        }
        let open = || -> Result<TextModel, Failure> {
            let model = match &self.run {
                Some(run) => run.open_text(&print_note)?,
                None => {
                    let mut text = tina_model::open_text(&self.config.model.source.parse()?)?;
                    self.model_choice(args)
                        .apply_prompt_format(&mut text, &print_note)?;
                    text
                }
            };
            PromptRenderer::new(&self.config, &mut model.clone())?;
            Ok(model)
        };
        let mut model = match open() {
            Ok(model) => Some(model),
            Err(error) => {
                eprintln!("warning: the adapter is exported without its chat template: {error}");
                None
            }
        };
        let prompt = self.prompt(args, model.as_mut())?;
        let overlap = self.overlap(model.as_ref())?;
        if let Some(model) = &mut model {
            prompt.install(model)?;
            if self.config.data.chat
                && let Some(chat) = &model.chat
            {
                fs::write(target.staging_path(CHAT_TEMPLATE), chat.text())?;
            }
        }
        Ok(Written {
            prompt,
            model,
            merged: None,
            is_on_other_model: false,
            overlap,
        })
    }

    /// Writes the merged model and the files that accompany it.
    fn write_merged(&self, args: &Args, target: &ExportTarget) -> Result<Written, Failure> {
        let folder = self.adapter.as_deref();
        let adapter = folder.map(AdapterFolder::open).transpose()?;
        let source: ModelSource = self.config.model.source.parse()?;
        let base = self.open_model(args)?;
        let mut export = Export::new(base.model, &source, adapter.as_ref(), args.dtype)?;
        let text: &mut TextModel = export.text_mut();
        let prompt = self.prompt(args, Some(text))?;
        let overlap = self.overlap(Some(text))?;
        let sampling = evaluation_sampling(&self.config, &text.stop_token_ids);
        let name = target.name();
        if target.is_gguf() {
            let modelfile = modelfile::text(text, &self.config, &prompt.carried, &name);
            fs::write(
                target.staging_path(&target.companion_name("Modelfile")),
                modelfile,
            )?;
        }
        prompt.install(text)?;
        if self.has_evaluations() {
            export.set_sampling_defaults(sampling);
        }
        let path = if target.is_gguf() {
            export.write_gguf(&target.staging_path(&name), &self.config.run.name)?;
            ModelSource::Gguf(target.staging_path(&name))
        } else {
            export.write_folder(&target.staging_path(""))?;
            ModelSource::Folder(target.staging_path(""))
        };

        let written = tina_model::open(&path)?;
        Ok(Written {
            prompt,
            merged: Some(MergedWeights::measure(&export, written.weights.as_ref())?),
            model: Some(written.text),
            is_on_other_model: base.is_different,
            overlap,
        })
    }
}

/// What an export has written to its staging folder.
struct Written {
    prompt: ExportPrompt,
    /// The tokenizer and the chat template as other programs will find them, or `None` if the base
    /// model of an adapter isn't available.
    model: Option<TextModel>,
    merged: Option<MergedWeights>,
    /// Whether `--model` named another base model than the one that was trained on.
    is_on_other_model: bool,
    /// The caveat about held-out examples that an earlier stage was trained on.
    overlap: Option<String>,
}

fn evaluation_sampling(config: &RunConfig, model_stop_ids: &[u32]) -> SamplingDefaults {
    let params = config.eval_sampling_params(model_stop_ids);
    SamplingDefaults {
        temperature: params.temperature,
        top_p: params.top_p,
        top_k: params.top_k,
        min_p: params.min_p,
        max_tokens: params.max_tokens,
        stop_token_ids: params.stop_token_ids,
    }
}
