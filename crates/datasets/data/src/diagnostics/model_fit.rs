//! Warns of a chat template or reasoning format that was written for another model, as happens when
//! only `model.source` of a config is changed. The evidence is the model's tokenizer and its own template.

use regex::regex;
use tina_chat::ReplyCheck;
use tina_config::RunConfig;
use tina_model_files::{ChatMessage, ChatTemplate, ModelError, TextModel};
use tina_reply::{ReplyStart, ThinkTags, tags::is_tag};
use tina_reward::{Reward, RewardKind};

use crate::{DataError, prompts::render::chat_template};

/// `model` must still have its own chat template, which [`crate::PromptRenderer::new`] replaces.
///
/// # Errors
/// Fails if there is no chat template, or if it can't render a simple conversation for this model.
pub fn model_fit_warnings(config: &RunConfig, model: &TextModel) -> Result<Vec<String>, DataError> {
    let mut warnings = Vec::new();
    let mut configured = model.clone();
    configured.set_chat(chat_template(config, model)?);
    let prompt = match &configured.chat {
        Some(template) => {
            let turn = match Turn::render(template, config) {
                Ok(turn) => turn,
                Err(error) => return Ok(vec![explain_failure(&error, template, config, model)?]),
            };
            if config.data.chat_template.is_some() {
                warnings.extend(template_warning(&turn, config, model));
            }
            turn.prompt
        }
        None => config.data.prompt_template.clone(),
    };

    let format = configured.tokenizer.reply_format();
    let start = ReplyStart::after(&prompt, format, config.reasoning_mode());
    warnings.extend(reasoning_warning(start, config, model));
    // A template whose tokens the model lacks has been reported above.
    if let Ok(check) = ReplyCheck::new(&configured) {
        warnings.extend(check.problems());
    }
    Ok(warnings)
}

impl DataError {
    /// Adds the likely cause if a prompt can't be rendered with a template that doesn't fit `model`.
    #[must_use]
    pub fn with_model_mismatch(self, config: &RunConfig, model: &TextModel) -> Self {
        if matches!(self, Self::Render { .. })
            && let Ok(Some(template)) = chat_template(config, model)
            && let Err(error) = Turn::render(&template, config)
            && let Ok(explanation) = explain_failure(&error, &template, config, model)
        {
            let source = Box::new(self);
            return Self::ModelMismatch {
                explanation,
                source,
            };
        }
        self
    }
}

/// What a chat template puts around a reply.
struct Turn {
    prompt: String,
    end: String,
}

impl Turn {
    fn render(template: &ChatTemplate, config: &RunConfig) -> Result<Self, ModelError> {
        let mut messages = Vec::new();
        if config.data.system_prompt.is_some() {
            messages.push(ChatMessage::system("Be brief."));
        }
        messages.push(ChatMessage::user("Why?"));
        Ok(Self {
            prompt: template.render(&messages, true)?,
            end: template.end_of_turn().unwrap_or_default(),
        })
    }

    fn contains(&self, marker: &str) -> bool {
        self.prompt.contains(marker) || self.end.contains(marker)
    }

    /// Returns each text such as `<|im_end|>` or `[INST]` once, except for the tags of reasoning.
    fn markers(&self) -> Vec<&str> {
        let pattern = regex!(r"<[^<>\s]+>|\[/?[A-Z_]+\]");
        let mut markers = Vec::new();
        for found in pattern
            .find_iter(&self.prompt)
            .chain(pattern.find_iter(&self.end))
        {
            if !is_tag(found.as_str()) && !markers.contains(&found.as_str()) {
                markers.push(found.as_str());
            }
        }
        markers
    }
}

fn template_warning(turn: &Turn, config: &RunConfig, model: &TextModel) -> Option<String> {
    let own = model
        .chat
        .as_ref()
        .and_then(|own| Turn::render(own, config).ok());
    let own_markers = own.as_ref().map(Turn::markers).unwrap_or_default();

    // Some models were trained on markers that aren't tokens, and a tag such as <question> is text.
    let mut foreign = turn.markers();
    foreign.retain(|marker| marker.contains(['|', '｜']) || turn.end.starts_with(marker));
    foreign.retain(|marker| !model.tokenizer.has_token(marker) && !own_markers.contains(marker));
    let mut omitted = own_markers;
    omitted.retain(|marker| model.tokenizer.has_token(marker) && !turn.contains(marker));

    let evidence = if !foreign.is_empty() {
        format!(
            "it writes {}, which the model's tokenizer lacks",
            foreign.join(", ")
        )
    } else if !omitted.is_empty() {
        format!(
            "it leaves out {}, which the model's own template writes",
            omitted.join(", ")
        )
    } else {
        return None;
    };
    Some(with_remedy(&evidence, model))
}

/// Returns a warning if the configured template names a special token that the model doesn't have.
fn explain_failure(
    error: &ModelError,
    template: &ChatTemplate,
    config: &RunConfig,
    model: &TextModel,
) -> Result<String, DataError> {
    let is_defined = |name: &str| model.special_tokens.iter().any(|(own, _)| own == name);
    for name in ["bos_token", "eos_token"] {
        if config.data.chat_template.is_some()
            && template.text().contains(name)
            && !is_defined(name)
        {
            let evidence = format!("it uses {name}, which the model's tokenizer lacks");
            return Ok(with_remedy(&evidence, model));
        }
    }
    Err(DataError::Other(format!(
        "a prompt with one user message can't be rendered: {error}"
    )))
}

fn with_remedy(evidence: &str, model: &TextModel) -> String {
    let remedy = match model.chat {
        Some(_) => "To use the model's own template, add --set 'data.chat_template={unset=true}'",
        None => "The model has no template; for plain prompts, add --set data.chat=false",
    };
    format!("data.chat_template doesn't fit the model: {evidence}. {remedy}")
}

/// The model's own template decides, because a family's models share a tokenizer whether or not they think.
fn think_tags(model: &TextModel) -> Option<ThinkTags<'_>> {
    if let Some(own) = model.tokenizer.reply_format().own_think_tags() {
        return Some(own);
    }
    ThinkTags::ALL.into_iter().find(|tags| match &model.chat {
        Some(own) => own.text().contains(tags.open) || own.text().contains(tags.close),
        None => model.tokenizer.has_token(tags.close),
    })
}

fn reasoning_warning(
    start: ReplyStart<'_>,
    config: &RunConfig,
    model: &TextModel,
) -> Option<String> {
    let tag_reward = config
        .reward
        .iter()
        .position(|reward| matches!(reward.kind, RewardKind::Format(_) | RewardKind::TagCount(_)));
    if start == ReplyStart::Closed {
        return tag_reward
            .map(|index| reward_warning(index, "the chat template turns thinking off"));
    }
    // Earlier training may teach the model any format.
    if config.has_sft() || config.lora.init_from.is_some() {
        return None;
    }

    match (start, think_tags(model)) {
        (ReplyStart::Required, None) => Some(
            "data.require_reasoning doesn't fit a model without think tags in its own chat template: a correct \
             answer scores 0 unless </think> precedes it. If the model doesn't write that tag, add --set \
             data.require_reasoning=false, or teach the format with SFT first".to_owned(),
        ),
        (ReplyStart::Opened(tags), own) if own != Some(tags) => Some(format!(
            "the prompt ends with {}, which is not a think tag of the model: a correct answer scores 0 unless {} \
             precedes it. Remove the tag from the template, or teach the format with SFT first",
            tags.open, tags.close
        )),
        (_, Some(own)) if own != ThinkTags::DEFAULT => {
            let reason = format!("the model ends its reasoning with {}", own.close);
            tag_reward.map(|index| reward_warning(index, &reason))
        }
        (_, None) => config.reward.iter().position(scores_only_after_reasoning).map(|index| format!(
            "reward.{index}.after names a think tag that the model's own chat template lacks: a correct \
             answer scores 0 without it. Add --set 'reward.{index}.after={{unset=true}}'"
        )),
        _ => None,
    }
}

fn scores_only_after_reasoning(reward: &Reward) -> bool {
    let RewardKind::Accuracy(accuracy) = &reward.kind else {
        return false;
    };
    let ends_reasoning = |marker: &String| ThinkTags::closed_in(marker).is_some();
    !accuracy.after.is_empty() && accuracy.after.iter().all(ends_reasoning)
}

fn reward_warning(index: usize, reason: &str) -> String {
    format!(
        "reward.{index} scores reasoning that ends with </think>, but {reason}. To remove the reward, add --set 'reward.{index}={{unset=true}}'"
    )
}
