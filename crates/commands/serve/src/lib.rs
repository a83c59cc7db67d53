//! The inference server behind `tina serve`: OpenAI- and Anthropic-compatible APIs for a base model
//! and a run's LoRA adapters.
//!
//! The modules, starting with those that do no I/O:
//! - [`ApiError`] is an error in OpenAI's format, and [`warn_once`] reports what a request doesn't get.
//! - `request` validates a request into a `request::GenerationRequest`, and `messages` applies
//!   the chat template.
//! - `grammar` builds the grammar for constrained decoding.
//! - `choice` decodes tokens incrementally. `reply` and `logprobs` write OpenAI responses,
//!   streaming or not.
//! - `adapters` resolves the `model` field.
//! - [`engines`] runs an inference engine for each requested adapter.
//! - [`ChatRequest`] is a chat request for callers that sample the completion themselves.
//! - `translation` maps the Responses and Messages APIs to chat completions and back.
//! - `generate` is vLLM's token-in, token-out endpoint.
//! - `corrections` checks human feedback, `corrections_file` stores it, and `feedback` has the
//!   routes that receive it.
//! - `answer` executes a request. `server` has the routes, `on_demand` serves them for `tina show`,
//!   `followed_run` notices when a run is replaced, and `cors` has the CORS policy.

mod adapters;
mod answer;
mod chat;
mod choice;
mod corrections;
mod corrections_file;
mod cors;
pub mod engines;
mod error;
mod feedback;
mod followed_run;
mod generate;
mod grammar;
mod logprobs;
mod messages;
mod on_demand;
mod prompt_logprobs;
mod reply;
mod request;
mod server;
#[cfg(test)]
mod testing;
mod translation;
mod warnings;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use serde_json::Value;
use tina_chat::ReplyCheck;
use tina_config::{AdapterName, RunConfig};
use tina_data::{QuestionTemplate, ToolList};
use tina_model::ModelError;
use tina_model::{Decoder, Distribution, TextModel};
use tina_proto::v1::SamplingParams;
use tina_reply::ReasoningMode;
use tina_run::sampling::sampling_params;

pub use chat::{ChatRequest, ChatResponse};
pub use corrections::{Correction, CorrectionError, CorrectionFormat};
pub use corrections_file::{CorrectionsFile, CorrectionsFileError};
pub use error::ApiError;
pub use feedback::Feedback;
pub use followed_run::{FollowedRun, OtherContexts};
pub use on_demand::lazy_model_router;
pub use server::{serve, write_as_anthropic};
pub use translation::ChatApi;
pub use warnings::warn_once;

/// How a conversation becomes a prompt, and the defaults for requests.
#[derive(Clone, Debug)]
pub struct ChatFormat {
    pub text: TextModel,
    /// The default sampling parameters. Unlike a request's stop strings, the default stop strings
    /// are kept in the output.
    pub sampling: SamplingParams,
    /// The default system prompt, used if a conversation has none.
    pub system: Option<String>,
    /// The run's tool definitions, used for a request that has `tool_choice` but no `tools`.
    pub tools: Vec<Value>,
    pub reasoning: ReasoningMode,
    /// Caches [`Self::reply_check`].
    pub checked: OnceLock<ReplyCheck>,
}

/// The run's prompt template, and the user messages that it is applied to.
#[derive(Clone, Debug)]
pub struct UserPromptTemplate {
    /// The template that wraps a user message.
    pub template: QuestionTemplate,
    /// Whether the prompt template is applied to every user message. If false, it is applied only
    /// if the conversation is a single user message, because clients that send more messages have
    /// built the prompt themselves.
    pub every_turn: bool,
}

#[derive(Debug)]
pub struct ServedModel {
    /// The chat template and the default sampling parameters.
    pub format: ChatFormat,
    pub decoder: Arc<Decoder>,
    /// The run that is served, if the server has to notice its replacement.
    pub run: Option<FollowedRun>,
    /// The run's `adapters` folder. The run may still be writing to it.
    pub adapters: Option<PathBuf>,
    /// The adapter for requests without a `model`. `None` selects the best one.
    pub default_adapter: Option<AdapterName>,
    /// The prompt template that chat requests apply to user messages. `None` leaves them unchanged.
    pub prompt_template: Option<UserPromptTemplate>,
    /// The collector of user feedback. `None` if a plain model is served rather than a training
    /// run.
    pub feedback: Option<Feedback>,
    /// The most tokens that a sequence drafts in one pass (`rollout.draft_tokens`).
    pub draft_tokens: usize,
}

impl ChatFormat {
    /// Returns the chat format that uses the model's own chat template. By default it samples at
    /// temperature 1 without top-p or top-k truncation.
    pub fn for_model(text: TextModel) -> Self {
        let full = Distribution::FULL;
        Self {
            sampling: SamplingParams {
                temperature: full.temperature,
                top_p: full.top_p,
                stop_token_ids: text.stop_token_ids.clone(),
                ..SamplingParams::default()
            },
            text,
            system: None,
            tools: Vec::new(),
            reasoning: ReasoningMode::Optional,
            checked: OnceLock::new(),
        }
    }

    /// Returns what Tina can read of the replies that the chat template defines.
    pub fn reply_check(&self) -> Result<&ReplyCheck, ModelError> {
        if let Some(check) = self.checked.get() {
            return Ok(check);
        }
        let check = ReplyCheck::new(&self.text)?;
        Ok(self.checked.get_or_init(|| check))
    }

    /// Returns the format that a run uses for its prompts during training.
    pub fn for_run(config: &RunConfig, text: TextModel) -> Self {
        let tools = ToolList::from_config(config).ok().flatten();
        Self {
            reasoning: config.reasoning_mode(),
            checked: OnceLock::new(),
            sampling: SamplingParams {
                // Decoding is constrained only if the request specifies a grammar.
                form: String::new(),
                ..sampling_params(config, &text.stop_token_ids)
            },
            text,
            system: config.data.system_prompt.clone(),
            tools: tools.map_or_else(Vec::new, |tools| tools.functions().to_vec()),
        }
    }
}

impl ServedModel {
    /// Serves a base model, without adapters or a prompt template.
    pub fn new(format: ChatFormat, decoder: Decoder) -> Self {
        Self {
            format,
            decoder: Arc::new(decoder),
            run: None,
            adapters: None,
            default_adapter: None,
            prompt_template: None,
            feedback: None,
            draft_tokens: tina_sampler::speculation::DEFAULT_DRAFT_TOKENS,
        }
    }

    /// The content of transformers' `tokenizer_config.json`, with the chat template.
    pub fn tokenizer_config(&self) -> Value {
        let text = &self.format.text;
        let mut config = text.tokenizer_config();
        let template = text.chat.as_ref().map(|template| template.text());
        config.insert("chat_template".to_owned(), template.into());
        config.into()
    }
}
