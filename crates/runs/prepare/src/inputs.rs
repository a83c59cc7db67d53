//! Loads what a run is made from, without loading the model: the tokenizer, the chat template and the
//! dataset. A resumed run gets them from the commits on the Hub that it started with, or from
//! others with the same files.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use serde_json::Value;
use tina_base::digest::Digest;
use tina_config::{RunConfig, SettingChange};
use tina_data::{Dataset, PromptRenderer};
use tina_model::{Dtype, ModelSource, TemplateDialect, TextModel, YarnFrom};
use tina_run::{
    ProgramIdentity,
    folder::{ADAPTERS, EXAMPLES_FILE},
    fork::ForkSource,
    journal::{JournalReader, is_same_on_hub},
    open::{HubCommits, Origin, RunRecord, chat_template, local_model_config, local_model_digest},
    provenance::Provenance,
    settings_history::{SettingsHistory, Stage, StageDigests},
    status::best_kept_step,
    teacher_adapter::{TeacherAdapter, copy_for_resume},
};

use crate::{
    DownloadScope, PrepareError,
    end_token::{TemplateTokens, teaches_ending},
    model_error,
    separation::{ExampleLoader, check_added_suites},
    teacher,
};

/// A resumed run's base model is not the one that it was trained on. The fields `found` and
/// `recorded` are digests.
#[derive(Debug, thiserror::Error)]
pub enum ChangedModel {
    #[error(
        "model.source: {is} has other weights or another config.json than {was}, which the run was trained on (digest \
         {found:.12} instead of {recorded:.12}). Name a revision that has the same files, or start a new run"
    )]
    Revision {
        was: String,
        is: String,
        found: String,
        recorded: String,
    },
    #[error(
        "model.source: {name} is not the base model that the run began with: its weights or its config.json \
         differ (digest {found:.12} instead of {recorded:.12}){}. Restore the model's files, or start a new run, \
         which lora.init_from can give this run's adapter{}",
        list_edits(.edits),
        context_remedy(.edits)
    )]
    Files {
        name: String,
        found: String,
        recorded: String,
        /// The fields of `config.json` that differ, as far as the run has recorded them.
        edits: Vec<SettingChange>,
    },
}

fn list_edits(edits: &[SettingChange]) -> String {
    let list = edits.iter().map(|edit| format!("; {edit}"));
    list.collect::<Vec<_>>().concat()
}

fn context_remedy(edits: &[SettingChange]) -> String {
    let edit_of = |field: &str| edits.iter().find(|edit| edit.key == field);
    let Some(length) = edit_of("max_position_embeddings") else {
        return String::new();
    };
    let scaling = match edit_of("rope_scaling").or(edit_of("rope_parameters")) {
        Some(_) => "",
        None => " --set model.rope_scaling=none",
    };
    format!(
        ". For a longer context, restore config.json, and fork the run with --set model.context_length={}{scaling}",
        length.is
    )
}

/// What a resumed run, or the parent of a fork, was started with. A new run has the default.
#[derive(Clone, Default)]
pub struct EarlierStart {
    pub(crate) weight_type: Option<Dtype>,
    pub initial_adapter: Option<Digest>,
    pub(crate) programs: ProgramIdentity,
    pub(crate) model_digest: Option<String>,
    pub(crate) dataset_digest: Option<String>,
    pub(crate) examples_file: Option<PathBuf>,
    pub(crate) origin: Option<Origin>,
    pub(crate) settings: SettingsHistory,
    pub(crate) fingerprint: String,
    /// These steps are the best one, or were when their evaluation was superseded.
    pub(crate) best_steps: Vec<u64>,
    /// The steps that the run continues from.
    pub steps_done: u64,
    /// The steps among them that another run has trained.
    pub(crate) inherited_steps: u64,
    /// Whether the evaluations so far show a penalty without negating it.
    pub(crate) has_unnegated_penalties: bool,
    /// Whether this describes the parent of a new fork, which may name other sources on the Hub.
    pub(crate) is_of_parent: bool,
}

impl EarlierStart {
    pub(crate) fn read(path: &Path) -> Result<Self, PrepareError> {
        match JournalReader::open(path)? {
            Some(journal) => {
                Self::from_journal(&journal, &path.with_file_name(""), journal.steps_done()?)
            }
            None => Ok(Self::default()),
        }
    }

    pub(crate) fn of_parent(source: &ForkSource) -> Result<Self, PrepareError> {
        Ok(Self {
            inherited_steps: source.step,
            is_of_parent: true,
            ..Self::from_journal(&source.open_journal()?, &source.folder, source.step)?
        })
    }

    fn from_journal(
        journal: &JournalReader,
        run_dir: &Path,
        steps_done: u64,
    ) -> Result<Self, PrepareError> {
        let mut evals = journal.evals()?;
        evals.retain(|eval| eval.step <= steps_done);
        let mut best_steps = journal.former_best_steps()?;
        best_steps.extend(best_kept_step(
            &evals,
            &run_dir.join(ADAPTERS),
            &[steps_done],
        ));

        Ok(Self {
            weight_type: Some(journal.weight_type()?),
            initial_adapter: journal.initial_digest()?,
            programs: ProgramIdentity::from_json(&journal.program_digests()?),
            model_digest: journal.model_digest()?,
            dataset_digest: Some(journal.dataset_digest()?),
            examples_file: Some(run_dir.join(EXAMPLES_FILE)),
            origin: Origin::read(journal)?,
            settings: SettingsHistory::read(journal, run_dir)?,
            fingerprint: journal.config()?,
            best_steps,
            steps_done,
            inherited_steps: journal.inherited_steps()?,
            has_unnegated_penalties: journal.has_unnegated_penalties()?,
            is_of_parent: false,
        })
    }

    /// Returns the run's own copy of `teacher.adapter`, if this start uses that instead.
    pub(crate) fn kept_teacher_adapter(&self, config: &RunConfig) -> Option<PathBuf> {
        if self.is_of_parent {
            return None;
        }
        let begun_with = self.settings.latest()?.teacher.adapter.as_ref()?;
        let given = config.teacher.adapter.as_ref()?;
        copy_for_resume(&config.run_dir(), Path::new(begun_with), Path::new(given))
    }

    pub(crate) fn teacher_adapter(&self, config: &RunConfig) -> Option<PathBuf> {
        let given = config.teacher.adapter.as_ref().map(PathBuf::from);
        self.kept_teacher_adapter(config).or(given)
    }

    /// Whether the run has already trained, and `config` names the same teacher.
    fn has_teacher_of(&self, config: &RunConfig) -> bool {
        let is_same = |earlier: &RunConfig| {
            let (was, is) = (&earlier.teacher, &config.teacher);
            was.url == is.url && was.model == is.model
        };
        self.steps_done > 0 && self.settings.latest().is_some_and(is_same)
    }

    /// Returns [`Origin::fills_teacher_prompt`] for a start with `config`.
    fn fills_teacher_prompt(&self, config: &RunConfig) -> bool {
        let prompt = &config.teacher.system_prompt;
        let is_kept = |earlier: &RunConfig| earlier.teacher.system_prompt == *prompt;
        prompt.is_none()
            || !self.settings.latest().is_some_and(is_kept)
            || (self.origin.as_ref()).is_some_and(|origin| origin.fills_teacher_prompt)
    }

    /// Fills in `sampling.end_token`, and gives it to `text`, which must have the run's chat template.
    fn settle_end_token(
        &self,
        config: &mut RunConfig,
        base: &TextModel,
        text: &mut TextModel,
        download: DownloadScope,
    ) -> Result<TemplateTokens, PrepareError> {
        let mut tokens = TemplateTokens::list(config, text.clone());
        if self.settings.latest().is_none() || teaches_ending(config) {
            let source = config.model.source.parse().map_err(model_error(config))?;
            tokens.measure(config, &source, download)?;
        }

        if config.sampling.end_token.is_none()
            && let Some(token) = self.end_token(config, base, &tokens)?
        {
            text.set_end_token(&token).map_err(model_error(config))?;
            config.sampling.end_token = Some(token);
        }
        Ok(tokens)
    }

    /// Returns the default of `sampling.end_token`. A run keeps its own, and so does a fork, unless it trains
    /// towards an end token for the first time or with another chat template.
    fn end_token(
        &self,
        config: &RunConfig,
        base: &TextModel,
        tokens: &TemplateTokens,
    ) -> Result<Option<String>, PrepareError> {
        // A script has written its own targets.
        if config.data.tokenized {
            return Ok(None);
        }
        let Some(latest) = self.settings.latest() else {
            return Ok(tokens.replacement());
        };
        if self.is_of_parent && teaches_ending(config) {
            let template = chat_template(config, base.chat.as_ref(), base)?;
            let has_other_template =
                (self.origin.as_ref()).is_some_and(|origin| origin.chat_template != template);
            if has_other_template || !teaches_ending(latest) {
                return Ok(tokens.replacement());
            }
        }
        Ok(latest.sampling.end_token.clone())
    }

    fn template_dialect(&self) -> TemplateDialect {
        match self.dataset_digest {
            Some(_) => Origin::template_dialect(self.origin.as_ref()),
            None => TemplateDialect::Transformers,
        }
    }

    fn hub_commits(&self, config: &RunConfig) -> Result<HubCommits, PrepareError> {
        match (&self.origin, &self.dataset_digest) {
            (Some(origin), _) => {
                let mut commits = origin.hub_commits.clone();
                if self.is_of_parent {
                    commits.add_new_sources(config)?;
                } else if let Some(latest) = self.settings.latest() {
                    commits.follow(config, latest)?;
                }
                Ok(commits)
            }
            // The run has recorded no commits, but its digests still reveal an update.
            (None, Some(_)) => Ok(HubCommits::default()),
            (None, None) => Ok(HubCommits::resolve(config)?),
        }
    }

    /// Fails if a resumed run's model has moved to a commit with other weights.
    fn check_new_commit(&self, config: &RunConfig) -> Result<(), PrepareError> {
        let (Some(latest), Some(recorded)) = (self.settings.latest(), &self.model_digest) else {
            return Ok(());
        };
        let (was, is) = (&latest.model.source, &config.model.source);
        if self.is_of_parent || was == is || !is_same_on_hub(was, is) {
            return Ok(());
        }

        let source: ModelSource = is.parse().map_err(model_error(config))?;
        let found = tina_model::open(&source)
            .map_err(model_error(config))?
            .digest;
        if found == *recorded {
            return Ok(());
        }
        let changed = ChangedModel::Revision {
            was: was.clone(),
            is: is.clone(),
            found,
            recorded: recorded.clone(),
        };
        Err(changed.into())
    }
}

pub struct Inputs {
    /// The config, with its sources on the Hub pinned to commits.
    pub config: RunConfig,
    pub text: TextModel,
    pub data: Dataset,
    pub record: RunRecord,
}

impl Inputs {
    /// Describes the settings and inputs of the steps after `after_step`.
    pub fn stage(&self, after_step: u64) -> Stage {
        Stage {
            after_step,
            config: self.config.clone(),
            digests: StageDigests {
                dataset: self.data.digest(),
                teacher: self.record.origin.teacher_digests.clone(),
                ..StageDigests::default()
            },
            is_reloaded: false,
        }
    }

    /// `download` says whether weights on the Hub are downloaded to check the model's end token. This
    /// function blocks.
    pub fn load(
        mut config: RunConfig,
        earlier: EarlierStart,
        download: DownloadScope,
        note: impl Fn(String) + Sync,
    ) -> Result<Self, PrepareError> {
        let commits = earlier.hub_commits(&config)?;
        commits.apply(&mut config);
        earlier.check_new_commit(&config)?;
        let mut text = open_text(&mut config, &earlier, &note)?;
        let base_model = text.clone();
        let renderer = PromptRenderer::new(&config, &mut text)?;
        let fills_teacher_prompt = earlier.fills_teacher_prompt(&config);
        let mut data_config = config.clone();
        if !fills_teacher_prompt {
            // Its braces are text, so they must not make the dataset keep its rows.
            data_config.teacher.system_prompt = Some(String::new());
        }
        let loader = ExampleLoader {
            config: &data_config,
            earlier: &earlier,
            base_model: &base_model,
            renderer: &renderer,
        };
        let data = loader.load(&note)?;
        // A run that has begun goes on, with a warning.
        if earlier.dataset_digest.is_none() {
            tina_data::require_readable_replies(&config, &text, &base_model, &data)?;
        }
        if fills_teacher_prompt {
            teacher::check_system_prompt(&config, &text, &data)?;
        } else if let Some(origin) = &earlier.origin {
            teacher::unprompted_note(&config, &text, &data, origin)?.map(&note);
        }
        let data = data.with_suites(&config, &base_model)?;
        check_added_suites(&config, &earlier, &data)?;
        // This may download the weights, so the quick checks come first.
        let tokens = earlier.settle_end_token(&mut config, &base_model, &mut text, download)?;
        teacher::check_stop_tokens(&config, &base_model, &text)?;
        let own_template = base_model.chat.as_ref();
        let teacher = earlier.teacher_adapter(&config);
        let teacher = teacher.and_then(|folder| TeacherAdapter::read(&folder));
        let mut record = RunRecord::new(
            &config,
            commits,
            own_template,
            &text,
            &data,
            teacher,
            earlier.origin,
        )?;
        record.check_initial_tokenizer(&text)?;
        record.origin.fills_teacher_prompt = fills_teacher_prompt;
        record.untrained_tokens_warning = tokens.warning(&config);
        Ok(Self {
            config,
            text,
            data,
            record,
        })
    }
}

/// Opens the model's tokenizer and config with the run's context, and checks that the teacher fits them.
fn open_text(
    config: &mut RunConfig,
    earlier: &EarlierStart,
    note: impl Fn(String),
) -> Result<TextModel, PrepareError> {
    let source: ModelSource = config.model.source.parse().map_err(model_error(config))?;
    let mut text = tina_model::open_text_in_dialect(&source, earlier.template_dialect())
        .map_err(model_error(config))?;
    if earlier.settings.latest().is_none() {
        use_context_of_initial_adapter(config, &note);
    }
    extend_context(config, &mut text, &note)?;

    teacher::check(config, &text)?;
    if !earlier.has_teacher_of(config) {
        teacher::check_added_tokens(config, &text)?;
    }
    Ok(text)
}

/// Gives a new run the context that the adapter of `lora.init_from` was trained with, unless its config
/// asks for another one.
fn use_context_of_initial_adapter(config: &mut RunConfig, note: impl Fn(String)) {
    // A damaged provenance is reported when the run's record is made.
    let Some(folder) = &config.lora.init_from else {
        return;
    };
    let Ok(Some(trained)) = Provenance::context_in(Path::new(folder), None) else {
        return;
    };

    let given = config.model.longer_context();
    // `native` is the default, so it can't be told from a key that was left out.
    let asks_for_other = given.is_some_and(|given| {
        (given.tokens, given.scaling) != (trained.tokens, trained.scaling)
            || given.yarn_from != YarnFrom::Native
    });
    if !asks_for_other && given != Some(trained) {
        config.model.set_longer_context(Some(trained));
        note(format!(
            "lora.init_from: the run has {trained}, which its adapter was trained with"
        ));
    }
}

/// Applies `model.context_length`. If that changes nothing, it is removed, so that it invalidates nothing.
fn extend_context(
    config: &mut RunConfig,
    text: &mut TextModel,
    note: impl Fn(String),
) -> Result<(), PrepareError> {
    let own = text.config.max_positions;
    let context = config.model.longer_context();
    if context.is_some_and(|context| context.tokens <= own) && config.teacher.source.is_none() {
        note(format!(
            "model.context_length has no effect, because the model's own context has {own} tokens"
        ));
        config.model.set_longer_context(None);
    }
    text.config
        .extend_context(context)
        .map_err(model_error(config))
}

/// Fails if a resumed run has other weights. The learner would refuse them too, but by then the
/// run's `config.toml` would name them.
pub(crate) fn check_weights(
    config: &RunConfig,
    earlier: &EarlierStart,
) -> Result<(), ChangedModel> {
    let Some(recorded) = &earlier.model_digest else {
        return Ok(());
    };
    let Some(found) = local_model_digest(&config.model.source).filter(|found| found != recorded)
    else {
        return Ok(());
    };
    Err(ChangedModel::Files {
        name: config.model.source.clone(),
        found,
        recorded: recorded.to_owned(),
        edits: edited_fields(config, earlier),
    })
}

fn edited_fields(config: &RunConfig, earlier: &EarlierStart) -> Vec<SettingChange> {
    let was = earlier.origin.as_ref().map(|origin| &origin.model_config);
    let Some(was) = was.filter(|was| !was.is_empty()) else {
        return Vec::new();
    };
    let is = local_model_config(&config.model.source);
    let text = |value: Option<&Value>| value.map_or("unset".to_owned(), Value::to_string);

    let mut edits = Vec::new();
    for key in BTreeSet::from_iter(was.keys().chain(is.keys())) {
        if was.get(key) != is.get(key) {
            edits.push(SettingChange {
                key: key.clone(),
                was: text(was.get(key)),
                is: text(is.get(key)),
            });
        }
    }
    edits
}
