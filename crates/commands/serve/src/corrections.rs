//! Human feedback on a model's answers, on which `tina improve` trains.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tina_data::{QuestionTemplate, ReplyWriter, ToolError, ToolList, reference_message};
use tina_model::ModelError;
use tina_reward::calls::ExpectedCall;

use crate::{ApiError, ChatFormat, UserPromptTemplate, messages, request::Fields};

/// One line of the corrections file. The input is given by exactly one of `question`, `messages`
/// and `prompt`. The feedback is either a reference `answer`, or a `rated` model answer with its
/// `reward`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CorrectionRow {
    /// The user's message in a single-turn conversation, before the run's prompt template is
    /// applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) question: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) messages: Option<Vec<Value>>,
    /// The raw prompt text, used if the prompt can't be reproduced by applying the chat template to
    /// a conversation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) prompt: Option<String>,
    /// The tool definitions of the request, if they differ from the run's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tools: Option<Vec<Value>>,
    /// The reference answer: text, or a list of tool calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) answer: Option<Value>,
    /// A model answer to which the user gave a reward below 1, in the same format as `answer`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rated: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reward: Option<f64>,
}

/// User feedback on a prompt: either the reference answer, or a model answer with the user's
/// rating.
#[derive(Clone, Debug, PartialEq)]
pub struct Correction {
    /// The last message, which identifies the correction in reports.
    pub question: String,
    /// The full prompt text that is given to the model.
    pub prompt: String,
    /// The answer as text, or tool calls as JSON.
    pub answer: String,
    /// The reward, from 0 for an incorrect answer to 1 for a correct one.
    pub reward: f64,
}

/// Converts between correction rows and prompts, using the run's chat template and prompt template.
#[derive(Clone, Copy, Debug)]
pub struct CorrectionFormat<'a> {
    pub format: &'a ChatFormat,
    pub template: Option<&'a QuestionTemplate>,
}

/// Why `tina improve` couldn't train on a correction.
#[derive(Debug, thiserror::Error)]
pub enum CorrectionError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("a correction needs exactly one of `question`, `messages` and `prompt`")]
    AmbiguousInput,
    #[error("a correction needs either `answer`, or `rated` with a `reward` from 0 to 1")]
    NoFeedback,
    #[error(transparent)]
    Messages(ApiError),
    #[error("the prompt is empty")]
    EmptyPrompt,
    #[error("the answer is empty")]
    EmptyAnswer,
    #[error(
        "the answer is a tool call, but the request had no tools; send `tools`, or send \
         `tool_choice` to use the run's tools"
    )]
    CallWithoutTools,
    #[error(transparent)]
    Tools(#[from] ToolError),
    #[error(
        "the correction has {length} tokens, but the model's context length is {context}; shorten it"
    )]
    TooLong { length: usize, context: usize },
    /// The text is so long that it hasn't been tokenized.
    #[error(
        "the correction has about {estimate} tokens, but the model's context length is {context}; \
         shorten it"
    )]
    FarTooLong { estimate: usize, context: usize },
    #[error(transparent)]
    Model(#[from] ModelError),
}

impl Correction {
    pub fn is_correct(&self) -> bool {
        self.reward >= 1.0
    }

    /// Returns the tokens of the prompt and of the answer, as they are trained on.
    ///
    /// # Errors
    /// Fails if they can't be trained on, for example because they exceed the model's context.
    pub fn tokens(&self, format: &ChatFormat) -> Result<[Vec<u32>; 2], CorrectionError> {
        let model = &format.text;
        let (tokenizer, context) = (&model.tokenizer, model.config.max_positions);

        for text in [&self.prompt, &self.answer] {
            if let Some(estimate) = tokenizer.tokens_beyond(text, context) {
                return Err(CorrectionError::FarTooLong { estimate, context });
            }
        }
        let prompt = match model.chat {
            Some(_) => tokenizer.encode(&self.prompt),
            None => tokenizer.encode_document(&self.prompt),
        }?;
        if prompt.is_empty() {
            return Err(CorrectionError::EmptyPrompt);
        }
        let reply = reference_message(&self.answer, model);
        let replies = ReplyWriter::new(model, format.reasoning);
        // Feedback on tool calls doesn't record the reasoning before them.
        let answer = if self.is_correct() || reply.text() != self.answer {
            replies.target_tokens(&self.prompt, &reply)
        } else {
            replies.sampled_tokens(&self.prompt, &reply)
        }?;
        let length = prompt.len() + answer.len();
        if length > context {
            return Err(CorrectionError::TooLong { length, context });
        }
        Ok([prompt, answer])
    }
}

impl CorrectionFormat<'_> {
    /// Converts a row to a correction. It fails for every row that `tina improve` can't train on.
    pub(crate) fn check(self, row: &CorrectionRow) -> Result<Correction, CorrectionError> {
        let (answer, reward) = match (&row.answer, &row.rated, row.reward) {
            (Some(answer), ..) => (self.reference_answer(row, answer)?, 1.0),
            (None, Some(rated), Some(reward)) if (0.0..=1.0).contains(&reward) => {
                (text_of(rated), reward)
            }
            _ => return Err(CorrectionError::NoFeedback),
        };
        let last = row.messages.as_ref().and_then(|messages| messages.last());
        let last =
            last.and_then(|message| messages::content_text(&message["content"], "content").ok());
        let correction = Correction {
            question: row
                .question
                .clone()
                .or(last)
                .or_else(|| row.prompt.clone())
                .unwrap_or_default(),
            prompt: self.prompt(row)?,
            answer,
            reward,
        };
        correction.tokens(self.format)?;
        Ok(correction)
    }

    /// Returns the reference answer as text. Tool calls must match the tool definitions.
    fn reference_answer(
        self,
        row: &CorrectionRow,
        answer: &Value,
    ) -> Result<String, CorrectionError> {
        let tools = row.tools.as_ref().unwrap_or(&self.format.tools);
        let reference =
            |tools: &[Value]| ToolList::parse(&json!(tools).to_string())?.reference(answer);
        let is_text = |reference: String| ExpectedCall::from_reference(&reference).is_empty();
        let answer = if !tools.is_empty() {
            reference(tools)?
        } else if self.format.tools.is_empty() || reference(&self.format.tools).is_ok_and(is_text) {
            text_of(answer)
        } else {
            return Err(CorrectionError::CallWithoutTools);
        };
        if answer.is_empty() {
            return Err(CorrectionError::EmptyAnswer);
        }
        Ok(answer)
    }

    fn prompt(self, row: &CorrectionRow) -> Result<String, CorrectionError> {
        let messages = match (&row.question, &row.messages, &row.prompt) {
            (Some(question), None, None) => json!([{"role": "user", "content": question}]),
            (None, Some(messages), None) => json!(messages),
            (None, None, Some(prompt)) => return Ok(prompt.clone()),
            _ => return Err(CorrectionError::AmbiguousInput),
        };
        let ask = self.template.map(|template| UserPromptTemplate {
            template: template.clone(),
            every_turn: false,
        });
        if let (None, Some(question)) = (&self.format.text.chat, &row.question) {
            return Ok(ask.map_or_else(|| question.clone(), |ask| ask.template.apply(question)));
        }
        let body = Map::from_iter([("messages".to_owned(), messages)]);
        let tools = row.tools.as_ref().unwrap_or(&self.format.tools);
        messages::text(Fields(&body), tools, self.format, ask.as_ref())
            .map_err(CorrectionError::Messages)
    }

    /// Returns the simplest correction row from which `prompt` can be rebuilt. The row has a single
    /// user message (`question`) if possible, otherwise a conversation (`messages`), otherwise the
    /// raw prompt.
    pub(crate) fn row(
        self,
        prompt: &str,
        messages: Option<Vec<Value>>,
        tools: Option<Vec<Value>>,
    ) -> CorrectionRow {
        const MARK: &str = "@question@";
        let tools = tools.filter(|tools| *tools != self.format.tools);
        let asking = |question: &str| CorrectionRow {
            question: Some(question.to_owned()),
            tools: tools.clone(),
            ..CorrectionRow::default()
        };
        let frame = self.prompt(&asking(MARK)).unwrap_or_default();
        let question = frame.split_once(MARK).and_then(|(before, suffix)| {
            let question = prompt.strip_prefix(before)?.strip_suffix(suffix)?;
            // If the text that the chat template puts after a user message also occurs inside the
            // extracted question, the prompt is a multi-turn conversation.
            (suffix.is_empty() || !question.contains(suffix)).then(|| asking(question))
        });
        let conversation = CorrectionRow {
            messages,
            tools: tools.clone(),
            ..CorrectionRow::default()
        };
        let mut rows = question.into_iter().chain([conversation]);
        let row = rows.find(|row| self.prompt(row).is_ok_and(|own| own == prompt));
        row.unwrap_or_else(|| CorrectionRow {
            prompt: Some(prompt.to_owned()),
            tools,
            ..CorrectionRow::default()
        })
    }
}

fn text_of(answer: &Value) -> String {
    answer
        .as_str()
        .map_or_else(|| answer.to_string(), |text| text.trim().to_owned())
}
