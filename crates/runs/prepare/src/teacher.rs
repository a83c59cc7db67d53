//! Validates the teacher for on-policy distillation (`[teacher]`) before any weights are loaded.

use std::{collections::BTreeSet, path::Path, time::Duration};

use tina_config::{RunConfig, TeacherSection};
use tina_data::{Dataset, Prompt, TeacherPromptError, TeacherPrompts};
use tina_http_client::openai::{
    MissingKey, OpenAiServer, PromptedText, ServerError, TopTokensRequest,
};
use tina_model::{LongerContext, ModelError, ModelSource, TextModel};
use tina_run::{
    TeacherPromptRule,
    folder::TEACHER_ADAPTER,
    open::Origin,
    provenance::ProvenanceError,
    teacher_adapter::{TeacherAdapter, teacher_context},
};

/// The number of tokens, spread evenly over the vocabulary, that are compared with a teacher
/// server's tokenizer.
const COMPARED_TOKENS: usize = 64;

/// A server is sent its added tokens in texts of this length, which fit into any context.
const ADDED_TOKENS_PER_TEXT: usize = 64;

/// The length of the text with which a server is asked for its top tokens before the run.
const PROBE_TOKENS: usize = 4;

const OTHER_VOCABULARY: &str = "the teacher has a different vocabulary than model.source; \
    use a larger model of the same family";

#[derive(Debug, thiserror::Error)]
pub enum TeacherError {
    #[error("teacher.source: {0}")]
    Model(#[source] ModelError),
    #[error("teacher.adapter: {0}")]
    Provenance(#[source] ProvenanceError),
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
    #[error(
        "teacher.url: token {id} is {own:?} in model.source, but {theirs:?} on the server, which would misread \
         it; serve a model with the same special tokens"
    )]
    AddedToken {
        id: u32,
        own: String,
        theirs: String,
    },
    #[error(
        "teacher.url: the server gives its likeliest token a log-prob of {0}, which no distribution does, so \
         it probably returns logits; with vLLM, remove `--logprobs-mode`"
    )]
    NotNormalized(f32),
    #[error("teacher.system_prompt: {0}")]
    SystemPrompt(#[from] TeacherPromptError),
    #[error(
        "sequences can have {tokens} tokens, but the teacher's context length is {context}; lower \
         sampling.max_tokens, or shorten teacher.system_prompt"
    )]
    Context { tokens: usize, context: usize },
}

/// Rejects a teacher whose vocabulary differs from the policy's.
pub(crate) fn check(config: &RunConfig, text: &TextModel) -> Result<(), TeacherError> {
    if let Some(url) = &config.teacher.url {
        return check_server(url, &config.teacher, text);
    }
    let Some(source) = &config.teacher.source else {
        return Ok(());
    };

    check_vocabulary(text, &open(source)?)
}

/// Rejects a teacher with other stop tokens than `base`, which would train the policy never to stop. With
/// `sampling.end_token`, it may have any of `run`, which has the run's chat template.
pub(crate) fn check_stop_tokens(
    config: &RunConfig,
    base: &TextModel,
    run: &TextModel,
) -> Result<(), TeacherError> {
    let (Some(source), None) = (&config.teacher.source, &config.teacher.url) else {
        return Ok(());
    };
    let teacher = open(source)?;
    let mut stops = teacher.stop_token_ids.iter();
    if run.end_token.is_some() && stops.all(|token| run.stop_token_ids.contains(token)) {
        return Ok(());
    }
    check_teacher_model(base, &teacher)
}

fn check_vocabulary(text: &TextModel, teacher: &TextModel) -> Result<(), TeacherError> {
    if !text.tokenizer.has_same_tokens(&teacher.tokenizer) {
        return Err(TeacherError::ModelVocabulary);
    }
    Ok(())
}

fn open(source: &str) -> Result<TextModel, TeacherError> {
    let source: ModelSource = source.parse().map_err(TeacherError::Model)?;
    tina_model::open_text(&source).map_err(TeacherError::Model)
}

/// Returns the context that a local teacher runs with. A run that has begun goes by its copy of the adapter.
pub(crate) fn own_context(config: &RunConfig) -> Result<Option<LongerContext>, TeacherError> {
    let copy = config.run_dir().join(TEACHER_ADAPTER);
    let mut adapter = config.teacher.adapter.as_deref().map(Path::new);
    if let Some(given) = adapter
        && let Some(kept) = TeacherAdapter::read(&copy)
        && TeacherAdapter::read(given).is_none_or(|given| given.digest == kept.digest)
    {
        adapter = Some(&copy);
    }
    teacher_context(adapter, config.model.longer_context()).map_err(TeacherError::Provenance)
}

/// Opens the model of a local teacher, which is the run's own without `teacher.source`.
pub(crate) fn open_with_context(
    config: &RunConfig,
    context: Option<LongerContext>,
) -> Result<TextModel, TeacherError> {
    let source = config.teacher.source.as_ref();
    let mut teacher = open(source.unwrap_or(&config.model.source))?;
    let extended = teacher.config.extend_context(context);
    extended.map_err(TeacherError::Model)?;
    Ok(teacher)
}

/// Checks that a local teacher can read a sequence of `longest` tokens after its own system prompt.
pub(crate) fn check_context(
    config: &RunConfig,
    text: &TextModel,
    data: &Dataset,
    longest: usize,
) -> Result<(), TeacherError> {
    if !config.has_teacher() || config.teacher.url.is_some() {
        return Ok(());
    }
    let context = own_context(config)?;
    let context = match &config.teacher.source {
        None if context == config.model.longer_context() => text.config.max_positions,
        _ => open_with_context(config, context)?.config.max_positions,
    };
    let tokens = longest.max(longest_with_fields(config, text, data, longest, context));
    if tokens > context {
        return Err(TeacherError::Context { tokens, context });
    }
    Ok(())
}

/// Returns the teacher's longest sequence among those that may exceed `context`. [`check_system_prompt`]
/// reports the examples that have no prompt for the teacher.
fn longest_with_fields(
    config: &RunConfig,
    text: &TextModel,
    data: &Dataset,
    longest: usize,
    context: usize,
) -> usize {
    let Ok(Some(prompts)) = TeacherPrompts::new(config, text) else {
        return 0;
    };
    let after_prompt = if config.has_environment() {
        longest
    } else {
        config.max_tokens() as usize
    };

    let mut most = 0;
    for example in data.train() {
        // A token has at least one byte, so a short text needs no tokenizing.
        if let Ok(prompt) = known_prompt(config, &prompts, &example)
            && prompt.len() + after_prompt > context
            && let Ok(tokens) = text.tokenizer.encode(&prompt)
        {
            most = most.max(tokens.len() + after_prompt);
        }
    }
    most
}

/// Returns as much of the teacher's prompt as is known before the run. An environment writes the rest.
fn known_prompt(
    config: &RunConfig,
    prompts: &TeacherPrompts,
    example: &Prompt,
) -> Result<String, TeacherPromptError> {
    if config.has_environment() {
        return prompts.text(example, prompts.usual_start());
    }
    prompts.text(example, &example.text)
}

/// Fails unless the teacher gets `teacher.system_prompt` for every training example.
pub(crate) fn check_system_prompt(
    config: &RunConfig,
    text: &TextModel,
    data: &Dataset,
) -> Result<(), TeacherError> {
    if let Some(prompts) = TeacherPrompts::new(config, text)? {
        for example in data.train() {
            known_prompt(config, &prompts, &example)?;
        }
    }
    Ok(())
}

/// Counts the training prompts that don't get `teacher.system_prompt` in a run that gives it as a prefix.
pub(crate) fn unprompted_note(
    config: &RunConfig,
    text: &TextModel,
    data: &Dataset,
    origin: &Origin,
) -> Result<Option<String>, TeacherError> {
    // An environment writes its own prompts.
    if config.has_environment() {
        return Ok(None);
    }

    let Some(rule) = TeacherPromptRule::new(config, text, origin)? else {
        return Ok(None);
    };
    let prompts = data.train();
    let missed = prompts
        .filter(|prompt| !rule.applies_to(&prompt.tokens))
        .count();
    Ok((missed > 0).then(|| {
        format!(
            "{missed} of {} training prompts have a system message of their own, which the teacher sees in \
             place of teacher.system_prompt, as when the run began. A new run gives it both",
            data.train_len()
        )
    }))
}

/// Checks that a teacher's model can score the tokens of the policy, whose model is `text`.
pub fn check_teacher_model(text: &TextModel, teacher: &TextModel) -> Result<(), TeacherError> {
    check_vocabulary(text, teacher)?;
    // Compare as sets, because model files list stop tokens in any order.
    let ends = |text: &TextModel| BTreeSet::from_iter(text.stop_token_ids.clone());
    if ends(teacher) != ends(text) {
        return Err(TeacherError::StopTokens);
    }
    Ok(())
}

fn connect(url: &str, teacher: &TeacherSection) -> Result<OpenAiServer, TeacherError> {
    let server = OpenAiServer::new(url, teacher.model.as_deref(), teacher.key_env.as_deref());
    let server = server.map_err(TeacherError::ApiKey)?;
    Ok(server.with_timeout(Duration::ZERO))
}

/// Compares every added token with a teacher server's. Models with the same vocabulary can differ in
/// these alone, as Qwen2.5 and its DeepSeek-R1 distillations do.
pub(crate) fn check_added_tokens(config: &RunConfig, text: &TextModel) -> Result<(), TeacherError> {
    let Some(url) = &config.teacher.url else {
        return Ok(());
    };
    let mut added = text.tokenizer.added_tokens();
    added.retain(|(id, own)| (*id as usize) < text.config.vocab_size && !own.trim().is_empty());
    if added.is_empty() {
        return Ok(());
    }

    let parts = added.chunks(ADDED_TOKENS_PER_TEXT);
    let ids = |part: &[(u32, &str)]| Vec::from_iter(part.iter().map(|(id, _)| *id));
    let scored = connect(url, &config.teacher)?.score(&Vec::from_iter(parts.clone().map(ids)));
    let scored = scored.map_err(|error| TeacherError::Server(Box::new(error)))?;

    let texts = parts.zip(&scored);
    let mut pairs =
        Vec::from_iter(texts.flat_map(|(part, scored)| part.iter().zip(&scored.tokens)));
    // A server that shows no special token at all has left them out, and doesn't lack them.
    let is_special = |id: u32| text.tokenizer.special_text(id).is_some();
    if (pairs.iter()).all(|((id, _), theirs)| !is_special(*id) || theirs.is_empty()) {
        pairs.retain(|((id, _), _)| !is_special(*id));
    }
    for ((id, own), theirs) in pairs {
        // A tokenizer's decoder may turn a token's `▁` into a space.
        let decoded = text.tokenizer.decode(&[*id], false).unwrap_or_default();
        if ![own.trim(), decoded.trim()].contains(&theirs.trim()) {
            return Err(TeacherError::AddedToken {
                id: *id,
                own: (*own).to_owned(),
                theirs: theirs.clone(),
            });
        }
    }
    Ok(())
}

/// Checks a teacher server's vocabulary by comparing the text of a few tokens. With `teacher.top_k`, it
/// also sends a request like the learner's.
fn check_server(url: &str, teacher: &TeacherSection, text: &TextModel) -> Result<(), TeacherError> {
    let server = connect(url, teacher)?;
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

    // The server has generated its likeliest token, which is at least as likely as the average one. Its
    // vocabulary may have more padding.
    let generated = scored[0].logprobs.get(tokens.len()).copied().flatten();
    if let Some(logprob) = generated
        && logprob < -(2.0 * vocabulary as f32).ln()
    {
        return Err(TeacherError::NotNormalized(logprob));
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
