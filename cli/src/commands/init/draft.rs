//! Inspects a dataset and drafts a config that suits it.

mod text;

use std::path::{Path, PathBuf};

use tina_config::scheme;
use tina_data::{
    Example, PromptTemplate, Source,
    answer_kinds::AnswerKind,
    instruction::{are_questions, instruction, subject},
};
use tina_model::TextModel;
use tina_task::{Description, TaskName, json_schema};

use super::{
    Args,
    columns::Columns,
    examples::{self, longest},
    schedule::{DatasetStats, Schedule},
    survey::Survey,
    task::{self, TaskChoice},
};
use crate::Failure;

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

/// The values from which the config file is rendered.
pub(super) struct Draft {
    pub(super) name: String,
    model: String,
    is_small_model: bool,
    source: String,
    pub(super) columns: Columns,
    pub(super) task: TaskChoice,
    trained_on: usize,
    held_out: usize,
    /// The schedule of supervised fine-tuning (SFT), or `None` if the run uses RL.
    sft: Option<Schedule>,
    /// The number of steps if the run uses RL.
    rl_steps: u64,
    /// The first invalid row, which the config quotes in a comment.
    bad_row: Option<String>,
    answers: AnswerKind,
    /// The value of `data.context_fields`.
    contexts: Vec<String>,
    /// The value of `data.tools`.
    tools: Option<String>,
    /// Whether all examples have the same tool list. If so, the model can learn the tools without
    /// their full JSON schemas in the prompt.
    has_one_tool_list: bool,
    /// The value of `data.prompt_template`.
    template: String,
    /// The value of `data.max_prompt_tokens`, if the default is too small.
    max_prompt_tokens: Option<usize>,
    /// The value of `sampling.max_tokens`, if the reference answers determine it.
    max_tokens: Option<usize>,
    /// The value of `data.max_target_tokens`, if some answers are too long for the model.
    max_target_tokens: Option<usize>,
    /// A JSON schema that all targets satisfy, if they are records.
    schema: Option<String>,
    /// Whether some conversations have several replies to train on.
    all_turns: bool,
    /// Whether the config disables the model's thinking mode.
    skips_thinking: bool,
    /// The path of the reward program for code, relative to the working directory.
    judge: PathBuf,
}

/// Turns a file name into a valid run name, which has only letters, digits, `-` and `_`.
pub(super) fn plain(name: &str) -> String {
    let plain = name.replace(|c: char| !c.is_alphanumeric() && c != '_', "-");
    match plain.trim_matches('-') {
        "" => "problems".to_owned(),
        plain => plain.to_owned(),
    }
}

/// A dataset's examples, and what they ask of the model.
struct Inspection {
    survey: Survey,
    task: TaskChoice,
    /// The kind of short answer. It is `Words` for a task with longer targets.
    answers: AnswerKind,
    /// What the answer is, in plain words, unless the inputs ask for it themselves.
    subject: Option<String>,
}

impl Inspection {
    fn new(args: &Args, source: &Source, columns: &Columns, room: usize) -> Result<Self, Failure> {
        let chosen = match args.task {
            Some(name) => Some(TaskChoice::new(name, "--task says so")),
            None => task::recognize(
                source,
                columns,
                &examples::format(args, columns, TaskName::Answer)?,
            )?,
        };
        let name = chosen.as_ref().map_or(TaskName::Answer, |task| task.name);
        let survey = Survey::read(source, &examples::format(args, columns, name)?, room)?;
        let read = &survey.read;
        let asks = are_questions(read.examples.iter().map(|one| one.question.as_str()));
        let subject = if asks || columns.question == columns.answer {
            None
        } else {
            subject(&columns.answer)
        };
        let references = read.examples.iter();
        let references: Vec<_> = references.map(|one| (&*one.prompt, &one.answer)).collect();
        let answers = if columns.has_tests {
            AnswerKind::Code
        } else if read.has_choices {
            AnswerKind::Choice
        } else if name.task().training_examples().is_some() {
            AnswerKind::Words
        } else {
            AnswerKind::detect(&references, subject.is_none())
        };
        let task = chosen.unwrap_or_else(|| short_answer_task(&answers));
        Ok(Self {
            survey,
            task,
            answers,
            subject,
        })
    }

    /// Returns every reference answer.
    fn targets(&self) -> Vec<&str> {
        self.survey.targets.iter().map(String::as_str).collect()
    }

    fn instruction(&self, columns: &Columns, model: &TextModel) -> String {
        // An instruction would only be added to the last message of each conversation.
        if self
            .survey
            .read
            .examples
            .iter()
            .any(examples::has_earlier_replies)
        {
            return String::new();
        }
        if let Some(language) = columns.language() {
            return format!("Translate this text into {language}.");
        }
        let (subject, targets) = (self.subject.as_deref(), &self.targets());
        let own = self
            .task
            .name
            .task()
            .instruction(Description { subject, targets });
        own.unwrap_or_else(|| instruction(&self.answers, subject, !model.config.is_small()))
    }

    fn stats(&self, model: &TextModel) -> Result<DatasetStats<'_>, Failure> {
        let examples = &self.survey.read.examples;
        let [question_tokens, answer_tokens] = examples::mean_lengths(examples, model)?;
        Ok(DatasetStats {
            answers: &self.answers,
            count: self.survey.distinct,
            different_answers: self.survey.different_answers,
            question_tokens,
            answer_tokens,
            task_examples: self.task.name.task().training_examples(),
            is_small_model: model.config.is_small(),
        })
    }
}

fn short_answer_task(answers: &AnswerKind) -> TaskChoice {
    let reason = match answers {
        AnswerKind::Labels(labels) => {
            return TaskChoice::new(
                TaskName::Label,
                &format!("each answer is one of {} labels", labels.len()),
            );
        }
        AnswerKind::Code => "the rows have unit tests for the answer",
        AnswerKind::Calls => "the answers are tool calls",
        AnswerKind::Choice => "the rows have choices",
        AnswerKind::Extract => "the answers are parts of the text",
        AnswerKind::Number => "the answers are numbers",
        AnswerKind::Formula => "the answers are formulas",
        AnswerKind::Words => "the answers are a few words",
    };
    TaskChoice::new(TaskName::Answer, reason)
}

impl Draft {
    /// Reads the dataset and chooses the settings. `out` is the path of the future config.
    pub(super) fn new(
        args: &Args,
        source: &Source,
        columns: Columns,
        out: &Path,
        model: &TextModel,
    ) -> Result<Self, Failure> {
        // Half of the context is for the prompt, and the other half for the completion.
        let room = model.config.max_positions / 2;
        let data = Inspection::new(args, source, &columns, room)?;
        let (read, targets, task) = (&data.survey.read, data.targets(), data.task.name);
        let examples = &read.examples;
        let instruction = args.instruction.clone();
        let instruction = instruction.unwrap_or_else(|| data.instruction(&columns, model));
        let all_turns = examples.iter().any(examples::has_earlier_replies);
        let facts = data.stats(model)?;
        let template = model.chat.as_ref().map_or("", |chat| chat.text());
        let needs_no_reward = is_short(&data.answers) || all_turns || task == TaskName::Label;
        let has_thoughts =
            task == TaskName::Reasoning || targets.iter().any(|text| text.starts_with("<think>"));
        let skips_thinking =
            needs_no_reward && !has_thoughts && template.contains("enable_thinking");
        let thinks =
            template.contains("</think>") && !skips_thinking && facts.task_examples.is_none();
        let max_tokens = max_tokens(&data.answers, targets.iter().copied(), thinks, model)?;
        let prompt_tokens =
            (examples::longest_prompt(examples, model)? + TEMPLATE_TOKENS).min(room);
        let uses_sft = needs_no_reward || data.answers == AnswerKind::Choice && !thinks;
        let sft = uses_sft.then(|| facts.schedule());
        let held_out = sft.as_ref().map(|schedule| schedule.held_out);
        let held_out = held_out.unwrap_or(HELD_OUT.min(facts.count / 4));
        let is_json = [TaskName::Record, TaskName::Entities].contains(&task);
        let tools = args.tools.as_deref().map(|file| from_folder_of(out, file));
        Ok(Self {
            name: plain(source.name()),
            model: from_folder_of(out, &args.model)?,
            is_small_model: model.config.is_small(),
            source: from_folder_of(out, &args.problems)?,
            columns,
            trained_on: facts.count - held_out,
            held_out,
            sft,
            rl_steps: RL_STEPS,
            bad_row: read.report.first_bad.first().map(ToString::to_string),
            tools: tools.transpose()?,
            has_one_tool_list: has_one_tool_list(examples),
            max_prompt_tokens: (prompt_tokens > DEFAULT_MAX_PROMPT_TOKENS).then_some(prompt_tokens),
            template: prompt_template(&instruction, uses_sft && !facts.are_long()),
            max_tokens: max_tokens.map(|tokens| tokens.min(room)),
            max_target_tokens: max_tokens
                .is_some_and(|tokens| {
                    tokens > room || uses_sft && data.survey.has_oversized_answers
                })
                .then(|| room.saturating_sub(SENTENCE_TOKENS)),
            schema: is_json
                .then(|| json_schema(&targets))
                .flatten()
                .map(|schema| schema.to_string()),
            all_turns,
            skips_thinking,
            judge: out.with_file_name("unit_tests.py"),
            contexts: read.parts.contexts.clone(),
            answers: data.answers,
            task: data.task,
        })
    }

    /// Changes the run's length so that it takes as long as `budget` steps, including its
    /// evaluations. Returns the new number of steps.
    pub(super) fn fit_to(&mut self, budget: f64) -> u64 {
        match &mut self.sft {
            Some(schedule) => {
                schedule.fit_to(budget);
                schedule.steps as u64
            }
            None => {
                self.rl_steps = ((RL_TRAINING_SHARE * budget) as u64).max(1);
                self.rl_steps
            }
        }
    }

    /// Chooses the SFT recipe for the run's current length, and returns whether it changed.
    pub(super) fn update_recipe(&mut self) -> bool {
        self.sft.as_mut().is_some_and(Schedule::update_recipe)
    }

    /// Returns the path of the reward program, if the config needs one to score code.
    pub(super) fn judge(&self) -> Option<&Path> {
        (self.answers == AnswerKind::Code).then_some(&*self.judge)
    }
}

/// Builds a prompt template with the instruction before or after the question. An instruction at
/// the start benefits from prefix caching, but if the question is long, the model follows an
/// instruction at the end better.
fn prompt_template(instruction: &str, instruction_first: bool) -> String {
    let instruction = PromptTemplate::escaped(instruction);
    if instruction.is_empty() {
        "{question}".to_owned()
    } else if instruction_first {
        format!("{instruction}\n\n{{question}}")
    } else {
        format!("{{question}}\n{instruction}")
    }
}

fn has_one_tool_list(examples: &[Example]) -> bool {
    let chats = examples.iter().filter_map(|one| one.tool_chat.as_ref());
    let mut lists = chats.map(|chat| chat.tools.text());
    let first = lists
        .next()
        .filter(|first| *first != "[]" && !first.is_empty());
    first.is_some_and(|first| lists.all(|other| other == first))
}

/// Whether answers of this kind are short and need no reasoning.
fn is_short(answers: &AnswerKind) -> bool {
    matches!(
        answers,
        AnswerKind::Labels(_) | AnswerKind::Extract | AnswerKind::Words | AnswerKind::Calls
    )
}

/// Returns a completion length that is enough for these reference answers, or `None` to use the
/// default.
fn max_tokens<'a>(
    answers: &AnswerKind,
    references: impl Iterator<Item = &'a str>,
    thinks: bool,
    model: &TextModel,
) -> Result<Option<usize>, Failure> {
    Ok(match answers {
        AnswerKind::Code => None,
        _ if thinks => None,
        AnswerKind::Number | AnswerKind::Formula if !model.config.is_small() => None,
        AnswerKind::Number => Some(CALCULATION_TOKENS),
        _ => Some(longest(references, model)? * 4 / 3 + SENTENCE_TOKENS),
    })
}

/// Returns the dataset path to write in the config. The path is made absolute if the config is
/// outside the current folder, because paths in a config are relative to the config's folder.
fn from_folder_of(config: &Path, source: &str) -> Result<String, Failure> {
    let elsewhere = config
        .parent()
        .is_some_and(|folder| !folder.as_os_str().is_empty());
    if !elsewhere || scheme(source).is_some() {
        return Ok(source.to_owned());
    }
    Ok(std::path::absolute(source)?.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Drafts and parses the config for a dataset with this kind of answers.
    fn config(answers: AnswerKind, max_tokens: Option<usize>) -> tina_config::RunConfig {
        let draft = Draft {
            name: "t".to_owned(),
            model: super::super::MODEL.to_owned(),
            is_small_model: true,
            source: "t.jsonl".to_owned(),
            columns: Columns {
                question: "question".to_owned(),
                answer: "answer".to_owned(),
                ..Columns::default()
            },
            task: short_answer_task(&answers),
            max_target_tokens: None,
            schema: None,
            all_turns: false,
            trained_on: 300,
            held_out: 100,
            sft: None,
            rl_steps: RL_STEPS,
            bad_row: None,
            answers,
            contexts: Vec::new(),
            tools: None,
            has_one_tool_list: false,
            max_prompt_tokens: None,
            template: "{question}\nAnswer {{.".to_owned(),
            max_tokens,
            skips_thinking: true,
            judge: "unit_tests.py".into(),
        };
        let text = draft.to_toml();
        tina_coordinator::parse_config(&text, "t.toml", Path::new("."), &[]).expect("valid")
    }

    #[test]
    fn a_small_model_has_room_to_calculate_and_no_reason_to_be_short() {
        let small = config(AnswerKind::Number, Some(24));
        assert_eq!(small.sampling.max_tokens, Some(24));
        assert_eq!(small.algorithm.completions_per_prompt, 8);
        assert_eq!(small.reward.len(), 1);
        let large = config(AnswerKind::Number, None);
        assert_eq!(large.sampling.max_tokens, None);
        assert_eq!(large.reward.len(), 2);
        assert_eq!(large.data.prompt_template, "{question}\nAnswer {{.");
        assert!(
            large
                .data
                .chat_template_kwargs
                .0
                .contains_key("enable_thinking")
        );
    }
}
