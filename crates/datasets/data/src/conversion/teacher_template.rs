//! Reads `teacher.system_prompt` as a template with the fields of a row.

use tina_config::RunConfig;
use tina_model_files::ModelError;

use crate::{PromptTemplate, TemplateError};

#[derive(Debug, thiserror::Error)]
pub enum TeacherPromptError {
    #[error("needs a chat template, but this run's prompts are plain text")]
    NoChatTemplate,
    #[error(
        "the chat template doesn't support system messages; set data.chat_template to one that does"
    )]
    NoSystemRole,
    #[error(transparent)]
    Placeholder(#[from] TemplateError),
    #[error(
        "example {id} has nothing for {{{field}}}; correct the name, drop such rows with data.filter, or \
         write {{{{{field}}}}} for literal braces"
    )]
    MissingField { id: String, field: String },
    #[error(
        "a prompt of example {id} begins with neither a system message nor the user's, so there is no \
         place for it; give that conversation a system message"
    )]
    NoPlace { id: String },
    #[error(
        "{{{0}}} follows a LaTeX command, which would lose its braces; write {{{{{0}}}}} for the text as it is, \
         or {{{{{{{0}}}}}}} for the field's value in braces"
    )]
    LatexArgument(String),
    #[error(transparent)]
    Model(#[from] ModelError),
}

/// Returns the run's `teacher.system_prompt`, if it has one. Without a placeholder, its braces are text.
pub(crate) fn system_template(
    config: &RunConfig,
) -> Result<Option<PromptTemplate>, TeacherPromptError> {
    let Some(text) = &config.teacher.system_prompt else {
        return Ok(None);
    };

    let mut has_placeholder = false;
    for (at, _) in text.match_indices('{') {
        let Some(name) = leading_name(&text[at + 1..]) else {
            continue;
        };
        has_placeholder = true;
        let before_word = text[..at].trim_end_matches(|one: char| one.is_ascii_alphabetic());
        if before_word.len() < at && before_word.ends_with('\\') {
            return Err(TeacherPromptError::LatexArgument(name.to_owned()));
        }
    }

    let template = if has_placeholder {
        text
    } else {
        &PromptTemplate::escaped(text)
    };
    Ok(Some(PromptTemplate::parse_with_optional_fields(template)?))
}

/// Returns the name of a field that a closing brace follows. The braces of `\boxed{}` and of JSON have none.
fn leading_name(text: &str) -> Option<&str> {
    let (name, _) = text.split_once('}')?;
    let is_name = name.starts_with(|first: char| first.is_alphabetic() || first == '_')
        && (name.chars()).all(|one| one.is_alphanumeric() || "_ .-".contains(one));
    is_name.then_some(name)
}

/// Whether `teacher.system_prompt` reads more of a row than its reference answer.
pub(crate) fn teacher_needs_rows(config: &RunConfig) -> bool {
    let template = system_template(config).ok().flatten();
    template.is_some_and(|template| template.fields().any(|name| name != "answer"))
}
