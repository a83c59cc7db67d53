//! Notices a teacher that has nothing to teach, and a student that no longer ends its replies.

use tina_metrics::{Metric, StepRecord};

use crate::{
    advice::{
        history::{History, MIN_STEPS, last, mean_over},
        notes::{Cause, Note, percent},
    },
    answers::NEARLY_ALL,
};

/// Rounding in bf16 alone makes a model diverge from itself by nearly this many nats per token.
const MIN_DIVERGENCE: f64 = 0.002;
/// A student with fewer truncated completions than this knows how to end a reply.
const FEW_TRUNCATED: f64 = 0.3;

/// Returns the steps that have measured the divergence, if they are enough to judge it.
fn distilled_steps<'a>(history: &History<'a>) -> Option<&'a [StepRecord]> {
    history.config.filter(|config| config.has_teacher())?;
    let has_divergence = |step: &StepRecord| step.get(Metric::TeacherKl).is_some();
    let steps = &history.steps[history.steps.iter().position(has_divergence)?..];
    (steps.len() >= MIN_STEPS).then_some(steps)
}

pub(super) fn like_student(history: &History<'_>) -> Option<Note> {
    let config = history.config?;
    let steps = distilled_steps(history)?;
    // A later step's divergence is small if the student has learned all that it can.
    if steps[0].step != config.stage_schedule().rl_start_version() + 1 {
        return None;
    }
    let divergence = mean_over(&steps[..MIN_STEPS], Metric::TeacherKl)?.abs();
    let first = steps[0].get(Metric::TeacherKl)?.abs();
    if first.max(divergence) >= MIN_DIVERGENCE {
        return None;
    }

    let check = if config.teacher.url.is_some() {
        "Check that teacher.model names the model or adapter that you meant on its server."
    } else {
        "Compare them with `tina try`, and use a stronger teacher or a more helpful teacher.system_prompt."
    };
    Some(Cause::TeacherLikeStudent.note(format!(
        "The teacher hardly differs from the student: their divergence was {divergence:.1e} nats per token \
         in the first steps, so there is little to distil. {check}"
    )))
}

/// Whether the student is close to its teacher, or has come at least halfway there.
pub(super) fn is_being_matched(history: &History<'_>) -> bool {
    let Some(steps) = distilled_steps(history) else {
        return false;
    };
    let first = mean_over(&steps[..MIN_STEPS], Metric::TeacherKl);
    let now = mean_over(last(steps, MIN_STEPS), Metric::TeacherKl);
    first
        .zip(now)
        .is_some_and(|(first, now)| now.abs() < MIN_DIVERGENCE.max(first / 2.0))
}

/// Pure distillation has no groups whose rewards would show that truncation does harm.
pub(super) fn stopped_ending(history: &History<'_>) -> Option<Note> {
    history
        .config
        .filter(|config| config.is_pure_distillation())?;
    let steps = distilled_steps(history)?;
    let before = steps[0].get(Metric::TruncatedShare)?;
    let now = mean_over(last(steps, MIN_STEPS), Metric::TruncatedShare)?;
    (before < FEW_TRUNCATED && now >= NEARLY_ALL).then(|| {
        Cause::Truncated.note(format!(
            "The student no longer ends its replies: truncation rose from {} to {}. If the teacher's replies \
             are truncated too (`tina try`), raise sampling.max_tokens.",
            percent(before),
            percent(now)
        ))
    })
}
