//! What a run records about its inputs when it starts. The base model's digest is recorded later, when
//! the learner has loaded the model.

use std::{fmt, path::Path, sync::Arc};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tina_config::RunConfig;
use tina_data::{Dataset, Separation, prompts_to_json, read_chat_template};
use tina_model_files::{ChatTemplate, ModelSource, TemplateDialect, TextModel, hf_folder};
use tina_reply::{ReplyFormat, Vocabulary};

use crate::{
    folder::CHAT_TEMPLATE_FILE,
    journal::{JournalError, JournalReader, JournalWrite},
    open::{HubCommits, RunError, hub_commits::is_pinned, template_warning},
    provenance::{Provenance, ProvenanceError},
    teacher_adapter::TeacherAdapter,
    upgrade::{self, stop_tokens},
};

/// The journal stores this as JSON with these field names.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    pub hub_commits: HubCommits,
    /// The text of the config's or the model's chat template, without Tina's adaptations.
    pub chat_template: Option<String>,
    pub(crate) template_dialect: TemplateDialect,
    /// The base model's `config.json`, with which an error can name an edited field.
    pub model_config: Map<String, Value>,
    pub tokenizer_digest: String,
    pub(crate) special_tokens: Vec<(String, String)>,
    pub(crate) stop_token_ids: Vec<u32>,
    /// The digests of the teacher's model and adapter, as far as this machine has their files.
    pub teacher_digests: [Option<String>; 2],
    /// Whether every prompt gets `teacher.system_prompt`, with its row's fields. Otherwise the text is
    /// given as it is, and only to prompts without a system message of their own.
    pub fills_teacher_prompt: bool,
    /// The digest of the rows' other fields that rewards read, such as tests.
    pub rows_digest: String,
    /// What the adapter of `lora.init_from` was trained on. That adapter may be deleted later.
    pub initial_adapter: Option<Provenance>,
    pub separation: Separation,
}

impl Origin {
    /// Returns `None` if the run has recorded none.
    pub fn read(journal: &JournalReader) -> Result<Option<Self>, RunError> {
        let origin = journal.origin()?.map(|json| upgrade::origin::parse(&json));
        origin.transpose().map_err(damaged)
    }

    /// Returns the format of the run's replies, as far as its chat template alone shows it.
    pub fn reply_format(&self) -> ReplyFormat {
        let text = self.chat_template.as_deref().unwrap_or_default();
        match ChatTemplate::new(text, &self.special_tokens) {
            Ok(template) => ReplyFormat::derive(&template, Vocabulary::default()),
            Err(_) => ReplyFormat::default(),
        }
    }

    /// Returns the separation of a stored run's examples, given the result of [`Self::read`].
    pub fn separation(origin: Option<&Self>) -> Separation {
        match origin {
            Some(origin) => origin.separation.clone(),
            None => upgrade::origin::unrecorded_separation(),
        }
    }

    /// Returns the dialect of a stored run's prompts, given the result of [`Self::read`].
    pub fn template_dialect(origin: Option<&Self>) -> TemplateDialect {
        origin.map_or(upgrade::origin::UNRECORDED_DIALECT, |origin| {
            origin.template_dialect
        })
    }
}

pub(crate) fn damaged(error: impl std::fmt::Display) -> RunError {
    RunError::Other(format!(
        "the journal's record of the run's inputs is damaged ({error}); restore run.db from a copy"
    ))
}

pub(crate) fn find_initial_adapter(
    config: &RunConfig,
) -> Result<Option<Provenance>, ProvenanceError> {
    match &config.lora.init_from {
        Some(folder) => Provenance::find(Path::new(folder)),
        None => Ok(None),
    }
}

/// Returns what a new run knows about the adapter of `lora.init_from`.
pub(crate) fn initial_provenance(
    config: &RunConfig,
) -> Result<Option<Provenance>, ProvenanceError> {
    match find_initial_adapter(config) {
        // A damaged run's error recommends starting a new one from its adapter.
        Err(ProvenanceError::Journal(_)) => Ok(None),
        found => found,
    }
}

/// Returns the text of the chat template that the config selects. `own` is the base model's.
pub fn chat_template(
    config: &RunConfig,
    own: Option<&ChatTemplate>,
    text: &TextModel,
) -> Result<Option<String>, RunError> {
    Ok(match &config.data.chat_template {
        _ if !config.data.chat => None,
        Some(path) => Some(read_chat_template(path, text)?.text().to_owned()),
        None => own.map(|template| template.text().to_owned()),
    })
}

/// Returns the digest of a model if this machine has weights that could have changed. Whoever loads the
/// model reports why it can't be opened.
pub fn local_model_digest(source: &str) -> Option<String> {
    let source: ModelSource = source.parse().ok()?;
    if is_pinned(&source) {
        return None;
    }
    Some(tina_model_files::open(&source).ok()?.digest)
}

/// Returns the fields of `config.json`, if the model is a local folder.
pub fn local_model_config(source: &str) -> Map<String, Value> {
    match source.parse() {
        Ok(ModelSource::Folder(folder)) => hf_folder::read_config(&folder).unwrap_or_default(),
        _ => Map::new(),
    }
}

fn teacher_digests(config: &RunConfig, adapter: Option<&TeacherAdapter>) -> [Option<String>; 2] {
    let source = config.teacher.source.as_deref();
    [
        source.and_then(local_model_digest),
        adapter.map(|adapter| adapter.digest.clone()),
    ]
}

/// An input that the config only names by its location, and whose content has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangedInput {
    ChatTemplate,
    Tokenizer,
    StopTokens,
    Teacher,
}

impl fmt::Display for ChangedInput {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::ChatTemplate => "the chat template",
            Self::Tokenizer => "the model's tokenizer",
            Self::StopTokens => "the model's stop tokens",
            Self::Teacher => "the weights of teacher.source or teacher.adapter",
        })
    }
}

/// Everything that a starting run stores for [`crate::open::Run`].
#[derive(Debug)]
pub struct RunRecord {
    pub origin: Origin,
    pub teacher_adapter: Option<Arc<TeacherAdapter>>,
    /// Names the chat template's tokens that the model was never trained on.
    pub untrained_tokens_warning: Option<String>,
    earlier: Option<Origin>,
    held_out: String,
    fit_warnings: Vec<String>,
}

impl RunRecord {
    /// Collects the record of a run. `own_template` is the base model's chat template, `text` has the
    /// run's, and `earlier` is the origin of a run that is resumed.
    pub fn new(
        config: &RunConfig,
        hub_commits: HubCommits,
        own_template: Option<&ChatTemplate>,
        text: &TextModel,
        data: &Dataset,
        teacher_adapter: Option<TeacherAdapter>,
        earlier: Option<Origin>,
    ) -> Result<Self, RunError> {
        let initial_adapter = match &earlier {
            Some(earlier) => earlier.initial_adapter.clone(),
            None => initial_provenance(config)?,
        };
        let origin = Origin {
            hub_commits,
            chat_template: chat_template(config, own_template, text)?,
            template_dialect: text.dialect,
            model_config: local_model_config(&config.model.source),
            tokenizer_digest: text.tokenizer.digest(),
            special_tokens: text.special_tokens.clone(),
            stop_token_ids: text.stop_token_ids.clone(),
            teacher_digests: teacher_digests(config, teacher_adapter.as_ref()),
            fills_teacher_prompt: true,
            rows_digest: data.rows_digest(),
            initial_adapter,
            separation: data.separation().clone(),
        };
        let earlier = earlier.map(|earlier| stop_tokens::correct(earlier, text));
        let mut base_model = text.clone();
        base_model.set_chat(own_template.cloned());
        Ok(Self {
            // The template has rendered the dataset, so it may refuse other conversations.
            fit_warnings: tina_data::model_fit_warnings(config, &base_model).unwrap_or_default(),
            origin,
            teacher_adapter: teacher_adapter.map(Arc::new),
            untrained_tokens_warning: None,
            earlier,
            held_out: prompts_to_json(&data.held_out(usize::MAX)).map_err(damaged)?,
        })
    }

    /// Fails if the resumed run in `run_dir` would get another prompt format or teacher. The
    /// dataset's digest doesn't cover stop tokens, nor the prompts of an environment.
    pub fn check_resumed_inputs(&self, run_dir: &Path) -> Result<(), RunError> {
        let inputs = self.changed_inputs();
        let (Some(earlier), Some(first)) = (&self.earlier, inputs.first()) else {
            return Ok(());
        };
        let detail = match first {
            ChangedInput::ChatTemplate => {
                let copy = run_dir.join(CHAT_TEMPLATE_FILE);
                format!(" (the run's copy is {})", copy.display())
            }
            ChangedInput::StopTokens => format!(" (they were {:?})", earlier.stop_token_ids),
            ChangedInput::Tokenizer | ChangedInput::Teacher => String::new(),
        };
        Err(RunError::Journal(JournalError::Changed {
            message: format!(
                "{}: this has changed since the run began: {first}{detail}. Restore it, or start a \
                 new run",
                run_dir.display()
            ),
            can_fork: !inputs.contains(&ChangedInput::Tokenizer),
        }))
    }

    /// Lists the inputs that differ from those of the resumed or forked run.
    pub fn changed_inputs(&self) -> Vec<ChangedInput> {
        let Some(earlier) = &self.earlier else {
            return Vec::new();
        };
        let now = &self.origin;
        let mut changed = Vec::new();
        if earlier.chat_template != now.chat_template {
            changed.push(ChangedInput::ChatTemplate);
        }
        if earlier.tokenizer_digest != now.tokenizer_digest {
            changed.push(ChangedInput::Tokenizer);
        }
        if earlier.stop_token_ids != now.stop_token_ids {
            changed.push(ChangedInput::StopTokens);
        }
        let mut teachers = earlier.teacher_digests.iter().zip(&now.teacher_digests);
        if teachers.any(|(was, is)| was.is_some() && is.is_some() && was != is) {
            changed.push(ChangedInput::Teacher);
        }
        changed
    }

    /// Makes the current inputs those that the run began with, as they are for a new fork.
    pub fn accept_changes(&mut self) {
        self.earlier = Some(self.origin.clone());
    }

    /// Returns a warning if a resumed run's rewards get other rows, such as corrected tests.
    pub fn changed_rows_warning(&self) -> Option<&'static str> {
        let has_changed = self.earlier.as_ref()?.rows_digest != self.origin.rows_digest;
        has_changed.then_some(
            "fields of the dataset that rewards read have changed since the run was last started, so \
             rewards from now on may not be comparable with earlier ones",
        )
    }

    /// Fails if a new run starts from an adapter that was trained with another tokenizer.
    pub fn check_initial_tokenizer(&self, text: &TextModel) -> Result<(), RunError> {
        let initial = self.origin.initial_adapter.as_ref();
        let trained = initial.and_then(|initial| initial.tokenizer_digest.as_ref());
        let is_same = |digest: &String| {
            text.tokenizer
                .matches_digest(digest, text.config.vocab_size)
        };
        if self.earlier.is_some() || trained.is_none_or(is_same) {
            return Ok(());
        }
        Err(RunError::Other(
            "lora.init_from: the adapter was trained with another tokenizer than that of model.source, so \
             its token ids would mean other text. Set model.source to the model that it was trained on, \
             which its adapter_config.json names, or remove lora.init_from"
                .to_owned(),
        ))
    }

    /// Returns the warnings about a prompt format that doesn't fit the model or the initial adapter.
    pub fn template_warnings(&self, config: &RunConfig) -> Vec<String> {
        let mut warnings = self.fit_warnings.clone();
        warnings.extend(self.untrained_tokens_warning.clone());
        warnings.extend(self.initial_template_warning(config));
        warnings.extend(self.initial_context_warning(config));
        warnings
    }

    fn initial_context_warning(&self, config: &RunConfig) -> Option<String> {
        if self.earlier.is_some() {
            return None;
        }
        let settings = self
            .origin
            .initial_adapter
            .as_ref()?
            .other_context(config)?;
        Some(format!(
            "The adapter of lora.init_from was trained with {settings}, and model.context_length now gives \
             it another RoPE. To keep the model that it was trained on, remove that key."
        ))
    }

    /// Returns a warning if a new run starts from an adapter that was trained with another template.
    fn initial_template_warning(&self, config: &RunConfig) -> Option<String> {
        if self.earlier.is_some() {
            return None;
        }
        template_warning(
            Path::new(config.lora.init_from.as_ref()?),
            self.origin.initial_adapter.as_ref(),
            self.origin.chat_template.as_deref(),
        )
    }

    pub fn journal_write(&self) -> Result<JournalWrite, RunError> {
        Ok(JournalWrite::Origin {
            origin: serde_json::to_string(&self.origin).map_err(damaged)?,
            held_out: self.held_out.clone(),
        })
    }
}
