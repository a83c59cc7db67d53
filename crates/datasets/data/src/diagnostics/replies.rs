//! Refuses a run whose rewards need a part of the model's replies that Tina can't read.

use tina_chat::ReplyCheck;
use tina_config::RunConfig;
use tina_model_files::TextModel;
use tina_reply::ReplyStart;
use tina_reward::Verifier;

use crate::{DataError, Dataset};

/// `model` must have the run's chat template, which [`crate::PromptRenderer::new`] installs.
/// `base_model` has its own.
///
/// # Errors
/// Fails if a reward would score reasoning as an answer, or would find no tool calls, or if
/// a constraint wouldn't fit the replies.
pub fn require_readable_replies(
    config: &RunConfig,
    model: &TextModel,
    base_model: &TextModel,
    data: &Dataset,
) -> Result<(), DataError> {
    let is_constrained = !config.grammar().is_empty()
        || data
            .train()
            .next()
            .is_some_and(|prompt| !prompt.grammar.is_empty());
    if is_constrained && !have_same_delimiters(model, base_model) {
        return Err(DataError::Other(
            "constrained decoding follows the model's own chat template, but data.chat_template delimits \
             reasoning or answers differently. Remove the constraint, or put that template into a copy \
             of the model's folder as chat_template.jinja"
                .to_owned(),
        ));
    }

    let rules = config.reward.iter().map(|reward| reward.kind.rule());
    let verifiers: Vec<Verifier> = rules.filter_map(|rule| rule.verifier()).collect();
    // An environment's requests are refused one by one, because only they say whether it has tools.
    if verifiers.is_empty() || config.has_environment() {
        return Ok(());
    }
    let check = ReplyCheck::new(model).map_err(|error| DataError::Other(error.to_string()))?;

    if verifiers.contains(&Verifier::ToolCalls)
        && let Some(problem) = check.tool_call_problem()
    {
        return Err(DataError::Other(problem));
    }

    let format = model.tokenizer.reply_format();
    let may_reason = data.train().next().is_some_and(|prompt| {
        ReplyStart::after(&prompt.text, format, config.reasoning_mode()) != ReplyStart::Closed
    });
    match check.reasoning_problem() {
        Some(problem) if may_reason => Err(DataError::Other(problem)),
        _ => Ok(()),
    }
}

/// Workers and the learner have only the model's own template, from which they build their grammars.
fn have_same_delimiters(model: &TextModel, base_model: &TextModel) -> bool {
    let [run, own] = [model, base_model].map(|model| model.tokenizer.reply_format());
    run.own_think_tags() == own.own_think_tags() && run.answer().open == own.answer().open
}
