//! Inspects a dataset and drafts a config that suits it.

use std::{
    collections::HashSet,
    fs,
    path::{Path, PathBuf},
};

use tina_config::{BadRows, scheme};
use tina_data::{
    Example, PromptTemplate, RowFormat, Source, SourceExamples, ToolChat, ToolList, ToolReader,
    answer_kinds::AnswerKind,
    instruction::{are_questions, instruction, subject},
    read_examples,
};
use tina_model::TextModel;
use tina_reward::ReferenceAnswer;
use toml::Value;

use super::{
    Args,
    columns::Columns,
    schedule::{DatasetStats, Schedule},
};
use crate::Failure;

/// The number of held-out examples, which gives a confidence interval for accuracy that is at most
/// 14 percentage points wide. For a small dataset, a quarter of the examples is held out instead.
const HELD_OUT: usize = 200;
/// The number of RL steps. With the quickstart's model they take a few minutes on two cores.
const RL_STEPS: u64 = 50;
/// The number of evaluations without improvement after which early stopping ends a run. A smaller
/// value would stop the run before learning rate decay pays off.
const PATIENCE: usize = 5;
/// The number of prompts per RL step for datasets with short answers.
const SHORT_ANSWER_PROMPTS: usize = 16;
/// The completion length, in tokens, that is enough for a short calculation.
const CALCULATION_TOKENS: usize = 24;
/// The number of tokens that a completion may have beyond the longest reference answer. The margin
/// is needed because an untrained model wraps its answer in a sentence.
const SENTENCE_TOKENS: usize = 12;
/// The number of prompt tokens reserved for the instruction and the chat template.
const TEMPLATE_TOKENS: usize = 128;
/// The default of `data.max_prompt_tokens`.
const DEFAULT_MAX_PROMPT_TOKENS: usize = 512;
/// The maximum number of texts that are tokenized to estimate the longest or mean length.
const SAMPLE_SIZE: usize = 100;

/// The values from which the config file is rendered.
pub(super) struct Draft {
    name: String,
    model: String,
    source: String,
    question: String,
    answer: String,
    trained_on: usize,
    held_out: usize,
    /// The schedule of supervised fine-tuning (SFT), or `None` if the run uses RL.
    sft: Option<Schedule>,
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

impl Draft {
    /// Reads the dataset and chooses the settings. `out` is the path of the future config.
    pub(super) fn new(
        args: &Args,
        source: &Source,
        columns: Columns,
        out: &Path,
        model: &TextModel,
    ) -> Result<Self, Failure> {
        let read = read(args, source, &columns)?;
        let asks = are_questions(read.examples.iter().map(|one| one.question.as_str()));
        let subject = if asks { None } else { subject(&columns.answer) };
        let references = read.examples.iter();
        let references: Vec<_> = references.map(|one| (&*one.prompt, &one.answer)).collect();
        let answers = if columns.has_tests {
            AnswerKind::Code
        } else if read.has_choices {
            AnswerKind::Choice
        } else {
            AnswerKind::detect(&references, subject.is_none())
        };
        let is_small = model.config.is_small();
        let own = || instruction(&answers, subject.as_deref(), !is_small);
        let instruction = args.instruction.clone().unwrap_or_else(own);
        let template = model.chat.as_ref().map_or("", |chat| chat.text());
        let is_short = is_short(&answers);
        let skips_thinking = is_short && template.contains("enable_thinking");
        let thinks = template.contains("</think>") && !skips_thinking;
        let texts = references.iter().map(|(_, reference)| reference.text());
        let max_tokens = max_tokens(&answers, texts.clone(), thinks, model)?;
        let prompt_tokens = longest_prompt(&read.examples, model)? + TEMPLATE_TOKENS;
        let prompt_tokens = prompt_tokens.min(model.config.max_positions / 2);
        // Duplicate examples count once.
        let examples: HashSet<&str> = read.examples.iter().map(|one| &*one.prompt).collect();
        let facts = DatasetStats {
            answers: &answers,
            count: examples.len(),
            different_answers: texts.collect::<HashSet<_>>().len(),
            question_tokens: mean_length(&references, model)?,
        };
        let uses_sft = is_short || matches!(answers, AnswerKind::Choice) && !thinks;
        let sft = uses_sft.then(|| facts.schedule());
        let held_out = sft.as_ref().map(|schedule| schedule.held_out);
        let held_out = held_out.unwrap_or(HELD_OUT.min(examples.len() / 4));
        let template = prompt_template(&instruction, uses_sft && !facts.are_long());
        Ok(Self {
            name: plain(source.name()),
            model: from_folder_of(out, &args.model)?,
            source: from_folder_of(out, &args.problems)?,
            question: columns.question,
            answer: columns.answer,
            trained_on: examples.len() - held_out,
            held_out,
            sft,
            bad_row: read.report.first_bad.first().map(ToString::to_string),
            answers,
            contexts: read.parts.contexts,
            tools: (args.tools.as_deref())
                .map(|file| from_folder_of(out, file))
                .transpose()?,
            has_one_tool_list: has_one_tool_list(&read.examples),
            max_prompt_tokens: (prompt_tokens > DEFAULT_MAX_PROMPT_TOKENS).then_some(prompt_tokens),
            template,
            max_tokens,
            skips_thinking,
            judge: out.with_file_name("unit_tests.py"),
        })
    }

    /// Returns the path of the reward program, if the config needs one to score code.
    pub(super) fn judge(&self) -> Option<&Path> {
        (self.answers == AnswerKind::Code).then_some(&*self.judge)
    }

    /// Renders the config as commented TOML.
    pub(super) fn to_toml(&self) -> String {
        format!(
            "# All keys: docs/keys.md or `tina check --keys`. Unset keys have defaults or are derived from the model.\n\n\
             [run]\nname = {}\n# Ctrl-C stops the run early and saves it; the same command with --resume continues it.\n\
             steps = {}\n\n\
             [model]\n# Larger models can learn harder tasks, but are slower.\nsource = {}\n\n\
             [data]\n{}\n{}{}\
             [[reward]]\n{}\n{}",
            text(&self.name),
            (self.sft.as_ref()).map_or(RL_STEPS, |schedule| schedule.steps as u64),
            text(&self.model),
            self.data(),
            self.sampling(),
            self.sft_sections(),
            self.reward(),
            self.length_reward(),
        )
    }

    fn data(&self) -> String {
        let mut data = format!(
            "source = {}\nquestion_field = {}\nanswer_field = {}\n",
            text(&self.source),
            text(&self.question),
            text(&self.answer)
        );
        if !self.contexts.is_empty() {
            let contexts = Value::from(self.contexts.clone());
            data += "# Columns that are put before the question as context. Set [] to use only the question.\n";
            data += &format!("context_fields = {contexts}\n");
        }
        if let Some(tools) = &self.tools {
            data += "# Tools that the model may call (function calling). They are included in every prompt.\n";
            data += &format!("tools = {}\n", text(tools));
        }
        if self.has_one_tool_list {
            data += "# Signatures instead of JSON schemas make prompts shorter and training faster.\n\
                     tool_signatures = true\n";
        }
        let template = text(self.template.trim_end());
        if self.template != "{question}" {
            data +=
                "# The prompt: an instruction, and the row's question in place of {question}.\n";
            data += &format!("prompt_template = {template}\n");
        }
        if let Some(most) = self.max_prompt_tokens {
            data += "# Fits the longest prompt. A lower limit drops long examples, and saves memory and time.\n";
            data += &format!("max_prompt_tokens = {most}\n");
        }
        if self.skips_thinking {
            data += "# These short answers need no reasoning, so thinking mode is off.\n\
                     chat_template_kwargs = { enable_thinking = false }\n";
        }
        if let Some(row) = &self.bad_row {
            let row = row.replace(char::is_control, " ");
            data +=
                &format!("# Invalid rows are skipped, for example {row}\nbad_rows = \"skip\"\n");
        }
        data += "# Number of examples that are reserved for evaluation and never trained on.\n";
        data + &format!("held_out = {}\n", self.held_out)
    }

    /// Renders the sections for SFT, which is used if the answers need no reasoning.
    fn sft_sections(&self) -> String {
        let Some(schedule) = &self.sft else {
            return String::new();
        };
        let (steps, prompts) = (schedule.steps, schedule.prompts_per_step);
        let every = match schedule.eval_every {
            0 => String::new(),
            every => format!(
                "[eval]\nevery = {every}\n# Early stopping: end at 100 % held-out accuracy, or after this many evaluations without improvement.\npatience = {PATIENCE}\n\n"
            ),
        };
        format!(
            "[algorithm]\nprompts_per_step = {prompts}\n\n\
             [sft]\n# Steps of supervised fine-tuning on the reference answers. Any further run.steps use RL (GRPO).\n\
             steps = {steps}\n# The learning rate decays to this fraction of its peak, which improves final accuracy.\n\
             min_lr_ratio = 0.02\n\n{every}"
        )
    }

    /// Renders sampling and batch settings, if the defaults don't suit the answers.
    fn sampling(&self) -> String {
        let mut sampling = String::new();
        if self.answers == AnswerKind::Choice && self.sft.is_none() {
            // With few possible answers, the policy collapses to always giving the same answer,
            // unless a high temperature keeps it exploring.
            sampling += "# High enough for the model to keep exploring unlikely answers.\ntemperature = 1.0\n";
        }
        if let Some(max_tokens) = self.max_tokens {
            sampling += match self.answers {
                AnswerKind::Number => {
                    "# Enough for a short calculation. Small models rarely finish a long one correctly.\n"
                }
                _ => "# Enough for the longest reference answer in a short sentence.\n",
            };
            sampling += &format!("max_tokens = {max_tokens}\n");
        }
        if !sampling.is_empty() {
            sampling = format!("[sampling]\n{sampling}\n");
        }
        let completions = match self.answers {
            _ if self.trained_on < SHORT_ANSWER_PROMPTS || self.sft.is_some() => return sampling,
            AnswerKind::Choice => 16,
            AnswerKind::Number if self.max_tokens.is_some() => 8,
            _ => return sampling,
        };
        sampling
            + &format!(
                "[algorithm]\n# Short answers are quick to sample, and a larger batch gives a better gradient.\n\
                 prompts_per_step = {SHORT_ANSWER_PROMPTS}\ncompletions_per_prompt = {completions}\n\n"
            )
    }

    /// Renders the config section for the length penalty. Tasks that need a short calculation get
    /// no penalty, because it would make a small model skip the calculation and guess.
    fn length_reward(&self) -> &'static str {
        match self.answers {
            AnswerKind::Number if self.max_tokens.is_some() => "",
            // SFT already teaches the model to end its completions, so no length penalty is needed.
            _ if self.sft.is_some() => "",
            _ => {
                "\n[[reward]]\n# Penalty of up to 1 for completions that reach the token limit, so that the model learns to finish.\n\
                 kind = \"soft_overlong\"\n"
            }
        }
    }

    fn reward(&self) -> String {
        match self.judge() {
            Some(judge) => format!(
                "# The fraction of the row's unit tests that the code passes.\n\
                 kind = \"external\"\nname = \"tests\"\ncommand = [\"python3\", {}]\ntimeout_s = 30.0",
                text(&judge.display().to_string())
            ),
            None if self.answers == AnswerKind::Calls => {
                "# 1 if all tool calls and their arguments are correct, with partial credit if only some are.\n\
                 kind = \"tool_call\""
                    .to_owned()
            }
            None => "# 1 if the answer matches the reference answer, else 0. See docs/rewards.md for other kinds and \
                     custom rewards.\nkind = \"accuracy\""
                .to_owned(),
        }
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

/// Formats a string as a TOML literal.
fn text(text: &str) -> String {
    Value::from(text).to_string()
}

/// Reads the dataset's examples from the given question and answer columns, skipping invalid rows.
pub(super) fn read(
    args: &Args,
    source: &Source,
    columns: &Columns,
) -> Result<SourceExamples, Failure> {
    let template = PromptTemplate::field("question");
    let format = RowFormat {
        tools: Some(tool_reader(args)?),
        ..RowFormat::new(&columns.question, &columns.answer, template)
    };
    Ok(read_examples(source, &format, BadRows::Skip)?)
}

/// Creates the parser for the tool calls in the dataset's rows, using the tool list from `--tools`
/// if given.
fn tool_reader(args: &Args) -> Result<ToolReader, Failure> {
    let Some(file) = &args.tools else {
        return Ok(ToolReader::default());
    };
    let read = fs::read_to_string(file).map_err(|error| error.to_string());
    let tools = read.and_then(|text| ToolList::parse(&text));
    let tools = tools.map_err(|error| format!("--tools {file}: {error}"))?;
    Ok(ToolReader::with(tools))
}

fn has_one_tool_list(examples: &[Example]) -> bool {
    let chats = examples.iter().filter_map(|one| one.tool_chat.as_ref());
    let mut lists = chats.map(|chat| chat.tools.text());
    let first = lists
        .next()
        .filter(|first| *first != "[]" && !first.is_empty());
    first.is_some_and(|first| lists.all(|other| other == first))
}

/// Estimates the longest prompt in tokens, as the longest question or conversation plus the longest
/// tool list.
fn longest_prompt(examples: &[Example], model: &TextModel) -> Result<usize, Failure> {
    let chats = || examples.iter().filter_map(|one| one.tool_chat.as_ref());
    let message = |message: &serde_json::Value| message.to_string();
    let messages = |chat: &ToolChat| chat.messages.iter().map(message).collect::<String>();
    let messages: Vec<String> = chats().map(messages).collect();
    let questions = examples.iter().map(|one| one.prompt.as_str());
    let longest_question = longest(questions.chain(messages.iter().map(String::as_str)), model)?;
    Ok(longest_question + longest(chats().map(|chat| chat.tools.text()), model)?)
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

/// Returns the token count of the longest text.
fn longest<'a>(texts: impl Iterator<Item = &'a str>, model: &TextModel) -> Result<usize, Failure> {
    let mut texts: Vec<&str> = texts.collect();
    texts.sort_by_key(|text| std::cmp::Reverse(text.len()));
    texts.dedup();
    let mut longest = 0;
    for text in texts.into_iter().take(SAMPLE_SIZE) {
        longest = longest.max(model.tokenizer.encode(text)?.len());
    }
    Ok(longest)
}

/// Estimates the mean number of tokens per question.
fn mean_length(examples: &[(&str, &ReferenceAnswer)], model: &TextModel) -> Result<usize, Failure> {
    let every = examples.len().div_ceil(SAMPLE_SIZE).max(1);
    let sample = examples.iter().step_by(every);
    let (mut tokens, count) = (0, sample.len());
    for (question, _) in sample {
        tokens += model.tokenizer.encode(question)?.len();
    }
    Ok(tokens / count.max(1))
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
            source: "t.jsonl".to_owned(),
            question: "question".to_owned(),
            answer: "answer".to_owned(),
            trained_on: 300,
            held_out: 100,
            sft: None,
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
