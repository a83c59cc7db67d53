//! Validates the teacher for on-policy distillation (`[teacher]`) before any weights are loaded,
//! and renders the teacher's own system prompt for context distillation.

use std::{collections::BTreeSet, time::Duration};

use tina_config::{PromptPrefixes, RunConfig, TeacherSection};
use tina_data::Dataset;
use tina_http_client::openai::{
    MissingKey, OpenAiServer, PromptedText, ServerError, TopTokensRequest,
};
use tina_model::{ChatMessage, ModelError, ModelSource, TextModel};

/// The number of tokens, spread evenly over the vocabulary, that are compared with a teacher
/// server's tokenizer.
const COMPARED_TOKENS: usize = 64;

/// The length of the text with which a server is asked for its top tokens before the run.
const PROBE_TOKENS: usize = 4;

const OTHER_VOCABULARY: &str = "the teacher has a different vocabulary than model.source; \
    use a larger model of the same family";

#[derive(Debug, thiserror::Error)]
pub enum TeacherError {
    #[error("teacher.source: {0}")]
    Model(#[source] ModelError),
    #[error("teacher.source: {OTHER_VOCABULARY}")]
    ModelVocabulary,
    #[error(
        "teacher.source: the teacher has different stop tokens than model.source; use two base models or two \
         chat models"
    )]
    StopTokens,
    #[error("teacher.key_env: {0}")]
    ApiKey(#[source] MissingKey),
    #[error("teacher.url: {0}")]
    Server(#[source] Box<ServerError>),
    #[error("teacher.url: {OTHER_VOCABULARY}")]
    ServerVocabulary,
    #[error(
        "teacher.top_k: the server at teacher.url can't deliver its top {k} tokens: {source}. Start vLLM \
         with `--max-logprobs {k}`, lower teacher.top_k, or remove it to compare only the sampled tokens"
    )]
    TopTokens { k: usize, source: Box<ServerError> },
    #[error("teacher.system_prompt: needs a chat template, but this run's prompts are plain text")]
    NoChatTemplate,
    #[error(
        "teacher.system_prompt: the teacher would never see it, because every training prompt has a system \
         message of its own. Remove those messages from the dataset, and put their text into \
         data.system_prompt and teacher.system_prompt"
    )]
    UnusedSystemPrompt,
    #[error("teacher.system_prompt: {0}")]
    SystemPrompt(#[source] ModelError),
    #[error(
        "sequences can have {tokens} tokens, but the teacher's context length is {context}; lower \
         sampling.max_tokens, or shorten teacher.system_prompt"
    )]
    Context { tokens: usize, context: usize },
}

/// Rejects a teacher whose vocabulary or stop tokens differ from the policy's. A teacher with a
/// different stop token would train the policy never to stop.
pub(crate) fn check(config: &RunConfig, text: &TextModel) -> Result<(), TeacherError> {
    if let Some(url) = &config.teacher.url {
        return check_server(url, &config.teacher, text);
    }
    let Some(source) = &config.teacher.source else {
        return Ok(());
    };

    check_teacher_model(text, &open(source)?)
}

fn open(source: &str) -> Result<TextModel, TeacherError> {
    let source: ModelSource = source.parse().map_err(TeacherError::Model)?;
    tina_model::open_text(&source).map_err(TeacherError::Model)
}

/// Checks that a local teacher can read a sequence of `longest` tokens after its own system prompt.
pub(crate) fn check_context(
    config: &RunConfig,
    text: &TextModel,
    longest: usize,
) -> Result<(), TeacherError> {
    let tokens = longest + prompt_prefixes(config, text)?.teacher.len();
    if !config.has_teacher() || config.teacher.url.is_some() {
        return Ok(());
    }
    let context = match &config.teacher.source {
        Some(source) => open(source)?.config.max_positions,
        None => text.config.max_positions,
    };
    if tokens > context {
        return Err(TeacherError::Context { tokens, context });
    }
    Ok(())
}

/// Counts the training prompts that don't get `teacher.system_prompt`, and returns a note if there are
/// some. Fails if none gets it, unless the run has `begun_with` that prompt.
pub(crate) fn check_system_prompt(
    config: &RunConfig,
    text: &TextModel,
    data: &Dataset,
    begun_with: Option<&RunConfig>,
) -> Result<Option<String>, TeacherError> {
    let system_prompt = &config.teacher.system_prompt;
    // An environment writes its own prompts.
    if system_prompt.is_none() || config.has_environment() {
        return Ok(None);
    }

    let prefixes = prompt_prefixes(config, text)?;
    let prompts = data.train();
    let missed = prompts
        .filter(|prompt| !prompt.tokens.starts_with(&prefixes.policy))
        .count();
    if missed == 0 {
        return Ok(None);
    }
    let is_new = begun_with.is_none_or(|earlier| earlier.teacher.system_prompt != *system_prompt);
    if is_new && missed == data.train_len() {
        return Err(TeacherError::UnusedSystemPrompt);
    }
    Ok(Some(format!(
        "{missed} of {} training prompts have a system message of their own, which the teacher sees in \
         place of teacher.system_prompt",
        data.train_len()
    )))
}

/// Checks that a teacher's model can score the tokens of the policy, whose model is `text`.
pub fn check_teacher_model(text: &TextModel, teacher: &TextModel) -> Result<(), TeacherError> {
    if !text.tokenizer.has_same_tokens(&teacher.tokenizer) {
        return Err(TeacherError::ModelVocabulary);
    }
    // Compare as sets, because model files list stop tokens in any order.
    let ends = |text: &TextModel| BTreeSet::from_iter(text.stop_token_ids.clone());
    if ends(teacher) != ends(text) {
        return Err(TeacherError::StopTokens);
    }
    Ok(())
}

/// Checks a teacher server's vocabulary by comparing the text of a few tokens. The API doesn't
/// expose the stop tokens, so they can't be checked. With `teacher.top_k`, it also sends a request
/// like the learner's.
fn check_server(url: &str, teacher: &TeacherSection, text: &TextModel) -> Result<(), TeacherError> {
    let server = OpenAiServer::new(url, teacher.model.as_deref(), teacher.key_env.as_deref());
    let server = server.map_err(TeacherError::ApiKey)?;
    let server = server.with_timeout(Duration::ZERO);

    let vocabulary = text.config.vocab_size;
    let tokens = (0..vocabulary as u32).step_by(vocabulary.div_ceil(COMPARED_TOKENS));
    // Skip partial UTF-8 sequences and blank tokens, because servers render them in different ways.
    let own = tokens.filter_map(|token| {
        let own = text.tokenizer.decode(&[token], false).ok()?;
        (!own.trim().is_empty() && !own.contains('\u{fffd}')).then_some((token, own))
    });
    let (tokens, own): (Vec<u32>, Vec<String>) = own.unzip();
    let scored = server.score(std::slice::from_ref(&tokens));
    let scored = scored.map_err(|error| TeacherError::Server(Box::new(error)))?;

    let theirs = scored.iter().flat_map(|text| &text.tokens);
    let pairs: Vec<_> = own.iter().zip(theirs).collect();
    let same = pairs
        .iter()
        .filter(|(own, theirs)| own.trim() == theirs.trim());
    if 2 * same.count() < pairs.len() {
        return Err(TeacherError::ServerVocabulary);
    }

    let Some(k) = teacher.top_k else {
        return Ok(());
    };
    let probe = PromptedText {
        tokens: tokens.into_iter().take(PROBE_TOKENS).collect(),
        prompt_len: 1,
    };
    let request = TopTokensRequest {
        texts: &[probe],
        k: vocabulary.min(k as usize),
        vocab_size: vocabulary,
    };
    match server.top_tokens(&request) {
        Ok(_) => Ok(()),
        Err(error) => Err(TeacherError::TopTokens {
            k: request.k,
            source: Box::new(error),
        }),
    }
}

/// Renders the start of the prompt for the policy and for the teacher. `text` must have the run's chat
/// template.
pub fn prompt_prefixes(
    config: &RunConfig,
    text: &TextModel,
) -> Result<PromptPrefixes, TeacherError> {
    let Some(system) = &config.teacher.system_prompt else {
        return Ok(PromptPrefixes::default());
    };
    let Some(template) = &text.chat else {
        return Err(TeacherError::NoChatTemplate);
    };
    let render = |system: Option<&str>| {
        let system = system.map(ChatMessage::system);
        let turns: Vec<_> = system.into_iter().chain([ChatMessage::user("?")]).collect();
        let tokens = template
            .render(&turns, true)
            .and_then(|text_of| text.tokenizer.encode(&text_of));
        tokens.map_err(TeacherError::SystemPrompt)
    };
    let mut policy = render(config.data.system_prompt.as_deref())?;
    let mut teacher = render(Some(system))?;
    // Remove the common suffix, which is everything after the system message.
    let pairs = policy.iter().rev().zip(teacher.iter().rev());
    let common = pairs.take_while(|(a, b)| a == b).count();
    policy.truncate(policy.len() - common);
    teacher.truncate(teacher.len() - common);
    Ok(PromptPrefixes { policy, teacher })
}
