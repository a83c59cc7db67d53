//! Says how to read a dataset's examples, and measures their lengths.

use std::fs;

use tina_data::{Example, Filter, PromptTemplate, RowFormat, ToolList, ToolReader};
use tina_model_files::{ChatMessage, ChatRole, TextModel};
use tina_reward::task::TaskName;

use crate::{DetectError, Request, columns::Columns};

/// The maximum number of texts that are tokenized to estimate the longest or mean length.
const SAMPLE_SIZE: usize = 100;

/// Returns the format that reads these columns for a task, without any instruction.
pub(crate) fn format(
    request: &Request,
    columns: &Columns,
    task: TaskName,
) -> Result<RowFormat, DetectError> {
    let is_for_checker = columns
        .target
        .as_ref()
        .is_some_and(|target| target.kind.is_for_checker());
    let template = PromptTemplate::field("question");
    let filter = columns.filters.iter().map(|text| Filter::parse(text));
    Ok(RowFormat {
        tools: (!is_for_checker)
            .then(|| tool_reader(request))
            .transpose()?,
        needs_answer: !is_for_checker,
        task: Some(task),
        merges_rows: true,
        repairs: request.file_repairs()?,
        signature_from: columns.needs_signatures.then(|| columns.answer.clone()),
        context_fields: columns.contexts.clone(),
        question_fields: columns.question_fields.clone(),
        answer_fields: columns.answer_fields.clone(),
        reasoning_field: columns.reasoning.clone(),
        group_field: request.held_out_by.clone(),
        needs_group_field: true,
        filter: filter.collect::<Result<_, _>>()?,
        ..RowFormat::new(&columns.question, &columns.answer, template)
    })
}

/// Creates the parser for the tool calls in the dataset's rows, using the tool list from `--tools`
/// if given.
fn tool_reader(request: &Request) -> Result<ToolReader, DetectError> {
    let Some(file) = &request.tools else {
        return Ok(ToolReader::default());
    };
    let failed =
        |error: &dyn std::error::Error| DetectError::Other(format!("--tools {file}: {error}"));
    let text = fs::read_to_string(file).map_err(|error| failed(&error))?;
    let tools = ToolList::parse(&text).map_err(|error| failed(&error))?;
    Ok(ToolReader::with(tools))
}

pub(crate) fn earlier_texts(example: &Example) -> Vec<&str> {
    example.earlier.iter().map(|turn| turn.text()).collect()
}

/// Whether the assistant has already replied before the example's last question.
pub(crate) fn has_earlier_replies(example: &Example) -> bool {
    example
        .history()
        .iter()
        .any(|turn| turn.role == ChatRole::Assistant)
}

/// Returns an example's whole conversation. The names of the roles stand in for the tokens that the
/// chat template adds to each message.
fn conversation(example: &Example) -> String {
    if let Some(chat) = &example.tool_chat {
        return chat
            .messages
            .iter()
            .map(|message| message.to_json().to_string())
            .collect();
    }
    let earlier = example
        .earlier
        .iter()
        .map(|turn| format!("<{}>\n{}\n", turn.role, turn.text()));
    earlier.chain([example.prompt.clone()]).collect()
}

/// Estimates the longest prompt in tokens, as the longest conversation plus the longest tool list.
pub(crate) fn longest_prompt(
    examples: &[Example],
    model: &TextModel,
) -> Result<usize, DetectError> {
    let conversations: Vec<String> = examples.iter().map(conversation).collect();
    let tools = examples
        .iter()
        .filter_map(|example| Some(example.tool_chat.as_ref()?.tools.text()));
    Ok(longest(conversations.iter().map(String::as_str), model)? + longest(tools, model)?)
}

/// Counts the tokens that a prompt template and the chat template add to a question. Returns `None` if
/// the chat template refuses such a conversation.
pub(crate) fn template_tokens(
    template: &str,
    model: &TextModel,
) -> Result<Option<usize>, DetectError> {
    let text = match &model.chat {
        Some(chat) => chat.render(&[ChatMessage::user(template)], true).ok(),
        None => Some(template.to_owned()),
    };
    text.map(|text| count_tokens(&text, model)).transpose()
}

/// Returns the token count of the longest text.
pub(crate) fn longest<'a>(
    texts: impl Iterator<Item = &'a str>,
    model: &TextModel,
) -> Result<usize, DetectError> {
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
fn count_tokens(text: &str, model: &TextModel) -> Result<usize, DetectError> {
    let (tokenizer, context) = (&model.tokenizer, model.config.max_positions);
    Ok(match tokenizer.tokens_beyond(text, context) {
        Some(estimate) => estimate,
        None => tokenizer.encode(text)?.len(),
    })
}

/// Estimates the mean number of tokens of a prompt, and of an answer.
pub(crate) fn mean_lengths(
    examples: &[Example],
    model: &TextModel,
) -> Result<[usize; 2], DetectError> {
    let every = examples.len().div_ceil(SAMPLE_SIZE).max(1);
    let sample = examples.iter().step_by(every);
    let count = sample.len().max(1);
    let (mut prompts, mut answers) = (0, 0);
    for example in sample {
        let prompt = [earlier_texts(example), vec![&example.prompt]]
            .concat()
            .join("\n");
        prompts += count_tokens(&prompt, model)?;
        answers += count_tokens(&example.whole_reply(), model)?;
    }
    Ok([prompts / count, answers / count])
}
