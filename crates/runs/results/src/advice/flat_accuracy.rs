//! Notices a reward that rises while accuracy doesn't, as when a model learns only partial credit.

use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::EvalRecord;

use crate::{
    advice::{
        history::{History, mean_over},
        notes::{Cause, Note, SOLVED, percent},
        trend::{Curve, Rise},
    },
    measure::{Measure, format_rewards},
    statistics::Z,
    unscored::is_unscored_eval,
};

/// Accuracy counts as flat if it has gained less than this fraction of what the reward has gained.
const MAX_RELATIVE_GAIN: f64 = 0.1;

/// Accuracy at the start and at the end of the steps in which the reward rose.
struct Stagnation {
    rise: Rise,
    subject: &'static str,
    before: f64,
    now: f64,
}

pub(super) fn note(history: &History<'_>) -> Option<Note> {
    let found = match evaluations_around(history) {
        Some([first, last]) => on_held_out_examples(history, first, last)?,
        None => on_training_prompts(history)?,
    };
    let is_flat = found.now - found.before < MAX_RELATIVE_GAIN * found.rise.share_of_range;
    if !is_flat || found.now >= SOLVED {
        return None;
    }

    let [low, high] = format_rewards([found.rise.before, found.rise.now]);
    let mut text = format!(
        "The reward rose from {low} to {high}, but {} went from {} to {}. {}",
        found.subject,
        percent(found.before),
        percent(found.now),
        likely_cause(history)?
    );
    if let Some(all_wrong) = history.mean(Metric::GroupsAllWrong)
        && all_wrong > 0.0
    {
        text += &format!(
            " {} of groups were all wrong {}; the dashboard's Training prompts lists those never solved.",
            percent(all_wrong),
            history.lately()
        );
    }
    Some(Cause::FlatAccuracy.note(text))
}

/// Returns the last evaluation before the steps, and the latest one.
fn evaluations_around<'a>(history: &History<'a>) -> Option<[&'a EvalRecord; 2]> {
    let start = history.steps.iter().find(|step| step.has_completions())?;
    let before = history.evals.iter().rfind(|eval| eval.step < start.step);
    let first = before.or(history.evals.first())?;
    Some([first, history.evals.last()?])
}

fn on_held_out_examples(
    history: &History<'_>,
    first: &EvalRecord,
    last: &EvalRecord,
) -> Option<Stagnation> {
    let has_accuracy = Measure::from_evals(history.evals).has_accuracy();
    if !has_accuracy || is_unscored_eval(first) || is_unscored_eval(last) {
        return None;
    }
    let [start, end] =
        [first, last].map(|eval| history.steps.partition_point(|step| step.step <= eval.step));
    let rise = Curve::from_total(&history.steps[start..end], history.config?).rise()?;

    // A few held-out examples can't rule out that accuracy has risen as much as the reward.
    if last.accuracy_high - first.accuracy >= rise.share_of_range {
        return None;
    }
    Some(Stagnation {
        rise,
        subject: "held-out accuracy",
        before: first.accuracy,
        now: last.accuracy,
    })
}

fn on_training_prompts(history: &History<'_>) -> Option<Stagnation> {
    let rise = Curve::from_total(history.steps, history.config?).rise()?;
    let after = |step: u64| history.steps.partition_point(|one| one.step <= step);
    let accuracy = |steps: &[StepRecord]| mean_over(steps, Metric::Accuracy);
    let before = accuracy(&history.steps[..after(rise.last_early_step)])?;
    let now = accuracy(&history.steps[after(rise.first_late_step - 1)..])?;

    // Easy prompts at the start can hide that accuracy has risen as much as the reward.
    if now - before + Z * rise.max_standard_error >= rise.share_of_range {
        return None;
    }
    Some(Stagnation {
        rise,
        subject: "accuracy",
        before,
        now,
    })
}

fn likely_cause(history: &History<'_>) -> Option<&'static str> {
    let is_graded = Measure::from_step(history.steps.last()?).is_graded();
    Some(if is_graded {
        "The model may earn partial credit without solving the task: read the wrong completions with \
         the highest rewards, and pay less for them."
    } else if history.config?.reward.len() > 1 {
        "The model may have learned only the other rewards so far. If that lasts, lower their weights."
    } else {
        "The model may be memorising its training examples, or only sampling its greedy answer more \
         often: use more examples, or harder ones."
    })
}
