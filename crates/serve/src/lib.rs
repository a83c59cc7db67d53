//! The APIs of OpenAI and Anthropic over a model and the adapters of a run, for `tina serve`.
//!
//! Pure modules first:
//! - [`ApiError`]: why a request is refused, as OpenAI's clients read it.
//! - `request`: a request's fields, checked, to a [`request::Plan`]; `messages`: a conversation to a prompt.
//! - `grammar`: the form that a request asks its answer to have.
//! - `choice`: tokens as they come to an answer; `reply`: answers in OpenAI's format, whole or in chunks; `logprobs` to them.
//! - `adapters`: what may be asked for by `model`.
//! - [`engines`]: a sampling engine for each adapter that is asked for.
//! - [`ChatRequest`]: a chat that is answered by something else than an engine of this crate.
//! - `translation`: other APIs of chats, whose requests are translated to this one, and the writers of their answers.
//! - `generate`: tokens in and tokens out, as vLLM has it.
//! - `corrections`: what people have said about answers; `feedback`: the routes that take it.
//! - `answer`: carries a plan out; `server`: the routes; `on_demand`: the same for `tina show`; `cors`: which web pages may ask.

mod adapters;
mod answer;
mod chat;
mod choice;
mod corrections;
mod cors;
pub mod engines;
mod error;
mod feedback;
mod generate;
mod grammar;
mod logprobs;
mod messages;
mod on_demand;
mod reply;
mod request;
mod server;
#[cfg(test)]
mod testing;
mod translation;

use std::{path::PathBuf, sync::Arc};

use serde_json::Value;
use tina_config::RunConfig;
use tina_data::{QuestionTemplate, ToolList};
use tina_model::{Decoder, Distribution, TextModel};
use tina_proto::v1::SamplingParams;

pub use chat::{ChatRequest, ChatResponse};
pub use corrections::{Correction, CorrectionFormat};
pub use error::ApiError;
pub use feedback::Feedback;
pub use on_demand::on_demand;
pub use server::{serve, write_as_anthropic};
pub use translation::ChatApi;

/// How a conversation becomes a prompt, and the defaults for requests.
#[derive(Debug)]
pub struct ChatFormat {
    pub text: TextModel,
    /// How to sample if a request doesn't say. Its stop strings end an answer, and stay in it.
    pub sampling: SamplingParams,
    /// The system message of a conversation that has none.
    pub system: Option<String>,
    /// The functions of a run, which are offered to a request with a `tool_choice` and no `tools`.
    pub tools: Vec<Value>,
}

/// The run's prompt template, and the user messages that it is applied to.
#[derive(Clone, Debug)]
pub struct AskAsTrained {
    /// The text around a question.
    pub template: QuestionTemplate,
    /// Applies the template to every user message. Otherwise it applies only to a message that is
    /// the whole conversation, because clients that send more have written the prompt themselves.
    pub every_turn: bool,
}

#[derive(Debug)]
pub struct Served {
    /// How to turn conversations into prompts.
    pub format: ChatFormat,
    pub decoder: Arc<Decoder>,
    /// The folder `adapters` of a run, to which the run may be writing.
    pub adapters: Option<PathBuf>,
    /// How `/v1/chat/completions` asks questions. `None` leaves them as they are.
    pub ask_as_trained: Option<AskAsTrained>,
    /// Takes corrections, if a run is served.
    pub feedback: Option<Feedback>,
}

impl ChatFormat {
    /// The model's own format. Unless a request says otherwise, it is sampled as it is.
    pub fn of_model(text: TextModel) -> Self {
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
        }
    }

    /// The format in which a run asks its model.
    pub fn of_run(config: &RunConfig, text: TextModel) -> Self {
        let tools = ToolList::of_config(config).ok().flatten();
        Self {
            sampling: SamplingParams {
                // Answers have a form only if the request asks for one.
                form: String::new(),
                ..config.sampling_params(&text.stop_token_ids)
            },
            text,
            system: config.data.system_prompt.clone(),
            tools: tools.map_or_else(Vec::new, |tools| tools.functions().to_vec()),
        }
    }
}

impl Served {
    /// A model without adapters, whose questions stay as they are.
    pub fn new(format: ChatFormat, decoder: Decoder) -> Self {
        Self {
            format,
            decoder: Arc::new(decoder),
            adapters: None,
            ask_as_trained: None,
            feedback: None,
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
