//! Parses and validates requests.

use serde::Deserialize;
use serde_json::{Map, Value, json};
use tina_config::{MAX_STOP_BYTES, MAX_STOPS};
use tina_grammar::Grammar;
use tina_model::{Distribution, Tokenizer};
use tina_proto::v1::SamplingParams;
use tina_reply::{ReasoningMode, ReplyFormat, ReplyStart, prefilled_tags};

use crate::{
    ApiError, ChatFormat, ServedModel, UserPromptTemplate, grammar, messages, prompt_logprobs,
};

mod unsupported;

/// The maximum `n`, the number of completions per prompt.
const MAX_COUNT: u32 = 8;
/// The maximum number of prompts in one request.
const MAX_PROMPTS: usize = 128;
/// The default `max_tokens` of `/v1/completions`, as in OpenAI's API.
const COMPLETION_TOKENS: u32 = 16;

/// A validated and tokenized request.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct GenerationRequest {
    pub(crate) reasoning: ReasoningMode,
    /// Whether this is a chat completion rather than a text completion.
    pub(crate) chat: bool,
    /// The start of a think block that the chat template has opened. A chat completion's `content`
    /// repeats it, because clients recognize reasoning by its opening tag. It is empty in an
    /// environment, whose program must send the reply back as it was sampled.
    pub(crate) opened_reasoning: String,
    pub(crate) prompts: Vec<Vec<u32>>,
    /// The original messages, kept only if the server collects feedback.
    pub(crate) messages: Option<Vec<Value>>,
    /// The model's context length.
    pub(crate) context_tokens: usize,
    /// The number of completions per prompt (`n`).
    pub(crate) count: u32,
    /// The sampling parameters. For each prompt, `max_tokens` is further capped by the remaining
    /// context length. If `max_tokens` is 0, nothing is sampled.
    pub(crate) params: SamplingParams,
    pub(crate) seed: Option<u64>,
    /// The request's stop strings. `params` also contains them.
    pub(crate) stop: Vec<String>,
    /// Whether the output ends with the stop string, instead of before it.
    pub(crate) keeps_stop: bool,
    /// Whether the output includes special tokens (`skip_special_tokens: false`).
    pub(crate) keeps_specials: bool,
    /// Whether only the first tool call is returned (`parallel_tool_calls: false`).
    pub(crate) single_call: bool,
    /// The number of top log-probs to return per position, or `None` if the response includes no
    /// log-probs.
    pub(crate) top_logprobs: Option<usize>,
    /// The number of top log-probs to return for each token of the prompt (`prompt_logprobs`).
    pub(crate) prompt_logprobs: Option<usize>,
    /// Whether the prompt is echoed at the start of the output.
    pub(crate) echo: bool,
    pub(crate) stream: bool,
    /// Whether a stream ends with a usage chunk.
    pub(crate) usage: bool,
    pub(crate) token_ids: bool,
    /// Whether log-probs name a token as `token_id:17`, instead of by its text.
    pub(crate) logprobs_by_id: bool,
    /// The tool definitions that the model may call.
    pub(crate) tools: Vec<Value>,
}

impl GenerationRequest {
    /// Returns whether the reasoning gets a field of its own. Otherwise it stays in the content, in
    /// tags that clients know and that the chat template accepts back.
    pub(crate) fn separates_reasoning(&self, format: &ReplyFormat) -> bool {
        self.has_grammar() || self.chat && format.has_own_delimiters()
    }

    /// Returns the prompt of the choice with this index.
    pub(crate) fn prompt_of(&self, answer: usize) -> &[u32] {
        &self.prompts[answer / self.count as usize]
    }

    /// Returns whether decoding is constrained by a grammar.
    pub(crate) fn has_grammar(&self) -> bool {
        !self.params.form.is_empty()
    }

    /// Returns the special tokens that the output omits, if the request keeps the others. As in
    /// vLLM, the token that ends a completion is treated like a stop string.
    pub(crate) fn omitted_specials(&self, tokenizer: &Tokenizer) -> Option<Vec<u32>> {
        if !self.keeps_specials {
            return None;
        }
        if self.keeps_stop {
            return Some(Vec::new());
        }
        let mut omitted = self.params.stop_token_ids.clone();
        omitted.retain(|id| tokenizer.special_text(*id).is_some());
        Some(omitted)
    }
}

/// The fields of a JSON object. A `null` field is treated as absent.
#[derive(Clone, Copy)]
pub(crate) struct Fields<'a>(pub(crate) &'a Map<String, Value>);

impl<'a> Fields<'a> {
    pub(crate) fn value(self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    pub(crate) fn get<T: Deserialize<'a>>(self, name: &str) -> Result<Option<T>, ApiError> {
        let value = self.value(name).map(T::deserialize).transpose();
        value.map_err(|error| ApiError::field(name, in_json_terms(&error.to_string())))
    }

    pub(crate) fn flag(self, name: &str) -> Result<bool, ApiError> {
        Ok(self.get(name)?.unwrap_or(false))
    }

    /// Returns an error if the request sets the unsupported field `name`. The field is accepted if
    /// the predicate `nothing` returns true, meaning that its value has no effect.
    pub(crate) fn refuse(
        self,
        name: &str,
        nothing: impl Fn(&Value) -> bool,
    ) -> Result<(), ApiError> {
        match self.value(name) {
            Some(value) if !nothing(value) => Err(ApiError::field(
                name,
                format!("{value} is not supported; leave it out"),
            )),
            _ => Ok(()),
        }
    }
}

/// Replaces the Rust type name in a serde error with the JSON term.
fn in_json_terms(message: &str) -> String {
    let Some((found, expected)) = message.rsplit_once("expected ") else {
        return message.to_owned();
    };
    let expected = match expected {
        "f32" | "f64" => "a number",
        "i32" | "i64" => "an integer",
        "u32" | "u64" | "usize" => "a non-negative integer",
        "a sequence" => "a list",
        "a map" => "an object",
        "a boolean" => "true or false",
        other => other,
    };
    format!("{found}expected {expected}")
}

/// Validates a request to `/v1/chat/completions`.
pub(crate) fn chat(
    body: &Map<String, Value>,
    served: &ServedModel,
) -> Result<GenerationRequest, ApiError> {
    let format = &served.format;
    let mut plan = chat_with(body, format, served.prompt_template.as_ref(), |text| {
        check_length("messages", text, format)?;
        let tokens = format.text.tokenizer.encode(text);
        tokens.map_err(|error| ApiError::field("messages", error))
    })?;
    let prompt_end = tina_grammar::prompt_end(plan.prompt_of(0), &format.text.tokenizer)?;
    let reply_format = format.text.tokenizer.reply_format();
    let start = ReplyStart::after(&prompt_end, reply_format, plan.reasoning);
    if matches!(start, ReplyStart::Opened(_)) && !plan.separates_reasoning(reply_format) {
        plan.opened_reasoning = prefilled_tags(&prompt_end).to_owned();
    }
    if served.feedback.is_some() {
        plan.messages = Fields(body).get("messages")?;
    }
    Ok(plan)
}

/// Works like [`chat`], but tokenizes the rendered conversation with `encode`.
pub(crate) fn chat_with(
    body: &Map<String, Value>,
    format: &ChatFormat,
    ask: Option<&UserPromptTemplate>,
    encode: impl FnOnce(&str) -> Result<Vec<u32>, ApiError>,
) -> Result<GenerationRequest, ApiError> {
    // Each message needs at least one token. Checking the count first avoids spending seconds on
    // rendering 100,000 messages.
    let context = format.text.config.max_positions;
    let messages = body.get("messages").and_then(Value::as_array);
    if let Some(messages) = messages.filter(|messages| messages.len() > context) {
        return Err(too_long("messages", messages.len(), context));
    }
    let fields = Fields(body);
    fields.refuse("echo", |value| value == false)?;
    fields.refuse("add_special_tokens", |value| value == false)?;
    let (choice, allowed) = tool_choice(fields);
    let mut offered = match (choice, fields.get("tools")?) {
        (Some(choice), _) if choice == "none" => Vec::new(),
        (_, Some(tools)) => tools,
        (Some(_), None) => format.tools.clone(),
        (None, None) => Vec::new(),
    };
    if let Some(allowed) = allowed {
        offered.retain(|tool| allowed.contains(&&tool["function"]["name"]));
    }
    let prompt = encode(&messages::text(fields, &offered, format, ask)?)?;
    let max_tokens = match token_limit(fields, "max_completion_tokens")? {
        Some(max_tokens) => Some(max_tokens),
        None => token_limit(fields, "max_tokens")?,
    };
    if max_tokens == Some(0) {
        return Err(ApiError::field("max_tokens", "must be 1 or more"));
    }
    let ranked = match (fields.flag("logprobs")?, fields.get("top_logprobs")?) {
        (true, count) => Some(count.unwrap_or(0)),
        (false, None | Some(0)) => None,
        (false, Some(_)) => return Err(ApiError::field("top_logprobs", "needs logprobs: true")),
    };
    if ranked > Some(20) {
        return Err(ApiError::field("top_logprobs", "must be from 0 to 20"));
    }
    check_tools(&offered)?;
    if !offered.is_empty()
        && let Some(problem) = format.reply_check()?.tool_call_problem()
    {
        return Err(ApiError::field("tools", problem));
    }
    let plan = GenerationRequest {
        chat: true,
        reasoning: format.reasoning,
        top_logprobs: ranked,
        single_call: fields.get("parallel_tool_calls")? == Some(false),
        ..GenerationRequest::default()
    };
    let prompts = ("messages", vec![prompt]);
    let mut plan = common(
        plan,
        fields,
        format,
        prompts,
        max_tokens.unwrap_or(u32::MAX),
    )?;
    plan.params.form = Grammar::to_wire(grammar::for_chat(fields, choice, &offered, format)?);
    plan.tools = offered;
    Ok(plan)
}

/// Returns the request's tool choice and, if it has `allowed_tools`, the names of the allowed
/// tools.
fn tool_choice<'a>(fields: Fields<'a>) -> (Option<&'a Value>, Option<Vec<&'a Value>>) {
    let Some(choice) = fields.value("tool_choice") else {
        return (None, None);
    };
    if choice["type"] != "allowed_tools" {
        return (Some(choice), None);
    }
    // The Responses API has `mode` and `tools` directly in `tool_choice`.
    let own = choice.get("allowed_tools").unwrap_or(choice);
    let tools = own["tools"].as_array().into_iter().flatten();
    let name = |tool: &'a Value| tool["function"].get("name").unwrap_or(&tool["name"]);
    (Some(&own["mode"]), Some(tools.map(name).collect()))
}

/// Checks that every tool is a function definition with a name.
fn check_tools(tools: &[Value]) -> Result<(), ApiError> {
    let is_function =
        |tool: &Value| tool["type"] == "function" && tool["function"]["name"].is_string();
    if tools.iter().all(is_function) {
        return Ok(());
    }
    let problem = "each tool needs type: \"function\" and function.name";
    Err(ApiError::field("tools", problem))
}

/// Reads a token limit. Clients of other servers send -1 for no limit.
fn token_limit(fields: Fields<'_>, name: &str) -> Result<Option<u32>, ApiError> {
    if fields.value(name).is_some_and(|value| *value == -1) {
        return Ok(Some(u32::MAX));
    }
    fields.get(name)
}

/// Validates a request to `/v1/completions`.
pub(crate) fn completion(
    body: &Map<String, Value>,
    served: &ServedModel,
) -> Result<GenerationRequest, ApiError> {
    let format = &served.format;
    let fields = Fields(body);
    let echo = fields.flag("echo")?;
    let max_tokens = token_limit(fields, "max_tokens")?.unwrap_or(COMPLETION_TOKENS);
    if max_tokens == 0 && !echo {
        return Err(ApiError::field(
            "max_tokens",
            "0 is allowed only with echo: true",
        ));
    }
    let ranked = fields.get("logprobs")?;
    if ranked > Some(5) {
        return Err(ApiError::field("logprobs", "must be from 0 to 5"));
    }
    let plan = GenerationRequest {
        top_logprobs: ranked,
        prompt_logprobs: fields.get("prompt_logprobs")?,
        echo,
        ..GenerationRequest::default()
    };
    let prompts = ("prompt", prompts(fields, format)?);
    let mut plan = common(plan, fields, format, prompts, max_tokens)?;
    plan.params.form = Grammar::to_wire(grammar::for_response(fields)?);
    prompt_logprobs::check(&plan)?;
    Ok(plan)
}

#[derive(Deserialize)]
#[serde(untagged)]
enum PromptField {
    Text(String),
    Tokens(Vec<u32>),
    Texts(Vec<String>),
    ManyTokens(Vec<Vec<u32>>),
}

fn prompts(fields: Fields<'_>, format: &ChatFormat) -> Result<Vec<Vec<u32>>, ApiError> {
    let prompt = fields.value("prompt").map(PromptField::deserialize);
    let Some(Ok(prompt)) = prompt else {
        let shapes = "must be a string, a list of token ids, or a list of either";
        return Err(ApiError::field("prompt", shapes));
    };
    let encode = |text: &String| {
        check_length("prompt", text, format)?;
        encode_prompt(text, fields, format)
    };
    match prompt {
        PromptField::Text(text) => Ok(vec![encode(&text)?]),
        PromptField::Tokens(tokens) => Ok(vec![tokens]),
        PromptField::Texts(texts) if texts.len() <= MAX_PROMPTS => {
            texts.iter().map(encode).collect()
        }
        PromptField::Texts(texts) => Err(too_many(texts.len())),
        PromptField::ManyTokens(many) => Ok(many),
    }
}

fn encode_prompt(
    text: &str,
    fields: Fields<'_>,
    format: &ChatFormat,
) -> Result<Vec<u32>, ApiError> {
    let tokenizer = &format.text.tokenizer;
    let tokens = if fields.get("add_special_tokens")?.unwrap_or(true) {
        tokenizer.encode_document(text)
    } else {
        tokenizer.encode(text)
    };
    tokens.map_err(|error| ApiError::field("prompt", error))
}

fn too_many(prompts: usize) -> ApiError {
    ApiError::field(
        "prompt",
        format!("got {prompts} prompts; a request must have 1 to {MAX_PROMPTS}"),
    )
}

/// Validates the fields that all endpoints share. `param` is the name of the field that contained
/// the prompts.
pub(crate) fn common(
    mut plan: GenerationRequest,
    fields: Fields<'_>,
    format: &ChatFormat,
    (param, prompts): (&str, Vec<Vec<u32>>),
    max_tokens: u32,
) -> Result<GenerationRequest, ApiError> {
    unsupported::check(fields)?;
    if plan.prompt_logprobs.is_none() && fields.value("prompt_logprobs").is_some() {
        let problem = "is not supported here; use /v1/completions";
        return Err(ApiError::field("prompt_logprobs", problem));
    }
    check_prompts(param, &prompts, format)?;
    plan.prompts = prompts;
    plan.context_tokens = format.text.config.max_positions;
    plan.count = fields.get("n")?.unwrap_or(1);
    if !(1..=MAX_COUNT).contains(&plan.count) {
        let problem = format!("must be from 1 to {MAX_COUNT}, got {}", plan.count);
        return Err(ApiError::field("n", problem));
    }
    plan.seed = fields.get::<i64>("seed")?.map(i64::cast_unsigned);
    plan.stream = fields.flag("stream")?;
    if let Some(options) = fields.get::<Map<String, Value>>("stream_options")? {
        plan.usage = Fields(&options).flag("include_usage")?;
    }
    plan.token_ids = fields.flag("return_token_ids")?;
    plan.logprobs_by_id = fields.flag("return_tokens_as_token_ids")?;
    plan.keeps_specials = fields.get("skip_special_tokens")? == Some(false);
    // The second name is SGLang's.
    plan.keeps_stop = fields.flag("include_stop_str_in_output")? || fields.flag("no_stop_trim")?;
    plan.stop = stops(fields)?;
    plan.params = params(fields, format, &plan.stop)?;
    plan.params.max_tokens = max_tokens;
    Ok(plan)
}

fn check_prompts(param: &str, prompts: &[Vec<u32>], format: &ChatFormat) -> Result<(), ApiError> {
    if prompts.is_empty() || prompts.len() > MAX_PROMPTS {
        return Err(too_many(prompts.len()));
    }
    let context = format.text.config.max_positions;
    let vocab = format.text.config.vocab_size;
    for prompt in prompts {
        if prompt.is_empty() {
            return Err(ApiError::field(param, "the prompt has no tokens"));
        }
        if prompt.len() >= context {
            return Err(too_long(param, prompt.len(), context));
        }
        check_ids(param, prompt, vocab)?;
    }
    Ok(())
}

/// Rejects a text that far exceeds the context length. Only part of the text is tokenized, because
/// tokenizing takes seconds per megabyte.
fn check_length(param: &str, text: &str, format: &ChatFormat) -> Result<(), ApiError> {
    let context = format.text.config.max_positions;
    let tokens = format.text.tokenizer.tokens_beyond(text, context);
    tokens.map_or(Ok(()), |tokens| Err(too_long(param, tokens, context)))
}

fn too_long(param: &str, tokens: usize, context: usize) -> ApiError {
    // The message copies Anthropic's wording, because coding agents match on it to decide when to
    // compact the conversation.
    let problem = format!(
        "prompt is too long: {tokens} tokens > {context} maximum, which is the context length for the prompt and the completion together"
    );
    ApiError {
        code: Some("context_length_exceeded"),
        ..ApiError::field(param, problem)
    }
}

fn check_ids(param: &str, ids: &[u32], vocab: usize) -> Result<(), ApiError> {
    match ids.iter().find(|id| **id as usize >= vocab) {
        Some(id) => Err(ApiError::field(
            param,
            format!("token id {id} is outside the vocabulary of {vocab} tokens"),
        )),
        None => Ok(()),
    }
}

/// Reads and validates the request's stop strings.
fn stops(fields: Fields<'_>) -> Result<Vec<String>, ApiError> {
    let mut stops = match fields.value("stop") {
        Some(Value::String(one)) => vec![one.clone()],
        _ => fields.get("stop")?.unwrap_or_default(),
    };
    stops.retain(|stop| !stop.is_empty());
    if stops.len() > MAX_STOPS || stops.iter().any(|stop| stop.len() > MAX_STOP_BYTES) {
        let problem =
            format!("the limit is {MAX_STOPS} stop strings of {MAX_STOP_BYTES} bytes each");
        return Err(ApiError::field("stop", problem));
    }
    Ok(stops)
}

fn params(
    fields: Fields<'_>,
    format: &ChatFormat,
    stops: &[String],
) -> Result<SamplingParams, ApiError> {
    let mut params = format.sampling.clone();
    set_distribution(fields, &mut params)?;
    let ids = fields
        .get::<Vec<u32>>("stop_token_ids")?
        .unwrap_or_default();
    if ids.len() > MAX_STOPS {
        let problem = format!("the limit is {MAX_STOPS} token ids");
        return Err(ApiError::field("stop_token_ids", problem));
    }
    check_ids("stop_token_ids", &ids, format.text.config.vocab_size)?;
    params.stop_token_ids.extend(ids);
    params.stop.extend_from_slice(stops);
    Ok(params)
}

/// Applies the request's `temperature`, `top_p`, `top_k` and `min_p`.
fn set_distribution(fields: Fields<'_>, params: &mut SamplingParams) -> Result<(), ApiError> {
    let mut distribution = Distribution {
        temperature: fields.get("temperature")?.unwrap_or(params.temperature),
        top_p: fields.get("top_p")?.unwrap_or(params.top_p),
        // As in other servers, -1 disables top-k.
        top_k: match fields.get::<i32>("top_k")? {
            Some(count) => u32::try_from(count).unwrap_or(0),
            None => params.top_k,
        },
        min_p: fields.get("min_p")?.unwrap_or(params.min_p),
    };
    if distribution.top_p == 0.0 {
        // As in other servers, a `top_p` of 0 means greedy decoding.
        (distribution.top_p, distribution.top_k) = (1.0, 1);
    }
    distribution.check().map_err(|error| {
        let problem = error.to_string();
        let name = ["temperature", "top_p", "min_p"]
            .into_iter()
            .find(|name| problem.contains(name));
        ApiError {
            param: name.map(str::to_owned),
            ..ApiError::new(400, problem)
        }
    })?;
    (params.temperature, params.top_p) = (distribution.temperature, distribution.top_p);
    (params.top_k, params.min_p) = (distribution.top_k, distribution.min_p);
    Ok(())
}

/// Handles `/tokenize`.
pub(crate) fn tokenize(body: &Map<String, Value>, served: &ServedModel) -> Result<Value, ApiError> {
    let (fields, format) = (Fields(body), &served.format);
    let tokens = match fields.get::<String>("prompt")? {
        None => {
            let tools: Vec<Value> = fields.get("tools")?.unwrap_or_default();
            messages::prompt(fields, &tools, format)?
        }
        Some(text) => encode_prompt(&text, fields, format)?,
    };
    let context = format.text.config.max_positions;
    Ok(json!({"count": tokens.len(), "max_model_len": context, "tokens": tokens}))
}

/// Handles `/detokenize`.
pub(crate) fn detokenize(
    body: &Map<String, Value>,
    served: &ServedModel,
) -> Result<Value, ApiError> {
    let tokens: Vec<u32> = Fields(body).get("tokens")?.unwrap_or_default();
    let text = served.format.text.tokenizer.decode(&tokens, false);
    Ok(json!({"prompt": text.map_err(|error| ApiError::field("tokens", error))?}))
}

#[cfg(test)]
mod tests;
