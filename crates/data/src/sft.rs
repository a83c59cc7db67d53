//! Builds the target tokens for supervised fine-tuning (SFT), which the `[sft]` section configures.

mod turns;

use std::{collections::HashMap, sync::Arc};

use serde_json::{Map, Value, json};
use tina_chat::Renderer;
use tina_config::{ExampleSource, RunConfig};
use tina_model_files::{ChatTemplate, TextModel};
use tina_reward::calls::{ExpectedCall, ParsedToolCall};

use super::{
    DataError, Dataset, Prompt, conversation::turn, object, rows, tokenized::TokenizedRow,
};

/// A placeholder for finding the assistant's response in a rendered chat template.
const ANSWER: &str = "@answer@";
/// The number of held-out examples on which the loss is measured. They are the same each time, so
/// a few are enough to show its trend, and cost about as much as one training step.
pub const HELD_OUT_LOSS_EXAMPLES: usize = 64;

/// The SFT target for one prompt.
#[derive(Clone, Debug)]
pub struct SftExample {
    /// The target tokens, including the end-of-turn token.
    pub tokens: Vec<u32>,
    /// False if rejection sampling found no correct completion for the prompt. Such an example
    /// doesn't contribute to the loss.
    pub is_correct: bool,
    /// Tokens between the targets that are masked out of the loss, such as a user's later messages.
    /// Each run of them comes with the index in `tokens` of the target that follows it.
    pub masked: Vec<(usize, Vec<u32>)>,
    /// The number of tokens at the end of the prompt that `tokens` and `masked` repeat, because
    /// earlier assistant messages are targets too.
    pub overlap: usize,
}

impl SftExample {
    /// Creates an example that is trained on in full.
    pub fn new(tokens: Vec<u32>) -> Self {
        Self {
            tokens,
            is_correct: true,
            masked: Vec::new(),
            overlap: 0,
        }
    }

    /// Returns the number of tokens that follow the prompt.
    fn length(&self) -> usize {
        let masked = self.masked.iter().map(|(_, tokens)| tokens.len());
        self.tokens.len() + masked.sum::<usize>()
    }
}

/// The examples of a run's SFT steps.
#[derive(Clone, Debug, Default)]
pub struct SftSchedule {
    /// The targets for each step, in the order of the step's prompts. This is empty if SFT uses
    /// rejection sampling on rollouts that are generated during each step.
    pub steps: Vec<Vec<SftExample>>,
    /// The held-out examples on which the loss is measured, each with its prompt's tokens.
    pub held_out: Vec<(Vec<u32>, SftExample)>,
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
    let steps = 1..=config.sft.steps;
    let steps = steps.take_while(|step| config.is_offline_sft_step(*step));
    let writer = TargetWriter::new(config, model);
    let of_step = |step| {
        let example = |prompt: &Prompt| match own.get(&prompt.tokens) {
            Some(own) => Ok(own.clone()),
            None => writer.example(prompt, step).map_err(|message| {
                DataError::Other(format!(
                    "sft: example {} can't be used: {message}",
                    prompt.id
                ))
            }),
        };
        let prompts = data.prompts_of_step(step);
        prompts.iter().map(|prompt| example(prompt)).collect()
    };
    let steps: Vec<Vec<SftExample>> = steps.map(of_step).collect::<Result<_, _>>()?;
    // Rejection sampling doesn't train on the dataset's answers, so their loss would say nothing.
    // The same holds for the held-out answers if SFT trains on those of another dataset.
    let sft = &config.sft;
    let has_like_targets = sft.source.is_none() || sft.solution_field.is_some();
    let is_measured = !steps.is_empty() && sft.from == ExampleSource::Answers && has_like_targets;
    let held_out = data.held_out(if is_measured {
        HELD_OUT_LOSS_EXAMPLES
    } else {
        0
    });
    // A held-out example without a usable target is still evaluated, but has no loss.
    let with_target =
        |prompt: &Arc<Prompt>| Some((prompt.tokens.clone(), writer.example(prompt, 0).ok()?));
    let held_out = held_out.iter().filter_map(with_target).collect();
    Ok(SftSchedule { steps, held_out })
}

/// Tokenizes the targets of a run's prompts.
struct TargetWriter<'a> {
    config: &'a RunConfig,
    model: &'a TextModel,
    delimiters: ResponseDelimiters,
    /// The text before each assistant message, if earlier messages are trained on too.
    reply_header: Option<String>,
}

impl<'a> TargetWriter<'a> {
    fn new(config: &'a RunConfig, model: &'a TextModel) -> Self {
        let chat = model.chat.as_ref();
        Self {
            config,
            model,
            delimiters: chat
                .and_then(ResponseDelimiters::from_template)
                .unwrap_or_default(),
            reply_header: if config.sft.all_turns {
                chat.and_then(turns::reply_header)
            } else {
                None
            },
        }
    }

    /// Returns the target of a prompt in a step.
    fn example(&self, prompt: &Prompt, step: u64) -> Result<SftExample, String> {
        let config = self.config;
        let example = if config.data.tokenized {
            labelled_tokens(prompt)?
        } else {
            SftExample::new(self.answer_tokens(prompt, step)?)
        };
        let (length, max_tokens) = (example.length(), config.max_tokens() as usize);
        if length > max_tokens {
            return Err(format!(
                "the SFT target has {length} tokens, but completions are limited to {max_tokens}: raise sampling.max_tokens to {length}"
            ));
        }
        match &self.reply_header {
            Some(header) if !config.data.tokenized => {
                turns::with_earlier_replies(example, prompt, header, self.model)
                    .map_err(|error| error.to_string())
            }
            _ => Ok(example),
        }
    }

    fn answer_tokens(&self, prompt: &Prompt, step: u64) -> Result<Vec<u32>, String> {
        let solution_field = self.config.sft.solution_field.as_deref();
        let tokens = if self.config.data.task.is_some() {
            // Each of several references is trained on in its turn.
            let references = prompt.reference.each();
            let reference = references[step as usize % references.len()].clone();
            let answer = answer(
                &Prompt {
                    reference,
                    ..prompt.clone()
                },
                solution_field,
            )?;
            self.delimiters
                .tokens_with_reasoning(self.model, &answer, &prompt.text)
        } else {
            self.delimiters
                .tokens(self.model, &answer(prompt, solution_field)?, &prompt.text)
        };
        tokens.map_err(|error| error.to_string())
    }
}

/// Returns the target of a row that is already tokenized.
fn labelled_tokens(prompt: &Prompt) -> Result<SftExample, String> {
    let row = object(prompt.row.as_deref().unwrap_or_default());
    let row = row.map_err(|error| error.to_string())?;
    let example = TokenizedRow::read(&row)?.sft_example();
    example.ok_or_else(|| "its row has no \"labels\" to train on".to_owned())
}

/// Tokenizes an answer as the model's response to `prompt`, including the end-of-turn token. Tool
/// calls are passed as JSON.
pub fn answer_tokens(
    model: &TextModel,
    answer: &str,
    prompt: &str,
) -> tina_model_files::Result<Vec<u32>> {
    let turn = model
        .chat
        .as_ref()
        .and_then(ResponseDelimiters::from_template);
    turn.unwrap_or_default().tokens(model, answer, prompt)
}

/// Returns the target text, which is the solution field if one is configured and otherwise the
/// reference answer.
fn answer(prompt: &Prompt, solution_field: Option<&str>) -> Result<String, String> {
    let Some(field) = solution_field else {
        let reference = prompt.reference.text().trim();
        return match reference {
            "" => Err("the example has no reference answer to train on".to_owned()),
            reference => Ok(reference.to_owned()),
        };
    };
    let row = prompt.row.as_deref().and_then(|row| object(row).ok());
    let solution = row.and_then(|row| rows::text(&*rows::field(&row, field)?));
    let solution = solution.map(|text| strip_gsm8k_markup(&text));
    solution.filter(|text| !text.is_empty()).ok_or_else(|| {
        format!("the example's row has no text in the field {field:?} (sft.solution_field)")
    })
}

/// Formats the tool calls in a reference answer in the syntax of the model's chat template. Returns
/// `None` if the answer has no tool calls.
fn calls_as_written(model: &TextModel, answer: &str) -> Option<String> {
    let calls = ExpectedCall::from_reference(answer).into_iter();
    let calls: Vec<Value> = calls
        .map(|call| {
            let ParsedToolCall { name, arguments } = call.example();
            let arguments: Value = serde_json::from_str(&arguments).unwrap_or_default();
            json!({"name": name, "arguments": arguments})
        })
        .collect();
    if calls.is_empty() {
        return None;
    }
    let template = model.chat.as_ref()?;
    let stops = model.stop_token_ids.iter();
    let stops = stops.filter_map(|stop| model.tokenizer.decode(&[*stop], false).ok());
    let stops: Vec<String> = stops.filter(|stop| !stop.is_empty()).collect();
    Renderer::new(template, &model.tokenizer, &[], Map::new()).render_tool_calls(calls, &stops)
}

/// Removes GSM8K markup that the model shouldn't learn. Calculator annotations (`<<48/2=24>>`) are
/// dropped, and the final `####` line is rewritten as a sentence.
fn strip_gsm8k_markup(solution: &str) -> String {
    let mut text = String::new();
    let mut rest = solution.trim();
    while let Some((before, remainder)) = rest.split_once("<<") {
        text += before;
        rest = match remainder.split_once(">>") {
            Some((calculation, after)) if calculation.contains('=') => after,
            _ => {
                text += "<<";
                remainder
            }
        };
    }
    text += rest;
    match text.rsplit_once("#### ") {
        Some((before, answer)) if !answer.contains('\n') => {
            format!("{}\nThe answer is {}.", before.trim_end(), answer.trim())
        }
        _ => text,
    }
}

/// The text that the chat template puts around an assistant response. It is empty without a chat
/// template.
#[derive(Debug, Default, PartialEq)]
struct ResponseDelimiters {
    /// The text between the generation prompt and the response, such as a reasoning model's empty
    /// think block.
    before: String,
    after: String,
}

impl ResponseDelimiters {
    /// Finds the surrounding text by rendering a placeholder response.
    fn from_template(template: &ChatTemplate) -> Option<Self> {
        let unanswered = [turn("user", "?")];
        let answered = [turn("user", "?"), turn("assistant", ANSWER)];
        let prompt = template.render(&unanswered, true).ok()?;
        let whole = template.render(&answered, false).ok()?;
        let (before, after) = whole.rsplit_once(ANSWER)?;
        Some(Self {
            before: before.strip_prefix(&*prompt).unwrap_or_default().to_owned(),
            after: after.to_owned(),
        })
    }

    /// Like [`Self::tokens`], but an answer that has its own reasoning doesn't get a second
    /// `<think>` from the template.
    fn tokens_with_reasoning(
        &self,
        model: &TextModel,
        answer: &str,
        prompt: &str,
    ) -> tina_model_files::Result<Vec<u32>> {
        let Some(reasoning) = answer.strip_prefix("<think>") else {
            return self.tokens(model, answer, prompt);
        };
        let is_open = prompt.trim_end().ends_with("<think>");
        let plain = Self {
            before: String::new(),
            after: self.after.clone(),
        };
        plain.tokens(
            model,
            if is_open {
                reasoning.trim_start()
            } else {
                answer
            },
            prompt,
        )
    }

    /// Tokenizes a response to `prompt`, including the end-of-turn token.
    fn tokens(
        &self,
        model: &TextModel,
        answer: &str,
        prompt: &str,
    ) -> tina_model_files::Result<Vec<u32>> {
        let answer = calls_as_written(model, answer).unwrap_or_else(|| answer.to_owned());
        let is_apart = model.chat.is_some() || prompt.ends_with(char::is_whitespace);
        let space = if is_apart { "" } else { " " };
        // An answer inside reasoning that the prompt opened would count as unfinished.
        let is_open = prompt.trim_end().ends_with("<think>") && !self.before.contains("</think>");
        let closing = if is_open && !answer.contains("</think>") {
            "</think>\n\n"
        } else {
            ""
        };
        let text = format!("{space}{}{closing}{answer}", self.before);
        let mut tokens = model.tokenizer.encode(&text)?;
        let stops = &model.stop_token_ids;
        let after = model.tokenizer.encode(&self.after)?;
        let end = after.iter().find(|token| stops.contains(token));
        tokens.extend(end.or(stops.first()));
        Ok(tokens)
    }
}

#[cfg(test)]
mod tests {
    use tina_reward::ReferenceAnswer;

    use super::*;

    fn prompt(reference: &str, row: Option<&str>) -> Prompt {
        Prompt {
            source: None,
            id: "7".to_owned(),
            text: "?".to_owned(),
            tokens: vec![1],
            reference: ReferenceAnswer::read(reference),
            grammar: String::new(),
            row: row.map(Into::into),
            input: String::new(),
        }
    }

    #[test]
    fn an_answer_is_the_right_one_or_a_field_with_a_worked_solution() {
        let row = r#"{"worked": "He has 48/2 = <<48/2=24>>24 left.\n#### 24"}"#;
        let example = prompt("24", Some(row));
        assert_eq!(answer(&example, None).unwrap(), "24");
        assert_eq!(
            answer(&example, Some("worked")).unwrap(),
            "He has 48/2 = 24 left.\nThe answer is 24."
        );
        assert!(
            answer(&example, Some("work"))
                .unwrap_err()
                .contains("\"work\"")
        );
        assert!(answer(&prompt("", None), None).is_err());
    }

    #[test]
    fn only_marks_of_a_calculator_are_left_out() {
        for text in ["1 << 4 is 16", "a <<b>> c", "#### 5\nand more", "plain"] {
            assert_eq!(strip_gsm8k_markup(text), text);
        }
    }

    #[test]
    fn a_turn_is_what_the_template_puts_around_an_answer() {
        let of = |template: &str| {
            let template = ChatTemplate::new(template, &[]).unwrap();
            ResponseDelimiters::from_template(&template).unwrap()
        };
        let turns = "{% for m in messages %}<{{ m.role }}>{{ m.content }}<end>\n{% endfor %}";
        let plain = of(&format!(
            "{turns}{{% if add_generation_prompt %}}<assistant>{{% endif %}}"
        ));
        assert_eq!((&*plain.before, &*plain.after), ("", "<end>\n"));
        let thinks = of(
            "{% for m in messages %}<{{ m.role }}>{% if m.role == 'assistant' %}<think></think>\
             {% endif %}{{ m.content }}<end>{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}",
        );
        assert_eq!(
            (&*thinks.before, &*thinks.after),
            ("<think></think>", "<end>")
        );
    }
}
