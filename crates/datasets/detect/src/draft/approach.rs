//! Chooses the training method, and whether the model thinks before it answers.

use tina_model_files::TextModel;
use tina_reward::task::TaskName;

use super::inspection::Inspection;
use crate::{
    DetectError, Located, TargetKind, TrainingMethod, instruction::OwnInstruction,
    traces::starts_with_thought,
};

#[derive(Clone, Copy)]
pub(super) struct Approach {
    /// Distillation counts as GRPO.
    pub(super) method: TrainingMethod,
    pub(super) skips_thinking: bool,
    /// Whether the model thinks in RL steps, for longer than any worked answer suggests.
    pub(super) thinks_in_rl: bool,
    /// Whether completions are much longer than the reference answers.
    pub(super) reasons: bool,
}

impl Approach {
    pub(super) fn choose(
        data: &Inspection,
        found: &Located,
        model: &TextModel,
    ) -> Result<Self, DetectError> {
        let (kind, columns, request) = (&data.target.kind, &found.columns, &found.request);
        check_given_method(kind, found)?;

        let is_prompted_to_reason = data.own_instruction == OwnInstruction::Reasoning
            && !kind.has_own_task()
            && *kind != TargetKind::Calls;
        let may_use_sft = !columns.needs_rl && !is_prompted_to_reason;
        let has_targets = request.asks_for_sft()
            || columns.reasoning.is_some()
            || may_use_sft
                && (kind.suits_sft() || data.has_earlier_replies || data.task == TaskName::Label);

        let template = model.chat.as_ref().map_or("", |chat| chat.text());
        let may_train_on_targets = request.given_method().is_none_or(TrainingMethod::has_sft);
        let skips_thinking = has_targets
            && may_train_on_targets
            && !has_thoughts(data)
            && template.contains("enable_thinking");
        let has_think_tags = model.tokenizer.reply_format().think_tags().is_some();
        let thinks = has_think_tags && !skips_thinking && !kind.has_own_task();

        let suits_sft = has_targets || may_use_sft && *kind == TargetKind::Choice && !thinks;
        let detected = if suits_sft && request.teacher.is_none() {
            TrainingMethod::Sft
        } else {
            TrainingMethod::Grpo
        };
        let method = request.given_method().unwrap_or(detected);
        Ok(Self {
            method,
            skips_thinking,
            thinks_in_rl: thinks && method.has_rl(),
            reasons: thinks || is_prompted_to_reason,
        })
    }
}

fn has_thoughts(data: &Inspection) -> bool {
    let survey = data.for_sft();
    data.target.kind == TargetKind::Reasoning
        || survey.targets.iter().any(|text| starts_with_thought(text))
        || survey
            .read
            .examples
            .iter()
            .any(|example| example.reasoning.is_some())
}

/// Fails if the dataset lacks what the user's method needs.
fn check_given_method(kind: &TargetKind, found: &Located) -> Result<(), DetectError> {
    let (columns, request) = (&found.columns, &found.request);
    let has_no_targets = kind.is_for_checker() && columns.solution.is_none();
    if request.asks_for_sft() && has_no_targets {
        let reason = columns.target.as_ref().map_or("", |target| &target.reason);
        return Err(DetectError::Other(format!(
            "SFT needs answers to train on, but {reason}; name their column with --solution, or use --method grpo"
        )));
    }

    let needs_reward =
        request.reward.is_some() || request.method.is_some_and(TrainingMethod::has_rl);
    if *kind == TargetKind::Document && needs_reward {
        return Err(DetectError::Other(
            "whole texts have no prompts whose completions a reward could score; use --method sft without \
             --reward, or name the prompts with --question"
                .to_owned(),
        ));
    }
    Ok(())
}
