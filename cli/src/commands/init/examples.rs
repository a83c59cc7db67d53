//! Reads a dataset's examples for `tina init`, and measures their lengths.

use std::fs;

use serde_json::Value;

use tina_config::BadRows;
use tina_data::{
    Example, Filter, PromptTemplate, RowFormat, Source, SourceExamples, ToolList, ToolReader,
    first_rows_up_to, read_examples, rows::Row,
};
use tina_model::TextModel;
use tina_task::TaskName;

use super::{Args, columns::Columns};
use crate::Failure;

/// The maximum number of texts that are tokenized to estimate the longest or mean length.
const SAMPLE_SIZE: usize = 100;
/// The size in bytes from which a cell may be a stray one, such as a pasted file.
const HUGE_CELL: usize = 256 << 10;
/// The number of rows from which the layout of the columns is detected, as in training.
pub(super) const LAYOUT_ROWS: usize = 100;

/// Returns up to `count` of the dataset's first rows. If only a few of them have a huge cell, those
/// are left out, because they would dominate both the statistics and the time to compute them.
pub(super) fn first_rows(source: &Source, count: usize) -> Result<Vec<Row>, Failure> {
    let mut rows = first_rows_up_to(&source.files()?, count)?;
    let is_usual = |row: &Row| !row.values().any(has_huge_text);
    if 2 * rows.iter().filter(|row| is_usual(row)).count() > rows.len() {
        rows.retain(is_usual);
    }
    Ok(rows)
}

fn has_huge_text(value: &Value) -> bool {
    match value {
        Value::String(text) => text.len() >= HUGE_CELL,
        Value::Array(items) => items.iter().any(has_huge_text),
        Value::Object(fields) => fields.values().any(has_huge_text),
        _ => false,
    }
}

/// Returns the format that reads these columns for a task, without any instruction.
pub(super) fn format(args: &Args, columns: &Columns, task: TaskName) -> Result<RowFormat, Failure> {
    let template = PromptTemplate::field("question");
    let filter = columns.filters.iter().map(|text| Filter::parse(text));
    Ok(RowFormat {
        tools: Some(tool_reader(args)?),
        task: Some(task),
        merges_rows: true,
        context_fields: (!columns.contexts.is_empty()).then(|| columns.contexts.clone()),
        question_fields: columns.question_fields.clone(),
        answer_fields: columns.answer_fields.clone(),
        filter: filter.collect::<Result<_, _>>()?,
        ..RowFormat::new(&columns.question, &columns.answer, template)
    })
}

/// Reads the dataset's examples from the given question and answer columns, skipping invalid rows.
pub(super) fn read(
    args: &Args,
    source: &Source,
    columns: &Columns,
    task: TaskName,
) -> Result<SourceExamples, Failure> {
    Ok(read_examples(
        source,
        &format(args, columns, task)?,
        BadRows::Skip,
    )?)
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

pub(super) fn earlier_texts(example: &Example) -> Vec<&str> {
    example.earlier.iter().map(|turn| &*turn.content).collect()
}

/// Whether the assistant has already replied before the example's last question.
pub(super) fn has_earlier_replies(example: &Example) -> bool {
    let mut messages = example.tool_chat.iter().flat_map(|chat| &chat.messages);
    example.earlier.iter().any(|turn| turn.role == "assistant")
        || messages.any(|one| one["role"] == "assistant")
}

/// Returns an example's whole conversation. The names of the roles stand in for the tokens that the
/// chat template adds to each message.
fn conversation(example: &Example) -> String {
    if let Some(chat) = &example.tool_chat {
        return chat.messages.iter().map(ToString::to_string).collect();
    }
    let earlier = example
        .earlier
        .iter()
        .map(|turn| format!("<{}>\n{}\n", turn.role, turn.content));
    earlier.chain([example.prompt.clone()]).collect()
}

/// Estimates the longest prompt in tokens, as the longest conversation plus the longest tool list.
pub(super) fn longest_prompt(examples: &[Example], model: &TextModel) -> Result<usize, Failure> {
    let conversations: Vec<String> = examples.iter().map(conversation).collect();
    let tools = examples
        .iter()
        .filter_map(|one| Some(one.tool_chat.as_ref()?.tools.text()));
    Ok(longest(conversations.iter().map(String::as_str), model)? + longest(tools, model)?)
}

/// Returns the token count of the longest text.
pub(super) fn longest<'a>(
    texts: impl Iterator<Item = &'a str>,
    model: &TextModel,
) -> Result<usize, Failure> {
    let mut texts: Vec<&str> = texts.collect();
    texts.sort_by_key(|text| std::cmp::Reverse(text.len()));
    texts.dedup();
    let mut longest = 0;
    for text in texts.into_iter().take(SAMPLE_SIZE) {
        longest = longest.max(count_tokens(text, model)?);
    }
    Ok(longest)
}

/// Counts a text's tokens. For a text that is far longer than the model's context, this estimates
/// the count from its start.
fn count_tokens(text: &str, model: &TextModel) -> Result<usize, Failure> {
    let (tokenizer, context) = (&model.tokenizer, model.config.max_positions);
    Ok(match tokenizer.tokens_beyond(text, context) {
        Some(estimate) => estimate,
        None => tokenizer.encode(text)?.len(),
    })
}

/// Estimates the mean number of tokens of a prompt, and of an answer.
pub(super) fn mean_lengths(examples: &[Example], model: &TextModel) -> Result<[usize; 2], Failure> {
    let every = examples.len().div_ceil(SAMPLE_SIZE).max(1);
    let sample = examples.iter().step_by(every);
    let count = sample.len().max(1);
    let (mut prompts, mut answers) = (0, 0);
    for example in sample {
        let prompt = [earlier_texts(example), vec![&example.prompt]]
            .concat()
            .join("\n");
        prompts += count_tokens(&prompt, model)?;
        answers += count_tokens(example.answer.each()[0].text(), model)?;
    }
    Ok([prompts / count, answers / count])
}
