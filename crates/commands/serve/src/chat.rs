//! Parses chat requests for all supported APIs. [`ChatRequest`] is for callers that sample the
//! completion themselves, such as the environments of a training run.

use serde_json::{Map, Value};
use tina_model::{PositionLogProbs, Tokenizer};
use tina_net::http::now;
use tina_proto::v1::{Completion, SamplingParams};

use crate::{
    ApiError, ChatApi, ChatFormat, ServedModel,
    choice::Choice,
    logprobs,
    reply::{CompletionWriter, Reply, ResponseWriter},
    request::{self, Fields, GenerationRequest},
};

/// Validates a request to `api`, and returns what to generate and the writer for the response.
pub(crate) fn plan(
    api: ChatApi,
    request: &Map<String, Value>,
    served: &ServedModel,
) -> Result<(GenerationRequest, Box<dyn ResponseWriter>), ApiError> {
    let plan = request::chat(&*api.to_chat(request)?, served);
    let plan = plan.map_err(|error| api.error(error))?;
    let writer = api.writer(request, &plan, &served.format.text.tokenizer)?;
    Ok((plan, writer))
}

/// Rejects what an environment can't have. `tina serve` supports these requests, or advises an
/// endpoint that an environment lacks.
fn check_for_environment(fields: Fields<'_>, format: &ChatFormat) -> Result<(), ApiError> {
    if format.text.chat.is_none() {
        let problem = "an environment needs a chat template; remove data.chat = false, or set \
                       data.chat_template";
        return Err(ApiError::field("messages", problem));
    }
    if fields.flag("continue_final_message")? {
        let problem = "is not supported in an environment; leave it out, and send what the model \
                       should read next as a user or tool message";
        return Err(ApiError::field("continue_final_message", problem));
    }
    if fields.get::<u32>("n")?.is_some_and(|count| count != 1) {
        let problem = "must be 1 in an environment; send one request for each response";
        return Err(ApiError::field("n", problem));
    }
    if fields.get::<u32>("top_logprobs")? > Some(0) {
        crate::warn_once(
            "top_logprobs stays empty in an environment, which has only the sampled tokens' log-probs",
        );
    }
    Ok(())
}

/// A validated request to `/v1/chat/completions`.
#[derive(Debug)]
pub struct ChatRequest {
    model: String,
    plan: GenerationRequest,
    writer: Box<dyn ResponseWriter>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ChatResponse {
    pub content_type: &'static str,
    /// The response body: JSON, or server-sent events if the client requested streaming.
    pub body: String,
    /// The ids of the tool calls in the response.
    pub call_ids: Vec<String>,
}

impl ChatRequest {
    /// Parses a request body. `encode` tokenizes the rendered conversation. An error names the
    /// invalid field.
    pub fn read(
        body: &Map<String, Value>,
        format: &ChatFormat,
        encode: impl FnOnce(&str) -> Result<Vec<u32>, ApiError>,
    ) -> Result<Self, ApiError> {
        let fields = Fields(body);
        check_for_environment(fields, format)?;

        let mut passed = body.clone();
        passed.retain(|name, value| format.text.dialect.passes_request_field(name, value));
        let plan = request::chat_with(&passed, format, None, encode)?;

        let model = fields.get("model")?.unwrap_or_default();
        let writer = Box::new(CompletionWriter);
        Ok(Self {
            model,
            plan,
            writer,
        })
    }

    pub fn prompt(&self) -> &[u32] {
        self.plan.prompts.first().map_or(&[], Vec::as_slice)
    }

    pub fn params(&self) -> &SamplingParams {
        &self.plan.params
    }

    /// Selects the response format of `api`. `request` is the client's original, untranslated
    /// request.
    pub fn set_response_api(
        &mut self,
        api: ChatApi,
        request: &Map<String, Value>,
        tokenizer: &Tokenizer,
    ) -> Result<(), ApiError> {
        self.writer = api.writer(request, &self.plan, tokenizer)?;
        Ok(())
    }

    /// Builds the API response for the tokens that the model sampled. `id` must be unique among the
    /// responses that a client receives.
    pub fn response(
        &mut self,
        id: u64,
        completion: &Completion,
        tokenizer: &Tokenizer,
    ) -> Result<ChatResponse, ApiError> {
        let reply = Reply {
            id,
            created: now(),
            model: self.model.clone(),
            plan: self.plan.clone(),
        };
        let mut choice = Choice::new(0, &self.plan, tokenizer)?;
        choice.push(&completion.tokens, tokenizer)?;
        choice.finish(completion.finish_reason(), &reply, tokenizer)?;
        if self.plan.top_logprobs.is_some() {
            let place = |logprob: &f32| PositionLogProbs {
                logprob: Some(*logprob),
                ..PositionLogProbs::default()
            };
            let ranked: Vec<PositionLogProbs> = completion.logprobs.iter().map(place).collect();
            let places: Vec<_> = completion.tokens.iter().copied().zip(&ranked).collect();
            choice.logprobs = logprobs::write(&self.plan, tokenizer, &places)?;
        }
        let call_ids = choice.calls(&reply).into_iter().map(|(id, _)| id).collect();
        let (content_type, body) = if self.plan.stream {
            let events = self.writer.events(&reply, &mut choice)?;
            let end = self.writer.end(&reply, &[choice]);
            ("text/event-stream", events + &end)
        } else {
            let whole = self.writer.whole(&reply, &mut [choice])?;
            ("application/json", whole.to_string())
        };
        Ok(ChatResponse {
            content_type,
            body,
            call_ids,
        })
    }
}
