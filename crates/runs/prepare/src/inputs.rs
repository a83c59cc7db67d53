//! Loads what a run is made from, without loading the model: the tokenizer, the chat template and the
//! dataset. A resumed run gets them from the commits on the Hub that it started with, or from
//! others with the same files.

use std::path::Path;

use tina_config::RunConfig;
use tina_data::{Dataset, PromptRenderer};
use tina_model::{ModelSource, TextModel, YarnFrom};
use tina_run::{
    open::RunRecord,
    provenance::Provenance,
    settings_history::{Stage, StageDigests},
    teacher_adapter::TeacherAdapter,
};

use crate::{
    DownloadScope, EarlierStart, PrepareError,
    changed_model::check_new_commit,
    model_error,
    separation::{ExampleLoader, check_added_suites},
    teacher,
};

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
        check_new_commit(&config, &earlier)?;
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
