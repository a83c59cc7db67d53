//! Validates the teacher for on-policy distillation (`[teacher]`) before any weights are loaded,
//! and renders the teacher's own system prompt for context distillation.

use std::{collections::BTreeSet, time::Duration};

use tina_config::{RunConfig, TeacherSection};
use tina_hub::OpenAiServer;
use tina_model::ChatMessage;
use tina_model::{ModelError, ModelSource, TextModel};

use crate::driver::CoordinatorError;

/// The number of tokens, spread evenly over the vocabulary, that are compared with a teacher
/// server's tokenizer.
const COMPARED_TOKENS: usize = 64;

const OTHER_VOCABULARY: &str = "the teacher has a different vocabulary than model.source; use a larger model of the same \
     family";

/// Rejects a teacher whose vocabulary or stop tokens differ from the policy's. A teacher with a
/// different stop token would train the policy never to stop.
pub(crate) fn check(config: &RunConfig, text: &TextModel) -> Result<(), CoordinatorError> {
    if let Some(url) = &config.teacher.url {
        return check_server(url, &config.teacher, text);
    }
    let Some(source) = &config.teacher.source else {
        return Ok(());
    };
    let failed = |message: &str| CoordinatorError::for_key("teacher.source", message);
    let unopened = |error: ModelError| failed(&error.to_string());
    let source: ModelSource = source.parse().map_err(unopened)?;
    let teacher = tina_model::open_text(&source).map_err(unopened)?;
    if !text.tokenizer.has_same_tokens(&teacher.tokenizer) {
        return Err(failed(OTHER_VOCABULARY));
    }
    // Compare as sets, because model files list stop tokens in any order.
    let ends = |text: &TextModel| BTreeSet::from_iter(text.stop_token_ids.clone());
    if ends(&teacher) != ends(text) {
        return Err(failed(
            "the teacher has different stop tokens than model.source; use two base models or two \
             chat models",
        ));
    }
    Ok(())
}

/// Checks a teacher server's vocabulary by comparing the text of a few tokens. The API doesn't
/// expose the stop tokens, so they can't be checked.
fn check_server(
    url: &str,
    teacher: &TeacherSection,
    text: &TextModel,
) -> Result<(), CoordinatorError> {
    let failed = |message: &str| CoordinatorError::for_key("teacher.url", message);
    let server = OpenAiServer::new(url, teacher.model.as_deref(), teacher.key_env.as_deref());
    let server = server.map_err(|error| CoordinatorError::for_key("teacher.key_env", &error))?;
    let vocabulary = text.config.vocab_size;
    let tokens = (0..vocabulary as u32).step_by(vocabulary.div_ceil(COMPARED_TOKENS));
    // Skip partial UTF-8 sequences and blank tokens, because servers render them in different ways.
    let own = tokens.filter_map(|token| {
        let own = text.tokenizer.decode(&[token], false).ok()?;
        (!own.trim().is_empty() && !own.contains('\u{fffd}')).then_some((token, own))
    });
    let (tokens, own): (Vec<u32>, Vec<String>) = own.unzip();
    let scored = server.with_timeout(Duration::ZERO).score(&[tokens]);
    let scored = scored.map_err(|error| failed(&error.to_string()))?;
    let theirs = scored.iter().flat_map(|text| &text.tokens);
    let pairs: Vec<_> = own.iter().zip(theirs).collect();
    let same = pairs
        .iter()
        .filter(|(own, theirs)| own.trim() == theirs.trim());
    if 2 * same.count() < pairs.len() {
        return Err(failed(OTHER_VOCABULARY));
    }
    Ok(())
}

/// The prompt tokens before the user's message, for the policy and for the teacher.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PromptPrefixes {
    /// The prefix with the run's own system prompt.
    pub(crate) policy: Vec<u32>,
    /// The prefix with `teacher.system_prompt` instead.
    pub(crate) teacher: Vec<u32>,
}

impl PromptPrefixes {
    /// Renders the start of the prompt for the policy and for the teacher. Both prefixes are empty
    /// if the teacher has no system prompt of its own. `text` must have the run's chat template.
    pub(crate) fn new(config: &RunConfig, text: &TextModel) -> Result<Self, CoordinatorError> {
        let Some(system) = &config.teacher.system_prompt else {
            return Ok(Self::default());
        };
        let failed = |message: &str| CoordinatorError::for_key("teacher.system_prompt", message);
        let Some(template) = &text.chat else {
            return Err(failed(
                "needs a chat template, but this run's prompts are plain text",
            ));
        };
        let render = |system: Option<&str>| {
            let system = system.map(ChatMessage::system);
            let turns: Vec<_> = system.into_iter().chain([ChatMessage::user("?")]).collect();
            let tokens = template
                .render(&turns, true)
                .and_then(|text_of| text.tokenizer.encode(&text_of));
            tokens.map_err(|error| failed(&error.to_string()))
        };
        let mut policy = render(config.data.system_prompt.as_deref())?;
        let mut teacher = render(Some(system))?;
        // Remove the common suffix, which is everything after the system message.
        let pairs = policy.iter().rev().zip(teacher.iter().rev());
        let common = pairs.take_while(|(a, b)| a == b).count();
        policy.truncate(policy.len() - common);
        teacher.truncate(teacher.len() - common);
        Ok(Self { policy, teacher })
    }
}
