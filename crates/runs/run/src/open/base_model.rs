//! Opens the base model of a run or an adapter, and verifies that it is the one that was trained on.
//!
//! Other weights at the recorded place are an error. If the user names the model, they only cause a
//! warning, because an adapter may be wanted on a conversion of its base model.

use std::{collections::BTreeMap, path::Path};

use tina_base::digest::{hex, sha256};
use tina_data::{ProgressCallback, PromptRenderer};
use tina_model_files::{ModelSource, OpenedModel, TemplateDialect, TextModel};

use crate::{
    folder::{ADAPTERS, CHAT_TEMPLATE_FILE},
    open::{Origin, Run, RunError, adapter_template, origin::chat_template},
    provenance::Provenance,
    upgrade::stop_tokens,
};

const OTHER_TOKENIZER: &str = "its tokenizer differs";

#[derive(Debug)]
pub struct BaseModel {
    pub model: OpenedModel,
    /// Whether the model is known to differ from the one that was trained on.
    pub is_different: bool,
}

impl Run {
    /// Opens the base model with the run's stop tokens and context. [`Run::install_chat_template`] or a
    /// [`PromptRenderer`] for [`Run::config`] completes the prompt format.
    pub fn open_model(&self, note: &ProgressCallback<'_>) -> Result<BaseModel, RunError> {
        let mut model =
            tina_model_files::open_in_dialect(&self.model_source()?, self.template_dialect())?;
        let context = self.config.model.longer_context();
        model.text.config.extend_context(context)?;
        let difference = weights_difference(&model, self.model_digest()?.as_deref())
            .or(self.restore_tokens(&mut model.text));
        self.check_chat_template(&model.text)?;
        Ok(BaseModel {
            is_different: self.check(difference, note)?,
            model,
        })
    }

    /// Like [`Run::open_model`], for commands that need no weights.
    pub fn open_text(&self, note: &ProgressCallback<'_>) -> Result<TextModel, RunError> {
        let mut text =
            tina_model_files::open_text_in_dialect(&self.model_source()?, self.template_dialect())?;
        text.config
            .extend_context(self.config.model.longer_context())?;
        self.check(self.restore_tokens(&mut text), note)?;
        self.check_chat_template(&text)?;
        Ok(text)
    }

    pub fn install_chat_template(&self, text: &mut TextModel) -> Result<(), RunError> {
        PromptRenderer::new(&self.config, text)?;
        Ok(())
    }

    /// Returns the digest that other processes must find for the base model, if there is one.
    pub fn required_model_digest(&self) -> Result<Option<String>, RunError> {
        if self.is_model_named {
            return Ok(None);
        }
        self.model_digest()
    }

    fn template_dialect(&self) -> TemplateDialect {
        match self.journal {
            Some(_) => Origin::template_dialect(self.origin.as_ref()),
            None => TemplateDialect::Transformers,
        }
    }

    fn model_digest(&self) -> Result<Option<String>, RunError> {
        if self.journal.is_some() {
            return Ok(self.identity.model_digest.clone());
        }
        let latest = Provenance::find(&self.folder.join(ADAPTERS).join("latest"))?;
        Ok(latest.and_then(|provenance| provenance.model_digest))
    }

    fn model_source(&self) -> Result<ModelSource, RunError> {
        let source = &self.config.model.source;
        let path = Path::new(source);
        if !self.is_model_named && path.is_absolute() && !path.exists() {
            return Err(self.error(&format!(
                "the run's model was at {source}, which no longer exists; give its new location with --model"
            )));
        }
        Ok(source.parse()?)
    }

    /// Gives `text` the special tokens of training, or returns why they don't fit its tokenizer.
    fn restore_tokens(&self, text: &mut TextModel) -> Option<String> {
        let origin = self.origin.as_ref()?;
        if origin.tokenizer_digest != text.tokenizer.digest() {
            return Some(OTHER_TOKENIZER.to_owned());
        }
        text.special_tokens.clone_from(&origin.special_tokens);
        text.stop_token_ids = stop_tokens::correct(origin.clone(), text).stop_token_ids;
        None
    }

    /// Fails if the run's copy of its chat template was edited, or is missing and the original differs.
    fn check_chat_template(&self, text: &TextModel) -> Result<(), RunError> {
        let (Some(origin), true) = (&self.origin, self.has_own_template) else {
            return Ok(());
        };
        if chat_template(&self.config, text.chat.as_ref(), text)? == origin.chat_template {
            return Ok(());
        }
        Err(self.error(&format!(
            "the chat template is not the one that the run was trained with; restore its \
             {CHAT_TEMPLATE_FILE}"
        )))
    }

    fn check(
        &self,
        difference: Option<String>,
        note: &ProgressCallback<'_>,
    ) -> Result<bool, RunError> {
        let choice = ModelChoice {
            trained: &self.folder,
            source: &self.config.model.source,
            is_named: self.is_model_named,
        };
        choice.check(difference, note)
    }
}

fn weights_difference(model: &OpenedModel, trained_digest: Option<&str>) -> Option<String> {
    let (found, trained) = (&model.digest, trained_digest?);
    (found != trained).then(|| {
        format!(
            "its weights or its config.json differ (digest {found:.12} instead of {trained:.12})"
        )
    })
}

/// The model that is about to be used with a run or an adapter.
#[derive(Clone, Copy, Debug)]
pub struct ModelChoice<'a> {
    /// The folder of the run or the adapter.
    pub trained: &'a Path,
    pub source: &'a str,
    /// Whether `source` comes from the user, rather than from the run or the adapter.
    pub is_named: bool,
}

impl ModelChoice<'_> {
    /// Opens the model for an adapter that is given by its own folder.
    pub fn open_for_adapter(&self, note: &ProgressCallback<'_>) -> Result<BaseModel, RunError> {
        let mut model = tina_model_files::open(&self.source.parse()?)?;
        self.apply_prompt_format(&mut model.text, note)?;
        let provenance = Provenance::find(self.trained)?.unwrap_or_default();
        let has_other_tokenizer = provenance
            .tokenizer_digest
            .is_some_and(|trained| trained != model.text.tokenizer.digest());
        let difference = weights_difference(&model, provenance.model_digest.as_deref())
            .or_else(|| has_other_tokenizer.then(|| OTHER_TOKENIZER.to_owned()));
        Ok(BaseModel {
            is_different: self.check(difference, note)?,
            model,
        })
    }

    /// Gives `text` as much of the prompt format and the context of training as the adapter's folder can provide.
    pub fn apply_prompt_format(
        &self,
        text: &mut TextModel,
        note: &ProgressCallback<'_>,
    ) -> Result<(), RunError> {
        let Some(provenance) = Provenance::find(self.trained)? else {
            return adapter_template::install(self.trained, text, note);
        };
        text.config.extend_context(provenance.longer_context)?;
        // A model with another tokenizer is reported by whoever opens it.
        if let Some(token) = &provenance.end_token
            && text.tokenizer.special(token).is_some()
        {
            text.set_end_token(token)?;
        }
        self.check_prompt_format(&provenance, text, note);
        Ok(())
    }

    /// Warns if prompts will differ from those of training, whose format only the run can give.
    fn check_prompt_format(
        &self,
        adapter: &Provenance,
        text: &TextModel,
        note: &ProgressCallback<'_>,
    ) {
        if let Some(settings) = adapter.missing_prompt_settings(&BTreeMap::new()) {
            note(format!(
                "warning: {} was trained with {settings}, which isn't applied now; give the run's folder \
                 to get the prompts of training",
                self.trained.display()
            ));
        }
        let own = text.chat.as_ref();
        let own = own.map(|template| hex(&sha256(template.text().as_bytes())));
        if adapter.chat_template_sha256.is_some() && adapter.chat_template_sha256 != own {
            note(format!(
                "warning: {} was trained with another chat template than that of {}, which is used now; \
                 give the run's folder to get the prompts of training",
                self.trained.display(),
                self.source
            ));
        }
    }

    /// Returns whether there is a difference that the user has accepted.
    fn check(
        &self,
        difference: Option<String>,
        note: &ProgressCallback<'_>,
    ) -> Result<bool, RunError> {
        let Some(difference) = difference else {
            return Ok(false);
        };
        let (source, trained) = (self.source, self.trained.display());
        let text =
            format!("{source} is not the base model that {trained} was trained on: {difference}");
        if !self.is_named {
            return Err(RunError::Other(format!(
                "{text}. Restore the model's files, or give the original's location with --model"
            )));
        }
        note(format!("warning: {text}. The adapter may not work with it"));
        Ok(true)
    }
}
