//! Converts a dataset row to an example.

use std::{borrow::Cow, sync::Arc};

use serde_json::Value;
use tina_config::Repair;
use tina_grammar::Grammar;
use tina_model_files::{ChatMessage, ChatRole};
use tina_reward::{
    ReferenceAnswer,
    task::{RawTarget, TaskName},
};

use super::{
    cells::prompt_text,
    choices::{ChoiceAnswer, Choices},
    error::{ExampleError, FieldError},
    marks::ReplyMarks,
    markup,
    speakers::dialogue_messages,
    target,
    tokenized::TokenizedRow,
    tools::{ToolChat, ToolError, ToolReader, ToolRow},
    traces::{joined, read_trace, reasoning_of},
    transcript::split_prompt,
};
use crate::{
    PromptTemplate, RowFormat,
    formats::{conversation::Conversation, field_names::IDS, object::cell},
    rows::{Row, answers_as, field, question, text},
    signature_line,
};

/// The length above which the start of a document is taken to be more than a word.
const MAX_WORD_BYTES: usize = 40;

/// A question with its reference answer, before the chat template is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Example {
    /// The example's id within its source: the row's `id` field, or else its line number.
    pub id: String,
    /// The question before the prompt template is applied. For a conversation, this is the last
    /// user message.
    pub question: String,
    /// The system message and the messages before the question, for multi-turn examples.
    pub earlier: Vec<ChatMessage>,
    pub answer: ReferenceAnswer,
    /// The only reference answer as it is written, if `answer` has respelled it, as it does a JSON list.
    pub target: Option<String>,
    /// Says for each earlier reply whether SFT trains on it. It is empty if the row masks none.
    pub reply_mask: Vec<bool>,
    /// The row's own variables for the chat template, which override the config's.
    pub template_variables: Row,
    /// The reasoning that leads to the answer, unless that has it in its own text.
    pub reasoning: Option<String>,
    /// Whether an earlier assistant message has reasoning.
    pub has_earlier_reasoning: bool,
    /// The grammar for constrained decoding, or an empty string if the row has none.
    pub grammar: String,
    /// The user message, which is the filled-in prompt template.
    pub prompt: String,
    /// The full conversation and its tools, for function-calling examples.
    pub tool_chat: Option<ToolChat>,
    /// The prompt's token ids, if the dataset is already tokenized.
    pub tokens: Option<Vec<u32>>,
    /// The whole row as JSON, if [`RowFormat::keep_row`] is set.
    pub row: Option<Arc<str>>,
    /// The row's value of `data.held_out_by`, if it has one.
    pub group: Option<String>,
}

impl Example {
    /// Returns the messages that may include earlier replies of the assistant.
    pub fn history(&self) -> &[ChatMessage] {
        self.tool_chat
            .as_ref()
            .map_or(&self.earlier, |chat| &chat.messages)
    }

    /// Returns the first reference answer together with its reasoning.
    pub fn whole_reply(&self) -> Cow<'_, str> {
        joined(self.reasoning.as_deref(), self.answer.each()[0].text())
    }

    /// Whether earlier replies may need sequences of their own, for their reasoning or because others are masked.
    pub(crate) fn may_split(&self) -> bool {
        self.has_earlier_reasoning || !self.reply_mask.is_empty()
    }

    /// Returns the earlier replies that aren't masked, each with its index in [`Self::history`].
    pub(crate) fn trained_replies(&self) -> impl Iterator<Item = (usize, &ChatMessage)> {
        let mut mask = self.reply_mask.iter();
        self.history()
            .iter()
            .enumerate()
            .filter(move |(_, message)| {
                message.role == ChatRole::Assistant && mask.next() != Some(&false)
            })
    }

    /// Returns the earlier replies together with their reasoning, if they may need sequences of their own.
    pub fn earlier_whole_replies(&self) -> Vec<Cow<'_, str>> {
        if !self.may_split() {
            return Vec::new();
        }
        self.trained_replies()
            .map(|(_, reply)| joined(reply.reasoning.as_deref(), reply.text()))
            .collect()
    }
}

/// Converts a row to an example. `prefix` is prepended to the example's id.
pub fn read_example(
    row: &Row,
    prefix: Option<&str>,
    line: usize,
    format: &RowFormat,
) -> Result<Example, ExampleError> {
    let rewards = &format.rewards;
    if !rewards.is_empty() && !rewards.iter().any(|reward| reward.applies_to(row)) {
        return Err(ExampleError::NoReward);
    }
    let example = match &format.tools {
        _ if format.is_task => task(row),
        _ if format.is_tokenized => tokenized(row, format)?,
        None if format.task == Some(TaskName::Document) => document(row, format)?,
        _ => chat(row, format)?,
    };
    let keeps_row = format.keep_row || format.is_task || format.is_tokenized;
    let has_reasoning = |message| reasoning_of(message).is_some();
    Ok(Example {
        has_earlier_reasoning: format.options.reasoning
            && example.history().iter().any(has_reasoning),
        id: name(row, prefix, line),
        reasoning: read_trace(row, format.reasoning_field.as_deref())?.or(example.reasoning),
        row: keeps_row.then(|| format.column_types.kept_row(row).into()),
        group: group(row, format),
        ..example
    })
}

fn group(row: &Row, format: &RowFormat) -> Option<String> {
    let value = field(row, format.group_field.as_ref()?)?;
    if is_blank(&value) {
        return None;
    }
    Some(text(&value).unwrap_or_else(|| value.to_string()))
}

/// Reads a question or a conversation, with what the row says about its own training.
fn chat(row: &Row, format: &RowFormat) -> Result<Example, ExampleError> {
    let mut row = format.content(row);
    let mut marks = Ok(ReplyMarks::default());
    // Without SFT, no reply is trained on, and a mark must not change the question.
    if format.options.whole_rows && format.is_for_sft.unwrap_or(format.needs_answer) {
        marks = ReplyMarks::read(&mut row, format);
    }
    let mut example = match &format.tools {
        Some(tools) => with_tools(&row, format, tools)?,
        None => without_tools(&*with_messages(&row, format)?, format)?,
    };

    match marks.and_then(|marks| marks.before_target(&example)) {
        Ok(mask) => example.reply_mask = mask,
        Err(error) if format.needs_answer => return Err(error.into()),
        // A suite only needs the prompt.
        Err(_) => {}
    }
    example.template_variables = format.parts.template_variables(&row)?;
    Ok(example)
}

/// Reads a row's target for a task to recognize. Returns `None` if the row has no input.
pub fn read_raw_target(row: &Row, format: &RowFormat) -> Option<RawTarget> {
    let row = with_messages(row, format).ok()?;
    let input = read_conversation(&row, format).ok()?.question;
    let value = target::value(&row, format).unwrap_or_default();
    let texts = reference_answers(&row, format, None).unwrap_or_default();
    let mut raw = target::raw(&row, format, value, texts, &input);
    raw.reasoning = read_trace(&row, format.reasoning_field.as_deref())
        .ok()?
        .or(raw.reasoning);
    Some(raw)
}

/// Replaces a dialogue that holds both the question and the answer by its messages.
fn with_messages<'a>(row: &'a Row, format: &RowFormat) -> Result<Cow<'a, Row>, ExampleError> {
    let name = &format.question_field;
    let is_both = format.task.is_some() && *name == format.answer_field;
    let Some(value) = row.get(name).filter(|value| is_both && **value != "") else {
        return Ok(Cow::Borrowed(row));
    };
    // A list of messages that has no reply is refused later, with a more precise message.
    let is_listed = || Conversation::read(value, format.options).is_some();
    let messages = match dialogue_messages(value) {
        Some(messages) => messages,
        None if is_listed() => return Ok(Cow::Borrowed(row)),
        None => return Err(ExampleError::NoTurns { name: name.clone() }),
    };
    let mut row = row.clone();
    row.insert(name.clone(), messages);
    Ok(Cow::Owned(row))
}

/// Reads a whole text. Its first word is the prompt, because a prompt can't be empty.
fn document(row: &Row, format: &RowFormat) -> Result<Example, ExampleError> {
    let name = &format.question_field;
    let whole = required(row, name, "data.question_field", |value| {
        Ok(question(value))
    })?;
    let words = whole.trim();
    let whole = if format.options.whole_rows {
        &whole
    } else {
        words
    };
    let indentation = whole.len() - whole.trim_start().len();
    // Chinese and Japanese have no spaces, so a long first word is cut after one character.
    let word = words
        .find(char::is_whitespace)
        .filter(|length| *length <= MAX_WORD_BYTES);
    let (start, mut rest) =
        whole.split_at(indentation + word.unwrap_or(words.ceil_char_boundary(1)));
    if !format.options.whole_rows {
        rest = rest.strip_prefix(char::is_whitespace).unwrap_or(rest);
    }
    if rest.trim().is_empty() {
        return Err(ExampleError::ShortDocument { name: name.clone() });
    }
    Ok(Example {
        question: whole.to_owned(),
        prompt: start.to_owned(),
        answer: ReferenceAnswer::any_of(&[rest.to_owned()], format.comma),
        ..Example::default()
    })
}

/// Reads the question with its context, and the messages before it.
fn read_conversation(row: &Row, format: &RowFormat) -> Result<Conversation, ExampleError> {
    if !format.question_fields.is_empty() {
        let question = named_values(row, format)?;
        return format
            .parts
            .add_to(Conversation::from_question(question), row, format);
    }
    let key = "data.question_field";
    let name = &format.question_field;
    let base = required(row, name, key, |value| match conversation(value, format) {
        Some(conversation) => conversation.map(Some),
        None if format.task.is_some() => {
            Ok(prompt_text(row, name, format).map(Conversation::from_question))
        }
        None => Ok(question(value).map(Conversation::from_question)),
    })?;
    format.parts.add_to(base, row, format)
}

/// Writes each of the question's fields as a line `name: value`. Tables often have missing values, so empty
/// fields are left out.
fn named_values(row: &Row, format: &RowFormat) -> Result<String, ExampleError> {
    let names = &format.question_fields;
    let line = |name: &String| {
        Some(format!(
            "{name}: {}",
            prompt_text(row, name, format)?.trim()
        ))
    };
    let lines: Vec<String> = names.iter().filter_map(line).collect();
    if lines.is_empty() {
        return Err(ExampleError::NoQuestion {
            names: names.clone(),
        });
    }
    Ok(lines.join("\n"))
}

fn without_tools(row: &Row, format: &RowFormat) -> Result<Example, ExampleError> {
    let Conversation {
        earlier,
        mut question,
    } = read_conversation(row, format)?;
    let by = format.choice_answer;
    let choices = by.and_then(|by| Some((by, Choices::find(row, format.options)?)));
    let answers = reference_answers(row, format, choices.as_ref());
    let answers = match format.task {
        Some(task) if choices.is_none() => written_by_task(row, format, task, answers, &question)?,
        _ => answers?,
    };
    if let Some((_, choices)) = &choices {
        question += &choices.format_for_prompt(&question, format.template.fields());
    }
    if let Some(name) = &format.signature_from {
        let texts: Vec<&str> = earlier
            .iter()
            .map(|turn| turn.text())
            .chain([&*question])
            .collect();
        question += &signature_line(row, name, &texts.join("\n")).unwrap_or_default();
    }
    let fill = |template: &PromptTemplate, answer: Option<&String>, key: &'static str| {
        let filled = template.fill(|name| match name {
            "question" => Some(question.clone()),
            "answer" => answer.cloned(),
            _ => placeholder_text(&*field(row, name)?, format),
        });
        filled.map_err(|unfilled| ExampleError::missing_field(row, &unfilled.field, key))
    };
    let prompt = fill(&format.template, answers.first(), "data.prompt_template")?;
    let key = "data.answer_template";
    let reference = |answer| fill(&format.answer_template, Some(answer), key);
    let references: Vec<String> = answers.iter().map(reference).collect::<Result<_, _>>()?;
    let grammar = match &format.constraint_field {
        Some(name) => grammar(row, name)?,
        None => String::new(),
    };
    let answer = ReferenceAnswer::any_of(&references, format.comma);
    let target = match &references[..] {
        [only] if format.options.whole_rows && only != answer.text() => Some(only.clone()),
        _ => None,
    };
    Ok(Example {
        earlier,
        question,
        reasoning: target::reasoning(row, format),
        grammar,
        answer,
        target,
        prompt,
        ..Example::default()
    })
}

/// Writes a field for a template. The items of a list are joined by commas, and a structure is JSON.
pub(crate) fn placeholder_text(value: &Value, format: &RowFormat) -> Option<String> {
    if format.options.lists_in_templates && (value.is_array() || value.is_object()) {
        return Some(question(value).unwrap_or_else(|| value.to_string()));
    }
    text(value)
}

/// Reads a function-calling example. The prompt template applies only to the last user message.
fn with_tools(row: &Row, format: &RowFormat, tools: &ToolReader) -> Result<Example, ExampleError> {
    let fields = [&*format.question_field, &*format.answer_field];
    let ToolRow {
        mut chat,
        answer,
        mut reasoning,
        ..
    } = tools.read(row, fields)?;
    if !format.options.reasoning {
        reasoning = None;
        for message in &mut chat.messages {
            message.reasoning = None;
        }
    }
    if answer.is_none() && format.needs_answer_in(row) {
        return Err(ToolError::NoAnswer.into());
    }
    let last = chat
        .messages
        .last_mut()
        .ok_or(ToolError::EmptyConversation)?;
    let question = last.text().to_owned();
    let mut prompt = question.clone();
    if last.role == ChatRole::User {
        let filled = format.template.fill(|name| match name {
            "question" => Some(question.clone()),
            _ => text(&*field(row, name)?),
        });
        prompt = filled.map_err(|unfilled| {
            ExampleError::missing_field(row, &unfilled.field, "data.prompt_template")
        })?;
        last.content = Some(prompt.clone());
    }
    Ok(Example {
        question,
        answer: ReferenceAnswer::any_of(answer.as_slice(), format.comma),
        prompt,
        reasoning,
        tool_chat: Some(chat),
        ..Example::default()
    })
}

/// Compiles a row's constraint for structured output, which is a list of choices, a JSON schema or
/// a regular expression.
fn grammar(row: &Row, name: &str) -> Result<String, ExampleError> {
    let Some(value) = field(row, name).filter(|value| !value.is_null()) else {
        return Err(ExampleError::missing_field(
            row,
            name,
            "data.constraint_field",
        ));
    };
    // CSV files store lists and objects as strings.
    let inner = value.as_str().and_then(cell);
    let grammar = match inner.as_ref().unwrap_or(&value) {
        Value::Array(choices) => {
            let choices: Vec<String> = choices.iter().filter_map(text).collect();
            Grammar::choices(&choices)
        }
        Value::String(regex) => Grammar::regex(regex),
        schema => Grammar::schema(schema),
    };
    let grammar = grammar.map_err(|source| ExampleError::Constraint {
        name: name.to_owned(),
        source,
    })?;
    Ok(Grammar::to_wire(Some(grammar)))
}

/// Parses a question that is a conversation: a list of messages, a string that contains such a
/// list, or text with chat template markup.
fn conversation(value: &Value, format: &RowFormat) -> Option<Result<Conversation, FieldError>> {
    let read =
        |turns: &Value| Some(Conversation::read(turns, format.options)?.map_err(FieldError::from));
    let text = match value {
        Value::String(text) if format.options.serialized_cells => text,
        value => return read(value),
    };
    let rendered_turns = if format.is_chat {
        markup::turns(text)
    } else {
        None
    };
    match rendered_turns {
        Some(Ok(turns)) => read(&turns),
        Some(Err(_))
            if format.task.is_some()
                && let Some(turns) = split_prompt(text) =>
        {
            read(&turns)
        }
        Some(Err(error)) => Some(Err(error)),
        None => read(&cell(text)?),
    }
}

/// Returns the reference answers of a row, any of which counts as correct. The list is empty if the
/// row has no answer and no reward needs one.
fn reference_answers(
    row: &Row,
    format: &RowFormat,
    choices: Option<&(ChoiceAnswer, Choices)>,
) -> Result<Vec<String>, ExampleError> {
    let key = "data.answer_field";
    let found = required(row, &format.answer_field, key, |value| {
        // Looking up the field has converted span annotations to text.
        let value = match row.get(&format.answer_field) {
            Some(written) if !format.options.structured_answers => written,
            _ => value,
        };
        match (choices, value.as_i64()) {
            (Some((by, choices)), _) => choices
                .correct_choice(value, *by)
                .map(|correct| Some(correct.to_vec())),
            (None, Some(number)) if !format.label_names.is_empty() => {
                let place = usize::try_from(number).ok();
                let name = place.and_then(|place| format.label_names.get(place));
                name.map(|name| Some(vec![name.clone()]))
                    .ok_or(FieldError::UnknownLabel(number))
            }
            _ => Ok(answers_as(value, format.options).map(|found| spelt_out(found, format))),
        }
    });
    match found {
        Err(_) if may_lack_answer(row, format) => Ok(Vec::new()),
        found => found,
    }
}

/// Whether a row whose answer can't be read is still an example. If a verifier would use the answer, it
/// may be missing in pure distillation, but not wrong.
fn may_lack_answer(row: &Row, format: &RowFormat) -> bool {
    if format.needs_answer_in(row) {
        return false;
    }
    let mut rewards = format.rewards.iter();
    if !rewards.any(|reward| reward.verifies && reward.applies_to(row)) {
        return true;
    }

    target::value(row, format)
        .ok()
        .as_ref()
        .is_none_or(is_blank)
}

fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.trim().is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_blank),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Returns the reference answers as the task writes them. `texts` is the target read as plain text.
fn written_by_task(
    row: &Row,
    format: &RowFormat,
    task: TaskName,
    texts: Result<Vec<String>, ExampleError>,
    input: &str,
) -> Result<Vec<String>, ExampleError> {
    match write_target(row, format, task, texts, input) {
        Err(_) if may_lack_answer(row, format) => Ok(Vec::new()),
        written => written,
    }
}

fn write_target(
    row: &Row,
    format: &RowFormat,
    task: TaskName,
    texts: Result<Vec<String>, ExampleError>,
    input: &str,
) -> Result<Vec<String>, ExampleError> {
    let value = target::value(row, format)
        .map_err(|name| ExampleError::missing_field(row, name, "data.answer_field"))?;
    let value = target::unparsed(row, format).unwrap_or(value);
    let has_one_field = format.answer_fields.is_empty();
    let plain = match &texts {
        Ok(texts) if has_one_field => texts.clone(),
        _ => Vec::new(),
    };

    let raw = target::raw(row, format, value, plain, input);
    let source = match task.task().write_target(&raw) {
        Ok(written) => return Ok(written),
        Err(error) => error,
    };

    let value = Box::new(raw.value);
    if !has_one_field {
        return Err(ExampleError::TargetOfSeveralFields { value, source });
    }
    // For a plain answer, the reader's own message is the more precise one.
    if !task.has_own_metrics()
        && !value.is_object()
        && let Err(own) = texts
    {
        return Err(own);
    }
    let name = format.answer_field.clone();
    Err(ExampleError::Target {
        name,
        value,
        source,
    })
}

/// Unpacks SQuAD-style answers that are stored as a serialized object, and strips trailing
/// end-of-text tokens. Both need `data.repairs`, unless the object has SQuAD's offsets.
fn spelt_out(answers: Vec<String>, format: &RowFormat) -> Vec<String> {
    let object = match &answers[..] {
        [one] if one.starts_with('{') && format.options.serialized_cells => cell(one),
        _ => None,
    };
    let object = object.filter(|object| {
        format.repairs.has(Repair::Literals) || object.get("answer_start").is_some()
    });
    let texts = object.and_then(|object| answers_as(object.get("text")?, format.options));
    let mut texts = texts.unwrap_or(answers);
    if format.options.structured_answers && format.repairs.has(Repair::EndMarkers) {
        for text in &mut texts {
            text.truncate(markup::without_ending(text).len());
        }
    }
    texts
}

/// Returns the example's id, which is the row's `id` field or else its line number.
fn name(row: &Row, prefix: Option<&str>, line: usize) -> String {
    let id = IDS.iter().find_map(|name| text(&*field(row, name)?));
    let id = id.unwrap_or_else(|| line.to_string());
    match prefix {
        Some(prefix) => format!("{prefix}:{id}"),
        None => id,
    }
}

/// Creates an example for a multi-turn environment, which receives the whole dataset row as its
/// task.
fn task(row: &Row) -> Example {
    Example {
        question: json(row),
        prompt: json(row),
        ..Example::default()
    }
}

fn tokenized(row: &Row, format: &RowFormat) -> Result<Example, ExampleError> {
    let tokenized = TokenizedRow::read(row)?;
    let answers = reference_answers(row, format, None)?;
    // Deduplication compares this text.
    let text = format!("{:?}", tokenized.tokens);
    Ok(Example {
        question: text.clone(),
        prompt: text,
        answer: ReferenceAnswer::any_of(&answers, format.comma),
        tokens: Some(tokenized.prompt().to_vec()),
        ..Example::default()
    })
}

fn json(row: &Row) -> String {
    serde_json::to_string(row).unwrap_or_default()
}

/// Reads a required field. Errors name the field and the config `key` that selects it.
fn required<T>(
    row: &Row,
    name: &str,
    key: &'static str,
    read: impl FnOnce(&Value) -> Result<Option<T>, FieldError>,
) -> Result<T, ExampleError> {
    let value = field(row, name).ok_or_else(|| ExampleError::missing_field(row, name, key))?;
    let read = read(&value).map_err(|source| ExampleError::InvalidField {
        name: name.to_owned(),
        source,
    })?;
    read.ok_or_else(|| ExampleError::NotText {
        name: name.to_owned(),
        value: Box::new(value.into_owned()),
    })
}
