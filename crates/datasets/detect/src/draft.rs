//! Chooses the settings of a config. `inspection` reads the whole dataset, `approach` chooses the method,
//! and `text` renders the result.
//! `distillation` adapts them to a teacher, and `inheritance` takes those of the teacher's run.
//! `copies` checks that the reward doesn't accept a copy of the prompt.

mod approach;
mod copies;
mod distillation;
mod inheritance;
mod inspection;
mod text;

use std::path::Path;

use tina_config::{Repair, scheme};
use tina_data::{Example, ProgressCallback};
use tina_model_files::TextModel;
use tina_reward::task::{TaskName, json_schema};

use self::{approach::Approach, distillation::Distillation, inspection::Inspection};
use crate::{
    DetectError, Located, RewardFile, RewardFunction, TargetKind,
    columns::Columns,
    examples::{self, longest},
    kind::Target,
    leaks,
    prompts::{Instruction, InstructionPlace, PromptFormat},
    rewards::Rewards,
    schedule::{DatasetStats, Schedule},
    validation::ValidationSplit,
};

/// The number of held-out examples, which gives a confidence interval for accuracy that is at most
/// 14 percentage points wide. For a small dataset, a quarter of the examples is held out instead.
const HELD_OUT: usize = 200;
/// The completion length, in tokens, that is enough for a short calculation.
const CALCULATION_TOKENS: usize = 24;
/// The number of tokens that a completion may have beyond the longest reference answer. The margin
/// is needed because an untrained model wraps its answer in a sentence.
const SENTENCE_TOKENS: usize = 12;
/// The number of prompt tokens reserved for the instruction and the chat template.
const TEMPLATE_TOKENS: usize = 128;
/// The default of `data.max_prompt_tokens`.
const DEFAULT_MAX_PROMPT_TOKENS: usize = 512;
/// The number of RL steps. With the quickstart's model they take a few minutes on two cores.
const RL_STEPS: u64 = 50;
/// The share of an RL run's time that is left for its steps, beside the evaluations.
const RL_TRAINING_SHARE: f64 = 0.85;

/// Where a config is written, and which model it trains.
pub struct Destination<'a> {
    /// The path of the future config.
    pub config: &'a Path,
    /// The value of `run.name`.
    pub run_name: String,
    /// The value of `model.source`.
    pub model_source: &'a str,
    pub model: &'a TextModel,
    /// Finds the functions in the file of [`crate::Request::reward`].
    pub reward_functions: &'a dyn Fn(&str) -> Vec<RewardFunction>,
}

/// The values from which the config file is rendered.
pub struct Draft {
    name: String,
    model: String,
    is_small_model: bool,
    source: String,
    repairs: Vec<Repair>,
    encoding: Option<String>,
    columns: Columns,
    target: Target,
    /// The value of `data.task`.
    task: TaskName,
    trained_on: usize,
    held_out: usize,
    validation: Option<ValidationSplit>,
    /// The value of `data.held_out_by`.
    held_out_by: Option<String>,
    /// The schedule of supervised fine-tuning (SFT), or `None` if the run has no such steps.
    sft: Option<Schedule>,
    /// The value of `sft.filter`.
    sft_filter: Vec<String>,
    /// The number of RL steps, which follow those of SFT. It is 0 if the run has none.
    rl_steps: u64,
    /// The first invalid row, which the config quotes in a comment.
    bad_row: Option<String>,
    /// The value of `data.tools`.
    tools: Option<String>,
    /// Whether all examples have the same tool list. If so, the model can learn the tools without
    /// their full JSON schemas in the prompt.
    has_one_tool_list: bool,
    prompt_format: PromptFormat,
    /// The value of `data.prompt_template`.
    template: String,
    limits: Limits,
    /// A JSON schema that all targets satisfy, if they are records.
    schema: Option<String>,
    /// Whether some conversations have several replies to train on.
    all_turns: bool,
    /// Whether the config disables the model's thinking mode.
    skips_thinking: bool,
    /// Whether the model reasons before it answers.
    reasons: bool,
    rewards: Rewards,
    /// Whether the user has named the reward, which then stays the only one.
    has_given_reward: bool,
    distillation: Option<Distillation>,
}

/// The keys that limit lengths. `None` keeps a key's default.
struct Limits {
    max_prompt_tokens: Option<usize>,
    max_tokens: Option<usize>,
    max_target_tokens: Option<usize>,
}

/// Turns a file name into a valid run name, which has only letters, digits, `-` and `_`.
pub fn run_name(name: &str) -> String {
    let plain = name.replace(|c: char| !c.is_alphanumeric() && c != '_', "-");
    match plain.trim_matches('-') {
        "" => "problems".to_owned(),
        plain => plain.to_owned(),
    }
}

impl Limits {
    /// `room` is the number of tokens that a prompt may have, and usually also a completion.
    fn choose(
        data: &Inspection,
        approach: Approach,
        template: &str,
        room: usize,
        model: &TextModel,
    ) -> Result<Self, DetectError> {
        let survey = data.for_sft();
        let mut with_reasoning = Vec::new();
        if approach.method.has_sft() {
            for example in &survey.read.examples {
                with_reasoning.extend(example.earlier_whole_replies());
                if example.reasoning.is_some() {
                    with_reasoning.push(example.whole_reply());
                }
            }
        }
        let targets = survey.targets.iter().map(String::as_str);
        let targets = targets.chain(with_reasoning.iter().map(AsRef::as_ref));
        let for_longest =
            || Ok::<_, DetectError>(longest(targets, model)? * 4 / 3 + SENTENCE_TOKENS);
        let kind = &data.target.kind;
        let is_calculated = kind.is_number() || *kind == TargetKind::Formula;
        let max_tokens = match kind {
            _ if !with_reasoning.is_empty() => Some(for_longest()?),
            _ if data.solutions.is_some() && approach.thinks_in_rl => {
                Some(for_longest()?.max(tina_config::REASONING_TOKENS.min(room)))
            }
            _ if data.solutions.is_some() => Some(for_longest()?),
            _ if kind.is_for_checker() || approach.reasons => None,
            _ if is_calculated && !model.config.is_small() => None,
            TargetKind::Number => Some(CALCULATION_TOKENS),
            TargetKind::MostlyNumber => Some(for_longest()?.max(CALCULATION_TOKENS)),
            _ => Some(for_longest()?),
        };
        let longest_prompt = examples::longest_prompt(&data.survey.read.examples, model)?;
        let prompt_tokens = (longest_prompt + TEMPLATE_TOKENS).min(room);
        let has_oversized_targets = approach.method.has_sft() && survey.has_oversized_answers;
        let mut max_prompt_tokens =
            (prompt_tokens > DEFAULT_MAX_PROMPT_TOKENS).then_some(prompt_tokens);

        // Traces are far longer than their prompts, so they get the context that those don't need.
        let mut room = room;
        let has_traces = !with_reasoning.is_empty() || *kind == TargetKind::Reasoning;
        if has_traces && max_tokens.is_some_and(|tokens| tokens > room) {
            let frame = examples::template_tokens(template, model)?.unwrap_or(TEMPLATE_TOKENS);
            let needed = (longest_prompt + frame + SENTENCE_TOKENS).min(room);
            max_prompt_tokens = Some(needed);
            room += room - needed;
        }
        Ok(Self {
            max_prompt_tokens,
            max_tokens: max_tokens.map(|tokens| tokens.min(room)),
            max_target_tokens: max_tokens
                .is_some_and(|tokens| tokens > room || has_oversized_targets)
                .then(|| room.saturating_sub(SENTENCE_TOKENS)),
        })
    }
}

impl Draft {
    /// Reads the whole dataset and chooses the settings. `note` reports the progress.
    pub fn new(
        mut found: Located,
        to: &Destination<'_>,
        note: &ProgressCallback<'_>,
    ) -> Result<Self, DetectError> {
        let (model, out) = (to.model, to.config);
        // Half of the context is for the prompt, and the other half for the completion.
        let room = model.config.max_positions / 2;
        let mut data = Inspection::new(&found, model, room, note)?;
        data.check_guesses(&found)?;
        data.settle(&mut found);
        data.settle_validation(&mut found);
        let instruction = choose_instruction(&data, &mut found, model);

        let (read, request) = (&data.survey.read, &found.request);
        let approach = Approach::choose(&data, &found, model)?;
        let method = approach.method;
        let stats = data.stats(model)?;
        let sft = method.has_sft().then(|| stats.schedule());
        let held_out = sft.as_ref().map(|schedule| schedule.held_out);
        let held_out = held_out.unwrap_or(HELD_OUT.min(stats.max_held_out()));
        let place = instruction_place(approach, &stats);
        let template = data.prompt_format.template(&instruction, place);
        let limits = Limits::choose(&data, approach, &template, room, model)?;
        let is_json = [TaskName::Record, TaskName::Entities].contains(&data.task);
        let schema = is_json.then(|| json_schema(&data.targets())).flatten();
        let tools = request
            .tools
            .as_deref()
            .map(|file| from_folder_of(out, file));
        let mut draft = Self {
            name: to.run_name.clone(),
            model: from_folder_of(out, to.model_source)?,
            is_small_model: model.config.is_small(),
            source: from_folder_of(out, &request.source)?,
            repairs: request.repairs.clone(),
            encoding: request.encoding.clone().or_else(|| data.guessed_encoding()),
            task: data.task,
            trained_on: stats.trained_on(held_out),
            held_out,
            held_out_by: request.held_out_by.clone(),
            sft,
            sft_filter: data.sft_filter(&found, limits.max_target_tokens.is_some()),
            rl_steps: if method.has_rl() { RL_STEPS } else { 0 },
            bad_row: data.first_bad_row(&found, room)?,
            tools: tools.transpose()?,
            has_one_tool_list: has_one_tool_list(&read.examples),
            prompt_format: data.prompt_format,
            limits,
            template,
            schema: schema.map(|schema| schema.to_string()),
            all_turns: data.has_earlier_replies,
            skips_thinking: approach.skips_thinking,
            reasons: approach.reasons,
            rewards: Rewards::choose(&found, &data.target.kind, to),
            has_given_reward: request.reward.is_some(),
            distillation: None,
            columns: found.columns,
            target: data.target,
            validation: data
                .validation
                .map(|split| split.relative_to(out))
                .transpose()?,
        };
        draft.guard_against_copies(&read.examples, request);
        draft.distill(request, &found.table, to)?;
        Ok(draft)
    }

    /// Says how the dataset was understood, in a line for each decision.
    pub fn describe(&self) -> Vec<String> {
        let layout = match self.columns.layout {
            Some(name) => format!("layout: {name}"),
            None if self.columns.are_guessed => {
                "layout: none that Tina knows, so the columns were chosen by their names and values"
                    .to_owned()
            }
            None => "layout: none that Tina knows".to_owned(),
        };
        let task = format!(
            "task: {}, because {} (--task selects another)",
            self.task.as_str(),
            self.target.reason
        );
        let method = match self.sft {
            Some(_) if self.rl_steps > 0 => "method: supervised fine-tuning (SFT), and then GRPO",
            Some(_) => "method: supervised fine-tuning (SFT); --method selects another",
            None if self.distillation.is_some() => {
                "method: on-policy distillation from the teacher"
            }
            None => "method: GRPO; --method selects another",
        };
        let mut lines = vec![layout];
        if !self.inherits_task() {
            lines.push(task);
        }
        lines.push(method.to_owned());
        lines.extend(self.columns.notes.iter().cloned());
        if let Some(split) = &self.validation {
            lines.push(format!(
                "the held-out examples are from the validation split ({})",
                split.description
            ));
        }
        lines.extend(self.method_note().map(str::to_owned));
        lines.extend(self.rewards.notes.iter().cloned());
        lines.extend(self.distillation.iter().flat_map(|own| own.notes.clone()));
        lines
    }

    /// Says what the method or its reward may get wrong on these targets.
    fn method_note(&self) -> Option<&'static str> {
        let columns = &self.columns;
        let has_bare_targets =
            self.sft.is_some() && columns.solution.is_none() && columns.reasoning.is_none();
        if has_bare_targets
            && self.target.kind.is_number()
            && self.task == TaskName::Answer
            && !self.all_turns
        {
            return Some(
                "warning: SFT on the bare results of calculations teaches the model to guess; --solution names a \
                 column with worked answers",
            );
        }
        if has_bare_targets && self.task == TaskName::Text && !self.has_given_reward {
            return Some(
                "similarity to the references selects the best adapter; to check the answers instead, as by \
                 running queries: --method sft --reward FILE",
            );
        }
        None
    }

    pub fn sft_steps(&self) -> u64 {
        self.sft
            .as_ref()
            .map_or(0, |schedule| schedule.steps as u64)
    }

    pub fn rl_steps(&self) -> u64 {
        self.rl_steps
    }

    /// Changes the length of SFT so that it takes as long as `budget` of its steps, including its evaluations.
    pub fn fit_sft_to(&mut self, budget: f64) {
        if let Some(schedule) = &mut self.sft {
            schedule.fit_to(budget);
        }
    }

    /// Works like [`Self::fit_sft_to`], for the RL steps.
    pub fn fit_rl_to(&mut self, budget: f64) {
        self.rl_steps = ((RL_TRAINING_SHARE * budget) as u64).max(1);
    }

    /// Chooses the SFT recipe for the run's current length, and returns whether it changed.
    pub fn update_recipe(&mut self) -> bool {
        self.sft.as_mut().is_some_and(Schedule::update_recipe)
    }

    pub fn kind(&self) -> &TargetKind {
        &self.target.kind
    }

    /// Returns the file that the config's reward needs, if it needs one.
    pub fn reward_file(&self) -> Option<&RewardFile> {
        self.rewards.file.as_ref()
    }
}

impl ValidationSplit {
    fn relative_to(self, config: &Path) -> Result<Self, DetectError> {
        let source = self.source.map(|source| from_folder_of(config, &source));
        Ok(Self {
            source: source.transpose()?,
            ..self
        })
    }
}

/// Adds the notes on the instruction to `found`.
fn choose_instruction(data: &Inspection, found: &mut Located, model: &TextModel) -> Instruction {
    let instruction = Instruction::new(&data.instruction(found, model), found);
    let leaks = leaks::warnings(&found.table, &found.columns, &instruction.fields);
    let notes = instruction.notes.iter().cloned().chain(leaks);
    found.columns.notes.extend(notes);
    instruction
}

fn instruction_place(approach: Approach, stats: &DatasetStats<'_>) -> InstructionPlace {
    if approach.method.has_sft() && !stats.are_long() {
        InstructionPlace::Start
    } else {
        InstructionPlace::End
    }
}

fn has_one_tool_list(examples: &[Example]) -> bool {
    let chats = examples
        .iter()
        .filter_map(|example| example.tool_chat.as_ref());
    let mut lists = chats.map(|chat| chat.tools.text());
    let first = lists
        .next()
        .filter(|first| *first != "[]" && !first.is_empty());
    first.is_some_and(|first| lists.all(|other| other == first))
}

/// Returns the dataset path to write in the config. The path is made absolute if the config is
/// outside the current folder, because paths in a config are relative to the config's folder.
fn from_folder_of(config: &Path, source: &str) -> Result<String, DetectError> {
    let elsewhere = config
        .parent()
        .is_some_and(|folder| !folder.as_os_str().is_empty());
    if !elsewhere || scheme(source).is_some() {
        return Ok(source.to_owned());
    }
    let absolute = std::path::absolute(source);
    let absolute = absolute.map_err(|error| DetectError::Other(format!("{source}: {error}")))?;
    Ok(absolute.display().to_string())
}
