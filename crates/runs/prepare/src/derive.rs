//! Derives defaults for unset config keys from the model and the dataset. `docs/configuration.md`
//! states the rules, and `bench/results/ablations.md` has the comparisons.

use tina_config::{Derived, RunConfig};
use tina_data::Dataset;
use tina_model::{ChatMessage, TextModel};
use tina_reply::ReplyStart;

/// For a non-reasoning model, the default maximum completion length is the length of the longest
/// prompt times this ratio, clamped to the range below. Short questions have short answers, and a
/// few rambling completions would otherwise dominate the step time.
const COMPLETION_TO_PROMPT_RATIO: usize = 2;
const ANSWER_TOKENS: std::ops::RangeInclusive<usize> = 128..=512;

/// Fills in unset config keys and returns each as `key = value`. `model` must have the run's chat
/// template. `eval.examples` is capped at the size of the held-out set.
pub fn fill_unset(config: &mut RunConfig, model: &TextModel, data: &Dataset) -> Vec<String> {
    let first = data.train().next();
    let thinks = first.is_some_and(|prompt| starts_with_reasoning(config, model, &prompt.text));
    config.eval.examples = Some(config.eval_examples().min(data.held_out_len()));
    config.fill_unset(Derived {
        lr: config.base_lr(model.config.hidden_size),
        max_tokens: max_tokens(thinks, data.longest_prompt(), model.config.max_positions),
    })
}

pub(crate) fn derive_defaults(
    config: &mut RunConfig,
    text: &TextModel,
    data: &Dataset,
    note: impl Fn(String),
) {
    let derived = fill_unset(config, text, data);
    if !derived.is_empty() {
        note(format!("derived from the model: {}", derived.join(", ")));
    }
}

/// Computes `run.steps` from `data.epochs`, if that is set.
pub fn settle_steps(config: &mut RunConfig, data: &Dataset, note: impl Fn(String)) {
    if let Some(epochs) = config.data.epochs {
        config.settle_steps_after(data.train_len(), data.surplus_prompts());
        let steps = config.run.steps;
        note(format!("data.epochs = {epochs}: run.steps = {steps}"));
    }
}

/// Returns the default maximum completion length. `prompt` is the length of the longest prompt and
/// `context` is the model's context length, all in tokens.
fn max_tokens(thinks: bool, prompt: usize, context: usize) -> u32 {
    let usual = if thinks {
        tina_config::REASONING_TOKENS
    } else {
        (COMPLETION_TO_PROMPT_RATIO * prompt).clamp(*ANSWER_TOKENS.start(), *ANSWER_TOKENS.end())
    };
    usual.min(context.saturating_sub(prompt)).max(1) as u32
}

/// Returns the highest default of `sampling.max_tokens` that a dataset can lead to. `model` must have
/// the run's chat template.
pub(crate) fn max_tokens_without_dataset(config: &RunConfig, model: &TextModel) -> u32 {
    let template = model.chat.as_ref();
    let prompt = template.and_then(|chat| chat.render(&[ChatMessage::user("?")], true).ok());
    let thinks = starts_with_reasoning(config, model, &prompt.unwrap_or_default());
    let long_prompt = ANSWER_TOKENS.end() / COMPLETION_TO_PROMPT_RATIO;
    max_tokens(thinks, long_prompt, model.config.max_positions)
}

/// Detects a reasoning model with thinking enabled.
fn starts_with_reasoning(config: &RunConfig, model: &TextModel, prompt: &str) -> bool {
    let format = model.tokenizer.reply_format();
    match ReplyStart::after(prompt, format, config.reasoning_mode()) {
        ReplyStart::Opened(_) | ReplyStart::Required => true,
        ReplyStart::Closed => false,
        ReplyStart::Undecided => model.chat.is_some() && format.think_tags().is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_limit_follows_the_prompts_and_stays_within_the_context() {
        for (thinks, prompt, context, tokens) in [
            (false, 10, 8192, 128),
            (false, 100, 8192, 200),
            (false, 400, 8192, 512),
            (true, 10, 8192, 4096),
            (true, 100, 512, 412),
            (false, 512, 512, 1),
        ] {
            assert_eq!(
                max_tokens(thinks, prompt, context),
                tokens,
                "{prompt} of {context}"
            );
        }
    }
}
