//! Builds the target tokens for supervised fine-tuning (SFT), which the `[sft]` section configures.

mod block_layout;
mod error;
mod own_delimiters;
mod reference_replies;
mod reply_writer;
mod turns;

use std::collections::HashMap;

use tina_config::{ExampleSource, RunConfig};
use tina_model_files::{ChatMessage, TextModel};
use tina_reply::ReplyStart;
use tina_reward::task::TaskName;

use self::error::SftTargetError;
use crate::{
    DataError, Dataset, Prompt, ReaderOptions,
    conversion::{
        sft_example::{SftExample, SftSequence},
        tokenized::TokenizedRow,
        traces::reasoning_of,
    },
    object,
    prompts::solution::solution_in_row,
};

pub use self::{
    reference_replies::{ReferenceReplies, ReferenceReply},
    reply_writer::{ReplyWriter, reference_message},
};

/// A placeholder for finding the assistant's response in a rendered chat template.
const ANSWER: &str = "@answer@";
/// The number of held-out examples on which the loss is measured. They are the same each time, so
/// a few are enough to show its trend, and cost about as much as one training step.
pub const HELD_OUT_LOSS_EXAMPLES: usize = 64;

/// The examples of a run's SFT steps.
#[derive(Clone, Debug, Default)]
pub struct SftSchedule {
    /// The targets for each step, in the order of the step's prompts. This is empty if SFT uses
    /// rejection sampling on rollouts that are generated during each step.
    pub steps: Vec<Vec<SftExample>>,
    /// The held-out examples on which the loss is measured, each with its prompt's tokens.
    pub held_out: Vec<(Vec<u32>, SftExample)>,
    /// Says that the targets lack something that the dataset has.
    pub warning: Option<String>,
}

/// Builds the targets for a run's SFT steps. `own` maps prompt tokens to completions that the model
/// generated itself. Other prompts use the answer from the dataset. Fails if an example has no
/// target, or if its target is longer than the completion limit.
pub fn sft_schedule(
    config: &RunConfig,
    model: &TextModel,
    data: &Dataset,
    own: &HashMap<Vec<u32>, SftExample>,
) -> Result<SftSchedule, DataError> {
    let writer = TargetWriter::new(config, model, data.options);
    let mut schedule = SftSchedule::default();
    for step in 1..=config.stage_schedule().offline_steps() {
        let mut examples = Vec::new();
        for prompt in data.prompts_of_step(step) {
            if let Some(example) = own.get(&prompt.tokens) {
                examples.push(example.clone());
                continue;
            }
            let example = writer.example(&prompt, step);
            examples.push(example.map_err(|error| unusable_example(&prompt.id, error))?);
            if schedule.warning.is_none() && writer.drops_reasoning(&prompt) {
                schedule.warning = Some(dropped_reasoning_warning(&prompt.id));
            }
        }
        schedule.steps.push(examples);
    }

    // Rejection sampling doesn't train on the dataset's answers, so their loss would say nothing.
    // The same holds for the held-out answers if SFT trains on those of another dataset.
    let sft = &config.sft;
    let has_like_targets = sft.source.is_none() || sft.solution_field.is_some();
    if !schedule.steps.is_empty() && sft.from == ExampleSource::Answers && has_like_targets {
        for prompt in data.held_out(HELD_OUT_LOSS_EXAMPLES) {
            // A held-out example without a usable target is still evaluated, but has no loss.
            if let Ok(example) = writer.example(&prompt, 0) {
                schedule.held_out.push((prompt.tokens.clone(), example));
            }
        }
    }
    Ok(schedule)
}

fn unusable_example(id: &str, error: SftTargetError) -> DataError {
    DataError::invalid(&format!("sft: example {id} can't be used"), error)
}

fn dropped_reasoning_warning(id: &str) -> String {
    format!(
        "sft: the chat template turns thinking off, so targets such as that of example {id} are trained \
         without their reasoning; to train on it, turn thinking on in data.chat_template_kwargs"
    )
}

/// Tokenizes the targets of a run's prompts.
struct TargetWriter<'a> {
    config: &'a RunConfig,
    model: &'a TextModel,
    options: &'a ReaderOptions,
    format: ReplyWriter<'a>,
    /// The text before each assistant message, if earlier messages are trained on too.
    reply_header: Option<String>,
}

impl<'a> TargetWriter<'a> {
    fn new(config: &'a RunConfig, model: &'a TextModel, options: &'a ReaderOptions) -> Self {
        let chat = model.chat.as_ref();
        Self {
            config,
            model,
            options,
            format: ReplyWriter::new(model, config.reasoning_mode()),
            reply_header: if config.sft.all_turns {
                chat.and_then(turns::reply_header)
            } else {
                None
            },
        }
    }

    /// Returns the target of a prompt in a step.
    fn example(&self, prompt: &Prompt, step: u64) -> Result<SftExample, SftTargetError> {
        if self.config.data.tokenized {
            let example = labelled_tokens(prompt)?;
            self.check_length(example.length())?;
            return Ok(example);
        }

        let mut example = SftExample::new(self.target(&prompt.text, &self.reply(prompt, step)?)?);
        for earlier in &prompt.traces.earlier_replies {
            example.separate.push(SftSequence {
                prompt: self.model.tokenizer.encode(&earlier.prompt)?,
                target: self.target(&earlier.prompt, &earlier.message)?,
            });
        }

        let is_split = prompt.traces.has_masked_replies || !example.separate.is_empty();
        match &self.reply_header {
            Some(header) if !is_split => Ok(turns::with_earlier_replies(
                example, prompt, header, self.model,
            )?),
            _ => Ok(example),
        }
    }

    /// Returns the message with which the model should respond to a prompt in a step.
    fn reply(&self, prompt: &Prompt, step: u64) -> Result<ChatMessage, SftTargetError> {
        if let Some(field) = &self.config.sft.solution_field {
            let solution = strip_gsm8k_markup(self.as_trained(&solution(prompt, field)?));
            let mut reply = reference_message(&solution, self.model);
            // Any other reasoning belongs to the message that the solution replaces.
            if has_reasoning_field(self.config) {
                reply.reasoning.clone_from(&prompt.traces.reasoning);
            }
            return Ok(reply);
        }

        let references = prompt.reference.each();
        let reference = if prompt.traces.reasoning.is_some() {
            &references[0]
        } else if self.config.data.task.is_some() {
            // Each of several references is trained on in its turn.
            &references[step as usize % references.len()]
        } else {
            &prompt.reference
        };
        let text = prompt.traces.target.as_deref().unwrap_or(reference.text());
        if text.trim().is_empty() {
            return Err(SftTargetError::NoAnswer);
        }
        Ok(ChatMessage {
            reasoning: prompt.traces.reasoning.clone(),
            ..reference_message(self.as_trained(text), self.model)
        })
    }

    /// Removes the whitespace at either end of a target only if the chat template would.
    fn as_trained<'t>(&self, mut text: &'t str) -> &'t str {
        if !self.options.whole_rows {
            return text.trim();
        }
        let Some(chat) = &self.model.chat else {
            return text;
        };
        let render = |text: &str| {
            let turns = [ChatMessage::user("?"), ChatMessage::assistant(text)];
            chat.render(&turns, false).ok()
        };
        for trim in [str::trim_start, str::trim_end] {
            if trim(text) != text && render(trim(text)) == render(text) {
                text = trim(text);
            }
        }
        text
    }

    fn target(&self, prompt: &str, reply: &ChatMessage) -> Result<Vec<u32>, SftTargetError> {
        // A document goes on where its prompt was cut off, so nothing may come between them.
        let is_document = self.config.data.task == Some(TaskName::Document);
        let tokens = if is_document && self.options.whole_rows && self.model.chat.is_none() {
            self.format.encode_turn(reply.text())?
        } else {
            self.format.target_tokens(prompt, reply)?
        };
        self.check_length(tokens.len())?;
        Ok(tokens)
    }

    fn check_length(&self, length: usize) -> Result<(), SftTargetError> {
        let max_tokens = self.config.max_tokens() as usize;
        if length > max_tokens {
            return Err(SftTargetError::TooLong { length, max_tokens });
        }
        Ok(())
    }

    /// Returns whether a target has reasoning although its prompt turns thinking off.
    fn drops_reasoning(&self, prompt: &Prompt) -> bool {
        ReplyStart::after(
            &prompt.text,
            self.model.tokenizer.reply_format(),
            self.config.reasoning_mode(),
        ) == ReplyStart::Closed
            && self
                .reply(prompt, 0)
                .is_ok_and(|reply| reasoning_of(&reply).is_some())
    }
}

fn has_reasoning_field(config: &RunConfig) -> bool {
    let mut sources = config.data.sources.iter();
    config.data.reasoning_field.is_some()
        || config.sft.reasoning_field.is_some()
        || sources.any(|source| source.reasoning_field.is_some())
}

/// Returns the target of a row that is already tokenized.
fn labelled_tokens(prompt: &Prompt) -> Result<SftExample, SftTargetError> {
    let row = object(prompt.row.as_deref().unwrap_or_default())?;
    let example = TokenizedRow::read(&row)?.sft_example();
    example.ok_or(SftTargetError::NoLabels)
}

/// Returns the worked solution in a field of the example's row.
pub fn worked_solution(prompt: &Prompt, field: &str) -> Option<String> {
    solution_in_row(prompt.row.as_deref()?, field)
}

fn solution(prompt: &Prompt, field: &str) -> Result<String, SftTargetError> {
    worked_solution(prompt, field).ok_or_else(|| SftTargetError::NoSolution {
        field: field.to_owned(),
    })
}

/// Removes GSM8K markup that the model shouldn't learn. Calculator annotations (`<<48/2=24>>`) are
/// dropped, and the final `####` line is rewritten as a sentence.
fn strip_gsm8k_markup(solution: &str) -> String {
    let mut text = String::new();
    let mut rest = solution;
    while let Some((before, remainder)) = rest.split_once("<<") {
        text += before;
        rest = match remainder.split_once(">>") {
            Some((calculation, after)) if is_calculation(calculation) => after,
            _ => {
                text += "<<";
                remainder
            }
        };
    }
    text += rest;
    match text.rsplit_once("#### ") {
        Some((before, answer)) if !answer.trim_end().contains('\n') => {
            format!("{}\nThe answer is {}.", before.trim_end(), answer.trim())
        }
        _ => text,
    }
}

/// Tells a calculator annotation from the text between two shift operators.
fn is_calculation(text: &str) -> bool {
    let Some((_, result)) = text.rsplit_once('=') else {
        return false;
    };
    let is_number = result
        .trim()
        .chars()
        .all(|c| c.is_ascii_digit() || ".,/-+e%$".contains(c));
    is_number && !text.contains('\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worked_solution_is_read_from_its_field() {
        let row = r#"{"worked": "He has 48/2 = <<48/2=24>>24 left.\n#### 24"}"#;
        let example = Prompt {
            row: Some(row.into()),
            ..Prompt::without_row(String::new(), String::new(), Vec::new())
        };
        assert_eq!(
            strip_gsm8k_markup(&solution(&example, "worked").unwrap()),
            "He has 48/2 = 24 left.\nThe answer is 24."
        );
        let error = solution(&example, "work").unwrap_err().to_string();
        assert!(error.contains("\"work\""), "{error}");
    }

    #[test]
    fn only_marks_of_a_calculator_are_left_out() {
        for text in [
            "1 << 4 is 16",
            "1<<3 = 8 and 8>>1 = 4",
            "a <<b>> c",
            "#### 5\nand more",
            "plain",
        ] {
            assert_eq!(strip_gsm8k_markup(text), text);
        }
    }
}
