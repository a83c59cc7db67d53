//! Opens the run or the adapter that is exported, and writes its weights and its chat template.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use serde_json::Value;
use tina_config::RunConfig;
use tina_data::{ProgressCallback, PromptFrame, PromptRenderer};
use tina_model::{
    ADAPTER_CONFIG, ADAPTER_WEIGHTS, AdapterFolder, Export, LoraConfig, ModelSource,
    SamplingDefaults, TextModel, write_adapter_tokenizer,
};
use tina_run::{
    folder::ADAPTERS,
    open::{
        BaseModel, ModelChoice, Overrides, Run,
        overlap::{EvaluatedPrompts, HELD_OUT},
    },
    provenance::{PROVENANCE_FILE, Provenance},
    sampling::eval_sampling_params,
    settings_history::SettingsHistory,
};

use crate::{
    ExportError, ExportInput, ExportOptions, modelfile, prompt::ExportPrompt,
    report::MergedWeights, target::ExportTarget,
};

/// The run and the adapter to export.
pub(crate) struct ExportSource<'a> {
    options: &'a ExportOptions,
    note: &'a ProgressCallback<'a>,
    pub(crate) config: RunConfig,
    pub(crate) run: Option<Run>,
    /// The adapter's folder, or `None` to export the base model.
    pub(crate) adapter: Option<PathBuf>,
    /// The run's step that produced the adapter, or 0 for the base model.
    pub(crate) step: Option<u64>,
}

impl<'a> ExportSource<'a> {
    pub(crate) fn open(
        options: &'a ExportOptions,
        note: &'a ProgressCallback<'a>,
    ) -> Result<Self, ExportError> {
        let (folder, name) = match &options.input {
            ExportInput::Adapter(folder) => return Self::from_adapter(folder, options, note),
            ExportInput::Run { folder, adapter } => (folder, adapter),
        };
        let overrides = Overrides {
            model: options.model.as_deref(),
            sets: &[],
        };
        let mut run = Run::open(folder, overrides)?;

        let mut adapter = None;
        let mut step = Some(0);
        if let Some(found) = run.use_adapter(name, note)? {
            if !found.is_own {
                return Err(ExportError::ForeignAdapter(found.folder));
            }
            adapter = Some(found.folder);
            step = found.step;
        }
        Ok(Self {
            options,
            note,
            config: run.config().clone(),
            run: Some(run),
            adapter,
            step,
        })
    }

    /// Opens an adapter folder that doesn't belong to a run, and so has no training config or run
    /// history.
    fn from_adapter(
        folder: &Path,
        options: &'a ExportOptions,
        note: &'a ProgressCallback<'a>,
    ) -> Result<Self, ExportError> {
        let folder = folder.canonicalize()?;
        let adapter = AdapterFolder::open(&folder)?;
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        let model = match &options.model {
            Some(model) => model.clone(),
            None => adapter.base_model()?,
        };

        let mut config = RunConfig::for_adapter(&name, &model, &adapter.config)?;
        let provenance = Provenance::find(&folder)?;
        let context = provenance.as_ref().and_then(|one| one.longer_context);
        config.model.set_longer_context(context);
        if let Ok(text) = tina_model::open_text(&model.parse()?) {
            adapter.load(&text.config, &tina_model::Device::Cpu)?;
            let has_foreign_template =
                provenance.is_none() && tina_model::SavedTemplate::find(&folder)?.is_some();
            // Without any chat template, the adapter must have been trained on raw prompts.
            config.data.chat = text.chat.is_some() || has_foreign_template;
        }
        Ok(Self {
            options,
            note,
            config,
            run: None,
            step: name.parse().ok(),
            adapter: Some(folder.clone()),
        })
    }

    /// Fails if the export would replace something that it is made from, which `--overwrite` doesn't allow.
    pub(crate) fn check_destination(&self) -> Result<(), ExportError> {
        let to = &self.options.to;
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

        if models.any(|source| is_destination(Path::new(source))) {
            return Err(ExportError::ReplacesBaseModel(to.clone()));
        }
        if self.adapter.as_deref().is_some_and(is_destination)
            || is_in_a_run
            || own_adapters.is_some_and(|own| own.is_ok_and(|own| destination.starts_with(own)))
        {
            return Err(ExportError::ReplacesAdapter(to.clone()));
        }
        Ok(())
    }

    /// Returns the config for the model card, which names the user's chat template, not the run's copy.
    pub(crate) fn described_config(&self) -> RunConfig {
        let mut config = self.config.clone();
        if let Some(run) = &self.run {
            let template = &run.stored_config().data.chat_template;
            config.data.chat_template.clone_from(template);
        }
        config
    }

    /// Returns the run, unless its results don't apply because the base model is another one.
    pub(crate) fn evaluated_run(&self, written: &Written) -> Option<&Run> {
        if written.is_on_other_model {
            return None;
        }
        self.run.as_ref()
    }

    fn open_model(&self) -> Result<BaseModel, ExportError> {
        if let Some(run) = &self.run {
            return Ok(run.open_model(self.note)?);
        }
        Ok(self.model_choice().open_for_adapter(self.note)?)
    }

    /// Opens the base model without its weights, and checks that it can render the run's prompts.
    fn open_text(&self) -> Result<TextModel, ExportError> {
        let model = match &self.run {
            Some(run) => run.open_text(self.note)?,
            None => {
                let mut text = tina_model::open_text(&self.config.model.source.parse()?)?;
                self.model_choice()
                    .apply_prompt_format(&mut text, self.note)?;
                text
            }
        };
        PromptRenderer::new(&self.config, &mut model.clone())?;
        Ok(model)
    }

    /// Describes the base model of an adapter without a run.
    fn model_choice(&self) -> ModelChoice<'_> {
        ModelChoice {
            trained: self.options.input.folder(),
            source: &self.config.model.source,
            is_named: self.options.model.is_some(),
        }
    }

    /// Returns the caveat if the adapter of `lora.init_from` was trained on held-out examples.
    fn overlap(&self, model: Option<&TextModel>) -> Result<Option<String>, ExportError> {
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
    pub(crate) fn has_evaluations(&self) -> bool {
        self.run.as_ref().and_then(Run::journal).is_some() && !self.config.data.tokenized
    }

    fn prompt(&self, model: Option<&mut TextModel>) -> Result<ExportPrompt, ExportError> {
        let mut prompt = ExportPrompt::read(&self.config, self.run.as_ref(), model, self.note)?;
        if self.options.keep_history || self.declares_conversations()? {
            prompt.carried.drops_history = false;
        }
        Ok(prompt)
    }

    /// A config that asks for `sft.all_turns` has conversations, even if no held-out example is one.
    fn declares_conversations(&self) -> Result<bool, ExportError> {
        let Some(run) = &self.run else {
            return Ok(false);
        };
        let Some(journal) = run.journal() else {
            return Ok(false);
        };
        let choices = SettingsHistory::read(journal, run.folder())?.choices;
        Ok(self.config.sft.all_turns && choices.contains("sft.all_turns"))
    }

    /// Copies the adapter, and writes the tokenizer beside it if the base model is available.
    pub(crate) fn write_adapter(
        &self,
        folder: &Path,
        target: &ExportTarget,
    ) -> Result<Written, ExportError> {
        fs::copy(
            folder.join(ADAPTER_WEIGHTS),
            target.staging_path(ADAPTER_WEIGHTS),
        )?;
        let config = fs::read_to_string(folder.join(ADAPTER_CONFIG))?;
        fs::write(
            target.staging_path(ADAPTER_CONFIG),
            with_plain_scale(config)?,
        )?;
        if let Some(provenance) = Provenance::find(folder)? {
            let json = provenance.into_json(&fs::read(folder.join(ADAPTER_WEIGHTS))?)?;
            fs::write(target.staging_path(PROVENANCE_FILE), json)?;
        }

        let mut model = match self.open_text() {
            Ok(model) => Some(model),
            Err(error) => {
                (self.note)(format!(
                    "warning: the adapter is exported without its chat template and tokenizer: {error}"
                ));
                None
            }
        };
        let prompt = self.prompt(model.as_mut())?;
        let overlap = self.overlap(model.as_ref())?;
        if let Some(model) = &mut model {
            prompt.install(model)?;
            let source = self.config.model.source.parse()?;
            write_adapter_tokenizer(&target.staging_path(""), &source, model)?;
        }
        Ok(Written {
            prompt,
            model,
            auto_class: AdapterFolder::open(folder)?.auto_class().to_owned(),
            merged: None,
            needs_new_ollama: false,
            is_on_other_model: false,
            overlap,
        })
    }

    /// Writes the merged model and the files that accompany it.
    pub(crate) fn write_merged(&self, target: &ExportTarget) -> Result<Written, ExportError> {
        let folder = self.adapter.as_deref();
        let adapter = folder.map(AdapterFolder::open).transpose()?;
        let source: ModelSource = self.config.model.source.parse()?;
        let base = self.open_model()?;
        let mut export = Export::new(base.model, &source, adapter.as_ref(), self.options.dtype)?;

        let text: &mut TextModel = export.text_mut();
        let prompt = self.prompt(Some(text))?;
        let overlap = self.overlap(Some(text))?;
        let sampling = evaluation_sampling(&self.config, &text.stop_token_ids);
        let name = target.name();
        let mut needs_new_ollama = false;
        if target.is_gguf() {
            let modelfile = modelfile::new(text, &self.config, &prompt.carried, &name, self.note);
            fs::write(
                target.staging_path(&target.companion_name("Modelfile")),
                modelfile.text,
            )?;
            needs_new_ollama = !modelfile.has_template;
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
            auto_class: written.text.config.auto_class().to_owned(),
            model: Some(written.text),
            needs_new_ollama,
            is_on_other_model: base.is_different,
            overlap,
        })
    }
}

/// Replaces rsLoRA in an `adapter_config.json` by the `lora_alpha` that gives the same scale, because
/// llama.cpp and other programs ignore `use_rslora`.
fn with_plain_scale(json: String) -> Result<String, ExportError> {
    let lora = LoraConfig::from_peft_json(&json)?;
    if !lora.rslora {
        return Ok(json);
    }

    let mut config: Value = serde_json::from_str(&json).map_err(io::Error::from)?;
    config["use_rslora"] = false.into();
    config["lora_alpha"] = LoraConfig::alpha_json(lora.scale() * lora.rank as f32);
    Ok(format!("{config:#}\n"))
}

/// What an export has written to its staging folder.
pub(crate) struct Written {
    pub(crate) prompt: ExportPrompt,
    /// The tokenizer and the chat template as other programs will find them, or `None` if the base
    /// model of an adapter isn't available.
    pub(crate) model: Option<TextModel>,
    /// The class of transformers that loads the model, or an adapter's base model.
    pub(crate) auto_class: String,
    pub(crate) merged: Option<MergedWeights>,
    /// Whether the Modelfile leaves the chat template to the GGUF file.
    pub(crate) needs_new_ollama: bool,
    /// Whether `--model` named another base model than the one that was trained on.
    pub(crate) is_on_other_model: bool,
    /// The caveat about held-out examples that an earlier stage was trained on.
    pub(crate) overlap: Option<String>,
}

pub(crate) fn evaluation_sampling(config: &RunConfig, model_stop_ids: &[u32]) -> SamplingDefaults {
    let params = eval_sampling_params(config, model_stop_ids);
    SamplingDefaults {
        temperature: params.temperature,
        top_p: params.top_p,
        top_k: params.top_k,
        min_p: params.min_p,
        max_tokens: params.max_tokens,
        stop_token_ids: params.stop_token_ids,
    }
}
