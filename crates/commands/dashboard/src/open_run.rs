//! One run, as a request reads it.

use std::{
    fs,
    ops::Range,
    path::{Path, PathBuf},
};

use itertools::Itertools as _;
use serde_json::{Value, json};
use tina_base::RoundId;
use tina_config::RunConfig;
use tina_proto::v1;
use tina_reply::{ReasoningMode, ReplyFormat};
use tina_results::{
    advice::notes::{Audience, notes_for},
    questions,
    suites::{held_out_groups, suite_groups},
};
use tina_run::{
    EndReason,
    attempt::end_reason,
    folder::{CONFIG_FILE, DATASET_SUMMARY_FILE, JOURNAL_FILE, end_of_log},
    journal::{JournalReader, PromptRow},
    messages,
    open::{Origin, parse_stored_config},
    public,
};

use crate::{DashboardError, episode::task_text, logs::TAIL_BYTES, notes};

/// An open run folder, with its config and its journal (the database of steps and completions).
pub(crate) struct OpenRun {
    pub(crate) folder: PathBuf,
    pub(crate) name: String,
    pub(crate) reader: JournalReader,
    /// The run's config, or `None` if its file is gone or comes from another version of this
    /// program.
    pub(crate) config: Option<RunConfig>,
    pub(crate) audience: Audience,
}

impl OpenRun {
    pub(crate) fn open(
        name: String,
        folder: PathBuf,
        audience: Audience,
    ) -> Result<Self, DashboardError> {
        let reader = JournalReader::open(&folder.join(JOURNAL_FILE))?;
        let config = fs::read_to_string(folder.join(CONFIG_FILE)).ok();
        Ok(Self {
            name,
            reader: reader.ok_or_else(|| DashboardError::NoRun(folder.clone()))?,
            config: config.and_then(|text| parse_stored_config(&text, &folder).ok()),
            folder,
            audience,
        })
    }

    /// A damaged record of the run's inputs mustn't hide its completions, so that gives the default.
    pub(crate) fn reply_format(&self) -> ReplyFormat {
        let origin = Origin::read(&self.reader).ok().flatten();
        origin
            .map(|origin| origin.reply_format())
            .unwrap_or_default()
    }

    pub(crate) fn reasoning_mode(&self) -> ReasoningMode {
        let config = self.config.as_ref();
        config.map(RunConfig::reasoning_mode).unwrap_or_default()
    }

    /// Returns the numbers of a step's groups, of an evaluation's held-out ones, or of one suite's.
    pub(crate) fn groups(
        &self,
        round: RoundId,
        suite: Option<&str>,
    ) -> Result<Range<u32>, DashboardError> {
        let mut evals = self.reader.evals()?.into_iter();
        let eval = evals
            .find(|eval| RoundId::eval(eval.step) == round)
            .unwrap_or_default();
        let Some(name) = suite else {
            return Ok(held_out_groups(&eval));
        };
        let found = eval.suites.iter().find(|suite| suite.name == name);
        Ok(found.map(suite_groups).unwrap_or_default())
    }

    /// Returns the prompts of one training step or evaluation (a round). Each prompt is paired with
    /// a short form that omits the text common to all the prompts. An environment's task is
    /// formatted with one line per field.
    pub(crate) fn prompts(
        &self,
        round: RoundId,
        groups: Range<u32>,
    ) -> Result<Vec<(PromptRow, String)>, DashboardError> {
        let mut prompts = self.reader.prompts(round)?;
        prompts.retain(|prompt| groups.contains(&prompt.group.number()));
        if self.config.as_ref().is_some_and(RunConfig::has_environment) {
            for prompt in &mut prompts {
                prompt.text = task_text(&prompt.text);
            }
        }
        let questions = questions(&prompts.iter().map(|prompt| &*prompt.text).collect_vec());
        Ok(prompts.into_iter().zip(questions).collect())
    }

    /// Returns the notes for the dashboard's header: how the run ended, diagnostics and warnings.
    pub(crate) fn notes(
        &self,
        end: Option<&EndReason>,
        done: u64,
        steps: &[tina_metrics::StepRecord],
        evals: &[v1::EvalRecord],
    ) -> Vec<String> {
        let (config, audience) = (self.config.as_ref(), self.audience);
        let last_log_line = match audience {
            Audience::Operator => self.last_log_line(),
            Audience::Public => None,
        };
        let end = end.and_then(|end| notes::early_end(end, done, self.planned(), last_log_line));
        let no_config = config.is_none().then(|| {
            "The run's config.toml is missing or can't be read: prices, planned steps and rewards are unknown.".into()
        });
        let mut notes: Vec<String> = end.into_iter().chain(no_config).collect();
        notes.extend(notes_for(audience, steps, evals, config));

        if audience == Audience::Operator {
            notes.extend(notes::warnings(&self.folder));
        } else if !messages::warnings(&self.folder).is_empty() {
            notes.push(public::warnings_note());
        }

        // Filtering the training set by pass rate shifts every training curve, so the dashboard
        // shows a note about it.
        if config.is_some_and(|config| config.data.pass_rate.is_some()) {
            let problems = fs::read_to_string(self.folder.join(DATASET_SUMMARY_FILE));
            if let Ok(mut text) = problems {
                // The lines after the counts name files.
                if audience == Audience::Public {
                    text.truncate(text.find('\n').unwrap_or(text.len()));
                }
                notes.push(format!("Dataset: {text}."));
            }
        }
        notes
    }

    pub(crate) fn planned(&self) -> Option<u64> {
        let steps = self.config.as_ref().map(|config| config.run.steps);
        steps.filter(|steps| *steps > 0)
    }

    /// Returns why the run ended, or `None` while it is in progress.
    pub(crate) fn end(&self) -> Result<Option<EndReason>, DashboardError> {
        let end = end_reason(&self.folder, &self.reader, self.config.as_ref())?;
        Ok(match self.audience {
            Audience::Operator => end,
            Audience::Public => end.as_ref().map(public::end),
        })
    }

    /// Whether a coordinator's status is that of this folder. A copy has the same id.
    pub(crate) fn is_described_by(&self, status: &v1::RunStatus, run_id: &str) -> bool {
        let folder = self.folder.canonicalize();
        status.run_id == run_id && folder.is_ok_and(|folder| folder == Path::new(&status.run_dir))
    }

    /// Every audience gets the public values, because a reader's token must not reveal API keys.
    pub(crate) fn keys(&self) -> Vec<Value> {
        let keys = self.config.iter().flat_map(RunConfig::public_keys);
        keys.map(|key| {
            json!({"key": key.key, "value": key.value, "default": key.default, "changed": key.changed})
        })
        .collect()
    }

    pub(crate) fn logs(&self) -> Vec<String> {
        let entries = fs::read_dir(self.folder.join("logs")).into_iter().flatten();
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let logs = names.filter(|name| name.ends_with(".log"));
        logs.sorted().collect()
    }

    /// Returns the last line of the coordinator's log, unless its level is too low to explain why
    /// the run ended.
    fn last_log_line(&self) -> Option<String> {
        let text = end_of_log(&self.folder.join("logs/coordinator.log"), TAIL_BYTES).ok()?;
        // An INFO or DEBUG line doesn't explain why the run ended.
        let is_usual = |line: &&str| line.contains(" INFO ") || line.contains(" DEBUG ");
        text.lines()
            .rfind(|line| !line.trim().is_empty())
            .filter(|line| !is_usual(line))
            .map(str::to_owned)
    }
}
