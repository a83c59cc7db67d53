//! Reads what a resumed run or a fork's parent was started with, and decides what of it this start keeps.

use std::path::{Path, PathBuf};

use tina_base::digest::Digest;
use tina_config::RunConfig;
use tina_model::{Dtype, TemplateDialect, TextModel};
use tina_run::{
    ProgramIdentity,
    folder::{ADAPTERS, EXAMPLES_FILE},
    fork::ForkSource,
    journal::JournalReader,
    open::{HubCommits, Origin, chat_template},
    settings_history::SettingsHistory,
    status::best_kept_step,
    teacher_adapter::copy_for_resume,
};

use crate::{
    DownloadScope, PrepareError,
    end_token::{TemplateTokens, teaches_ending},
    model_error,
};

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
    pub(crate) fn has_teacher_of(&self, config: &RunConfig) -> bool {
        let is_same = |earlier: &RunConfig| {
            let (was, is) = (&earlier.teacher, &config.teacher);
            was.url == is.url && was.model == is.model
        };
        self.steps_done > 0 && self.settings.latest().is_some_and(is_same)
    }

    /// Returns [`Origin::fills_teacher_prompt`] for a start with `config`.
    pub(crate) fn fills_teacher_prompt(&self, config: &RunConfig) -> bool {
        let prompt = &config.teacher.system_prompt;
        let is_kept = |earlier: &RunConfig| earlier.teacher.system_prompt == *prompt;
        prompt.is_none()
            || !self.settings.latest().is_some_and(is_kept)
            || (self.origin.as_ref()).is_some_and(|origin| origin.fills_teacher_prompt)
    }

    /// Fills in `sampling.end_token`, and gives it to `text`, which must have the run's chat template.
    pub(crate) fn settle_end_token(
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

    pub(crate) fn template_dialect(&self) -> TemplateDialect {
        match self.dataset_digest {
            Some(_) => Origin::template_dialect(self.origin.as_ref()),
            None => TemplateDialect::Transformers,
        }
    }

    pub(crate) fn hub_commits(&self, config: &RunConfig) -> Result<HubCommits, PrepareError> {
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
}
