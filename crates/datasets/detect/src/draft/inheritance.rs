//! Takes settings from the teacher's run. An adapter is only good on the prompts that it was trained on, and
//! the teacher gets the student's prompts.

use std::{fmt::Write as _, path::Path};

use tina_config::{DataSection, RunConfig};
use tina_data::{PromptTemplate, Repairs};
use tina_reward::{Reward, RewardKind};

use super::{
    DEFAULT_MAX_PROMPT_TOKENS, Destination, Draft, distillation::Distillation, text::text,
};
use crate::{Request, TeacherRun, prompts::PromptFormat, rewards::Rewards, table::Table};

const COMMENT: &str = "# As in the teacher's run.";
/// The keys of `[data]` that surround the user's message.
const CHAT_KEYS: [&str; 6] = [
    "chat",
    "system_prompt",
    "chat_template",
    "chat_template_kwargs",
    "require_reasoning",
    "tool_signatures",
];
/// The keys of `[sampling]` that end or constrain a completion. A model isn't trained on what a constraint
/// enforces, so it needs the same one later.
const SAMPLING_KEYS: [&str; 6] = [
    "max_tokens",
    "stop_token_ids",
    "choices",
    "regex",
    "schema",
    "tool_schemas",
];

/// Why a setting of the teacher's run can't be used. The text follows "because".
#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error("--instruction replaces it")]
    Instruction,
    #[error("this dataset has no column {0:?}")]
    Column(String),
    #[error("the run had no single template")]
    NoTemplate,
    #[error("this dataset's prompts already have their chat markup")]
    Rendered,
    #[error("this dataset has no reference answers")]
    NoReferences,
    #[error("it applied only to some of the run's examples")]
    Selective,
    #[error("it is a function of a Python script")]
    Caller,
    #[error("something that it needs is missing ({0})")]
    Missing(tina_config::MissingProgramOrKey),
}

impl Draft {
    pub(super) fn inherit(
        &mut self,
        run: &TeacherRun,
        request: &Request,
        table: &Table,
        to: &Destination<'_>,
        own: &mut Distillation,
    ) {
        let TeacherRun { name, config, .. } = run;
        match self.check_template(config, request, table) {
            Ok(()) => {
                self.inherit_template(config, table, own);
                self.inherit_format(config, table, own);
                own.notes.push(format!(
                    "the prompt format, the stop strings and the token limit are those of {name}"
                ));
            }
            Err(mismatch) => {
                // A template that was written for a chat doesn't suit plain text.
                let mut rest = "nor are its system prompt, stop strings and token limit";
                if config.data.chat && self.prompt_format == PromptFormat::ChatTemplate {
                    self.inherit_format(config, table, own);
                    rest = "only its system prompt, stop strings and token limit are";
                }
                own.notes.push(format!(
                    "warning: the teacher isn't prompted as it was trained, so check it with `tina try`. The \
                     template of {name}, {:?}, isn't used, because {mismatch}; {rest}",
                    config.data.prompt_template
                ));
            }
        }

        if let Some(reward) = config.eval_reward()
            && !self.has_given_reward
            && request.task.is_none()
        {
            match self.check_reward(config, reward, table, to) {
                Ok(()) => self.inherit_reward(run, reward, own),
                Err(mismatch) => own.notes.push(format!(
                    "the reward {:?} of {name} isn't used for evaluations, because {mismatch}",
                    reward.name
                )),
            }
        }
        self.inherit_held_out(run, request, own);
    }

    fn check_template(
        &self,
        config: &RunConfig,
        request: &Request,
        table: &Table,
    ) -> Result<(), Mismatch> {
        let has_own_prompts = config
            .data
            .sources
            .iter()
            .any(|source| source.prompt_template.is_some() || source.system_prompt.is_some());
        if request.instruction.is_some() {
            return Err(Mismatch::Instruction);
        }
        if config.has_environment() || config.data.tokenized || has_own_prompts {
            return Err(Mismatch::NoTemplate);
        }
        if self.prompt_format == PromptFormat::Rendered && config.data.chat {
            return Err(Mismatch::Rendered);
        }
        check_placeholders(&config.data.prompt_template, "question", table)
    }

    fn inherit_template(&mut self, config: &RunConfig, table: &Table, own: &mut Distillation) {
        let data = &config.data;
        // The draft writes no key for this template.
        "{question}".clone_into(&mut self.template);
        own.data_keys += &changed_keys(config, "data", &["prompt_template"]);

        if let Some(contexts) = &data.context_fields
            && contexts.iter().all(|name| table.column(name).is_some())
        {
            self.columns.contexts = Some(contexts.clone());
        }
        // The run's template may be longer than the one that the draft's limit allows for.
        let limit = &mut self.limits.max_prompt_tokens;
        let theirs = data.max_prompt_tokens as usize;
        if theirs == 0 || theirs > limit.unwrap_or(DEFAULT_MAX_PROMPT_TOKENS) {
            *limit = Some(theirs);
        }
    }

    fn inherit_format(&mut self, config: &RunConfig, table: &Table, own: &mut Distillation) {
        // With these values, the draft writes none of the keys that follow.
        self.prompt_format = PromptFormat::ChatTemplate;
        self.skips_thinking = false;
        self.has_one_tool_list = false;
        self.limits.max_tokens = None;
        self.schema = None;

        let mut keys = CHAT_KEYS.to_vec();
        if self.tools.is_none() {
            keys.push("tools");
        }
        match &config.data.constraint_field {
            Some(field) if table.has(field) => keys.push("constraint_field"),
            Some(field) => own.notes.push(format!(
                "warning: the teacher was trained with the constraints of the column {field:?}, which this \
                 dataset lacks"
            )),
            None => {}
        }
        own.data_keys += &changed_keys(config, "data", &keys);
        own.sampling_keys += &changed_keys(config, "sampling", &SAMPLING_KEYS);
        if !config.sampling.stop.is_empty() {
            // As JSON, a line break stays visible as `\n`.
            let stop = serde_json::Value::from(config.sampling.stop.clone());
            let _ = writeln!(own.sampling_keys, "{COMMENT}\nstop = {stop}");
        }
    }

    /// A program may read any column, so the dataset must have all those of the run's own.
    fn check_reward(
        &self,
        config: &RunConfig,
        reward: &Reward,
        table: &Table,
        to: &Destination<'_>,
    ) -> Result<(), Mismatch> {
        if matches!(reward.kind, RewardKind::Caller(_)) {
            return Err(Mismatch::Caller);
        }
        if reward.sources.is_some() || !reward.filter.is_empty() {
            return Err(Mismatch::Selective);
        }
        if reward.kind.rule().verifier().is_some() && self.target.kind.is_for_checker() {
            return Err(Mismatch::NoReferences);
        }
        let mut columns = trained_columns(&config.data).into_iter();
        if let Some(missing) = columns.find(|name| !table.fields.names.contains(name)) {
            return Err(Mismatch::Column(missing));
        }
        check_placeholders(&config.data.answer_template, "answer", table)?;

        let mut alone = config.clone();
        alone.reward = vec![reward.clone()];
        alone.algorithm.advantage_path = None;
        alone
            .check_programs_and_keys(to.config)
            .map_err(Mismatch::Missing)
    }

    fn inherit_reward(&mut self, run: &TeacherRun, reward: &Reward, own: &mut Distillation) {
        let TeacherRun { name, config, .. } = run;
        let section = format!("reward.{}", config.eval_reward_index().unwrap_or_default());
        let mut toml = format!(
            "[[reward]]\n# The reward that the teacher was evaluated with.\nkind = {}\nname = {}\n",
            text(reward.kind.as_str()),
            text(&reward.name)
        );
        for (key, value) in changed_values(config, &section) {
            if !["kind", "name", "weight"].contains(&&*key) {
                let _ = writeln!(toml, "{key} = {value}");
            }
        }
        self.rewards = Rewards::from_toml(toml);

        // The reward must get the reference answers as it did in that run.
        own.has_task = true;
        own.data_keys += &changed_keys(config, "data", &["task", "answer_template"]);
        self.columns.boxes_answers = false;

        let mut note = format!("evaluations use the reward {:?} of {name}", reward.name);
        if matches!(reward.kind, RewardKind::LlmJudge(_)) {
            note += "; the judge is also asked about every training completion";
        }
        own.notes.push(note);
    }

    /// On the run's own dataset, another split would evaluate on examples that the teacher was trained on.
    fn inherit_held_out(&mut self, run: &TeacherRun, request: &Request, own: &mut Distillation) {
        let TeacherRun { name, config, .. } = run;
        let data = &config.data;
        let is_same = |source: &String| is_same_file(source, &request.source);
        if !data.source.as_ref().is_some_and(is_same)
            || data.held_out == 0
            || request.held_out_by.is_some()
            || self.rewards.count() == 0
        {
            return;
        }

        self.held_out = data.held_out;
        self.validation = None;
        own.data_keys += &changed_keys(
            config,
            "data",
            &["held_out_source", "held_out_filter", "held_out_by"],
        );
        let _ = writeln!(own.data_keys, "held_out_seed = {}", config.held_out_seed());
        own.notes
            .push(format!("the held-out examples are drawn as in {name}"));
    }
}

/// Fails unless the table has a column for each placeholder of `template` other than `own`.
fn check_placeholders(template: &str, own: &str, table: &Table) -> Result<(), Mismatch> {
    let template = PromptTemplate::parse(template).map_err(|_| Mismatch::NoTemplate)?;
    let filled = template.fill(|name| (name == own || table.has(name)).then(String::new));
    match filled {
        Ok(_) => Ok(()),
        Err(unfilled) => Err(Mismatch::Column(unfilled.field)),
    }
}

/// Returns the columns of a run's dataset, or none if that is built in or can't be read any more.
fn trained_columns(data: &DataSection) -> Vec<String> {
    let read = |source: &String| {
        let repairs = Repairs::from_list(&data.repairs).with_encoding(data.encoding.as_deref());
        let table = Table::read(&source.parse().ok()?, repairs.ok()?);
        Some(table.ok()?.fields.names)
    };
    let first = data.sources.first().map(|section| &section.source);
    let source = data.source.as_ref().or(first);
    source.and_then(read).unwrap_or_default()
}

fn is_same_file(one: &str, other: &str) -> bool {
    match [one, other].map(|path| Path::new(path).canonicalize()) {
        [Ok(one), Ok(other)] => one == other,
        _ => one == other,
    }
}

/// Returns the name and the TOML value of each key in `section` that doesn't have its default.
fn changed_values(config: &RunConfig, section: &str) -> Vec<(String, String)> {
    let prefix = format!("{section}.");
    let mut values = Vec::new();
    for key in config.keys().into_iter().filter(|key| key.changed) {
        if let Some(name) = key.key.strip_prefix(&prefix) {
            values.push((name.to_owned(), key.value));
        }
    }
    values
}

/// Renders those of `names` that don't have their defaults.
fn changed_keys(config: &RunConfig, section: &str, names: &[&str]) -> String {
    let mut lines = String::new();
    for (name, value) in changed_values(config, section) {
        if names.contains(&&*name) {
            let _ = writeln!(lines, "{COMMENT}\n{name} = {value}");
        }
    }
    lines
}
