//! `[teacher]`: checks it against the run's model before anything is loaded, and writes the system message
//! that only the teacher reads.

use std::{collections::BTreeSet, time::Duration};

use tina_config::{RunConfig, TeacherSection};
use tina_data::turn;
use tina_hub::OpenAiServer;
use tina_model::{ModelError, ModelSource, TextModel};

use crate::driver::CoordinatorError;

/// How many tokens show whether a server has the same vocabulary. They are spread over all of it.
const COMPARED_TOKENS: usize = 64;

const OTHER_VOCABULARY: &str =
    "this model has another vocabulary than model.source; take a larger one of the same family";

/// Refuses a teacher that reads other tokens than the run's model writes. One that ends its answers with another token
/// would teach the policy never to end its own.
pub(crate) fn check(config: &RunConfig, text: &TextModel) -> Result<(), CoordinatorError> {
    if let Some(url) = &config.teacher.url {
        return check_server(url, &config.teacher, text);
    }
    let Some(source) = &config.teacher.source else {
        return Ok(());
    };
    let failed = |message: &str| CoordinatorError::of_key("teacher.source", message);
    let unopened = |error: ModelError| failed(&error.to_string());
    let source: ModelSource = source.parse().map_err(unopened)?;
    let teacher = tina_model::open_text(&source).map_err(unopened)?;
    if !text.tokenizer.has_same_tokens(&teacher.tokenizer) {
        return Err(failed(OTHER_VOCABULARY));
    }
    // Files list them in any order.
    let ends = |text: &TextModel| BTreeSet::from_iter(text.stop_token_ids.clone());
    if ends(&teacher) != ends(text) {
        return Err(failed(
            "this model ends its answers with another token than model.source; take two base models, or two that were \
             tuned for conversations",
        ));
    }
    Ok(())
}

/// Asks the server about a few tokens, and compares what they are as text. It doesn't say with which token its answers
/// end.
fn check_server(
    url: &str,
    teacher: &TeacherSection,
    text: &TextModel,
) -> Result<(), CoordinatorError> {
    let failed = |message: &str| CoordinatorError::of_key("teacher.url", message);
    let server = OpenAiServer::new(url, teacher.model.as_deref(), teacher.key_env.as_deref());
    let server = server.map_err(|error| CoordinatorError::of_key("teacher.key_env", &error))?;
    let vocabulary = text.config.vocab_size;
    let tokens = (0..vocabulary as u32).step_by(vocabulary.div_ceil(COMPARED_TOKENS));
    // Bytes that are no whole character, and tokens without a text, are written in many ways.
    let own = tokens.filter_map(|token| {
        let own = text.tokenizer.decode(&[token], false).ok()?;
        (!own.trim().is_empty() && !own.contains('\u{fffd}')).then_some((token, own))
    });
    let (tokens, own): (Vec<u32>, Vec<String>) = own.unzip();
    let scored = server.with_patience(Duration::ZERO).score(&[tokens]);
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

/// How prompts begin, up to the first word of the user's message.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PromptPrefixes {
    /// As the policy reads them.
    pub(crate) policy: Vec<u32>,
    /// With `teacher.system_prompt` instead of the run's own.
    pub(crate) teacher: Vec<u32>,
}

impl PromptPrefixes {
    /// Both are empty if the teacher reads what the policy reads. `text` has the chat template of the run.
    pub(crate) fn new(config: &RunConfig, text: &TextModel) -> Result<Self, CoordinatorError> {
        let Some(system) = &config.teacher.system_prompt else {
            return Ok(Self::default());
        };
        let failed = |message: &str| CoordinatorError::of_key("teacher.system_prompt", message);
        let Some(template) = &text.chat else {
            return Err(failed("needs a chat template, and prompts are plain text"));
        };
        let render = |system: Option<&str>| {
            let system = system.map(|system| turn("system", system));
            let turns: Vec<_> = system.into_iter().chain([turn("user", "?")]).collect();
            let tokens = template
                .render(&turns, true)
                .and_then(|text_of| text.tokenizer.encode(&text_of));
            tokens.map_err(|error| failed(&error.to_string()))
        };
        let mut policy = render(config.data.system_prompt.as_deref())?;
        let mut teacher = render(Some(system))?;
        // What follows the system message is the same in both.
        let pairs = policy.iter().rev().zip(teacher.iter().rev());
        let common = pairs.take_while(|(a, b)| a == b).count();
        policy.truncate(policy.len() - common);
        teacher.truncate(teacher.len() - common);
        Ok(Self { policy, teacher })
    }
}
